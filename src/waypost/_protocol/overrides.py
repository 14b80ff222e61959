"""The list of overrides, and the reason and the warning that go with an operator's drain."""

from collections.abc import Mapping
from typing import Final, Literal

import msgspec

from waypost._protocol.routing.offers import Offers
from waypost._protocol.routing.preference import REJECTED, is_intended, tier_of
from waypost._protocol.routing.rules import RoutingRule
from waypost.model import Cause, InstanceId, ServiceName
from waypost.model._limits import WEIGHT_MAX

WHY_OPERATOR: Final = "drained by an operator"
REASON_CHARS_MAX: Final = 480
"""The maximum length of an operator's reason, which must fit in a record after the prefix."""
_PROBLEMS: Final = {
    "none": "{} has no healthy instance left. Start another one",
    "rejected": "All calls to {} now go to a rejected version ({}). Start an accepted version",
    "unshared": "All calls to {} now go to a version without a share ({}). Change the split",
    "canary": "All calls to {} now go to the canary ({}). Start an accepted version",
}


class Fallback(msgspec.Struct, frozen=True):
    """Where the calls to a service go when it lacks the instances that are meant for them."""

    kind: Literal["", "none", "rejected", "unshared", "canary"]
    """Empty if it lacks none. With ``none``, no healthy instance gets calls.

    Otherwise, all calls go to rejected versions, to versions without a share, or to the canary.
    """
    versions: list[str]
    """The versions that get those calls."""


NO_FALLBACK: Final = Fallback("", [])


class InstanceOverride(msgspec.Struct, frozen=True):
    """An operator's values for one instance. None leaves the provider's value in effect."""

    service: ServiceName
    """The name of the service."""
    id: InstanceId
    """The id of the instance."""
    host: str
    """The host with which the instance was last registered."""
    weight: float | None
    """The weight to use instead of the provider's."""
    enabled: bool | None
    """False if an operator has drained the instance."""
    why: str
    """The reason for the drain."""
    meta: dict[str, str]
    """The pairs that are added to the provider's metadata."""
    expires_in_ms: int | None
    """The time until the override is removed, or None while the instance is registered."""
    is_host_drained: bool = False
    """True if the service's new instances at this host also start drained."""


class HostDrain(msgspec.Struct, frozen=True):
    """A host at which new instances start drained."""

    host: str
    """The host, as instances register it."""
    namespace: str
    """The only namespace that the drain covers, or ""."""
    service: ServiceName
    """The only service that the drain covers, or ""."""
    why: str
    """The reason for the drain."""

    @property
    def covers_all(self) -> bool:
        """Whether the drain covers the services of all namespaces."""
        return not (self.namespace or self.service)


class OverrideList(msgspec.Struct, frozen=True):
    """The overrides, sorted by service and instance id."""

    overrides: list[InstanceOverride]
    """The override of each instance that has one."""
    has_more: bool
    """True if the list was truncated because it exceeded 1 MiB."""
    hosts: list[HostDrain] = []
    """The drained hosts."""


def maintenance_why(reason: str) -> str:
    """Return the ``why`` of a record that an operator has disabled for a reason."""
    return f"{WHY_OPERATOR}: {reason}" if reason else WHY_OPERATOR


def is_maintenance(cause: Cause) -> bool:
    """Return True if a record with this cause was drained by an operator."""
    return cause in ("maintenance", "maintenance_down")


def weight_in(meta: Mapping[str, str]) -> float | None:
    """Return the weight in the metadata, or None if it is missing or invalid."""
    if "weight" not in meta:
        return None
    try:
        weight = float(meta["weight"])
    except ValueError:
        return None
    return weight if 0 <= weight <= WEIGHT_MAX else None


def fallback_of(offers: Offers, rule: RoutingRule | None) -> Fallback:
    """Return where a service's calls go, if not to healthy instances that are meant for them."""
    versions = sorted(offers.counts)
    if not offers.has_healthy_serving:
        return Fallback("none", [])
    # The serving versions all have the same tier.
    if tier_of(rule, versions[0]) == REJECTED:
        return Fallback("rejected", versions)
    if not is_intended(rule, versions[0]):
        return Fallback("unshared", versions)
    if rule is not None and versions == [rule.canary]:
        return Fallback("canary", versions)
    return NO_FALLBACK


def drain_warning(service: ServiceName, fallback: Fallback) -> str:
    """Return the warning for a drain that has caused a fallback, or ""."""
    if not fallback.kind:
        return ""
    problem = _PROBLEMS[fallback.kind].format(service, ", ".join(fallback.versions))
    return f"{problem}, or undo the drain."
