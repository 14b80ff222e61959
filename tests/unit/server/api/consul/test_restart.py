"""Consul indexes never decrease when a registry restarts from its data directory."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import httpx2

from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig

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


@contextlib.asynccontextmanager
async def registry(directory: Path) -> AsyncIterator[httpx2.AsyncClient]:
    server = Server(
        ServerConfig(node=NodeConfig(data_dir=str(directory)), native_port=0, http_port=0),
        on_fatal=print,
    )
    await server.start()
    try:
        async with httpx2.AsyncClient(
            base_url=f"http://{server.http_address}/v1/", timeout=20
        ) as client:
            yield client
    finally:
        await server.stop()


async def indexes(client: httpx2.AsyncClient) -> dict[str, int]:
    return {path: int((await client.get(path)).headers["x-consul-index"]) for path in PATHS}


async def test_no_index_is_lower_after_a_restart_and_waiting_goes_on(tmp_path: Path) -> None:
    async with registry(tmp_path) as client:
        for name in ("web", "gone", "other"):
            body = {"Name": name, "Port": 80, "Check": {"TTL": "1h"}}
            (await client.put("agent/service/register", json=body)).raise_for_status()
        await client.put("agent/check/pass/service:web")
        await client.put("agent/service/deregister/gone")
        before = await indexes(client)
    async with registry(tmp_path) as client:
        after = await indexes(client)
        assert all(after[path] >= before[path] for path in PATHS), (before, after)
        assert after["health/service/web"] == before["health/service/web"]
        tasks = [
            asyncio.create_task(client.get(path, params={"index": before[path], "wait": "15s"}))
            for path in ("health/service/web", "health/service/gone")
        ]
        await asyncio.sleep(0.1)
        assert not any(each.done() for each in tasks), "nothing has changed"
        await client.put("agent/check/fail/service:web")
        await client.put("agent/service/register", json={"Name": "gone", "Port": 80})
        for each in tasks:
            response = await asyncio.wait_for(each, 5)
            assert len(response.json()) == 1
