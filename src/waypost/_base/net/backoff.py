"""Exponential backoff with jitter for retries.

Each delay is random, with an upper bound that doubles after every consecutive failure ("full
jitter" in Brooker, "Exponential Backoff And Jitter", 2015). This keeps thousands of clients from
reconnecting simultaneously when a registry recovers. An overloaded registry specifies the delay
itself.
"""

from typing import Final

import msgspec

from waypost.errors import Overloaded, WaypostError

# The number of times that a delay can grow. The limit keeps the power from overflowing.
_EXPONENT_MAX: Final = 16


class Backoff(msgspec.Struct, frozen=True, gc=False):
    base_ms: int  # The first delay, before jitter.
    cap_ms: int  # The longest delay, before jitter.
    min_ms: int = 0  # A fixed amount that is added to every delay.
    growth: float = 2  # The factor by which the delay grows after each failure.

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
