"""Retry an operation on the same node, and fail over if its errors last."""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._base.net.backoff import Backoff
from waypost._base.os.rng import random
from waypost.errors import Denied, Overloaded, ReadOnly, WaypostError

# How long a node may keep returning errors before the client switches to another node. A leader
# election normally finishes within this time, so its errors cause no failover.
MOVE_AFTER_MS: Final = 500


# The backoff for retrying writes and session attach requests. The minimum delay prevents the
# retries from turning into a busy loop.
BACKOFF: Final = Backoff(base_ms=50, cap_ms=2_000, min_ms=25)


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
        self.failures = 0  # The number of consecutive failures.
        self.error: WaypostError | None = None
        self._work = work
        self._leave = leave
        self._random = random

        # The time of the first of the consecutive failures, or of the last failover since then.
        self._since_ms = 0

        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_scheduled(self) -> bool:
        return self._timer is not None

    def later(self, error: WaypostError) -> None:
        """Record a failure and schedule a retry, unless a retry is already scheduled."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            wait_ms = self.failed(error, int(loop.time() * 1000))
            self._timer = loop.call_later(wait_ms / 1000, self._run_retry)

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def succeeded(self) -> None:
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
