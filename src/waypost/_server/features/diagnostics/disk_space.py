"""Measure the free space of the data directory, and warn before the disk is full.

The log is preallocated, so its writes succeed for a while after the disk has filled up.
"""

import asyncio
import shutil
from collections.abc import Iterator
from typing import Final

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.storage.wal import SEGMENT_BYTES
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node

# The free share of a disk below which it is low. The rest leaves time to add space.
LOW_SHARE: Final = 0.1

# This much free space is never low, because it holds the log and snapshots of a large registry.
ENOUGH_BYTES: Final = 2 << 30
# The interval between measurements, after which an operator sees the effect of a cleanup.
_MEASURE_NS: Final = 2_000_000_000


def is_low(total_bytes: int, free_bytes: int) -> bool:
    """Return True if a disk needs more space. Even a tiny one needs room for a log segment."""
    return free_bytes < max(SEGMENT_BYTES, min(LOW_SHARE * total_bytes, ENOUGH_BYTES))


class DiskSpace:
    """The size and the free space of a node's disk, which are None while they are unknown."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.total_bytes: int | None = None
        self.free_bytes: int | None = None
        self._measure_at_ns = 0
        self._measuring: asyncio.Task[None] | None = None

    def attach(self) -> None:
        node = self._node
        if directory := node.settings.data_dir:
            node.on_second.append(lambda: self._tick(str(directory)))
            node.problems.add(self._problems)

    def _tick(self, directory: str) -> None:
        # A hung disk must block neither the event loop nor more than one thread.
        is_idle = self._measuring is None or self._measuring.done()
        now_ns = self._node.clock()
        if is_idle and now_ns >= self._measure_at_ns:
            self._measure_at_ns = now_ns + _MEASURE_NS
            task = asyncio.create_task(self._measure(directory))
            self._measuring = self._node.problems.watch(task, "check of the disk space")

    async def _measure(self, directory: str) -> None:
        try:
            total, _, free = await asyncio.to_thread(shutil.disk_usage, directory)
        except OSError:  # The engine reports a lost or failing disk.
            total = 0
            free = 0

        # Some network file systems report a size of 0.
        self.total_bytes = total or None
        self.free_bytes = free if total else None

    def _problems(self) -> Iterator[NodeProblem]:
        total = self.total_bytes
        free = self.free_bytes
        if total is not None and free is not None and is_low(total, free):
            message = (
                f"The disk of the data directory has only {free >> 20} of {total >> 20} MiB free. "
                "Free up some space before the node becomes read-only."
            )
            yield NodeProblem("DiskLow", "warning", message)

    def metrics(self) -> list[Metric]:
        free = self.free_bytes
        return [] if free is None else [metric("waypost_disk_free_bytes", free)]
