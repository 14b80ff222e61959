"""Load that is reported to one node reaches consumers on the other nodes."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.system.processes.cluster import ClusterProcesses, Session
from waypost._protocol import wire


async def test_a_consumer_at_another_node_is_told_the_weights(tmp_path: Path) -> None:
    cluster = ClusterProcesses(tmp_path)
    try:
        first, *others = cluster.start().addresses
        async with waypost.connect(first, cache_dir=None, timeout=30) as consumer:
            for name in "ab":
                await consumer.register("orders", port=1, id=name)
            await (orders := consumer.service("orders")).ready()
            provider = await Session.open(others[0])
            with pytest.raises(waypost.Invalid, match=r"open_s must be between .* but is nan"):
                await provider.request(
                    wire.LOAD, 1, wire.encode(("orders", "a", 0, 0, float("nan")))
                )
            async with asyncio.timeout(20):
                while orders._live.pool.find("a").load_weight == 1:
                    # Failures count only if another instance succeeds.
                    await provider.request(wire.LOAD, 1, wire.encode(("orders", "b", 1, 0)))
                    pace = await provider.request(wire.LOAD, 1, wire.encode(("Orders", "a", 0, 1)))
                    await asyncio.sleep(wire.decode_number(pace) / 1000)
            provider.close()
    finally:
        cluster.stop()
