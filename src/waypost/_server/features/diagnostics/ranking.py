"""The orders in which the overview can list services."""

from collections.abc import Callable
from typing import Any, Final

from waypost._protocol.native.diagnostics import ServiceHealth
from waypost._protocol.reports.levels import Level


def has_bad_calls(service: ServiceHealth) -> bool:
    """Return True if the calls to a service often fail, hang, or are all rejected."""
    levels = _levels(service)
    return service.cause == "rejecting" or "impaired" in levels or "failing" in levels


def _levels(service: ServiceHealth) -> tuple[Level | None, ...]:
    traffic = service.traffic
    return () if traffic is None else (traffic.error_level, traffic.hang_level)


def _least_healthy(service: ServiceHealth) -> tuple[float, ...]:
    """Return the sort key by health. False sorts first, so each ``not`` moves services up.

    The criteria are, from the most to the least important:

    1. Services that are needed but have no usable instance come first.
    2. A name that is known only from its callers follows the real services.
    3. Services with a known fault come first, and then those with bad calls.
    4. Absent services come last, and degraded ones first.
    5. A lower share of usable instances comes first.
    6. Services with warnings come first.

    Exact traffic figures have no influence, because the lines would keep changing places.
    """
    is_absent = service.state == "absent"
    is_unusable = service.pickable == 0 and not is_absent
    may_be_invented = service.cause == "called"  # Any client can invent such a name.
    has_fault = bool(service.cause) or "failing" in _levels(service)
    is_degraded = service.state == "degraded"
    usable_share = service.pickable / max(service.instances, service.min_instances or 0, 1)
    has_warnings = "warning" in service.by_health

    return (
        not is_unusable,
        may_be_invented,
        not has_fault,
        not has_bad_calls(service),
        is_absent,
        not is_degraded,
        usable_share,
        not has_warnings,
    )


def causes_first(depth_of: Callable[[str], int]) -> Callable[[ServiceHealth], Any]:
    """Return the sort key by health in which a service follows its failing dependencies.

    ``depth_of`` returns the length of the longest chain of failing services that a service calls.
    """

    def key(service: ServiceHealth) -> tuple[float, ...]:
        depth = depth_of(service.service)
        is_failing = depth > 0 or bool(service.cause) or service.state == "down"
        return not is_failing, depth, *_least_healthy(service)

    return key


def _highest(figure: str) -> Callable[[ServiceHealth], float]:
    """Return the sort key that lists the highest value of a traffic figure first."""

    def key(service: ServiceHealth) -> float:
        value: float | None = getattr(service.traffic, figure, None)
        # Negated figures are at most 0, so the key 1 puts a service without a figure last.
        return 1 if value is None else -value

    return key


ORDERS: Final[dict[str, Callable[[ServiceHealth], Any]]] = {
    "health": _least_healthy,
    "name": lambda service: service.service,
    "rate": _highest("rate"),
    "errors": _highest("error_rate"),
    "p99": _highest("p99_ms"),
}
"""The sort key of each order. A service without reports comes last when sorting by a figure."""
