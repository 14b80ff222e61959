"""Nodes, agents and ``doctor`` work at a round trip of 800 ms, and raise no false alarm."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import pytest
from msgspec.structs import replace

import waypost
from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Agent, Node, Program
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native import wire
from waypost._cli.doctor.findings import Finding
from waypost._cli.doctor.members import check_members, parse_members
from waypost._client.registry import core_of
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import ServerConfig

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("agent")]

ONE_WAY_S = 0.4
CLOCK_ERRORS = "certificate has expired", "certificate is not yet valid"


@pytest.fixture(autouse=True)
async def _cluster(deployment: Deployment) -> None:
    await deployment.start_cluster()


def move_away(deployment: Deployment, machine: str, nodes: Iterable[Node]) -> None:
    deployment.world.network.cut(
        [machine], [node.machine for node in nodes], delay_s=ONE_WAY_S, is_steady=True
    )


async def run_on[T](
    deployment: Deployment, machine: str, function: Callable[[], Awaitable[T]]
) -> T:
    """Return the result of an async function that runs in a new process on a machine."""
    results = []

    async def main(_stop: asyncio.Event) -> None:
        results.append(await function())

    deployment.world.spawn("command", machine, main)
    await wait_until(lambda: results, lambda: deployment.world.errors, timeout_s=120)
    return results[0]


async def cluster_problems_at(deployment: Deployment, node: Node) -> list[str]:
    """Return the problems that ``waypost status`` shows on a node's machine."""

    async def ask() -> list[str]:
        async with waypost.connect(deployment.operator_at(node), cache_dir=None) as registry:
            body = await core_of(registry).requests.send(wire.STATUS, lambda: "cluster")
        return [problem.message for problem in wire.decode_status(body).problems]

    return await run_on(deployment, node.machine, ask)


async def test_distant_learner_joins_and_stays_current(
    deployment: Deployment, tmp_path: Path
) -> None:
    seed = deployment.nodes[0]
    learner = Node("d")
    learner.config = replace(
        seed.config,
        name="d",
        address=learner.address,
        data_dir=str(tmp_path / "d"),
        initial_cluster={},
        seeds=(seed.address,),
        follows_only=True,
    )
    move_away(deployment, "d", deployment.nodes)

    await learner.start()
    (provider,) = await deployment.deploy("orders")
    await advance(5)

    assert learner.instances("orders") == {provider.address}
    assert await doctor_on(deployment, seed.machine) == []
    assert await cluster_problems_at(deployment, seed) == []
    assert await cluster_problems_at(deployment, learner) == []
    for _ in range(300):
        await advance(0.1)
        assert not learner.server.node.freshness.is_cut_off()
        assert [node.failures() for node in (learner, *deployment.nodes)] == [[]] * 4


class LinkedNode(Program):
    """A registry of its own, with a link to the site ``west``."""

    def __init__(self, west: str, data_dir: Path) -> None:
        super().__init__("east")
        self._config = ServerConfig(node=NodeConfig(data_dir=str(data_dir)), sites={"west": west})

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        self.server = Server(self._config)
        await self.server.start()
        yield

    async def look_up(self) -> httpx2.Response:
        async with httpx2.AsyncClient(trust_env=False) as client:
            return await client.get("http://127.0.0.1:8500/api/v1/services/orders?site=west")


async def test_node_is_ready_only_with_the_first_copy_of_a_distant_site(
    deployment: Deployment, tmp_path: Path
) -> None:
    (provider,) = await deployment.deploy("orders")
    east = LinkedNode(await deployment.identity("east", Grants(resolve=("*",))), tmp_path / "east")
    move_away(deployment, "east", deployment.nodes)

    await east.start()

    response = await run_on(deployment, "east", east.look_up)
    assert [instance["port"] for instance in response.json()["instances"]] == [provider.port]


async def test_frozen_site_barely_delays_a_start(deployment: Deployment, tmp_path: Path) -> None:
    east = LinkedNode(await deployment.identity("east", Grants(resolve=("*",))), tmp_path / "east")
    began_s = deployment.world.elapsed_s

    with deployment.paused(*deployment.nodes):
        await east.start()

    assert deployment.world.elapsed_s - began_s < 5


async def test_lookup_at_a_distant_agent_has_its_own_registration(deployment: Deployment) -> None:
    await deployment.deploy("orders", api="consul")
    (agent,) = deployment.of(Agent)
    move_away(deployment, agent.machine, deployment.nodes)
    await advance(5)

    async def register_and_look_up() -> list[list[int]]:
        seen = []
        base_url = "http://127.0.0.1:8500/v1"
        async with httpx2.AsyncClient(base_url=base_url, timeout=20, trust_env=False) as client:
            for port in 1, 2, 3:
                await client.put("/agent/service/register", json={"Name": "web", "Port": port})
                entries = (await client.get("/health/service/web")).json()
                seen.append([entry["Service"]["Port"] for entry in entries])
        return seen

    assert await run_on(deployment, agent.machine, register_and_look_up) == [[1], [2], [3]]


async def doctor_on(deployment: Deployment, machine: str) -> list[Finding]:
    """Return the findings that are poor or bad, except for an expiry by OpenSSL's real clock."""
    registry = parse_connection_string(await deployment.identity("doctor", Grants(admin=True)))
    members = parse_members(deployment.nodes[0].address)
    findings = await run_on(deployment, machine, lambda: check_members(members, registry))
    alarms = [finding for finding in findings if finding.state in ("poor", "bad")]
    return [alarm for alarm in alarms if alarm.what not in CLOCK_ERRORS]


async def test_distant_doctor_finds_a_healthy_cluster(deployment: Deployment) -> None:
    move_away(deployment, "laptop", deployment.nodes)

    assert await doctor_on(deployment, "laptop") == []


async def test_doctor_beside_a_member_reports_a_distant_one(deployment: Deployment) -> None:
    near, far = deployment.followers
    deployment.world.network.cut([near.machine], [far.machine], delay_s=0.04, is_steady=True)

    (finding,) = await doctor_on(deployment, near.machine)

    assert finding.check == f"member {far.name}"
    assert "latency between members" in finding.remedy
