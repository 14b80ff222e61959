"""The writer and the watcher of the cluster's demo: each acknowledged write is accounted for, once.

The writer registers one new instance after the other at a steady rate, whatever becomes of the
earlier ones (an open loop).  The watcher is told of each.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Collection, Sequence
from itertools import pairwise
from typing import Final

import waypost
from waypost.errors import WaypostError

LEDGER: Final = "ledger"
RATE: Final = 100
"""Writes per second."""
WRITE_S_MAX: Final = 15.0


class LedgerWriter:
    """Writes, and remembers what was acknowledged, and when."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._registry = registry
        self.acknowledged: set[str] = set()
        """The ids of instances."""
        self.failed: list[str] = []
        self._times: list[float] = []
        self._is_over = False
        self._task = asyncio.create_task(self._write_all())

    async def stop(self) -> None:
        """Write no more, and wait for the writes that are under way."""
        self._is_over = True
        await self._task

    def rate(self, span_s: float) -> float:
        """How many writes a second were acknowledged lately."""
        since = time.monotonic() - span_s
        return sum(1 for at in self._times[-int(4 * RATE * span_s) :] if at >= since) / span_s

    def has_response_since(self, timestamp: float) -> bool:
        """Whether anything was acknowledged after that."""
        return bool(self._times) and self._times[-1] > timestamp

    def longest_gap_s(self, since: float) -> float:
        """The longest time without an acknowledgement, from just before that moment on."""
        earlier = [at for at in self._times if at <= since][-1:]
        times = [*earlier, *(at for at in self._times if at > since)]
        return max((b - a for a, b in pairwise(times)), default=0.0)

    async def _write_all(self) -> None:
        began = time.monotonic()
        sent = 0
        async with asyncio.TaskGroup() as writes:
            while not self._is_over:
                while sent < (time.monotonic() - began) * RATE:
                    sent += 1
                    writes.create_task(self._write(f"entry-{sent}"))
                await asyncio.sleep(1 / RATE)

    async def _write(self, id: str) -> None:
        try:
            await self._registry.register(
                LEDGER, id=id, host="127.0.0.1", port=1, ttl=0, wait=WRITE_S_MAX
            )
        except WaypostError as error:
            self.failed.append(f"{id}: {error}")
        else:
            self.acknowledged.add(id)
            self._times.append(time.monotonic())


class LedgerWatcher:
    """Is told of every write, and remembers in which order."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._watch = registry.watch(LEDGER)
        self._changes: list[tuple[int, str]] = []
        self._task = asyncio.create_task(self._follow())

    async def stop(self) -> None:
        self._watch.close()
        await self._task

    def has_seen(self, ids: Collection[str]) -> bool:
        """Whether it was told of all these."""
        return set(ids) <= {id for _, id in self._changes}

    def violations(self, acknowledged: Collection[str]) -> str:
        """What was wrong about the changes that it was told of; empty for nothing."""
        return find_violations(self._changes, acknowledged)

    async def _follow(self) -> None:
        async for change in self._watch:
            self._changes.append((change.revision, change.record.instance.id))


def find_violations(changes: Sequence[tuple[int, str]], acknowledged: Collection[str]) -> str:
    """What is wrong about changes, given by revision and id; empty for nothing."""
    counts = Counter(id for _, id in changes)
    repeated = sum(count > 1 for count in counts.values())
    missing = sum(id not in counts for id in acknowledged)
    revisions = [revision for revision, _ in changes]
    violations = {
        f"{repeated} twice": repeated,
        f"{missing} never": missing,
        "out of order": revisions != sorted(revisions),
    }
    return ", ".join(words for words, is_so in violations.items() if is_so)
