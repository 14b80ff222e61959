"""Helpers that change a registry through its HTTP API, using any node that responds."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until


class Api:
    """The HTTP API of a cluster's nodes."""

    def __init__(self, cluster: ClusterProcesses) -> None:
        self._cluster = cluster
        self._client = httpx2.Client(timeout=10)

    def close(self) -> None:
        self._client.close()

    def register(self, service: str, instance_id: str, **fields: Any) -> None:
        body = {"host": "127.0.0.1", "port": 9, "ttl": 0, **fields}
        self._request("PUT", f"{service}/instances/{instance_id}", body)

    def deregister(self, service: str, instance_id: str) -> None:
        self._request("DELETE", f"{service}/instances/{instance_id}", None)

    def set_health(self, service: str, instance_id: str, health: str) -> None:
        self._request("POST", f"{service}/instances/{instance_id}/health", {"health": health})

    def instances(self, service: str) -> dict[str, Any]:
        """Return all instances by id, whatever their health."""
        response = self._request("GET", f"{service}?health=any&consistency=linearizable", None)
        return {one["id"]: one for one in response.json().get("instances", [])}

    def metric(self, node: NodeProcess, name: str) -> float:
        """Return the value of a metric on one node."""
        lines = self._client.get(f"http://{node.http}/metrics").text.splitlines()
        (value,) = [line.split()[1] for line in lines if line.startswith(name)]
        return float(value)

    def _request(self, method: str, path: str, body: object) -> httpx2.Response:
        def attempt() -> httpx2.Response | None:
            for node in self._cluster.running:
                url = f"http://{node.http}/api/v1/services/{path}"
                with contextlib.suppress(httpx2.TransportError):
                    response = self._client.request(method, url, json=body)
                    if response.status_code < 500:
                        return response
            return None

        response = poll_until(attempt, f"a node accepts {method} {path}")
        # A deregistration that was retried finds no instance.
        return response if response.status_code == 404 and not body else response.raise_for_status()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    """A three-node cluster with the APIs that the test needs."""
    with ClusterProcesses(tmp_path) as processes:
        yield processes


@pytest.fixture
def api(cluster: ClusterProcesses) -> Iterator[Api]:
    """A REST client that uses any running node of the cluster."""
    with contextlib.closing(Api(cluster)) as api:
        yield api
