"""The random policy, which picks each instance with equal probability.

The policy is stateless, so consumers that start together do not pick in lockstep. The load is less
even than with round robin. With n calls to n instances, the busiest instance receives about ln n /
ln ln n calls.

Source: Mitzenmacher and Upfal, Probability and Computing, section 5.2.
"""

from collections.abc import Sequence

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.policy import Rng
from waypost._balance.shares import lottery


class Random:
    """A policy that picks an instance at random for each call."""

    __slots__ = ("_endpoints", "_random")

    def __init__(self, random: Rng) -> None:
        self._random = random
        self._endpoints: Sequence[TrackedEndpoint] = ()

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to pick from.

        If their shares differ, as during slow start, pick from a list in which ``lottery`` repeats
        each endpoint in proportion to its share.
        """
        shares = [endpoint.share for endpoint in endpoints]
        is_even = min(shares) == max(shares)
        self._endpoints = endpoints if is_even else lottery(endpoints, shares, self._random())

    def pick(self) -> TrackedEndpoint:
        endpoints = self._endpoints
        return endpoints[int(self._random() * len(endpoints))]

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        return endpoints[int(self._random() * len(endpoints))]
