"""Chooses an instance of a service for each call, and learns from the result of the call.

Read ``endpoint`` first (an instance as this consumer sees it), then ``policy`` (what every policy
must do), the four policies, ``latency`` (how fast each instance seems to be), ``outliers``,
``shares`` and ``pool``.  The pool combines all of them, and is all that a client needs.
``load_weights`` is the registry's part.

This package is pure: the pool gets its clock and its random numbers, so simulations run the same
code.
"""

from waypost.balance.endpoint import Endpoint
from waypost.balance.pool import DEFAULT_POLICY, POLICIES, Pool

__all__ = ["DEFAULT_POLICY", "POLICIES", "Endpoint", "Pool"]
