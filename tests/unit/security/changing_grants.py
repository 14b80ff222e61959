"""Keep changing the grants of an identity while it writes."""

import asyncio
from collections.abc import Awaitable, Callable

from tests.support.nodes import LocalServer
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutIdentity
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal


async def write_during_changes(server: LocalServer, write: Callable[[], Awaitable[object]]) -> None:
    """Repeat a write while the grants of the identity "web" keep changing."""
    changes = [Grants(("web", f"unused-{number}"), keys=("*",)) for number in range(15)]

    def change() -> None:
        if changes:
            # This is faster than a commit, so the retry of a write meets another change.
            asyncio.get_running_loop().call_later(0.0002, change)
            with using_principal(OperatorPrincipal(server.node.writes)):
                server.registry.submit([PutIdentity("web", changes.pop(), b"", replaces=True)])

    await write()
    change()
    while changes:
        await write()
