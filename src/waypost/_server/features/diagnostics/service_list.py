"""List and sort the services with their states, as the principal may see them."""

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import Failure, ServiceHealth
from waypost._base.protocol.reports.traffic import Level
from waypost._server.catalog.rows import unpack
from waypost._server.features.diagnostics.explanations import explain_dependencies, worst_failure
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.diagnostics.visibility import principal_may_inspect
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.chunking import (
    cooperatively,
    in_groups,
    in_slices,
    list_cooperatively,
    sorted_cooperatively,
)
from waypost.model import Instance, Query, Revision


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


def _highest(figure: str) -> Callable[[ServiceHealth], float]:
    """Return the sort key that lists the highest value of a traffic figure first."""

    def key(service: ServiceHealth) -> float:
        value: float | None = getattr(service.traffic, figure, None)
        # Negated figures are at most 0, so the key 1 puts a service without a figure last.
        return 1 if value is None else -value

    return key


# The sort key of each order. A service without reports comes last when sorting by a figure.
ORDERS: Final[dict[str, Callable[[ServiceHealth], Any]]] = {
    "health": _least_healthy,
    "name": lambda service: service.service,
    "rate": _highest("rate"),
    "errors": _highest("error_rate"),
    "p99": _highest("p99_ms"),
}


class _Match(NamedTuple):
    """Whether a service had an instance that matched a query, at one of its revisions."""

    revision: Revision | None
    matches: bool


_UNTESTED: Final = _Match(revision=None, matches=False)


class ServiceRow(msgspec.Struct, frozen=True, gc=False):
    """What the lists need to count and sort a service."""

    # The state without the traffic figures, which are computed only for the shown services.
    health: ServiceHealth

    has_reports: bool
    has_bad_calls: bool
    rank: Any  # The sort key of the order by health.
    basis: object | None  # The result of `ServiceList._basis_of` for which the row is valid.


class ServiceList:
    def __init__(
        self,
        registry: NodeRegistry,
        traffic: Traffic,
        missing: MissingServices,
        states: ServiceStates,
        problems: ServiceProblems,
    ) -> None:
        self._registry = registry
        self._node = registry.node
        self._traffic = traffic
        self._missing = missing
        self._states = states
        self._problems = problems

        self._query: Query | None = None
        # The result of `_query` by service. The web console repeats its query every second.
        self._matches: dict[str, _Match] = {}

        # The latest row of each usable service that has not changed since it was listed.
        self._rows: dict[str, ServiceRow] = {}

    def attach(self) -> None:
        # Drop a service's entry when its last instance is removed.
        self._registry.unfiltered.on_removal(self._matches, self._matches.pop)
        self._node.observers.on_services_changed.append(self._forget_rows)

    def _forget_rows(self, names: Iterable[str]) -> None:
        if self._rows:
            for name in names:
                self._rows.pop(name, None)

    async def with_traffic(self, services: list[ServiceHealth]) -> list[ServiceHealth]:
        """Return the services with their current traffic added, where any is reported."""
        return await list_cooperatively(map(self._add_traffic, services))

    def _add_traffic(self, health: ServiceHealth) -> ServiceHealth:
        traffic = self._traffic.store.summary(health.service)
        return msgspec.structs.replace(health, traffic=traffic) if traffic else health

    async def worst_failures(self, services: list[ServiceHealth]) -> dict[str, Failure]:
        """Return the worst failure of each service that has any, by service name."""
        catalog = self._registry.visible().catalog
        failures = dict[str, Failure]()
        async for health in cooperatively(services):
            if failure := await worst_failure(catalog, health):
                failures[health.service] = failure
        return failures

    def known_names(self) -> list[str]:
        """Return the names of the visible services, with or without instances."""
        catalog = self._registry.visible().catalog
        expected = sorted({*self._missing.causes(), *self._node.catalog.declarations.services})
        names = [*filter(catalog.shows, expected), *catalog.service_names()]
        return list(dict.fromkeys(names))

    async def worst_first(self, names: list[str]) -> list[ServiceHealth]:
        """Return the states of the named services, in the order by health."""
        return [row.health async for row in cooperatively(await self.rows(names))]

    async def rows(
        self, names: list[str], query: Query | None = None, order: str = "health"
    ) -> list[ServiceRow]:
        """Return the rows of the named services that match ``query``, in the given order."""
        if query is not None:
            names = await self._matching(names, query)

        rules = self._node.catalog.routing_rules.items()
        active = {service for service, rule in rules if rule.active_rollout}
        if active:
            # The ranking is stable, so a rollout comes first among equally healthy services.
            names.sort(key=lambda name: name not in active)

        keyed = list[tuple[Any, ServiceRow]]()
        async for name in cooperatively(names):
            basis = self._basis_of(name)
            row = self._rows.get(name)
            if row is None or row.basis != basis:
                row = await self._new_row(name, basis)
            keyed.append((self._sort_key(row, order), row))

        ranked = await sorted_cooperatively(keyed, itemgetter(0))
        return [row async for group in in_groups(ranked) for _, row in group]

    def _sort_key(self, row: ServiceRow, order: str) -> Any:
        if order == "health":
            return row.rank
        return ORDERS[order](row.health if order == "name" else self._add_traffic(row.health))

    def _basis_of(self, name: str) -> object | None:
        """Return a value that stays equal while a service's row does, or None if there is none."""
        basis = self._states.basis_of(name)
        # The row of a service with failing dependencies depends on the principal.
        if basis is None or name in self._problems.dependencies:
            return None
        return basis, self._traffic.store.outline(name)

    async def _new_row(self, name: str, basis: object | None) -> ServiceRow:
        """Judge a service, and keep its row if later lists can tell whether it is still valid."""
        health = await self.health_of(name)
        store = self._traffic.store
        has_reports = store.outline(name) is not None
        with_trouble = msgspec.structs.replace(health, traffic=store.troubled_summary(name))
        # Among equally healthy services, those with traffic reports come first.
        rank = (*self._rank_of(with_trouble), not has_reports)
        row = ServiceRow(health, has_reports, has_bad_calls(with_trouble), rank, basis)

        # The service may have changed while the judgment was paused.
        if health.pickable and basis is not None and basis == self._basis_of(name):
            self._rows[name] = row
        return row

    def _rank_of(self, service: ServiceHealth) -> tuple[float, ...]:
        """Return the sort key by health in which a service follows its failing dependencies."""
        depth = self._problems.depth_of(service.service)
        is_failing = depth > 0 or bool(service.cause) or service.state == "down"
        return not is_failing, depth, *_least_healthy(service)

    async def health_of(self, name: str) -> ServiceHealth:
        """Return a service's state, with the failing dependencies that the principal may see."""
        health = (await in_slices(self._states.judge(name))).health
        names = list(filter(principal_may_inspect, self._problems.dependencies.get(name, ())))
        if not names or health.state not in ("degraded", "down"):
            return health

        why = f"{health.why} {explain_dependencies(names)}"
        return msgspec.structs.replace(health, why=why)

    async def _matching(self, names: list[str], query: Query) -> list[str]:
        """Return the services with an instance that matches ``query``, and replace the cache."""
        catalog = self._node.catalog
        before = self._matches.copy() if self._query == query else {}
        known: dict[str, _Match] = {}

        matching = list[str]()
        async for name in cooperatively(names):
            revision = catalog.service_revision(name)
            tested_at, matches = before.get(name, _UNTESTED)
            if tested_at != revision:
                matches = await self._has_match(name, query)
            known[name] = _Match(revision, matches)
            if matches:
                matching.append(name)

        self._query = query
        # Update the dict in place, because ``on_removal`` holds a reference to it.
        self._matches.clear()
        self._matches.update(known)
        return matching

    async def _has_match(self, name: str, query: Query) -> bool:
        """Return True if any instance of a service matches the query.

        Like the search, this ignores the case of tags, zones and metadata, which people type.
        """
        wanted = _labels_of(query)
        exact = Query(health=query.health, version=query.version)
        rows = await self._node.observers.responses.select_rows(name, exact)
        async for row in cooperatively(rows):
            if wanted <= _labels_of(unpack(row).instance):
                return True
        return False


def _labels_of(subject: Query | Instance) -> set[tuple[str, str]]:
    pairs = [("tag", tag) for tag in subject.tags]
    pairs += [(f"meta.{key}", value) for key, value in subject.meta.items()]
    if subject.zone:
        pairs.append(("zone", subject.zone))
    return {(name.lower(), value.lower()) for name, value in pairs}
