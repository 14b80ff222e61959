"""A client that returns after a restore finds higher indexes, and misses no change."""

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.support.nodes import LocalServer, running_server
from waypost._server.catalog.snapshots.restores import unused_revision
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time, pytest.mark.needs("consul")]

QUERIES = (
    "kv/colour?",
    "kv/col?recurse&",
    "health/service/orders?",
    "health/service/lost?",
    "health/state/any?",
    "catalog/services?",
    "catalog/nodes?",
    "session/list?",
)


async def put(server: LocalServer, path: str) -> bool:
    return (await server.request(f"/v1/kv/{path}", method="PUT")).json()


async def lock(server: LocalServer, key: str) -> tuple[int, int]:
    """Acquire and release a lock, and return its ``ModifyIndex`` and ``LockIndex``."""
    session = (await server.request("/v1/session/create", method="PUT")).json()["ID"]
    assert await put(server, f"{key}?acquire={session}")
    (pair,) = (await server.request(f"/v1/kv/{key}")).json()
    assert await put(server, f"{key}?release={session}")
    return pair["ModifyIndex"], pair["LockIndex"]


@pytest.mark.parametrize("way", ["restore", "recover"])
@pytest.mark.grants("admin")
async def test_late_client_sees_only_higher_indexes(tmp_path: Path, way: str) -> None:
    data = tmp_path / "data"
    config = NodeConfig(data_dir=str(data))
    async with running_server(config) as server:
        await server.register("orders", "1")
        await put(server, "colour")
        await lock(server, "old")
        (tmp_path / "backup").write_bytes((await server.request("/api/v1/snapshot")).content)
    shutil.copytree(data, tmp_path / "survivor")

    for _ in range(2):  # The second turn goes back to the same state again.
        async with running_server(config) as server:
            await server.register("lost", "1")
            await put(server, "colour?flags=1")
            tokens = {key: await lock(server, key) for key in ("old", "new", "old", "new")}
            seen = server.node.revision

        shutil.rmtree(data)
        if way == "restore":
            restore(tmp_path / "backup", data, name="local")
        else:
            shutil.copytree(tmp_path / "survivor", data)
            force(plan([data]))

        async with running_server(config) as server:
            await asyncio.sleep(11)  # Lookups fail while providers return.
            for query in QUERIES:
                async with asyncio.timeout(1):
                    response = await server.request(f"/v1/{query}index={seen}&wait=60s")
                assert seen < int(response.headers["X-Consul-Index"]) < 10**14, query

            assert not await put(server, f"colour?cas={seen}")
            for key, token in tokens.items():
                assert min(await lock(server, key)) > max(token), key
            catalog = server.node.catalog
            assert catalog.since("orders", seen) is None  # A watch gets a snapshot.
            assert any("orders" in entry.services() for entry in catalog.history.entries())


@pytest.mark.parametrize("last", [0, 606, 10**13])
def test_revision_rises_even_if_the_clock_was_never_set(last: int) -> None:
    assert unused_revision(last, now_s=0) > last + 10**9
