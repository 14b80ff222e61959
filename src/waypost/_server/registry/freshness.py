"""Track how far a node's catalog may lag behind the cluster."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from waypost._consensus.core.contract import FOREVER
from waypost._server.registry.engine import Engine
from waypost._server.registry.reads.linearizable import LinearizableReads
from waypost.errors import CutOff, ReadOnly, Unavailable

AGE_UNKNOWN_MS: Final = 2**53 - 1
"""The age reported for data that was never confirmed. It is the largest safe integer in JSON."""
CUT_OFF_MS: Final = 2_000
"""A node without a quorum for this long is considered cut off.

The limit is long enough to outlast a normal election.
"""
MAJORITY_WAIT_S: Final = 0.5
"""How long to wait for a quorum before raising ``CutOff``.

A node that was only paused can use this time to process the peer messages that have queued up.
"""


class Freshness:
    """Tracks how stale a node's catalog may be, and provides barriers for linearizable reads."""

    def __init__(self, name: str, clock: Callable[[], int]) -> None:
        self._name = name
        self._clock = clock
        self._engine: Engine | None = None
        self._fresh_ns = 0
        self.reads = LinearizableReads(self._start_read, asyncio.get_running_loop())

    def start(self, engine: Engine) -> None:
        """Start tracking the engine once the node has started."""
        self._engine = engine

    def tick(self, now_ns: int) -> None:
        """Record the current time as the last time at which a single-node cluster was up to date.

        A node without peers is always up to date. The timestamp is needed to compute the age of its
        data once other nodes join.
        """
        if self._engine is not None and self._engine.fresh_ns == FOREVER:
            self._fresh_ns = now_ns

    def age_ms(self) -> int:
        """Return an upper bound on how far the node lags behind the committed log."""
        fresh_ns = FOREVER if self._engine is None else self._engine.fresh_ns
        if fresh_ns == FOREVER:
            return 0
        # The engine may report an earlier time after an epoch change. The catalog is never rolled
        # back, so the most recent time seen so far remains valid.
        self._fresh_ns = max(self._fresh_ns, fresh_ns)
        if self._fresh_ns == 0:
            return AGE_UNKNOWN_MS
        return max(0, self._clock() - self._fresh_ns) // 1_000_000

    def barrier(self) -> "asyncio.Future[None]":
        """Wait until every entry committed before this call has been applied on this node."""
        requested_ns = self._clock()

        def note_freshness(done: "asyncio.Future[None]") -> None:
            if not done.cancelled() and done.exception() is None:
                self._fresh_ns = max(self._fresh_ns, requested_ns)

        barrier = self.reads.barrier()
        barrier.add_done_callback(note_freshness)
        return barrier

    async def require_majority(self) -> None:
        """Raise ``CutOff`` if the node has lost contact with a quorum."""
        if self.age_ms() <= CUT_OFF_MS:
            return
        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(MAJORITY_WAIT_S):
                await self.barrier()
                return
        raise CutOff(
            f"{self.describe_silence()} It cannot confirm this request, so try another node. "
            "Leases do not expire while the cluster has no quorum."
        )

    def describe_silence(self) -> str:
        """Return a sentence that states how long the node has been without a quorum."""
        age_ms = self.age_ms()
        if age_ms == AGE_UNKNOWN_MS:
            return f"Node {self._name} has had no quorum since it started."
        return f"Node {self._name} lost quorum {age_ms / 1000:.0f} s ago."

    def _start_read(self, token: int) -> None:
        if self._engine is None:
            raise ReadOnly("The node is starting. Try again in a moment.")
        self._engine.barrier(token)
