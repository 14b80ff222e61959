"""The names by which callers select a load-balancing policy."""

from collections.abc import Callable, Mapping
from typing import Literal

from waypost.balance.least_response_time import LeastResponseTime
from waypost.balance.policy import Policy, Rng
from waypost.balance.random import Random
from waypost.balance.round_robin import RoundRobin
from waypost.balance.weighted import Weighted
from waypost.errors import Invalid, did_you_mean

PolicyName = Literal["affinity", "least_response_time", "random", "round_robin", "weighted"]
"""The name of a load-balancing policy."""
POLICIES: Mapping[PolicyName, Callable[[Rng], Policy]] = {
    "affinity": LeastResponseTime,  # This policy picks for the calls that have no key.
    "least_response_time": LeastResponseTime,
    "random": Random,
    "round_robin": RoundRobin,
    "weighted": Weighted,
}
"""The factory of each load-balancing policy, by name."""
DEFAULT_POLICY: PolicyName = "least_response_time"
"""The policy that clients use unless another is specified."""


def validate_policy(policy: str) -> None:
    """Raise ``Invalid`` if ``policy`` is not the name of a load-balancing policy."""
    if policy not in POLICIES:
        raise Invalid(
            f"The policy option must be one of {', '.join(POLICIES)}, not {policy!r}."
            + did_you_mean(policy, POLICIES),
            field="policy",
        )


def validate_keyed(policy: str) -> None:
    """Raise ``Invalid`` unless the policy uses keys."""
    if policy != "affinity":
        raise Invalid(
            f"The {policy} policy does not use a key. Pass policy='affinity', or omit the key.",
            field="key",
        )
