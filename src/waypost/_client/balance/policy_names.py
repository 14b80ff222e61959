"""The names by which callers select a load-balancing policy."""

from collections.abc import Callable, Mapping

from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._client.balance.least_response_time import LeastResponseTime
from waypost._client.balance.policy import (
    Custom,
    Policy,
    PolicyFunction,
    Random,
    Rng,
    RoundRobin,
    Weighted,
)
from waypost.errors import Invalid, did_you_mean

POLICIES: Mapping[PolicyName, Callable[[Rng], Policy]] = {
    "affinity": LeastResponseTime,  # The fallback for calls without a key.
    "least_response_time": LeastResponseTime,
    "random": Random,
    "round_robin": RoundRobin,
    "weighted": Weighted,
}


def create_policy(policy: PolicyName | PolicyFunction, random: Rng) -> Policy:
    """Create the state of a policy for one group of instances."""
    return Custom(policy, random) if callable(policy) else POLICIES[policy](random)


def name_of(policy: PolicyName | PolicyFunction) -> str:
    if isinstance(policy, str):
        return policy
    return getattr(policy, "__name__", type(policy).__name__)


def validate_policy(policy: object) -> None:
    """Raise ``Invalid`` unless ``policy`` is the name of a load-balancing policy or a function."""
    if isinstance(policy, str):
        is_valid = policy in POLICIES
    else:
        # A client finds its view of a service by the policy, so the policy must be hashable.
        is_valid = callable(policy) and getattr(policy, "__hash__", None) is not None

    if not is_valid:
        raise Invalid(
            f"The policy option must be one of {', '.join(POLICIES)}, or a hashable function, not "
            f"{policy!r}." + did_you_mean(str(policy), POLICIES),
            field="policy",
        )


def validate_keyed(policy: PolicyName | PolicyFunction | None) -> None:
    """Raise ``Invalid`` if the application has chosen a policy that does not use keys."""
    if policy is not None and policy != "affinity":
        raise Invalid(
            f"The {name_of(policy)} policy does not use a key. Pass policy='affinity', or omit the "
            "key.",
            field="key",
        )
