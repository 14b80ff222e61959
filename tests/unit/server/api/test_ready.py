"""The readiness URL of a node."""

from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.routing.readiness import REASONS, ReadyRequest, ReadyState
from waypost._base.protocol.routing.rollouts import RolloutRequest
from waypost._server.features.rollouts.readiness import readiness_of
from waypost.errors import Unavailable
from waypost.model import Instance

pytestmark = pytest.mark.slow

PATH = "/api/v1/ready/orders"


async def expect(server: LocalServer, query: str, state: ReadyState) -> None:
    response = await server.request(f"{PATH}?{query}", 200 if state == "ready" else 503)
    assert REASONS[state] in response.text


async def test_only_matching_instances_count(server: LocalServer) -> None:
    await expect(server, "version=1", "unregistered")
    await server.features.rollouts.handle(RolloutRequest("orders", "start", "2"))
    await server.register("orders", "a", host="127.1.0.1", port=81, version="1")
    await server.register("orders", "b", host="127.1.0.1", port=82, version="2")

    for query in ("version=1", "instance=a", "instance=127.1.0.1:81"):
        await expect(server, query, "ready")
    for query in ("version=2", "instance=b", "instance=127.1.0.1"):
        await expect(server, query, "canary")
    for query in ("version=3", "version=2&instance=a", "version=1&instance=127.1.0.2"):
        await expect(server, query, "unregistered")
    await server.request(f"{PATH}?version=", 400)


@pytest.mark.grants("operate")
async def test_version_that_starts_alone_gets_a_warning(server: LocalServer) -> None:
    await server.register("orders", "a", version="1")
    request = ReadyRequest("orders", "1")
    assert not (await readiness_of(server.node, request)).warning

    await server.registry.write([Apply("git", {"orders": DeclaredService(automatic=True)})])

    assert "not measured" in (await readiness_of(server.node, request)).warning


async def test_check_that_waits_for_itself_is_reported(server: LocalServer) -> None:
    checks = (Check("web", kind="http", target="http://127.0.0.1:1/api/v1/ready/orders"),)
    await server.registry.register(Instance("orders", "a", "127.0.0.1", 1), ttl_ms=0, checks=checks)

    await expect(server, "instance=a", "circular")


@pytest.mark.virtual_time
async def test_node_without_a_quorum_gives_no_verdict(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.register("a", "one")
        node, request = cluster.up["a"].node, ReadyRequest("orders", instance="one")
        assert (await readiness_of(node, request)).state == "ready"
        await cluster.kill("b", "c")

        with pytest.raises(Unavailable):
            await readiness_of(node, request)
