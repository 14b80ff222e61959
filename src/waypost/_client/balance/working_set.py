"""The *working set*: the instances that a consumer calls now, so that it reuses connections.

A consumer that spread a few calls over hundreds of instances would open a new connection for almost
every call. It therefore keeps the instances in a random order, and calls only the first few, the
members of the set. From time to time, the order rotates: the first instance moves to the end, and
the next one joins.

A larger set spreads the load more evenly. A smaller one calls each member more often, so that its
connections stay open. Every few calls, the size is adapted to the average calls in flight::

    size = min(32 * calls_in_flight, 96 + 2 * calls_in_flight)

For example, 100 calls per second that take 5 ms each make 0.5 calls in flight, so the set has 16
members. ``needed_size`` has two exceptions, which depend on whether a new connection is expensive.

The set must not change how the calls are divided between zones, between weights, or between new and
old instances. The instances are therefore sorted into buckets of interchangeable ones, and each
bucket has its own members, which get the calls of the whole bucket. For example, if 90 instances
have the weight 1 and 10 have the weight 9, each of the two buckets still gets half of the calls.

Sources: Finagle's aperture, and gRPC's random subsetting (gRFC A68).
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.latency import USUAL_STEP
from waypost._client.balance.policy import Rng

# The average number of members for each call in flight. Random sets overlap unevenly, which is
# harmless if one consumer is a small part of an instance's load. The value was tuned with
# benchmarks/balancing.
_SIZE_PER_CALL: Final = 32

# The fixed part of the size limit, which is `IDLE_MEMBERS_MAX + 2 * calls_in_flight`. Each member
# needs an open connection, and clients limit the number of their connection pools.
IDLE_MEMBERS_MAX: Final = 96

# How long an idle connection is assumed to stay usable. uvicorn and Node.js close it after 5 s.
_KEEP_ALIVE_NS: Final = 4_000_000_000

# How long a member should be idle on average if new connections are expensive. The gaps between
# calls vary, but with this average, a gap almost never exceeds `_KEEP_ALIVE_NS`.
_REUSE_NS: Final = 600_000_000

# A call that takes this many times as long as usual counts as delayed by its handshake. Over a slow
# link, TCP's handshake doubles the time. Chance makes about one call in five this slow.
_DELAY_FACTOR: Final = 1.5

# The smallest working set. If one member is slow, two remain to share the calls.
SIZE_MIN: Final = 3

# The most instances of a bucket that may stand in for its busy members.
_OVERFLOW_MAX: Final = IDLE_MEMBERS_MAX

# The calls between two resizes, over which their rate is measured. Fewer would be mostly noise.
_RESIZE_CALLS: Final = 16

# The fewest calls between two rotations, so that 1% of the calls open a connection.
_ROTATION_CALLS: Final = 96

# The shortest time between rotations, which limits the unused connections that they leave.
_ROTATION_NS: Final = 1_000_000_000
# How long an instance counts as new. An operator who adds one watches it for about this long.
_NEW_NS: Final = 60_000_000_000

# A member with at most this load weight is overloaded, and another instance joins the set. The
# value is low because the load weight of a healthy instance also fluctuates.
_OVERLOADED_WEIGHT: Final = 0.1

# An instance's effective weight, which is `share * weight`, and whether the instance is new.
_BucketKey = tuple[float, bool]


class Handshakes:
    """Estimates whether opening a connection delays a call noticeably.

    The balancer cannot see connections. It assumes that a call had to open one if its instance had
    been idle for ``_KEEP_ALIVE_NS``, and compares the duration of such calls with that of the rest.
    """

    def __init__(self) -> None:
        # The average duration of a call that reused a connection, or 0 before the first one.
        self._reusing_call_ns = 0.0

        # The fraction of the calls that took much longer, among those that had to connect.
        self._delayed_fraction = 0.0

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

    ``usual_ns`` is the average duration of a call, and ``interval_ns`` the average time from one
    call to the next.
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


class Selection(NamedTuple):
    weights: dict[TrackedEndpoint, float]  # The relative amount of calls for each member.

    # For each member, the instances outside the set that may take a call while it is busy. A call
    # to a busy member needs a new connection anyway, so the policy may pick one of these.
    overflow: dict[TrackedEndpoint, Sequence[TrackedEndpoint]]


class WorkingSet:
    """Decides which instances of a group are in use.

    At first, all instances are members. The set is formed when the first call ends, unless the
    group is no larger than ``SIZE_MIN``.
    """

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._order: list[TrackedEndpoint] = []

        # The instances of each bucket, in the same order as in `_order`.
        self._buckets: dict[_BucketKey, list[TrackedEndpoint]] = {}

        # The instances that count as new, and the time until which they do.
        self._new_until_ns: dict[TrackedEndpoint, int] = {}

        self._is_formed = False
        self._size = inf  # The number of members that the set should have. Infinity includes all.
        self._resized_ns = 0
        self.calls = 0  # The number of calls since the last resize. The policy counts them.
        self._rotated_ns = 0
        self._calls_since_rotation = 0

        self._interval_ns = 0.0  # The average time from one call to the next.
        self._handshakes = Handshakes()

    def replace(self, endpoints: Sequence[TrackedEndpoint]) -> None:
        """Set the instances. Known ones keep their order, and new ones get a random place."""
        known = set(self._order)
        current = set(endpoints)
        self._order = [endpoint for endpoint in self._order if endpoint in current]

        for endpoint in endpoints:
            if endpoint not in known:
                place = int(self._random() * (len(self._order) + 1))
                self._order.insert(place, endpoint)
                if self._is_formed:
                    # This class has no clock, so the latest resize stands in for the current time.
                    self._new_until_ns[endpoint] = self._resized_ns + _NEW_NS

        self._sort_into_buckets()

    def discard(self, endpoint: TrackedEndpoint) -> None:
        """Keep an instance from becoming a member."""
        # Copy the buckets, because picks read them without a lock.
        buckets = {key: endpoints.copy() for key, endpoints in self._buckets.items()}
        for endpoints in (self._order, *buckets.values()):
            with suppress(ValueError):
                endpoints.remove(endpoint)
        self._buckets = {key: endpoints for key, endpoints in buckets.items() if endpoints}

    def random_similar_to(self, member: TrackedEndpoint) -> TrackedEndpoint:
        """Return a random instance of a member's bucket, which need not be a member itself.

        The policy uses this to reach all instances if nobody reports the outcomes of calls, because
        the set then never rotates. This method needs no lock.
        """
        is_new = member in self._new_until_ns
        key = member.share * member.weight, is_new
        alike = self._buckets.get(key) or [member]

        other = alike[int(self._random() * len(alike))]
        # An instance with a low load weight is accepted only with that probability.
        return other if self._random() < other.load_weight else member

    def _sort_into_buckets(self) -> None:
        """Rebuild the buckets. An instance stays new until the first rotation after its time."""
        new_until_ns = self._new_until_ns
        self._new_until_ns = {}
        self._buckets = {}
        for endpoint in self._order:
            is_new = endpoint in new_until_ns and new_until_ns[endpoint] > self._rotated_ns
            if is_new:
                self._new_until_ns[endpoint] = new_until_ns[endpoint]
            key = endpoint.share * endpoint.weight, is_new
            self._buckets.setdefault(key, []).append(endpoint)

    def select(self) -> Selection:
        """Choose the members of each bucket, whose number is proportional to the bucket's calls."""
        total_weight = sum(
            effective_weight * len(bucket)
            for (effective_weight, _is_new), bucket in self._buckets.items()
        )
        if not total_weight:  # All shares can be 0 in a group that is no longer in use.
            total_weight = 1

        weights: dict[TrackedEndpoint, float] = {}
        overflow: dict[TrackedEndpoint, Sequence[TrackedEndpoint]] = {}
        for (effective_weight, _is_new), bucket in self._buckets.items():
            bucket_weight = effective_weight * len(bucket)
            count = _count_members(bucket, self._size * (bucket_weight / total_weight))
            members = bucket[:count]
            weights |= dict.fromkeys(members, bucket_weight / count)

            next_in_order = bucket[count : count + _OVERFLOW_MAX]
            unloaded = [endpoint for endpoint in next_in_order if endpoint.load_weight >= 1]
            if unloaded:
                overflow |= dict.fromkeys(members, unloaded)
        return Selection(weights, overflow)

    def note_call(
        self, called: TrackedEndpoint, elapsed_ns: int, usual_ns: float, now_ns: int
    ) -> bool:
        """Learn from a call that has ended. Return True if the members may have changed.

        ``usual_ns`` is the average response time of the service.
        """
        if len(self._order) <= SIZE_MIN:  # A group this small uses all of its instances.
            self._is_formed = False
            self._size = inf
            return False

        idle_ns = now_ns - elapsed_ns - called.used_ns
        called.used_ns = now_ns
        if called.last_call_succeeded:
            self._handshakes.note_success(idle_ns, elapsed_ns)

        if not self._is_formed:
            self._form(called, now_ns)
            return True
        if self.calls < _RESIZE_CALLS:
            return False

        old_size = self._size
        self._resize(usual_ns, now_ns)
        if self._is_rotation_due(now_ns):
            self._rotate(now_ns)
            return True
        return self._size != old_size

    def _form(self, called: TrackedEndpoint, now_ns: int) -> None:
        """Form the first set. The called instance comes first, because its connection is open."""
        if called in self._order:
            self._order.remove(called)
            self._order.insert(0, called)
        self._sort_into_buckets()

        self._is_formed = True
        self._resized_ns = now_ns
        self._rotated_ns = now_ns
        self.calls = 0
        self._size = SIZE_MIN

    def _resize(self, usual_ns: float, now_ns: int) -> None:
        """Measure the rate of the calls since the last resize, and adapt the size to it."""
        interval_ns = max((now_ns - self._resized_ns) / self.calls, 1)
        self._interval_ns = blend(self._interval_ns or interval_ns, interval_ns)
        self._calls_since_rotation += self.calls
        self._resized_ns = now_ns
        self.calls = 0
        self._size = needed_size(usual_ns, self._interval_ns, self._handshakes)

    def _is_rotation_due(self, now_ns: int) -> bool:
        has_enough_calls = self._calls_since_rotation >= _ROTATION_CALLS
        return has_enough_calls and now_ns >= self._rotated_ns + _ROTATION_NS

    def _rotate(self, now_ns: int) -> None:
        """Move the first instance to the end of the order."""
        self._rotated_ns = now_ns
        self._calls_since_rotation = 0

        leaving = self._order.pop(0)
        self._order.append(leaving)
        leaving.ignore_next_sample()  # Its next response time will include a handshake.
        self._sort_into_buckets()


def _count_members(bucket: Sequence[TrackedEndpoint], size: float) -> int:
    """Return how many of a bucket's first instances are members.

    That is the length of the shortest prefix with ``size`` instances that are not overloaded.
    """
    missing = max(size, SIZE_MIN)
    if missing >= len(bucket):
        return len(bucket)

    for count, endpoint in enumerate(bucket, start=1):
        is_overloaded = endpoint.load_weight <= _OVERLOADED_WEIGHT
        if not is_overloaded:
            missing -= 1
        if missing < 0.5:  # The size is rounded to the nearest whole number.
            return count
    return len(bucket)
