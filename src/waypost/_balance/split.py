"""Chooses the version for a call, according to the shares of a routing rule.

Calls without a key follow the golden-ratio sequence, whose error grows only with the logarithm of
the number of calls. The sequence starts at a random point, so a process that makes a single call is
unbiased too. It has no period, so it does not fall in step with a repeating pattern of requests.

A key belongs to the version that wins a weighted rendezvous hash. If one share grows and the others
shrink in proportion, keys therefore move only to the growing version.

Source: Knuth, The Art of Computer Programming, volume 3, section 6.4.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import accumulate, count
from typing import Final

from waypost._balance.affinity import distance, fraction_of
from waypost._balance.policy import Rng

_TURN: Final = 1 << 32
"""The number of points on the circle that the shares divide."""
_GOLDEN_STEP: Final = 0x9E3779B9
"""``_TURN`` divided by the golden ratio."""


def golden_sequence(random: Rng) -> Iterator[int]:
    """Return the points for ``Split.next_version``. Threads can share the iterator."""
    return count(int(random() * _TURN), _GOLDEN_STEP)


class Split:
    """The fraction of the calls that each available version receives."""

    __slots__ = ("_ends", "_points", "_versions", "shares")

    def __init__(self, shares: Mapping[str, float], points: Iterator[int]) -> None:
        """Create a split that draws from ``points``, which is a ``golden_sequence``.

        Pass the same iterator to each new split. If the sequence restarted whenever the shares
        change, the calls would be divided less evenly.
        """
        self.shares = shares
        self._points = points
        self._versions = sorted(shares)
        self._ends = list(accumulate(shares[version] * _TURN for version in self._versions[:-1]))
        """The point at which each version's part of the circle ends. The last one has the rest."""

    def next_version(self) -> str:
        """Return the version for the first attempt of a call without a key."""
        point = next(self._points) % _TURN
        return self._versions[bisect_right(self._ends, point)]

    def versions_for(self, key: bytes) -> list[str]:
        """Return the versions in the order in which a key prefers them.

        This is weighted rendezvous hashing. ``distance`` turns a uniform number u into
        ``-log(1 - u)``. Divided by the shares, each version's result is the smallest with a
        probability that equals its share.
        """

        def distance_to(version: str) -> float:
            return distance(fraction_of(key, f"version {version}")) / self.shares[version]

        return sorted(self._versions, key=distance_to)

    def shuffled(self, random: Rng) -> list[str]:
        """Return the versions in a random order, in which larger shares tend to come first."""
        return sorted(self._versions, key=lambda version: distance(random()) / self.shares[version])
