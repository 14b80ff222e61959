"""Every cluster member returns the same history."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.process_cluster import linearizable
from tests.support.processes import Cli
from tests.support.waiting import wait_until
from waypost._server.features.diagnostics.history import service_at

pytestmark = pytest.mark.virtual_time

CLOCK_TICK_S = 0.01
"""The history has a resolution of 1 ms, so this pause separates two timestamps."""


async def test_history_survives_restart_and_join_by_snapshot(tmp_path: Path) -> None:
    async def run(address: str, *arguments: str) -> list[Any]:
        result = await asyncio.to_thread(Cli(tmp_path).run, *arguments, server=address)
        assert result.code == 0, result
        return list(map(json.loads, result.out.splitlines()))

    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.start()
        a = cluster.addresses["a"]
        async with waypost.connect(a, cache_dir=None) as registry:
            async with registry.register("orders", id="o-1", port=1) as registration:
                await registration.set_health("warning", "no database")
                during_warning = round(time.time() * 1000)
                await asyncio.sleep(CLOCK_TICK_S)
            meta = dict.fromkeys(map(str, range(60)), "x" * 500)
            for port in range(1, 41):
                await asyncio.gather(
                    *(registry.register("big", port=port, meta=meta, ttl=0) for _ in range(20))
                )
        # A restart drops the log before the snapshot.
        await wait_until(
            lambda: all(any((tmp_path / name).rglob("snap*.snap")) for name in cluster.up),
            "every node has written a snapshot",
        )
        await cluster.kill(*cluster.up)
        await cluster.start()
        await cluster.start("d", seeds=(a,))
        await cluster.wait_for_voters("abcd")
        for address in cluster.addresses.values():
            await linearizable(address, "orders")

        first, *others = [
            await run(address, "history", "orders", "--since", "2h")
            for address in cluster.addresses.values()
        ]
        past = await service_at(cluster.up["d"].node.catalog, "orders", during_warning)

    assert others == [first] * 3
    assert [(each["kind"], each["protocol"]) for each in first] == [
        (kind, "native") for kind in ("up", "changed", "down")
    ]
    assert past.records[0].why == "no database"
