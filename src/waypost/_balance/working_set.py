"""The working set: the instances that one consumer currently calls, so that it reuses connections.

A consumer keeps its instances in a random order, and calls the first few. The set grows with the
average number of calls in flight. From time to time, the first instance moves to the end of the
order.

Only instances with the same share and weight can stand in for each other, and new instances only
for new ones. Each such class has its own members, which receive the calls of the whole class. The
working set therefore does not change the share of a zone, a weight or the new instances.

The instances in the set are its members. A review computes the size of the set again after some
calls, and a rotation moves the first instance to the end.

Sources: Finagle's aperture, and gRPC's random subsetting (gRFC A68).
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.latency import USUAL_STEP
from waypost._balance.policy import Rng

SIZE_MIN: Final = 3
"""The smallest working set. If one member is slow, two remain to share the calls."""
_SIZE_PER_CALL: Final = 32
"""The number of members for each call in flight, on average.

Random sets overlap unevenly, which is harmless if one consumer is a small part of an instance's
load. The value was tuned with ``benchmarks/balancing``.
"""
_IDLE_MAX: Final = 96
"""The number of members beyond two for each call in flight. Their connections must stay pooled."""
_KEEP_ALIVE_NS: Final = 4_000_000_000
"""How long an idle connection is assumed to stay usable. uvicorn and Node.js close it after 5 s."""
_REUSE_NS: Final = 600_000_000
"""The mean time between two calls to a member at which its connection almost never expires."""
_REVIEW_CALLS: Final = 16
"""The number of calls over which their rate is measured. Fewer would be mostly noise."""
_ROTATION_CALLS: Final = 96
"""The fewest calls between two rotations, so that 1% of the calls open a connection."""
_ROTATION_NS: Final = 1_000_000_000
"""The shortest time between two rotations, which limits the unused connections that they leave."""
_NEW_NS: Final = 60_000_000_000
"""How long an instance counts as new. An operator who adds one watches it for about this long."""
_OVERLOADED: Final = 0.1
"""The load weight at which another instance joins the set. Higher weights occur by chance."""
_DELAYED: Final = 1.5
"""How many times as long as usual a call must take to count as delayed by its handshake.

Over a slow link, TCP's handshake doubles the time. Chance makes about one call in five this slow.
"""


class WorkingSet:
    """Decides which instances of a group are in use. Until a call has ended, all of them are."""

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._order: list[TrackedEndpoint] = []
        self._classes: dict[tuple[float, bool], list[TrackedEndpoint]] = {}
        """The instances in their order, by the product of share and weight, and by being new."""
        self._new_until_ns: dict[TrackedEndpoint, int] = {}
        """The instances that count as new, and the time until which they do."""
        self._size = inf
        """The number of members that the set should have. Infinity includes all instances."""

        self.calls = 0
        """The number of calls since the last review. The policy counts them."""
        self._reviewed_ns: int | None = None
        """The time of the latest review, or None while no set has been formed."""
        self._rotated_ns = 0
        self._calls_since_rotation = 0

        self._interval_ns = 0.0
        """The average time from one call to the next."""
        self._connected_ns = 0.0
        """The average duration of a call that probably found an open connection."""
        self._delayed = 0.0
        """Of the calls that probably had to connect, the fraction that took much longer."""

    def replace(self, endpoints: Sequence[TrackedEndpoint]) -> None:
        """Set the instances. Known ones keep their order, and new ones get a random place."""
        known = set(self._order)
        current = set(endpoints)
        self._order = [endpoint for endpoint in self._order if endpoint in current]

        for endpoint in endpoints:
            if endpoint not in known:
                place = int(self._random() * (len(self._order) + 1))
                self._order.insert(place, endpoint)
                if self._reviewed_ns is not None:
                    self._new_until_ns[endpoint] = self._reviewed_ns + _NEW_NS

        self._classify()

    def discard(self, endpoint: TrackedEndpoint) -> None:
        """Keep an instance from becoming a member."""
        # Copy the classes, because picks read them without a lock.
        classes = {key: endpoints.copy() for key, endpoints in self._classes.items()}
        for endpoints in (self._order, *classes.values()):
            with suppress(ValueError):
                endpoints.remove(endpoint)
        self._classes = {key: endpoints for key, endpoints in classes.items() if endpoints}

    def any_like(self, member: TrackedEndpoint) -> TrackedEndpoint:
        """Return a random instance of a member's class. This method needs no lock."""
        is_new = member in self._new_until_ns
        key = member.share * member.weight, is_new
        alike = self._classes.get(key) or [member]

        other = alike[int(self._random() * len(alike))]
        # An instance with a low load weight is accepted only with that probability.
        return other if self._random() < other.load_weight else member

    def _classify(self) -> None:
        """Sort the instances into classes, and forget the times of those that are no longer new."""
        new_until_ns = self._new_until_ns
        self._new_until_ns = {}
        self._classes = {}
        for endpoint in self._order:
            is_new = endpoint in new_until_ns and new_until_ns[endpoint] > self._rotated_ns
            if is_new:
                self._new_until_ns[endpoint] = new_until_ns[endpoint]
            key = endpoint.share * endpoint.weight, is_new
            self._classes.setdefault(key, []).append(endpoint)

    def select(
        self,
    ) -> tuple[dict[TrackedEndpoint, float], dict[TrackedEndpoint, Sequence[TrackedEndpoint]]]:
        """Return each member's relative share, and the instances to use if that member is busy."""
        shares: dict[TrackedEndpoint, float] = {}
        overflow: dict[TrackedEndpoint, Sequence[TrackedEndpoint]] = {}
        total = sum(share * len(endpoints) for (share, _), endpoints in self._classes.items())
        if not total:  # All shares can be 0 in a group that is no longer in use.
            total = 1

        for (share, _), endpoints in self._classes.items():
            class_share = share * len(endpoints)
            count = _count_members(endpoints, self._size * (class_share / total))
            members = endpoints[:count]
            shares |= dict.fromkeys(members, class_share / count)

            next_in_order = endpoints[count : count + _IDLE_MAX]
            unloaded = [endpoint for endpoint in next_in_order if endpoint.load_weight >= 1]
            if unloaded:
                overflow |= dict.fromkeys(members, unloaded)
        return shares, overflow

    def note_call(
        self, called: TrackedEndpoint, elapsed_ns: int, usual_ns: float, now_ns: int
    ) -> bool:
        """Learn from a call that has ended. Return True if the members may have changed."""
        if len(self._order) <= SIZE_MIN:
            self._reviewed_ns = None
            self._size = inf
            return False

        # Find out whether handshakes are slow, by comparing the calls that came after a long pause
        # with those that could reuse a connection.
        idle_ns = now_ns - elapsed_ns - called.used_ns
        called.used_ns = now_ns
        if not called.is_unmeasured:
            if idle_ns < _KEEP_ALIVE_NS:
                self._connected_ns = _blend(self._connected_ns or elapsed_ns, elapsed_ns)
            elif self._connected_ns:
                was_delayed = elapsed_ns > _DELAYED * self._connected_ns
                self._delayed = _blend(self._delayed, 1 if was_delayed else 0)

        if self._reviewed_ns is None:
            self._begin_with(called, now_ns)
            return True
        if self.calls < _REVIEW_CALLS:
            return False
        return self._review(self._reviewed_ns, usual_ns, now_ns)

    def _begin_with(self, called: TrackedEndpoint, now_ns: int) -> None:
        """Form the first set. The called instance comes first, because its connection is open."""
        self._order.sort(key=lambda endpoint: endpoint is not called)
        self._classify()
        self._reviewed_ns = now_ns
        self._rotated_ns = now_ns
        self.calls = 0
        self._size = SIZE_MIN

    def _review(self, since_ns: int, usual_ns: float, now_ns: int) -> bool:
        """Resize the set, and rotate it if that is due. Return True if it may have changed."""
        interval_ns = max((now_ns - since_ns) / self.calls, 1)
        self._interval_ns = _blend(self._interval_ns or interval_ns, interval_ns)
        self._calls_since_rotation += self.calls
        self._reviewed_ns = now_ns
        self.calls = 0

        before = self._size
        self._size = self._needed_size(usual_ns)
        is_rotation_due = (
            self._calls_since_rotation >= _ROTATION_CALLS
            and now_ns >= self._rotated_ns + _ROTATION_NS
        )
        if not is_rotation_due:
            return self._size != before

        self._rotated_ns = now_ns
        self._calls_since_rotation = 0
        self._order.append(self._order.pop(0))
        self._order[-1].sampled_at_ns = None  # Its next response time will include a handshake.
        self._classify()
        return True

    def _needed_size(self, usual_ns: float) -> float:
        """Return the number of members for the current rate of calls, or infinity for all."""
        in_flight = usual_ns / self._interval_ns  # Little's law gives the average.
        size = _SIZE_PER_CALL * in_flight
        if self._delayed > 0.5:  # Most handshakes are slow, so reuse comes before an even load.
            size = min(size, _REUSE_NS / self._interval_ns)
        elif max(size, 1) * self._interval_ns > _KEEP_ALIVE_NS:
            return inf  # Calls are so rare that even the connections of a set would expire.
        return round(min(size, _IDLE_MAX + 2 * in_flight))


def _count_members(endpoints: Sequence[TrackedEndpoint], size: float) -> int:
    """Return how many instances fill a set. Those that are overloaded do not count."""
    missing = max(size, SIZE_MIN)
    if missing >= len(endpoints):
        return len(endpoints)

    for count, endpoint in enumerate(endpoints, start=1):
        if endpoint.load_weight > _OVERLOADED:
            missing -= 1
        if missing < 0.5:  # The size is rounded to the nearest whole number.
            return count
    return len(endpoints)


def _blend(average: float, value: float) -> float:
    return average + (value - average) * USUAL_STEP
