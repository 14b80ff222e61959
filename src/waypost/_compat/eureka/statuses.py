"""Convert between Eureka's statuses and Waypost's health.

The override ``UNKNOWN`` means that there is none.

Waypost stores a health, a reason for people and a cause for programs. The override is kept in the
latter two, such as ``override: DOWN`` and ``eureka_override_down``. A drain from any API is shown
as an ``OUT_OF_SERVICE`` override, unless the instance has itself reported that status, which has
the cause ``eureka_disabled``.

Source: the precedence between the two statuses follows Eureka's ``FirstMatchWinsCompositeRule``.
"""

from typing import Final

from waypost._compat.eureka.bodies import Status
from waypost.model import Cause, Health, Record

_HEALTHS: Final[dict[Status, Health]] = {
    "UP": "passing",
    "DOWN": "critical",
    "STARTING": "starting",
    "OUT_OF_SERVICE": "draining",
    "UNKNOWN": "critical",
}
_STATUSES: Final[dict[Health, Status]] = {
    "passing": "UP",
    "warning": "UP",
    "critical": "DOWN",
    "starting": "STARTING",
    "draining": "OUT_OF_SERVICE",
}
_OVERRIDE_CAUSES: Final[dict[Status, Cause]] = {
    "UP": "eureka_override_up",
    "DOWN": "eureka_override_down",
    "STARTING": "eureka_override_starting",
    "OUT_OF_SERVICE": "eureka_override_out_of_service",
}


def health_of(status: Status) -> tuple[Health, str, Cause]:
    """Convert an instance's self-reported Eureka status to a health, reason and cause."""
    if status == "UNKNOWN":
        return "critical", "status UNKNOWN", "eureka_unknown"
    if status == "OUT_OF_SERVICE":
        return "draining", "registered as OUT_OF_SERVICE", "eureka_disabled"
    return _HEALTHS[status], "", ""


def health_with_override(status: Status, override: Status) -> tuple[Health, str, Cause]:
    """Combine an instance's Eureka status and status override into a health, reason and cause."""
    if override == "UNKNOWN":
        return health_of(status)
    # An override does not hide that an instance reports itself as down, starting or unknown.
    effective = override if status in ("UP", "OUT_OF_SERVICE") else status
    return _HEALTHS[effective], f"override: {override}", _OVERRIDE_CAUSES[override]


def override_of(record: Record) -> Status:
    for status, cause in _OVERRIDE_CAUSES.items():
        if record.cause == cause:
            return status
    if record.cause == "maintenance_down":
        return "DOWN"
    is_drained = record.health == "draining" and record.cause != "eureka_disabled"
    return "OUT_OF_SERVICE" if is_drained else "UNKNOWN"


def status_of(record: Record, *, is_resolvable: bool) -> Status:
    """Return the Eureka status that consumers see for an instance.

    ``is_resolvable`` is false if the instance should get no calls, so that it must not be ``UP``.
    """
    if record.cause == "eureka_unknown":
        return "UNKNOWN"
    status = "DOWN" if record.cause == "maintenance_down" else _STATUSES[record.health]
    if status == "UP" and not is_resolvable:
        return "OUT_OF_SERVICE" if record.instance.weight == 0 else "DOWN"
    return status
