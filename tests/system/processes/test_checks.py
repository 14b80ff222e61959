"""The members of a real cluster share health checks, and take over those of a failed node."""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import msgspec
import pytest

from tests.support.check_targets import Target, ok, target
from tests.support.namespaces import run_in_namespace
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.processes.third_party import COUNT as CHECKS_OF_EACH
from tests.system.processes.third_party import Outcome

COUNT = 24
RATE_WINDOW_S = 2
"""The probe rate is averaged over two intervals of the checks."""
TTL_S = 4
"""Long enough that a busy machine cannot delay a report past it."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path) as processes:
        yield processes


class Api:
    def __init__(self, http: str) -> None:
        self._client = httpx2.AsyncClient(base_url=f"http://{http}/api/v1", timeout=TIMEOUT_S)

    async def put(self, path: str, body: Any) -> None:
        response = await self._client.put(path, json=body)
        assert response.is_success, response.text

    async def report(self, path: str, status: str) -> int:
        response = await self._client.post(f"{path}/report", json={"status": status})
        assert response.is_success, response.text
        return int(response.json()["revision"])

    async def healths(self, service: str) -> Counter[str]:
        response = await self._client.get(f"/services/{service}?health=any")
        return Counter(each["health"] for each in response.json().get("instances", ()))

    async def wait_for_health(self, service: str, health: str, count: int) -> None:
        async def has_count() -> bool:
            return (await self.healths(service))[health] == count

        await wait_until(has_count, f"{count} instances of {service} are {health}")

    async def close(self) -> None:
        await self._client.aclose()


async def test_checks_of_failed_node_are_taken_over(cluster: ClusterProcesses) -> None:
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    api = Api(leader.http)
    async with target(ok()) as server:
        for number in range(COUNT):
            path = f"/services/orders/instances/o-{number}"
            await api.put(path, {"host": "127.0.0.1", "port": server.port, "ttl": 0})
            at = f"http://127.0.0.1:{server.port}/{number}"
            await api.put(f"{path}/checks/http", {"kind": "http", "target": at, "interval": 1})
        await api.wait_for_health("orders", "passing", COUNT)
        await wait_for_single_owners(server)

        follower.kill()
        server.handler = ok(b"", "500 Oh")
        await api.wait_for_health("orders", "critical", COUNT)

        await asyncio.to_thread(follower.start)
        server.handler = ok()
        await api.wait_for_health("orders", "passing", COUNT)
        await wait_for_single_owners(server)
    await api.close()


async def wait_for_single_owners(server: Target) -> None:
    """Wait until the probe rate shows that each check runs on one node, and not on all three."""

    async def is_rate_low() -> bool:
        count, started = server.request_count, time.monotonic()
        await asyncio.sleep(RATE_WINDOW_S)
        return (server.request_count - count) / (time.monotonic() - started) < 1.6 * COUNT

    await wait_until(is_rate_low, "each check has one owner")


async def test_ttl_check_accepts_reports_at_any_node(cluster: ClusterProcesses) -> None:
    await cluster.leader()
    apis = [Api(node.http) for node in cluster.nodes.values()]
    path = "/services/jobs/instances/j-1"
    await apis[0].put(path, {"host": "127.0.0.1", "port": 1, "ttl": 0})
    check = {"kind": "ttl", "ttl": TTL_S, "status": "passing"}
    await apis[0].put(f"{path}/checks/alive", check)
    for api in apis:
        await api.wait_for_health("jobs", "passing", 1)
    began = time.monotonic()
    revisions: set[int] = set()
    turn = 0
    while time.monotonic() - began < 1.5 * TTL_S:
        turn += 1
        revisions.add(await apis[turn % 3].report(f"{path}/checks/alive", "passing"))
        assert await apis[turn % 3].healths("jobs") == {"passing": 1}
        await asyncio.sleep(0.1)  # The pace of the reports.
    assert len(revisions) <= 3, "Reports must go to the check's owner, and not to the log."

    await apis[1].wait_for_health("jobs", "critical", 1)
    for api in apis:
        await api.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs network namespaces")
def test_checks_probe_only_the_registering_machine(
    tmp_path: Path,
) -> None:
    result = run_in_namespace("tests.system.processes.third_party", tmp_path)

    assert result.code == 0
    outcome = msgspec.json.decode(result.out, type=Outcome)
    assert outcome.victim_requests == ["/?theirs"]
    refused = {name for name, output in outcome.outputs.items() if "may not connect" in output}
    assert refused == {f"attack-{number}" for number in range(CHECKS_OF_EACH)}
