"""The size of a working set, which is the subset of a service's instances that a consumer calls.

A larger set spreads the load more evenly. A smaller one calls each of its *members* more often, so
that their connections stay open. The size follows the average number of calls in flight::

    size = min(32 * calls_in_flight, 96 + 2 * calls_in_flight)

For example, 100 calls per second that take 5 ms each make 0.5 calls in flight, so the set has 16
members. ``needed_size`` has two exceptions, which depend on whether a new connection is expensive.
"""

from math import inf
from typing import Final

from waypost._balance.latency import USUAL_STEP

_SIZE_PER_CALL: Final = 32
"""The number of members for each call in flight, on average.

Random sets overlap unevenly, which is harmless if one consumer is a small part of an instance's
load. The value was tuned with ``benchmarks/balancing``.
"""
IDLE_MEMBERS_MAX: Final = 96
"""The fixed part of the size limit, which is ``IDLE_MEMBERS_MAX + 2 * calls_in_flight``.

Each member needs an open connection, and clients limit the number of their connection pools.
"""
_KEEP_ALIVE_NS: Final = 4_000_000_000
"""How long an idle connection is assumed to stay usable. uvicorn and Node.js close it after 5 s."""
_REUSE_NS: Final = 600_000_000
"""How long a member should be idle on average if new connections are expensive.

The gaps between calls vary. With this average, a gap almost never exceeds ``_KEEP_ALIVE_NS``.
"""
_DELAY_FACTOR: Final = 1.5
"""How many times as long as usual a call must take to count as delayed by its handshake.

Over a slow link, TCP's handshake doubles the time. Chance makes about one call in five this slow.
"""


class Handshakes:
    """Estimates whether opening a connection delays a call noticeably.

    The balancer cannot see connections. It assumes that a call had to open one if its instance had
    been idle for ``_KEEP_ALIVE_NS``, and compares the duration of such calls with that of the rest.
    """

    def __init__(self) -> None:
        self._reusing_call_ns = 0.0
        """The average duration of a call that reused a connection, or 0 before the first one."""
        self._delayed_fraction = 0.0
        """Of the calls that had to connect, the fraction that took much longer."""

    @property
    def are_slow(self) -> bool:
        return self._delayed_fraction > 0.5

    def note_success(self, idle_ns: float, elapsed_ns: int) -> None:
        """Record the duration of a call to an instance that had been idle for ``idle_ns``."""
        if idle_ns < _KEEP_ALIVE_NS:
            # This is ``blend``, written out because it runs for most calls.
            average_ns = self._reusing_call_ns or elapsed_ns
            self._reusing_call_ns = average_ns + (elapsed_ns - average_ns) * USUAL_STEP
        elif self._reusing_call_ns:
            was_delayed = elapsed_ns > _DELAY_FACTOR * self._reusing_call_ns
            self._delayed_fraction = blend(self._delayed_fraction, 1 if was_delayed else 0)


def needed_size(usual_ns: float, interval_ns: float, handshakes: Handshakes) -> float:
    """Return the number of members that a set should have, or infinity for all instances.

    Args:
        usual_ns: The average duration of a call.
        interval_ns: The average time from one call to the next.
        handshakes: The estimate of whether new connections are expensive.
    """
    calls_in_flight = usual_ns / interval_ns  # Little's law gives the average.
    size = _SIZE_PER_CALL * calls_in_flight

    # In a set of n members, each member is idle for n times the interval between two calls.
    if handshakes.are_slow:
        # Reusing connections matters more than an even load. If they would expire, shrink the set
        # instead of giving it up.
        largest_size_with_reuse = _REUSE_NS / interval_ns
        size = min(size, largest_size_with_reuse)
    else:
        # An even load matters more. If the connections of a set of this size would expire, the set
        # has no benefit, so use all instances.
        member_idle_ns = max(size, 1) * interval_ns
        if member_idle_ns > _KEEP_ALIVE_NS:
            return inf

    size_max = IDLE_MEMBERS_MAX + 2 * calls_in_flight
    return round(min(size, size_max))


def blend(average: float, value: float) -> float:
    """Add a value to an exponential moving average."""
    return average + (value - average) * USUAL_STEP
