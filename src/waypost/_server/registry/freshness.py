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
"""The data age that a node reports if it has never caught up with the cluster.

The value is the largest integer that JSON parsers can represent exactly.
"""
CUT_OFF_MS: Final = 2_000
"""The time without a quorum after which a node is considered cut off from the cluster.

The value is longer than a normal election takes.
"""
MAJORITY_WAIT_S: Final = 0.5
"""How long to wait for a quorum before raising ``CutOff``.

If the process was merely paused, this delay lets the node read the queued peer messages and regain
its quorum.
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
        """Attach the log engine. The node calls this method when it starts."""
        self._engine = engine

    def tick(self, now_ns: int) -> None:
        """Update the last up-to-date timestamp if this node has no peers.

        A node without peers is always up to date. The timestamp is still needed, to compute the age
        of the node's data after other nodes join.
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

    def is_cut_off(self) -> bool:
        """Return True if the node has lost contact with a quorum."""
        engine = self._engine
        return engine is not None and self.age_ms() > CUT_OFF_MS and not engine.has_external_quorum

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
        if not self.is_cut_off():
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
