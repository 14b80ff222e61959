"""Load that is reported to one node reaches consumers on the other nodes."""

import asyncio
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.process_cluster import RawConnection
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire

pytestmark = pytest.mark.virtual_time


async def test_load_weights_reach_consumers_on_other_nodes(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        first, *others = cluster.addresses.values()
        async with waypost.connect(first, cache_dir=None) as consumer:
            for name in "ab":
                await consumer.register("orders", port=1, id=name)
            await (orders := consumer.service("orders")).ready()
            provider = await RawConnection.open(others[0])
            with pytest.raises(waypost.Invalid, match=r"open_s must be between .* but is nan"):
                await provider.request(
                    wire.LOAD, 1, wire.encode(("orders", "a", 0, 0, float("nan")))
                )

            async def report_failure() -> bool:
                # Failures count only if another instance succeeds.
                await provider.request(wire.LOAD, 1, wire.encode(("orders", "b", 1, 0)))
                pace = await provider.request(wire.LOAD, 1, wire.encode(("Orders", "a", 0, 1)))
                await asyncio.sleep(wire.decode_number(pace) / 1000)  # The node sets the pace.
                return orders._live.pool.find("a").load_weight != 1

            await wait_until(report_failure, "the consumer has a new weight for a")
            provider.close()
