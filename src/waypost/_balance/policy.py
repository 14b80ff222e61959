"""The interface of load-balancing policies.

A policy only chooses among a non-empty set of pickable instances. The pool filters out drained,
unhealthy and suspect instances, and tracks the calls.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from waypost._balance.endpoint import TrackedEndpoint

Rng = Callable[[], float]
"""A function that returns a uniform random number in [0, 1), such as ``random.random``."""


class Policy(Protocol):
    """A strategy for picking one of several instances.

    ``pick`` is performance-critical and takes no lock. While another thread runs ``replace``, it
    must return one of the old or the new instances.
    """

    def replace(self, endpoints: tuple[TrackedEndpoint, ...]) -> None:
        """Set the endpoints to pick from, which are non-empty and sorted by id.

        Each endpoint has a positive ``share``, which scales its probability of being picked.
        """
        ...

    def pick(self) -> TrackedEndpoint:
        """Pick the instance for a new call."""
        ...

    def pick_among(self, endpoints: Sequence[TrackedEndpoint]) -> TrackedEndpoint:
        """Pick an endpoint for a retry from a non-empty subset of the endpoints.

        Implementations must not advance their round-robin position here. Otherwise, if every call
        needed one retry, first attempts would reach only every other instance.
        """
        ...
