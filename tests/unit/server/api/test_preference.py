"""A version that gets no calls stays visible to those who request it."""

import pytest

from tests.support.nodes import LocalServer
from tests.support.routing import write_rule
from waypost._base.protocol.native.commands import Attach, Register, Suspect
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import Instance

pytestmark = pytest.mark.slow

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


async def test_spare_is_scraped_and_can_be_requested_by_version(server: LocalServer) -> None:
    await deploy(server, "stable bad")

    assert len((await server.request("/prometheus/sd")).json()) == 2
    assert len((await server.request("/api/v1/services/web?version=bad")).json()["instances"]) == 1
