"""The list of overrides, and the reason that shows an operator's maintenance in a record."""

from typing import Final

import msgspec

from waypost.errors import Rejected
from waypost.model import Cause, InstanceId, Record, ServiceName

WHY_OPERATOR: Final = "disabled by an operator"
REASON_CHARS_MAX: Final = 480
"""The maximum length of an operator's reason, which must fit in a record after the prefix."""


class InstanceOverride(msgspec.Struct, frozen=True):
    """An operator's values for one instance. None leaves the provider's value in effect."""

    service: ServiceName
    """The name of the service."""
    id: InstanceId
    """The id of the instance."""
    weight: float | None
    """The weight to use instead of the provider's."""
    enabled: bool | None
    """False if the instance is in maintenance."""
    why: str
    """The reason for the maintenance."""
    meta: dict[str, str]
    """The pairs that are added to the provider's metadata."""
    expires_in_ms: int | None
    """The time until the override is removed, or None while the instance is registered."""


class OverrideList(msgspec.Struct, frozen=True):
    """The overrides, sorted by service and instance id."""

    overrides: list[InstanceOverride]
    """The override of each instance that has one."""
    has_more: bool
    """True if the list was truncated because it exceeded 1 MiB."""


def maintenance_why(reason: str) -> str:
    """Return the ``why`` of a record that an operator has disabled for a reason."""
    return f"{WHY_OPERATOR}: {reason}" if reason else WHY_OPERATOR


def is_maintenance(cause: Cause) -> bool:
    """Return True if a record with this cause was disabled by an operator."""
    return cause in ("maintenance", "maintenance_down")


def refuse_undrain_in_maintenance(record: Record) -> None:
    """Raise ``Rejected`` if an undrain would not return an instance to service."""
    if is_maintenance(record.cause):
        instance = record.instance
        raise Rejected(
            f"The instance is in maintenance ({record.why}). End the maintenance with 'waypost "
            f"override remove {instance.service} {instance.id} --maintenance'."
        )
