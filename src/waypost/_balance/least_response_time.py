"""The least-response-time policy, which picks the faster of two random instances.

The expected response time is ``estimate * (in_flight + 1)``. If the two estimates are similar, the
instance with fewer calls in flight wins. Otherwise, measurement noise could send all calls to one
of two identical replicas.

Sampling two instances limits each instance to twice its fair share of calls. Always choosing the
best instance would send the traffic of all consumers to it, even though a broken instance that
fails within a millisecond can appear to be the best.

The two sampled instances are distinct. If they could be the same, a pool of two instances would
pick the busier one a quarter of the time. In a tie, the first sampled instance wins, which is also
a random choice.

An instance that returns errors immediately always has the fewest calls in flight and reports no
load. While its calls yield no latency samples, it therefore gains nothing from either number.

These properties assume uniform sampling. If traffic shares or load weights differ, sampling is
weighted by them, and the two samples may be the same instance. Registered weights have no effect,
except that 0 drains an instance.

Sources: Mitzenmacher, The Power of Two Choices in Randomized Load Balancing (IEEE TPDS 12, 2001)
and How Useful Is Old Information? (IEEE TPDS 11, 2000). The load metric comes from the peak EWMA
balancers of Finagle and Linkerd.
"""

from collections.abc import Sequence
from math import floor

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.latency import ALIKE
from waypost._balance.policy import Rng
from waypost._balance.shares import lottery


class LeastResponseTime:
    """A policy that samples two random instances and picks the one expected to respond sooner."""

    __slots__ = ("_endpoints", "_random", "compared")

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._endpoints: Sequence[TrackedEndpoint] = ()
        self.compared: tuple[TrackedEndpoint, ...] = ()
        """The two endpoints that the latest pick compared."""

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to pick from."""
        measured = [each.load_weight for each in endpoints if not each.is_unmeasured]
        usual = sum(measured) / len(measured) if measured else 1.0
        weights = [
            each.share * (min(each.load_weight, usual) if each.is_unmeasured else each.load_weight)
            for each in endpoints
        ]
        is_even = min(weights) == max(weights)
        self._endpoints = endpoints if is_even else lottery(endpoints, weights, self._random())

    def choose(self, endpoints: Sequence[TrackedEndpoint] = ()) -> TrackedEndpoint:
        """Sample two endpoints at random, and return the one that is expected to respond sooner.

        If ``endpoints`` is empty, sample from all endpoints.
        """
        endpoints = endpoints or self._endpoints
        n = len(endpoints)
        # Draw one of the n * (n - 1) ordered pairs with a single random number. The second endpoint
        # is 1 to n - 1 positions before the first, wrapping around.
        pair = floor(self._random() * (n * (n - 1)))
        i = pair % n
        a = endpoints[i]
        b = endpoints[i - 1 - pair // n]
        self.compared = a, b
        b_in_flight = b.in_flight
        if b.is_unmeasured and not a.is_unmeasured:
            b_in_flight = max(b_in_flight, a.in_flight)
        if a.cost <= ALIKE * b.cost and b.cost <= ALIKE * a.cost:
            return a if a.in_flight <= b_in_flight else b
        return a if a.cost * (a.in_flight + 1) <= b.cost * (b_in_flight + 1) else b

    pick = choose
