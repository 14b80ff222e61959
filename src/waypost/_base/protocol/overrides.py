"""The list of overrides, and the reason that goes with an operator's drain."""

from collections.abc import Mapping
from typing import Final

import msgspec

from waypost.model import Cause, InstanceId, ServiceName
from waypost.model._limits import WEIGHT_MAX

WHY_OPERATOR: Final = "drained by an operator"

# The maximum length of an operator's reason, which must fit in a record after the prefix.
REASON_CHARS_MAX: Final = 480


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
