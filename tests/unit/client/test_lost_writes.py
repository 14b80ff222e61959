"""A running client follows a registry that was put back to an old copy of its data directory."""

import shutil
from pathlib import Path

import pytest

from tests.unit.server.api.mounted import mounted
from tests.unit.server.registry.sites.world import World, ids, until
from waypost._client import live_views
from waypost._server.cluster.startup import NodeConfig


@pytest.mark.parametrize("writes_before_reconnect", [0, 20])
async def test_client_follows_a_registry_that_reuses_revisions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes_before_reconnect: int
) -> None:
    monkeypatch.setattr(live_views, "HOLD_S", 0)
    original, copy = (NodeConfig(data_dir=str(tmp_path / name)) for name in ("original", "copy"))
    async with mounted(original) as node:
        await node.register("orders", "old")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    async with World() as world:
        way = await world.relay()
        async with mounted(original) as node:
            for number in range(10):
                await node.register("other", str(number))
            await node.register("orders", "lost")
            way.lead_to(node)
            client = await world.client(way.address)
            await (service := client.service("orders")).ready()
            await client.resolve("other")
            way.lead_to(None)
            await until(lambda: service.source, "cache")

        async with mounted(copy) as node:
            await node.register("orders", "new")
            for number in range(writes_before_reconnect):
                await node.register("more", str(number))
            way.lead_to(node)

            await until(lambda: ids(service.records), ["new", "old"])
            assert (await client.resolve("other")).records == ()
            await node.registry.deregister("orders", "old")
            await until(lambda: ids(service.records), ["new"])


async def test_watch_resumes_from_the_history_after_an_ordinary_restart(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path))
    async with World() as world:
        way = await world.relay()
        async with mounted(config) as node:
            await node.register("orders", "one")
            way.lead_to(node)
            watch = (await world.client(way.address)).watch("orders")
            await anext(watch)
            way.lead_to(None)

        async with mounted(config) as node:
            await node.registry.deregister("orders", "one")
            way.lead_to(node)

            assert (await anext(watch)).at_ms  # A snapshot does not contain the time of a removal.
