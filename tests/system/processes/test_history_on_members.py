"""Every cluster member returns the same history."""

import asyncio
import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import waypost
from tests.system.processes.cluster import ClusterProcesses, linearizable
from tests.unit.integrations.replicas import until


def printed(address: str, *words: str) -> list[dict]:
    command = [sys.executable, "-m", "waypost", *words, "--server", address]
    return list(map(json.loads, subprocess.check_output(command).splitlines()))


async def test_it_is_the_same_after_a_restart_and_on_one_that_joined_by_a_snapshot(
    tmp_path: Path,
) -> None:
    cluster = ClusterProcesses(tmp_path)
    try:
        a, b, _ = cluster.start().nodes.values()
        async with waypost.connect(a.address, cache_dir=None, timeout=60) as registry:
            async with registry.register("orders", id="o-1", port=1) as registration:
                await registration.set_health("warning", "no database")
                then = datetime.now(UTC).isoformat()
                await asyncio.sleep(0.01)
            meta = dict.fromkeys(map(str, range(60)), "x" * 500)
            for port in range(1, 41):
                await asyncio.gather(
                    *(registry.register("big", port=port, meta=meta, ttl=0) for _ in range(20))
                )
        for node in cluster.nodes.values():  # a restart drops the log before the snapshot
            await until(lambda node=node: list(node.directory.rglob("snap*.snap")))
            node.kill()
        cluster.start()
        joined = cluster.join("d", a)
        await cluster.until_members("abcd")
        for address in cluster.addresses:
            await linearizable(address, "orders")
        first, *others = (
            printed(each, "history", "orders", "--since", "2h") for each in cluster.addresses
        )

        assert others == [first] * 3
        assert [(each["kind"], each["protocol"]) for each in first] == [
            (kind, "native") for kind in ("up", "changed", "down")
        ]
        assert (
            printed(joined.address, "resolve", "orders", "--at", then)[0]["instances"][0]["why"]
            == "no database"
        )
        assert len(printed(b.address, "top")[0]["members"]) == 4
    finally:
        cluster.stop()
