"""Register the versions of a service whose calls are split, some of them suspect."""

from tests.support.nodes import LocalServer
from tests.support.routing import write_rule
from waypost._base.protocol.native.commands import Attach, Register, Suspect
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import Instance

IDS = ("stable", "stable?", "canary", "unlisted", "unlisted?", "bad", "bad?")
"""An instance's id is its version, with a question mark if it is suspect. Its port is its index."""
SPLIT = RoutingRule({"stable": 95.0, "canary": 5.0, "bad": 0.0})


async def deploy(server: LocalServer, ids: str, rule: RoutingRule = SPLIT) -> None:
    (attachment,) = (await server.registry.write([Attach("s", "far", 60_000, 60_000)])).outcomes
    assert isinstance(attachment, int)
    for each in ids.split():
        port, version = 1 + IDS.index(each), each.rstrip("?")
        instance = Instance("web", f"i{port}", "127.0.0.1", port, version=version)
        await server.registry.write([Register(instance, "s" if "?" in each else "")])
    await server.registry.write([Suspect("s", attachment)])
    await write_rule(server, "web", rule)
