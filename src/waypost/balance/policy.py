"""What every load-balancing policy does.

A policy gets the pickable instances, at least one, and only decides between them.  The pool does
the rest: it leaves out drained, unhealthy and suspect instances, and counts and times the calls.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from waypost.balance.endpoint import Endpoint

Rng = Callable[[], float]
"""Returns a uniform random number in [0, 1), such as ``random.random``."""


class Policy(Protocol):
    """How one of several instances is picked.

    ``pick`` is performance-critical.  It reads a single attribute, which ``replace`` swaps in one
    step.  So a pick sees the instances either from before a change or from after it, never a
    mixture.
    """

    def replace(self, endpoints: tuple[Endpoint, ...]) -> None:
        """Pick from these from now on: at least one, in the order of their ids.

        Each has a ``share`` above 0, by which its chance is multiplied.
        """
        ...

    def pick(self) -> Endpoint:
        """Pick the instance for a new call."""
        ...

    def choose(self, endpoints: Sequence[Endpoint]) -> Endpoint:
        """Pick one of these (at least one) for a retry, by the same preference.

        This does not advance the rotation.  Otherwise, if every call fails once and is retried, new
        calls would reach only every other instance.
        """
        ...
