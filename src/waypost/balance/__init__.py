"""Client-side load balancing, which picks an instance for each call and learns from the outcome.

``Pool`` is the entry point. It tracks each instance as an ``Endpoint``, and combines one of five
policies with latency estimates (``latency``), outlier ejection (``outliers``), rejection rates
(``overload``) and traffic shares (``shares``). A routing rule divides the instances by version
(``versions``). ``load_weights`` runs in the registry.

The package performs no I/O. Its clock and random numbers are injected, so simulations run the same
code.

Only the names in ``__all__`` are public. The submodules are internal.
"""

from waypost._protocol.routing import Rollout, RolloutState, RoutingRule
from waypost.balance.affinity import AffinityKey
from waypost.balance.endpoint import Endpoint
from waypost.balance.explanation import Candidate, Choice
from waypost.balance.outcome import Outcome, outcome_of_grpc_code, outcome_of_status
from waypost.balance.policy_names import DEFAULT_POLICY, POLICIES, PolicyName
from waypost.balance.pool import Pool

__all__ = [
    "DEFAULT_POLICY",
    "POLICIES",
    "AffinityKey",
    "Candidate",
    "Choice",
    "Endpoint",
    "Outcome",
    "PolicyName",
    "Pool",
    "Rollout",
    "RolloutState",
    "RoutingRule",
    "outcome_of_grpc_code",
    "outcome_of_status",
]
