"""Select the failing routes for the overview of all services.

A *route* is the method and path of a request, such as "GET /orders/*", or a gRPC method.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from waypost._protocol.native.diagnostics import FailingRoute
from waypost._protocol.reports.levels import FAILURES_MIN
from waypost._server.features.traffic.clock import TrafficClock
from waypost._server.features.traffic.failing_routes import FailingRoutes
from waypost._server.runtime.chunking import Steps
from waypost.model import ServiceName

_WORST_ROUTES: Final = 20
"""The number of routes in the overview, which then fits on a screen."""
_ROUTES_PER_SERVICE: Final = 3
"""The number of one service's routes in the overview, which leaves room for the other services."""


class _RankedRoute(NamedTuple):
    place: int
    """The route's position among those of its service."""
    rank: float
    """The approximate number of its recent failures."""
    route: FailingRoute


def select_worst(
    routes: FailingRoutes,
    clock: TrafficClock,
    last_rejected: Callable[[ServiceName], str | None],
    shows: Callable[[str], bool],
) -> Steps[list[FailingRoute]]:
    """Return the routes that fail most now, among the services that ``shows`` accepts.

    ``last_rejected`` returns the version that a service's rollouts have rejected most recently.
    """
    worst = list[_RankedRoute]()
    for name in filter(shows, list(routes.services)):
        listed = routes.of(name, clock.now_s(), clock.unix_ms)
        for place, route in enumerate(_notable(listed, last_rejected(name))):
            worst.append(_RankedRoute(place, routes.rank_of(route, clock.now_s()), route))
        # Each service gets its first route before any gets a second one.
        worst.sort(key=lambda ranked: (ranked.place, -ranked.rank))
        del worst[_WORST_ROUTES:]
        yield

    worst.sort(key=lambda ranked: -ranked.rank)
    return [ranked.route for ranked in worst]


def _notable(listed: list[FailingRoute], rejected: str | None) -> list[FailingRoute]:
    """Return the worst route of the ``rejected`` version, and then those that fail often."""
    # Leave out the entry without a route, which only sums up all other failures.
    entries = [entry for entry in listed if entry.route]
    notable = [entry for entry in entries if entry.version == rejected][:1]
    frequent = [entry for entry in entries if entry.failures >= FAILURES_MIN]
    notable += [entry for entry in frequent if entry not in notable]
    return notable[:_ROUTES_PER_SERVICE]
