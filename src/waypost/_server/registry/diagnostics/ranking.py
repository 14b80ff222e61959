"""The orders in which the overview can list services."""

from collections.abc import Callable
from typing import Any, Final

from waypost._protocol.diagnostics import ServiceHealth
from waypost._protocol.traffic import ERROR_RATE_HIGH

ERROR_RATE_SEVERE: Final = 0.05
"""The error rate from which users notice failures, and the console shows a service in red."""


def has_errors(service: ServiceHealth, limit: float = ERROR_RATE_HIGH) -> bool:
    """Return True if the consumers of a service report a high error rate."""
    return service.traffic is not None and service.traffic.error_rate >= limit


def _least_healthy(service: ServiceHealth) -> tuple[float, ...]:
    # Failing calls come before unusable instances, which consumers avoid. Exact traffic figures
    # have no influence, because the lines would keep changing places.
    return (
        service.pickable > 0,
        not has_errors(service, ERROR_RATE_SEVERE),
        not has_errors(service),
        not (service.traffic and service.traffic.has_hangs),
        not (service.traffic and service.traffic.is_disputed),  # The cap may hide real errors.
        service.pickable / (service.instances or 1),
        "warning" not in service.by_health,
        service.traffic is None,
    )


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
