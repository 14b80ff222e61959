"""The orders in which the overview can list services."""

from collections.abc import Callable
from typing import Any, Final

from waypost._protocol.native.diagnostics import ServiceHealth

ERROR_RATE_SEVERE: Final = 0.05
"""The share of failed or overdue attempts from which the console shows a service in red."""


def has_bad_calls(service: ServiceHealth) -> bool:
    """Return True if the calls to a service often fail, hang, or are all rejected."""
    traffic = service.traffic
    return traffic is not None and (traffic.has_bad_calls or service.cause == "rejecting")


def _is_severe(service: ServiceHealth) -> bool:
    traffic = service.traffic
    return traffic is not None and (
        traffic.error_rate >= ERROR_RATE_SEVERE
        or (traffic.has_hangs and traffic.overdue >= ERROR_RATE_SEVERE * traffic.requests)
    )


def _least_healthy(service: ServiceHealth) -> tuple[float, ...]:
    # Failing calls come before unusable instances, which consumers avoid. Exact traffic figures
    # have no influence, because the lines would keep changing places.
    return (
        service.pickable > 0 or service.state == "absent",
        service.cause == "called",  # Any client can invent such a name.
        not (service.cause or _is_severe(service)),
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
