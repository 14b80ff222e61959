"""Consul indexes never decrease when a registry restarts from its data directory."""

from pathlib import Path

import pytest

from tests.compat.consul.unit.blocking import begin, index_of
from tests.support.nodes import LocalServer, running_server
from waypost._server.cluster.node_config import NodeConfig

pytestmark = pytest.mark.slow

PATHS = (
    "health/service/web",
    "health/service/gone",
    "health/service/never",
    "catalog/services",
    "catalog/nodes",
    "catalog/node/local",
    "health/state/any",
    "health/checks/web",
)


async def indexes(server: LocalServer) -> dict[str, int]:
    return {path: await index_of(server, f"/v1/{path}") for path in PATHS}


async def put(server: LocalServer, path: str, body: object = None) -> None:
    await server.request(f"/v1/agent/{path}", method="PUT", json=body)


async def test_indexes_do_not_decrease_across_a_restart(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path))
    async with running_server(config) as server:
        for name in ("web", "gone", "other"):
            await put(
                server, "service/register", {"Name": name, "Port": 80, "Check": {"TTL": "1h"}}
            )
        await put(server, "check/pass/service:web")
        await put(server, "service/deregister/gone")
        before = await indexes(server)
    async with running_server(config) as server:
        after = await indexes(server)
        assert all(after[path] >= before[path] for path in PATHS), (before, after)
        assert after["health/service/web"] == before["health/service/web"]
        tasks = [
            await begin(server, f"/v1/{path}", before[path])
            for path in ("health/service/web", "health/service/gone")
        ]
        await put(server, "check/fail/service:web")
        await put(server, "service/register", {"Name": "gone", "Port": 80})
        for task in tasks:
            assert len((await task).json()) == 1
