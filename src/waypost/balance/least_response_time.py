"""Least response time: draws two instances at random and picks the one that should answer sooner.

The expected response time is the estimate for one call, times the number of open calls and the new
one: ``estimate * (in_flight + 1)``.  Estimates are never exact.  If two are similar, the instance
with fewer open calls is picked; otherwise one of two equal replicas would get all calls for as long
as the other one was last seen a little slower.

The worse of the two is never picked, so no instance gets more than twice its fair share, however
good it looks.  That is why there are two draws, and not a search for the best of all.  All
consumers would go to the best one at once, and an instance that fails within a millisecond looks
like the best.

The two are always different.  If they could be the same, the busier of two instances would be
picked in a quarter of all cases.  In a tie, the first one is picked, which is random as well.

All that holds while instances are drawn equally often.  If their shares differ, or the weights that
the registry makes of their load, they are drawn by those, and the two may be the same.  Registered
weights have no effect, except that 0 drains an instance.

Sources: Mitzenmacher, The Power of Two Choices in Randomized Load Balancing (IEEE TPDS 12, 2001)
and How Useful Is Old Information? (IEEE TPDS 11, 2000).  The measure of load is that of the peak
EWMA balancers of Finagle and linkerd.
"""

from collections.abc import Sequence
from math import floor

from waypost.balance.endpoint import Endpoint
from waypost.balance.latency import ALIKE
from waypost.balance.policy import Rng
from waypost.balance.shares import lottery


class LeastResponseTime:
    """Picks the better one of two random instances."""

    __slots__ = ("_endpoints", "_random", "compared")

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._endpoints: Sequence[Endpoint] = ()
        self.compared: tuple[Endpoint, ...] = ()
        """The two of the latest pick."""

    def replace(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Pick from these from now on."""
        weights = [endpoint.share * endpoint.load_weight for endpoint in endpoints]
        is_even = min(weights) == max(weights)
        self._endpoints = endpoints if is_even else lottery(endpoints, weights, self._random())

    def choose(self, endpoints: Sequence[Endpoint] = ()) -> Endpoint:
        """Pick the better one of two of these, or of all; a single one competes with itself."""
        endpoints = endpoints or self._endpoints
        n = len(endpoints)
        # One of the n * (n - 1) ordered pairs: the second one is 1 to n - 1 places before the
        # first, cyclically.
        pair = floor(self._random() * (n * (n - 1)))
        i = pair % n
        a = endpoints[i]
        b = endpoints[i - 1 - pair // n]
        self.compared = a, b
        if a.cost <= ALIKE * b.cost and b.cost <= ALIKE * a.cost:
            return a if a.in_flight <= b.in_flight else b
        return a if a.cost * (a.in_flight + 1) <= b.cost * (b.in_flight + 1) else b

    pick = choose
