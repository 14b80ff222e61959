"""Test the unmodified official Nacos clients against a three-node cluster."""

import asyncio
import signal
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx2
import pytest

from tests.interop.rest_client import Api
from tests.support.clients.nacos.programs import Client
from tests.support.ports import free_ports
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.waiting import poll_until
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._compat.nacos.names import read_name
from waypost.errors import WaypostError

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),  # The first run downloads and compiles the clients.
]


def servers(cluster: ClusterProcesses) -> str:
    return ",".join(node.http for node in cluster.running)


def fail_and_drain(api: Api, service: str, consumer: Client, stable_port: int, changing_port: int):
    (instance,) = [
        key for key, one in api.instances(service).items() if one["port"] == changing_port
    ]
    for health in ("critical", "draining"):
        api.set_health(service, instance, health)
        consumer.expect(stable_port)
        api.set_health(service, instance, "passing")
        consumer.expect(stable_port, changing_port)


def kill_the_leader_with_its_sessions(cluster: ClusterProcesses, api: Api, service: str) -> None:
    """Kill the node with the most sessions as leader, and wait until the sessions have moved."""

    def incarnations() -> dict[str, int]:
        return {key: one["incarnation"] for key, one in api.instances(service).items()}

    def sessions(node) -> float:
        return api.metric(node, "waypost_sessions ")

    def are_all_held() -> bool:
        assert incarnations() == before
        return sum(map(sessions, cluster.running)) == len(before)

    async def let_lead(node) -> None:
        while (leader := await cluster.leader()) is not node:
            with suppress(WaypostError):
                await request(leader.address, ClusterRequest("transfer", node.name))

    before = incarnations()
    poll_until(are_all_held)
    busiest = max(cluster.running, key=sessions)
    asyncio.run(let_lead(busiest))
    busiest.kill()
    poll_until(are_all_held)


@pytest.mark.parametrize("kind", ["python", "go", "java", "spring", "npm"])
def test_client_follows_a_service_and_survives_the_leader(
    kind: str, cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    one, other = (Client(kind, tmp_path, servers(cluster), port) for port in free_ports(2))
    with one, other:
        one.command("register")
        other.command("register")
        one.expect(one.port, other.port, by="find")
        one.expect(one.port, other.port)
        fail_and_drain(api, "shop", one, one.port, other.port)
        other.command("leave")
        one.expect(one.port)
        other.command("register")
        one.expect(one.port, other.port)

        kill_the_leader_with_its_sessions(cluster, api, "shop")
        api.register("shop", "by-another-api", port=9, zone="west")
        one.expect(one.port, other.port, 9)
        other.expect(one.port, other.port, 9)
        other.process.kill()
        one.expect(one.port, 9)


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_instance_outlives_its_only_node_by_two_leases(
    end: str, cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    api.register("shop", "other")  # The registry would keep a service's last instance for an hour.
    leader = asyncio.run(cluster.leader())
    with Client("go", tmp_path, leader.http, 8001) as client:
        client.command("register")
        began = time.monotonic()
        getattr(leader, end)()

        poll_until(lambda: list(api.instances("shop")) == ["other"], timeout_s=90)

    assert time.monotonic() - began >= 2 * 15


def test_client_keeps_its_instance_without_a_quorum(
    cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    last, *others = cluster.running
    with Client("go", tmp_path, last.http, 8001) as client:
        client.command("register")
        (before,) = api.instances("shop").values()
        for node in others:
            node.kill()
        url = f"http://{last.http}/api/v1/services/shop"
        poll_until(lambda: httpx2.get(url).json()["age_ms"] > 17_000)  # This exceeds the lease.
        others[0].begin()
        others[0].wait_ready()

        api.register("shop", "later", port=9)
        client.expect(8001, 9)
        poll_until(lambda: api.instances("shop")[before["id"]]["revision"] > before["revision"])
        assert api.instances("shop")[before["id"]]["incarnation"] == before["incarnation"]


@pytest.mark.parametrize("mode", ["instance", "interface"])
def test_dubbo_calls_healthy_providers_and_survives_the_leader(
    mode: str, cluster: ClusterProcesses, api: Api, tmp_path: Path
) -> None:
    service = "shop" if mode == "instance" else read_name("", "", "providers:Hello::").hashed
    stable_port, changing_port = free_ports(2)
    with ExitStack() as running:

        def start(port: int) -> Client:
            client = Client("dubbo", tmp_path, servers(cluster), port, MODE=mode)
            running.enter_context(client).command("see")
            return client

        consumer = start(0)  # It starts first, so the node must push the mapping to it.
        start(stable_port)
        leaving = start(changing_port)
        consumer.expect(stable_port, changing_port)
        leaving.process.send_signal(signal.SIGTERM)
        poll_until(lambda: len(api.instances(service)) == 1)
        consumer.expect(stable_port)
        leaving.process.wait()
        start(changing_port)
        consumer.expect(stable_port, changing_port)

        kill_the_leader_with_its_sessions(cluster, api, service)
        fail_and_drain(api, service, consumer, stable_port, changing_port)
