"""Exponential backoff with jitter for retries.

Each delay is random, with an upper bound that doubles after every consecutive failure ("full
jitter" in Brooker, "Exponential Backoff And Jitter", 2015). This keeps thousands of clients from
reconnecting simultaneously when a registry recovers. An overloaded registry specifies the delay
itself. The server uses ``Backoff`` too, for its connections to peers, etcd and other registries.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._os.rng import random
from waypost.errors import Denied, Overloaded, ReadOnly, WaypostError

MOVE_AFTER_MS: Final = 500
"""How long a node may keep returning errors before the client switches to another node.

A leader election normally finishes within this time, so the errors during an election do not
trigger a failover.
"""
_EXPONENT_MAX: Final = 16
"""The number of times that a delay can grow. The limit keeps the power from overflowing."""


class Backoff(msgspec.Struct, frozen=True, gc=False):
    """The parameters of an exponential backoff."""

    base_ms: int
    """The first delay, before jitter is applied."""
    cap_ms: int
    """The longest delay, before jitter is applied."""
    min_ms: int = 0
    """A fixed amount that is added to every delay."""
    growth: float = 2
    """The factor by which the delay grows after each failure."""

    def wait_ms(self, failures: int, jitter: float, error: WaypostError | None = None) -> int:
        """Return the delay after a number of consecutive failures, or 0 if there were none.

        The delay is multiplied by ``jitter``, which is a random number in [0, 1) for full jitter.
        ``error`` is the latest failure.
        """
        if isinstance(error, Overloaded):
            # Wait as long as the node has asked, and up to a quarter longer.
            return int(error.retry_after * 1000 * (1 + jitter / 4))
        if failures < 1:
            return 0
        grown_ms = self.base_ms * self.growth ** min(failures - 1, _EXPONENT_MAX)
        return self.min_ms + int(jitter * min(self.cap_ms, grown_ms))


BACKOFF: Final = Backoff(base_ms=50, cap_ms=2_000, min_ms=25)
"""The backoff for retrying writes and session attach requests.

The minimum delay prevents the retries from turning into a busy loop.
"""


class Retry:
    """Schedules retries of an operation until the operation succeeds.

    At first, the operation is retried on the same node. Most failures are caused by a leader
    election, and waiting for the election is faster than switching nodes. If the failures last
    longer than ``MOVE_AFTER_MS``, the client fails over to another node.

    Invariant: ``error`` is None if and only if ``failures`` is 0.
    """

    def __init__(
        self,
        work: Callable[[], None],
        leave: Callable[[], None],
        *,
        random: Callable[[], float] = random,
    ) -> None:
        """Create a scheduler that calls ``work`` to retry and ``leave`` to fail over."""
        self.failures = 0
        """The number of consecutive failures."""
        self.error: WaypostError | None = None
        """The most recent failure."""
        self._work = work
        self._leave = leave
        self._random = random
        self._since_ms = 0
        """The time of the first of the consecutive failures, or of the last failover since then."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_scheduled(self) -> bool:
        """Whether a retry is scheduled."""
        return self._timer is not None

    def later(self, error: WaypostError) -> None:
        """Record a failure and schedule a retry, unless a retry is already scheduled."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            wait_ms = self.failed(error, int(loop.time() * 1000))
            self._timer = loop.call_later(wait_ms / 1000, self._run_retry)

    def cancel(self) -> None:
        """Cancel the scheduled retry, if any."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def succeeded(self) -> None:
        """Reset the failure count."""
        self.failures = 0
        self.error = None

    def failed(self, error: WaypostError, now_ms: int) -> int:
        """Record a failure, and return the delay before the next attempt in milliseconds."""
        if self.failures == 0:
            self._since_ms = now_ms
        self.failures += 1
        self.error = error

        # Don't fail over from an overloaded or read-only node. That would only move the session,
        # and its load, to another node. Don't fail over after a denial either, because all nodes
        # apply the same permissions.
        is_the_nodes_fault = not isinstance(error, Denied | Overloaded | ReadOnly)
        if is_the_nodes_fault and now_ms - self._since_ms >= MOVE_AFTER_MS:
            self._since_ms = now_ms
            self._leave()
        return BACKOFF.wait_ms(self.failures, self._random(), error)

    def _run_retry(self) -> None:
        self._timer = None
        self._work()
