"""The orders in which the overview can list services."""

from collections.abc import Callable
from typing import Any, Final

from waypost._protocol.native.diagnostics import ServiceHealth
from waypost._protocol.reports.levels import Level


def has_bad_calls(service: ServiceHealth) -> bool:
    """Return True if the calls to a service often fail, hang, or are all rejected."""
    return service.cause == "rejecting" or bool(_levels(service) & {"impaired", "failing"})


def _levels(service: ServiceHealth) -> set[Level | None]:
    traffic = service.traffic
    return set() if traffic is None else {traffic.error_level, traffic.hang_level}


def _least_healthy(service: ServiceHealth) -> tuple[float, ...]:
    # Failing calls come before unusable instances, which consumers avoid. Exact traffic figures
    # have no influence, because the lines would keep changing places.
    return (
        service.pickable > 0 or service.state == "absent",
        service.cause == "called",  # Any client can invent such a name.
        not (service.cause or "failing" in _levels(service)),
        not has_bad_calls(service),
        service.state == "absent",
        service.state != "degraded",
        service.pickable / max(service.instances, service.min_instances or 0, 1),
        "warning" not in service.by_health,
        service.traffic is None,
    )


def causes_first(depth_of: Callable[[str], int]) -> Callable[[ServiceHealth], Any]:
    """Return the order by health in which a service follows its failing dependencies."""

    def key(service: ServiceHealth) -> tuple[float, ...]:
        depth = depth_of(service.service)
        is_failing = depth or service.cause or service.state == "down"
        return not is_failing, depth, *_least_healthy(service)

    return key


def _highest(figure: str) -> Callable[[ServiceHealth], float]:
    def key(service: ServiceHealth) -> float:
        value: float | None = getattr(service.traffic, figure, None)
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
