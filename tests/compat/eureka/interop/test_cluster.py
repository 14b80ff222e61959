"""A Eureka write to one node is visible on the others, and survives a leader failure."""

import asyncio
import itertools
import json
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from tests.interop.rest_client import Api
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until

ONE = "apps/SHOP/s-1"
BODY: dict[str, Any] = {
    "instance": {
        "instanceId": "s-1",
        "hostName": "shop.example",
        "app": "SHOP",
        "ipAddr": "127.1.0.1",
        "port": {"$": 9000, "@enabled": "true"},
        "vipAddress": "shop",
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"durationInSecs": 30},
    }
}


class EurekaClient:
    """A client for the Eureka API of any node."""

    def __init__(self) -> None:
        self._client = httpx2.Client(timeout=10, headers={"accept": "application/json"})

    def close(self) -> None:
        self._client.close()

    def __call__(self, node: NodeProcess, method: str, path: str, body: Any = None) -> int:
        """Send a request, and return the status code."""
        url = f"http://{node.http}/eureka/{path}"
        content = None if body is None else json.dumps(body)
        return self._client.request(method, url, content=content).status_code

    def status(self, node: NodeProcess) -> list[str]:
        """Return the instance's status and its overridden status."""
        response = self._client.get(f"http://{node.http}/eureka/{ONE}")
        found = response.json()["instance"] if response.status_code == 200 else {}
        return [found.get("status", ""), found.get("overriddenstatus", "")]


@pytest.fixture
def send_request() -> Iterator[EurekaClient]:
    request = EurekaClient()
    yield request
    request.close()


def test_status_override_is_shared_and_survives_the_leader(
    cluster: ClusterProcesses, api: Api, send_request: EurekaClient
) -> None:
    nodes = list(cluster.nodes.values())
    for first, second, third in itertools.permutations(nodes):
        assert send_request(first, "POST", "apps/SHOP", BODY) == 204
        poll_until(lambda node=second: send_request(node, "PUT", ONE) == 200)
        assert send_request(second, "PUT", f"{ONE}/status?value=DOWN") == 200
        assert send_request(third, "POST", "apps/SHOP", BODY) == 204  # No delay is needed.
        for node in nodes:
            poll_until(lambda node=node: send_request.status(node) == ["DOWN", "DOWN"])
        assert send_request(first, "DELETE", ONE) == 200

    assert send_request(nodes[0], "POST", "apps/SHOP", BODY) == 204
    assert send_request(nodes[0], "PUT", f"{ONE}/status?value=OUT_OF_SERVICE") == 200
    leader = asyncio.run(cluster.leader())
    leader.kill()
    for node in (node for node in nodes if node is not leader):
        poll_until(lambda node=node: send_request(node, "PUT", ONE) == 200)
        poll_until(lambda node=node: send_request(node, "POST", "apps/SHOP", BODY) == 204)
        assert send_request.status(node) == ["OUT_OF_SERVICE", "OUT_OF_SERVICE"]
    assert api.instances("shop")["s-1"]["health"] == "draining"
