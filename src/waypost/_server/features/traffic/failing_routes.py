"""The routes of each service that fail most, in bounded memory.

A service lists ``ROUTES_MAX`` routes, such as "GET /orders/*" or a gRPC method. The others are
merged into a pattern that covers routes that differ in one segment, or else into one entry for all
other failures. A route shows the side that has counted more.

The node counts up to ``COUNTED_MAX`` routes separately, and merges them only for a reader. A route
that was merged for good would lose its count, and could never overtake a listed one.

A route has an entry for each version. They are kept, merged and listed together, because one of
them alone would blame its version for a fault that the others have too.

Routes are untrusted text, and a path may contain private data. Only ``Diagnostics`` reads them, to
display them to a client that has the permission. They must not enter a problem, a verdict or a
metric, which are logged, replicated or sent elsewhere.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container
from itertools import groupby
from math import exp2
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import FailingRoute
from waypost._base.protocol.reports.failures import FAILURES_MIN
from waypost._base.protocol.reports.statuses import CONNECT, UNKNOWN
from waypost._base.protocol.reports.traffic import InstanceCounts
from waypost._server.features.traffic.slots import Reporter, TrafficClock
from waypost._server.features.traffic.store import ROWS_MAX
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

# The number of routes per service, which is about as many as an operator reads.
ROUTES_MAX: Final = 10

# The number of routes that a service counts separately. Beyond it, the rarer half is merged for
# good, which leaves new routes the time to earn a rank.
COUNTED_MAX: Final = 100

# An identity's services count more than ``ROUTES_MAX`` routes only while it has room for this many
# times the entries that it holds. The rest of its share is kept for its other services.
_AMPLE_ROOM: Final = 4

_NEW_PATTERNS_MAX: Final = 3  # The number of patterns that one merge may add.

# How long a route is listed after its last failure. A rollback is shown equally long.
RETAINED_S: Final = 900.0

# How quickly old failures lose their rank, so that a new fault comes before an old one.
_HALF_LIFE_S: Final = 30.0

# A route that has failed within this time is listed before all that have stopped failing.
_CURRENT_S: Final = 30.0

# The number of instances that a route names. With more, the fault is not that of an instance.
_INSTANCES_MAX: Final = 3

# The number of different statuses that a route counts. Any others are counted as "unknown".
_STATUSES_MAX: Final = 4

# If this many merged routes differ only in one segment, it is a path parameter, such as an id.
_MATCHES_MIN: Final = 3

_WORST_ROUTES: Final = 20  # The number of routes in the overview, which then fits on a screen.

# The number of one service's routes in the overview, which leaves room for the other services.
_ROUTES_PER_SERVICE: Final = 3


class _Key(NamedTuple):
    route: str
    version: str


# The key for the failures that are not listed under a route and a version of their own.
_OTHERS: Final = _Key(route="", version="")


class _Failures(msgspec.Struct, gc=False):
    """The failures of one route and version, since it was last forgotten."""

    account: str  # The identity whose share of the memory includes this entry.
    first_s: float
    last_s: float
    by_callers: dict[str, int] = {}  # The failures that callers have reported, by status.
    by_providers: dict[str, int] = {}  # The failures that providers have reported, by status.
    # The instances that have failed, with the latest one last. The list keeps one more than
    # `_INSTANCES_MAX`, which shows that there are further instances.
    instances: list[InstanceId] = []
    weight: float = 0.0  # The number of failures at `last_s`, in which older ones count less.

    # True if this entry has received the failures of a route for which there was no room.
    is_remainder: bool = False

    def rank(self, now_s: float) -> float:
        """Return the weight, halved for each ``_HALF_LIFE_S`` since the last failure."""
        return self.weight * exp2(min(0, self.last_s - now_s) / _HALF_LIFE_S)

    def add(self, status: str, count: int, now_s: float, *, is_provider: bool) -> None:
        _count(self.by_providers if is_provider else self.by_callers, status, count)
        self.weight = self.rank(now_s) + count
        self.last_s = max(self.last_s, now_s)

    def note_instance(self, instance_id: InstanceId) -> None:
        if instance_id:
            earlier = [other for other in self.instances if other != instance_id]
            self.instances = [*earlier[-_INSTANCES_MAX:], instance_id]

    def plus(self, other: _Failures) -> _Failures:
        """Return the sum of two entries, which is a remainder."""
        last_s = max(self.last_s, other.last_s)
        total = _Failures(
            self.account,
            min(self.first_s, other.first_s),
            last_s,
            dict(self.by_callers),
            dict(self.by_providers),
            self.instances,
            weight=self.rank(last_s) + other.rank(last_s),
            is_remainder=True,
        )
        for status, count in other.by_callers.items():
            _count(total.by_callers, status, count)
        for status, count in other.by_providers.items():
            _count(total.by_providers, status, count)
        for instance_id in other.instances:
            total.note_instance(instance_id)
        return total

    @property
    def statuses(self) -> dict[str, int]:
        """The counts of the side that has seen more failures, the most frequent status first."""
        larger = max(self.by_callers, self.by_providers, key=lambda side: sum(side.values()))
        return {status: larger[status] for status in sorted(larger, key=lambda name: -larger[name])}


_Routes = dict[_Key, _Failures]  # The failures of one service, by route and version.


def _count(statuses: dict[str, int], status: str, count: int) -> None:
    if status not in statuses and len(statuses) >= _STATUSES_MAX:
        status = UNKNOWN
    statuses[status] = statuses.get(status, 0) + count


def _names(routes: _Routes) -> set[str]:
    return {key.route for key in routes} - {_OTHERS.route}


class _Urgency(NamedTuple):
    is_current: bool = False
    rank: float = 0.0


def _urgencies(routes: _Routes, now_s: float) -> dict[str, _Urgency]:
    """Return how much each route fails now, on all of its versions together."""
    found = defaultdict[str, _Urgency](_Urgency)
    for (route, _), failures in routes.items():
        is_current, rank = found[route]
        is_current = is_current or now_s - failures.last_s <= _CURRENT_S
        found[route] = _Urgency(is_current, rank + failures.rank(now_s))
    return found


def _patterns_of(route: str) -> list[str]:
    """Return the route with ``*`` for each of its segments in turn, beginning with the last."""
    segments = route.split("/")
    if not segments[0]:  # An HTTP route begins with a method, and a gRPC route with "/".
        return []
    places = reversed(range(1, len(segments)))
    return ["/".join([*segments[:at], "*", *segments[at + 1 :]]) for at in places]


def _merged(routes: _Routes, count: int, rejected: str | None, now_s: float) -> _Routes:
    """Return the worst ``count`` routes, and sums of the others. ``routes`` is not changed.

    For example, "GET /blog/first-post" is added to "GET /blog/*" if two other posts are merged too.
    The result has no more entries than ``routes``, and each belongs to the account of one of them.
    """
    urgencies = _urgencies(routes, now_s)
    ranked = sorted(_names(routes), key=lambda route: (urgencies[route], route), reverse=True)
    # The rejected version gets no more calls, so its failures are old. Its worst route stays,
    # because it explains why a rollout has rejected the version.
    if of_rejected := [key for key in routes if key.route and key.version == rejected]:
        worst = max(of_rejected, key=lambda key: routes[key].rank(now_s))
        ranked.sort(key=lambda route: route != worst.route)

    patterns = {route: _patterns_of(route) for route in ranked[count:]}
    merged = {key: entry for key, entry in routes.items() if key.route not in patterns}
    remainders = {key.route for key, entry in merged.items() if entry.is_remainder}
    # A route with an id looks like a pattern, but must keep its own count.
    taken = _names(merged)
    matches = Counter(each for found in patterns.values() for each in set(found) - taken)
    remainders.update(
        pattern for pattern, n in matches.most_common(_NEW_PATTERNS_MAX) if n >= _MATCHES_MIN
    )

    for key, entry in routes.items():
        if key.route in patterns:
            pattern = next((each for each in patterns[key.route] if each in remainders), "")
            receiver = _Key(pattern, key.version) if pattern else _OTHERS
            empty = _Failures(entry.account, entry.first_s, entry.last_s)
            merged[receiver] = merged.get(receiver, empty).plus(entry)
    return merged


class ListedRoute(NamedTuple):
    urgency: _Urgency
    rows: list[FailingRoute]  # A row for each version of one route.


class FailingRoutes:
    def __init__(self) -> None:
        self.services: dict[ServiceName, _Routes] = {}
        self._limit = SharedLimit(ROWS_MAX)

    def add(
        self,
        reporter: Reporter,
        name: ServiceName,
        row: InstanceCounts,
        rejected: str | None,
        now_s: float,
    ) -> None:
        """Add the failed attempts in one row of a validated report.

        ``rejected`` is the version that a rollout of the service has rejected most recently.
        """
        if reporter.kind == "tcp":  # A TCP proxy sees no routes.
            return

        routes = self.services.setdefault(name, {})
        is_provider = reporter.kind == "provider"
        # ``unrouted`` ends up as the errors without a route. Failed connections are left out.
        unrouted = row.counts.errors - row.counts.statuses.get(CONNECT, 0)
        for route, status, count in row.all_routes:
            failures = self._entry(routes, _Key(route, row.version), reporter.identity, now_s)
            if failures is not None:
                unrouted -= count
                failures.add(status, count, now_s, is_provider=is_provider)
                failures.note_instance(row.id)

        if unrouted > 0:
            failures = self._entry(routes, _OTHERS, reporter.identity, now_s)
            if failures is not None:
                failures.add(UNKNOWN, unrouted, now_s, is_provider=is_provider)

        identity = reporter.identity
        is_ample = self._limit.room(identity) >= _AMPLE_ROOM * self._limit.held(identity)
        most, kept = (COUNTED_MAX, COUNTED_MAX // 2) if is_ample else (ROUTES_MAX, ROUTES_MAX)
        if len(routes) > most and len(_names(routes)) > most:
            merged = _merged(routes, kept, rejected, now_s)
            freed = Counter(entry.account for entry in routes.values())
            freed -= Counter(entry.account for entry in merged.values())
            for account, count in freed.items():
                self._limit.add(account, -count)
            routes.clear()  # A paused ``expire`` may refer to this dict.
            routes.update(merged)

    def _entry(self, routes: _Routes, key: _Key, identity: str, first_s: float) -> _Failures | None:
        """Find or create a route's entry. Return None if the identity has no room for another.

        ``first_s`` is the time of the first failure that a new entry will count.
        """
        if key not in routes and self._limit.take(identity):
            routes[key] = _Failures(account=identity, first_s=first_s, last_s=first_s)
        return routes.get(key)

    def of(
        self, name: ServiceName, clock: TrafficClock, running: Container[str], rejected: str | None
    ) -> list[ListedRoute]:
        """Return a service's routes, beginning with the one that fails most now.

        Of the versions that are not ``running``, only the ``rejected`` one is listed.
        """
        routes = {
            key: failures
            for key, failures in self.services.get(name, {}).items()
            if key == _OTHERS or key.version in running or key.version == rejected
        }
        if not _names(routes):  # The service's reporters send no routes, or its versions are gone.
            return []

        now_s = clock.now_s()
        routes = _merged(routes, ROUTES_MAX, rejected, now_s)
        current = {key: entry for key, entry in routes.items() if key.version in running}
        urgencies = defaultdict(_Urgency, _urgencies(current, now_s))

        def order(key: _Key) -> tuple[bool, _Urgency, str, float]:
            return key != _OTHERS, urgencies[key.route], key.route, routes[key].rank(now_s)

        def row_of(key: _Key) -> FailingRoute:
            failures = routes[key]
            is_others = key == _OTHERS
            return FailingRoute(
                service=name,
                route=key.route,
                version=key.version,
                failures=sum(failures.statuses.values()),
                statuses={} if is_others else failures.statuses,
                instances=sorted(failures.instances[-_INSTANCES_MAX:]),
                has_more_instances=len(failures.instances) > _INSTANCES_MAX,
                first_ms=clock.unix_ms(failures.first_s),
                last_ms=clock.unix_ms(failures.last_s),
                is_remainder=is_others or failures.is_remainder,
                is_gone=not is_others and key.version not in running,
            )

        by_route = groupby(sorted(routes, key=order, reverse=True), key=lambda key: key.route)
        return [ListedRoute(urgencies[route], list(map(row_of, keys))) for route, keys in by_route]

    def expire(self, now_s: float) -> Steps[None]:
        """Forget the routes that have not failed for ``RETAINED_S``."""
        for name, routes in list(self.services.items()):
            for key, failures in list(routes.items()):
                if now_s - failures.last_s > RETAINED_S:
                    del routes[key]
                    self._limit.add(failures.account, -1)
            if not routes:
                self.services.pop(name, None)
            yield


class _RankedRoute(NamedTuple):
    place: int  # The route's position among those of its service.
    urgency: _Urgency
    rows: list[FailingRoute]  # A row for each version.
    service_rows: int  # The number of rows in the full list of its service.


def select_worst(
    routes: FailingRoutes,
    routes_of: Callable[[ServiceName], list[ListedRoute]],
    last_rejected: Callable[[ServiceName], str | None],
    shows: Callable[[str], bool],
) -> Steps[list[FailingRoute]]:
    """Return the routes that fail most now, among the services that ``shows`` accepts.

    ``last_rejected`` returns the version that a service's rollouts have rejected most recently.
    """
    worst = list[_RankedRoute]()
    for name in filter(shows, list(routes.services)):
        listed = [
            ListedRoute(urgency, current)
            for urgency, rows in routes_of(name)
            if (current := [row for row in rows if not row.is_gone])
        ]
        row_count = sum(len(route.rows) for route in listed)
        for place, route in enumerate(_notable(listed, last_rejected(name))):
            worst.append(_RankedRoute(place, route.urgency, route.rows, row_count))
        # Each service gets its first route before any gets a second one.
        worst.sort(key=lambda ranked: (-ranked.place, ranked.urgency), reverse=True)
        del worst[_WORST_ROUTES:]
        yield

    worst.sort(key=lambda ranked: ranked.urgency, reverse=True)
    selected = [row for ranked in worst for row in ranked.rows]
    shown = Counter(row.service for row in selected)
    more = {each.rows[0].service: each.service_rows - shown[each.rows[0].service] for each in worst}
    return [msgspec.structs.replace(row, more=more[row.service]) for row in selected]


def _notable(listed: list[ListedRoute], rejected: str | None) -> list[ListedRoute]:
    """Return the first routes that fail often, and the first of the ``rejected`` version."""
    # Leave out the entry without a route, which only sums up all other failures.
    routes = [route for route in listed if route.rows[0].route]
    frequent = [each for each in routes if sum(row.failures for row in each.rows) >= FAILURES_MIN]
    # A pattern can rank above the worst routes, but must not take their places.
    named = [each for each in frequent if not any(row.is_remainder for row in each.rows)]
    chosen = [*named[:_ROUTES_PER_SERVICE], *frequent[:_ROUTES_PER_SERVICE]]
    chosen += [each for each in routes if any(row.version == rejected for row in each.rows)][:1]
    return [route for route in routes if route in chosen]
