"""How long to wait before something that failed is tried again.

The wait is a random time below a bound that doubles with each failure in a row ("full jitter":
Brooker, "Exponential Backoff And Jitter", 2015), so that thousands of clients of a registry that
comes back do not come all at once.  A registry that sheds load says itself how long to wait.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._client.rng import random
from waypost.errors import Denied, Overloaded, ReadOnly, WaypostError

MOVE_AFTER_MS: Final = 500
"""For how long a node may fail before it is left: longer than an election takes."""


class Backoff(msgspec.Struct, frozen=True, gc=False):
    """The waits between attempts."""

    base_ms: int
    """The bound of the first wait."""
    cap_ms: int
    """No bound is higher."""
    min_ms: int = 0
    """Is added to each wait."""

    def wait_ms(self, failures: int, roll: float, error: WaypostError | None = None) -> int:
        """Say how long to wait after so many failures in a row; after none, not at all.

        ``draw`` is a random number in [0, 1), and ``error`` the latest failure.
        """
        if isinstance(error, Overloaded):
            return int(error.retry_after * 1000 * (1 + roll / 4))
        if failures < 1:
            return 0
        return self.min_ms + int(roll * min(self.cap_ms, self.base_ms << min(failures - 1, 16)))


BACKOFF: Final = Backoff(base_ms=50, cap_ms=2_000, min_ms=25)


class Retry:
    """Work that must be done in the end, and is tried until it is.

    A node that fails for a moment is waited for, because an election is over sooner than a move;
    one that fails for longer is left.

    Invariant: ``error`` is None exactly while ``failures`` is 0.
    """

    def __init__(
        self,
        work: Callable[[], None],
        leave: Callable[[], None],
        *,
        random: Callable[[], float] = random,
    ) -> None:
        """``leave`` moves to another node."""
        self.failures = 0
        """In a row."""
        self.error: WaypostError | None = None
        """The latest of them."""
        self._work = work
        self._leave = leave
        self._random = random
        self._since_ms = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_due(self) -> bool:
        """Whether the work is going to be tried again."""
        return self._timer is not None

    def later(self, error: WaypostError) -> None:
        """Try again after a wait."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            wait_ms = self.failed(error, int(loop.time() * 1000))
            self._timer = loop.call_later(wait_ms / 1000, self._now)

    def cancel(self) -> None:
        """Do not try again: something else will see to it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def succeeded(self) -> None:
        """Forget the failures."""
        self.failures = 0
        self.error = None

    def failed(self, error: WaypostError, now_ms: int) -> int:
        """Note a failure; returns how long to wait before the next attempt, in milliseconds."""
        if self.failures == 0:
            self._since_ms = now_ms
        self.failures += 1
        self.error = error
        # Who sheds load or cannot write is not left: another node would have to take the session
        # over, and the load with it.
        is_the_nodes_fault = not isinstance(error, Denied | Overloaded | ReadOnly)
        if is_the_nodes_fault and now_ms - self._since_ms >= MOVE_AFTER_MS:
            self._since_ms = now_ms
            self._leave()
        return BACKOFF.wait_ms(self.failures, self._random(), error)

    def _now(self) -> None:
        self._timer = None
        self._work()
