"""The round-robin policy, which picks the instances in turn, ordered by id.

With n unchanged instances, any n consecutive picks include each instance once. After a change, the
rotation continues from the last pick, because restarting it would favor low ids. The first pick is
random, so that consumers that start together do not pick in lockstep.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.policy import Rng
from waypost._balance.weighted import cycle_from, rotation, slots_of


class RoundRobin:
    """A policy that picks each instance in turn."""

    __slots__ = ("_last", "_next", "_random")

    _next: Callable[[], TrackedEndpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._last: TrackedEndpoint | None = None

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints, and continue the rotation after the last pick."""
        shares = [endpoint.share for endpoint in endpoints]
        if min(shares) < max(shares):
            # Some instances get fewer calls, as during slow start. That needs a weighted schedule,
            # which starts at a random position instead of after the last pick.
            self._next = rotation(endpoints, slots_of(shares), self._random())
            return

        if self._last is None:
            start = int(self._random() * len(endpoints))
        else:
            start = bisect_right(endpoints, self._last.id, key=lambda endpoint: endpoint.id)
        self._next = cycle_from(endpoints, start)

    def pick(self) -> TrackedEndpoint:
        """Pick the next endpoint in the rotation."""
        self._last = endpoint = self._next()
        return endpoint

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick a random endpoint without advancing the rotation."""
        return endpoints[int(self._random() * len(endpoints))]
