"""The writer and watcher that ``waypost demo cluster`` uses to detect lost or repeated writes.

The writer registers new instances at a fixed rate without waiting for earlier writes to complete
(an open loop). The watcher records every change that it receives.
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
"""The number of writes per second.

With one write every 10 ms, pauses can be measured to within 10 ms.
"""
WRITE_S_MAX: Final = 15.0
"""The timeout for one write, including retries.

The timeout is much longer than a leader failover takes, so writes do not fail during a failover.
"""


class LedgerWriter:
    """A background writer that records which writes were acknowledged and when."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._registry = registry
        self.acknowledged: set[str] = set()
        """The instance ids of the acknowledged writes."""
        self.failed: list[str] = []
        self._times: list[float] = []
        self._is_over = False
        self._task = asyncio.create_task(self._write_all())

    async def stop(self) -> None:
        """Stop writing and wait for the writes in flight."""
        self._is_over = True
        await self._task

    def rate(self, span_s: float) -> float:
        """Return the acknowledged writes per second over the last ``span_s`` seconds."""
        since = time.monotonic() - span_s
        recent_max = int(4 * RATE * span_s)  # The factor allows for a burst after a pause.
        recent = [at for at in self._times[-recent_max:] if at >= since]
        return len(recent) / span_s

    def has_response_since(self, timestamp: float) -> bool:
        """Return True if a write was acknowledged after ``timestamp``."""
        return bool(self._times) and self._times[-1] > timestamp

    def longest_gap_s(self, since: float) -> float:
        """Return the longest gap in seconds between consecutive write acknowledgments.

        Only gaps that end after the time ``since`` are considered.
        """
        gaps = (later - earlier for earlier, later in pairwise(self._times) if later > since)
        return max(gaps, default=0.0)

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
    """A background watcher that records the order in which writes arrive."""

    def __init__(self, registry: waypost.Registry) -> None:
        self._watch = registry.watch(LEDGER)
        self._changes: list[tuple[int, str]] = []
        self._task = asyncio.create_task(self._follow())

    async def stop(self) -> None:
        self._watch.close()
        await self._task

    def has_seen(self, ids: Collection[str]) -> bool:
        """Return True if the watcher has received a change for every id."""
        return set(ids) <= {id for _, id in self._changes}

    def violations(self, acknowledged: Collection[str]) -> str:
        """Describe any repeated, missing or reordered changes, or return an empty string."""
        return find_violations(self._changes, acknowledged)

    async def _follow(self) -> None:
        async for change in self._watch:
            self._changes.append((change.revision, change.record.instance.id))


def find_violations(changes: Sequence[tuple[int, str]], acknowledged: Collection[str]) -> str:
    """Check a sequence of (revision, id) changes against the acknowledged writes.

    Return a description of any repeated, missing or reordered changes, or an empty string.
    """
    counts = Counter(id for _, id in changes)
    repeated = sum(count > 1 for count in counts.values())
    missing = sum(id not in counts for id in acknowledged)
    revisions = [revision for revision, _ in changes]

    violations: list[str] = []
    if repeated:
        violations.append(f"{repeated} repeated")
    if missing:
        violations.append(f"{missing} missing")
    if revisions != sorted(revisions):
        violations.append("out of order")
    return ", ".join(violations)
