"""Chooses an instance of a service for each call, and learns from the result of the call.

Read ``endpoint`` first (an instance as this consumer sees it), then ``policy`` (what every policy
must do), the four policies, ``latency`` (how fast each instance seems to be), ``outliers``,
``shares`` and ``pool``.  The pool combines all of them, and is all that a client needs.
``load_weights`` is the registry's part.

This package is pure: the pool gets its clock and its random numbers, so simulations run the same
code.

Only the names in ``__all__`` are public. The submodules are internal.
"""

from waypost.balance.endpoint import Endpoint
from waypost.balance.explanation import Candidate, Choice
from waypost.balance.pool import DEFAULT_POLICY, POLICIES, PolicyName, Pool

__all__ = ["DEFAULT_POLICY", "POLICIES", "Candidate", "Choice", "Endpoint", "PolicyName", "Pool"]
