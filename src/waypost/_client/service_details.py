"""Read the state of one service, and forget the crash of its last instance."""

from contextlib import suppress
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.native.diagnostics import ServiceDetails
from waypost._base.protocol.native.wire import Inspect
from waypost._client.registry import Registry, core_of
from waypost.errors import UnknownInstance, UnknownService

# An incarnation that no instance has, so that forgetting a crash cannot remove a new instance.
_NO_INCARNATION: Final = 2**53 - 1


async def details_of(registry: Registry, name: str) -> ServiceDetails:
    """Return a service's state, including the effect of this client's earlier writes."""
    core = core_of(registry)
    body = await core.inspect(Inspect("service", name, min_revision=core.channel.seen))
    return msgspec.json.decode(body, type=ServiceDetails)


async def forget_crash(registry: Registry, name: str, crashed_id: str) -> None:
    """End the error that a service has because its last instance has crashed."""
    # The registry forgets the crash, although it refuses to remove the unknown instance.
    with suppress(UnknownService, UnknownInstance):
        await core_of(registry).write(Deregister(name, crashed_id, _NO_INCARNATION))
