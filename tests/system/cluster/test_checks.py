"""The members of a cluster share health checks, and take over those of a failed node."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.check_targets import Target, ok, target
from tests.support.clusters import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.virtual_time

COUNT = 24
RATE_WINDOW_S = 2
"""The probe rate is averaged over two intervals of the checks."""
TTL_S = 4


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path) as cluster:
        cluster.server_options = {name: {"http_port": 0} for name in cluster.members}
        await cluster.start()
        yield cluster


class Api:
    def __init__(self, http: str) -> None:
        self._client = httpx2.AsyncClient(base_url=f"http://{http}/api/v1", verify=False)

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


async def test_checks_of_failed_node_are_taken_over(cluster: Cluster) -> None:
    leader = await cluster.leader()
    follower = next(name for name in cluster.up if name != leader)
    api = Api(cluster.up[leader].http_address)
    async with target(ok()) as server:
        for number in range(COUNT):
            path = f"/services/orders/instances/o-{number}"
            await api.put(path, {"host": "127.0.0.1", "port": server.port, "ttl": 0})
            at = f"http://127.0.0.1:{server.port}/{number}"
            await api.put(f"{path}/checks/http", {"kind": "http", "target": at, "interval": 1})
        await api.wait_for_health("orders", "passing", COUNT)
        await wait_for_single_owners(server)

        await cluster.kill(follower)
        server.handler = ok(b"", "500 Oh")
        await api.wait_for_health("orders", "critical", COUNT)

        await cluster.start(follower)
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


async def test_ttl_check_accepts_reports_at_any_node(cluster: Cluster) -> None:
    apis = [Api(node.http_address) for node in cluster.up.values()]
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
