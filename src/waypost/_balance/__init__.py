"""Client-side load balancing, which picks an instance for each call and learns from the outcome.

``ServicePool`` is the entry point. It tracks each instance as a ``TrackedEndpoint``, and combines a
policy with latency estimates (``latency``), outlier ejection (``outliers``), rejection rates
(``overload``) and traffic shares (``shares``). A routing rule divides the instances by version
(``routing``). The default policy calls only a ``working_set``. ``retries`` decides how a call
continues after a failure, within the ``budget``. ``load_weights`` runs in the registry.
``waypost.balance`` is the public part.

The package performs no I/O. Its clock and random numbers are injected, so simulations run the same
code.
"""

from waypost._balance.affinity import AffinityKey
from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.explanation import Candidate, Choice
from waypost._balance.outcome import Outcome, outcome_of_grpc_code, outcome_of_status
from waypost._balance.policy_names import POLICIES
from waypost._balance.pool import ServicePool
from waypost._protocol.calls.call_settings import DEFAULT_POLICY, PolicyName

__all__ = [
    "DEFAULT_POLICY",
    "POLICIES",
    "AffinityKey",
    "Candidate",
    "Choice",
    "Outcome",
    "PolicyFunction",
    "PolicyName",
    "ServicePool",
    "TrackedEndpoint",
    "outcome_of_grpc_code",
    "outcome_of_status",
]
