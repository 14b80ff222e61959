"""Round robin: picks the instances in turn, in the order of their ids.

Any n picks in a row from n unchanged instances contain each of them once.  When the instances
change, the next pick is the successor of the last one.  Starting over at the first instance after
every change would give those with low ids more than their share.  The very first pick is random, so
that consumers that start together do not pick in step.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import cycle

from waypost.balance.endpoint import Endpoint
from waypost.balance.policy import Rng
from waypost.balance.weighted import rotation, slots_of


class RoundRobin:
    """Picks each instance in turn."""

    __slots__ = ("_last", "_next", "_random")

    _next: Callable[[], Endpoint]

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._last: Endpoint | None = None

    def replace(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Continue after the instance that was picked last."""
        shares = [endpoint.share for endpoint in endpoints]
        if min(shares) < max(shares):
            self._next = rotation(endpoints, slots_of(shares), self._random())
            return
        if self._last is None:
            start = int(self._random() * len(endpoints))
        else:
            start = bisect_right(endpoints, self._last.id, key=lambda endpoint: endpoint.id)
        self._next = cycle(endpoints[start:] + endpoints[:start]).__next__

    def pick(self) -> Endpoint:
        """Pick the next one."""
        self._last = endpoint = self._next()
        return endpoint

    def choose(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Pick any of these, without advancing the rotation."""
        return endpoints[int(self._random() * len(endpoints))]
