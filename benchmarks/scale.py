"""Measure one durable node with a million instances in a thousand services.

The benchmark reports memory use, the time to load, snapshot and restart, and the longest event loop
stall during a snapshot. It also compares the cost of a change in a small and a full registry. The
node runs in this process, so that its event loop can be observed directly.
"""

import asyncio
import gc
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

from waypost._base.net.event_loop import new_event_loop
from waypost._base.protocol.native.commands import Command, Outcome, Register, encode_part
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node
from waypost._server.runtime.garbage import tune_gc
from waypost.errors import WaypostError
from waypost.model import Instance

INSTANCES = int(os.environ.get("WAYPOST_SCALE", "1000000"))
SERVICES = max(1, INSTANCES // 1000)
PER_WRITE = 512
SAMPLE_S = 0.001
"""The sampling interval for stalls, which is also the resolution of the measurement."""


def main() -> None:
    with tempfile.TemporaryDirectory(dir=os.environ.get("WAYPOST_BENCH_DIR")) as directory:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_fill_and_snapshot(directory))
        gc.unfreeze()
        gc.collect()
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_restart(directory))


class Writer:
    """Submits writes directly to the node and tracks their completion."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._under_way = 0
        self._room = asyncio.Event()
        self.refused = 0

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self._under_way -= 1
        self.refused += sum(not isinstance(outcome, int) for outcome in outcomes)
        self._room.set()

    def failed(self, request_id: int, error: WaypostError) -> None:
        raise error

    async def write(self, commands: list[Command], *, at_once: int) -> None:
        self._node.offer(encode_part(commands), self, 0)
        self._under_way += 1
        while self._under_way >= at_once:
            self._room.clear()
            await self._room.wait()


class Stalls:
    """Tracks the longest event loop stall since the last call of ``take_ms``."""

    def __init__(self) -> None:
        self._longest = 0.0
        self._task = asyncio.ensure_future(self._sample())

    async def _sample(self) -> None:
        while True:
            due = time.perf_counter() + SAMPLE_S
            await asyncio.sleep(SAMPLE_S)
            self._longest = max(self._longest, time.perf_counter() - due)

    def take_ms(self) -> float:
        longest, self._longest = self._longest, 0.0
        return longest * 1000

    def stop(self) -> None:
        self._task.cancel()


def instance(n: int, version: str = "1.4.2") -> Instance:
    service = f"service-{n % SERVICES}"
    host = f"10.{n >> 16 & 255}.{n >> 8 & 255}.{n & 255}"
    return Instance(
        service,
        f"{service}-{host}-{n:07d}",
        host,
        8000 + n % 1000,
        weight=1.0,
        zone=f"zone-{n % 3}",
        version=version,
        tags=("http", "blue" if n % 2 else "green"),
        meta={"scheme": "http", "build": str(n % 100)},
    )


async def _fill_and_snapshot(directory: str) -> None:
    before = _rss()
    node = await open_node(NodeConfig(data_dir=directory), on_fatal=_fatal)
    tune_gc()
    writer = Writer(node)
    small = await _change_cost(node, writer, among=10 * PER_WRITE)

    begun = time.perf_counter()
    for start in range(0, INSTANCES, PER_WRITE):
        await writer.write(
            [Register(instance(n)) for n in range(start, min(start + PER_WRITE, INSTANCES))],
            at_once=16,
        )
    await writer.write([Register(instance(0))], at_once=1)
    took = time.perf_counter() - begun
    assert node.catalog.services.instance_count == INSTANCES, node.catalog.services.instance_count
    assert not writer.refused
    print(f"{INSTANCES:,} instances in {SERVICES:,} services")
    print(f"  load, durable          {took:8.1f} s   ({INSTANCES / took:,.0f}/s)")
    print(f"  memory                 {(_rss() - before) / INSTANCES:8.0f} bytes per instance")

    engine = node.engine
    assert isinstance(engine, MemberEngine)
    await engine.snapshot()  # Wait for any snapshot that the load has triggered.
    stalls = Stalls()
    await asyncio.sleep(2)
    idle_ms = stalls.take_ms()
    log = _bytes(directory, "wal-")
    begun = time.perf_counter()
    snapshot = engine.snapshot()
    changes = 0
    while not snapshot.done():
        await writer.write([Register(instance(changes % INSTANCES, str(changes)))], at_once=1)
        changes += 1
        await asyncio.sleep(0.001)
    await snapshot
    took = time.perf_counter() - begun
    print(f"  snapshot               {took:8.1f} s   (with {changes} concurrent changes)")
    print(f"  memory, without log    {(_rss() - before) / INSTANCES:8.0f} bytes per instance")
    print(f"  longest stall          {stalls.take_ms():8.1f} ms  (when idle: {idle_ms:.1f} ms)")
    print(
        f"  snapshot on disk       {_bytes(directory, 'snap') / INSTANCES:8.0f} bytes per instance"
    )
    print(f"  log before snapshot    {log / INSTANCES:8.0f} bytes per instance")
    stalls.stop()
    large = await _change_cost(node, writer, among=INSTANCES)
    print(
        f"  CPU per change         {small * 1e6:8.1f} us at {10 * PER_WRITE:,} instances, "
        f"{large * 1e6:.1f} us at {INSTANCES:,} (ratio {large / small:.2f})"
    )
    await node.stop()


async def _change_cost(node: Node, writer: Writer, *, among: int) -> float:
    """Fill the registry to ``among`` instances, and return the median CPU seconds per change.

    Wall-clock time would mostly measure the disk and other programs.
    """
    if node.catalog.services.instance_count < among:
        for start in range(0, among, PER_WRITE):
            await writer.write(
                [Register(instance(n)) for n in range(start, start + PER_WRITE)], at_once=1
            )
    rng = random.Random(1)
    took = []
    for turn in range(200):
        commands: list[Command] = [
            Register(instance(rng.randrange(among), f"turn-{turn}")) for _ in range(64)
        ]
        begun = time.thread_time()
        await writer.write(commands, at_once=1)
        took.append((time.thread_time() - begun) / len(commands))
    return statistics.median(took)


async def _restart(directory: str) -> None:
    begun = time.perf_counter()
    node = await open_node(NodeConfig(data_dir=directory), on_fatal=_fatal)
    took = time.perf_counter() - begun
    assert node.catalog.services.instance_count == INSTANCES, node.catalog.services.instance_count
    print(f"  restart                {took:8.1f} s   (snapshot load and log replay)")
    await node.stop()


def _rss() -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise RuntimeError("This benchmark requires /proc. Run it on Linux.")


def _bytes(directory: str, prefix: str) -> int:
    files = [p for p in Path(directory).iterdir() if p.name.startswith(prefix)]
    return (
        max((p.stat().st_size for p in files), default=0)
        if prefix == "snap"
        else sum(p.stat().st_size for p in files)
    )


def _fatal(error: BaseException) -> None:
    print(error, file=sys.stderr)
    os._exit(70)


if __name__ == "__main__":
    main()
