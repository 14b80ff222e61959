"""Tests for per-agent and shared state when each of three nodes acts as a Consul agent."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import httpx2
import pytest

from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until


class Agents:
    """A client for the Consul API of any node."""

    def __init__(self, cluster: ClusterProcesses) -> None:
        self._cluster = cluster
        self._client = httpx2.Client(timeout=30)

    def close(self) -> None:
        self._client.close()

    def put(self, node: NodeProcess, path: str, body: Any = None) -> httpx2.Response:
        return self._client.put(f"http://{node.http}/v1/{path}", json=body)

    def get(self, node: NodeProcess, path: str) -> httpx2.Response:
        return self._client.get(f"http://{node.http}/v1/{path}")


@pytest.fixture
def agents(cluster: ClusterProcesses) -> Iterator[Agents]:
    with closing(Agents(cluster)) as agents:
        yield agents


async def test_same_id_on_each_node_is_a_separate_instance(
    cluster: ClusterProcesses, agents: Agents
) -> None:
    nodes = list(cluster.nodes.values())
    body = {"ID": "web", "Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}

    puts = (asyncio.to_thread(agents.put, node, "agent/service/register", body) for node in nodes)
    for response in await asyncio.gather(*puts):
        assert response.status_code == 200, response.text

    for node in nodes:
        assert list(agents.get(node, "agent/services").json()) == ["web"]
        poll_until(
            lambda node=node: (
                [
                    each["Node"]["Node"]
                    for each in agents.get(node, "health/service/web?passing").json()
                ]
                == ["a", "b", "c"]
            )
        )
        assert agents.get(node, "agent/self").json()["Config"]["NodeName"] == node.name
    agents.put(nodes[0], "agent/check/fail/service:web")
    poll_until(
        lambda: (
            [
                each["Node"]["Node"]
                for each in agents.get(nodes[2], "health/service/web?passing").json()
            ]
            == ["b", "c"]
        )
    )
    assert agents.put(nodes[0], "agent/service/deregister/web").status_code == 200
    assert agents.put(nodes[0], "agent/service/deregister/web").status_code == 404
    assert list(agents.get(nodes[1], "agent/services").json()) == ["web"]


def test_every_node_provides_the_consul_service(cluster: ClusterProcesses, agents: Agents) -> None:
    for node in cluster.nodes.values():
        shown = agents.get(node, "health/service/consul").json()
        assert [each["Node"]["Node"] for each in shown] == ["a", "b", "c"]
        assert agents.get(node, "status/leader").json() in cluster.addresses
        assert sorted(agents.get(node, "status/peers").json()) == sorted(cluster.addresses)


def test_consistent_read_sees_a_write_made_at_another_server(
    cluster: ClusterProcesses, agents: Agents
) -> None:
    one, other, _ = cluster.nodes.values()
    for number in range(20):
        body = {"Name": f"s-{number}", "Port": 80}
        assert agents.put(one, "agent/service/register", body).status_code == 200
        assert len(agents.get(one, f"health/service/s-{number}").json()) == 1
        response = agents.get(other, f"health/service/s-{number}?consistent")
        assert len(response.json()) == 1
        assert response.headers["x-consul-effective-consistency"] == "consistent"


async def test_stale_reads_work_without_a_quorum(cluster: ClusterProcesses, agents: Agents) -> None:
    left, one, other = cluster.nodes.values()
    body = {"Name": "web", "Port": 80}
    assert agents.put(left, "agent/service/register", body).status_code == 200
    one.kill()
    other.kill()
    path = "health/service/web?stale"

    poll_until(lambda: agents.get(left, path).headers["x-consul-knownleader"] == "false")

    response = agents.get(left, path)
    assert len(response.json()) == 1
    assert int(response.headers["x-consul-lastcontact"]) > 0

    read, written = await asyncio.gather(
        asyncio.to_thread(agents.get, left, "health/service/web?consistent"),
        asyncio.to_thread(agents.put, left, "agent/service/register", body),
    )
    assert read.status_code == 500
    assert read.text.startswith("No cluster leader")
    assert written.status_code == 500
