"""List and sort the services with their states, as the principal may see them."""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, Final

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
    pause,
    sorted_cooperatively,
)
from waypost.model import Instance, Query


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


class ServiceRow(msgspec.Struct, frozen=True, gc=False):
    """What the lists need to count and sort a service. It is the same for every principal."""

    # The state without traffic figures and dependencies, which only the shown services get.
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

        # The latest row of each usable service that has not changed since it was listed.
        self._rows: dict[str, ServiceRow] = {}

    def attach(self) -> None:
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

    def is_known(self, name: str) -> bool:
        """Return True if ``known_names`` has a name for a principal that may see it."""
        return name in self._node.catalog.services.by_name or self._is_expected(name)

    def _is_expected(self, name: str) -> bool:
        is_declared = name in self._node.catalog.declarations.services
        return is_declared or self._missing.cause_of(name) is not None

    async def worst_first(self, names: list[str]) -> list[ServiceHealth]:
        """Return the states of the named services by health, without their dependencies."""
        rules = self._node.catalog.routing_rules.items()
        active = {service for service, rule in rules if rule.active_rollout}
        if active:
            # A stable sort gives the order of `place_of`, in about half of the time.
            names = sorted(names, key=lambda name: name not in active)

        rows = list[ServiceRow]()
        async for group in in_groups(names):
            for name in group:
                row = self._valid_row(name)
                if row is None:
                    row = await self._new_row(name)
                    await pause()
                rows.append(row)

        ranked = await sorted_cooperatively(rows, attrgetter("rank"))
        return [row.health async for group in in_groups(ranked) for row in group]

    async def row_of(self, name: str) -> ServiceRow:
        return self._valid_row(name) or await self._new_row(name)

    def _valid_row(self, name: str) -> ServiceRow | None:
        row = self._rows.get(name)
        return row if row is not None and row.basis == self._basis_of(name) else None

    def place_of(self, row: ServiceRow, order: str) -> tuple[Any, ...]:
        """Return a service's unique sort key in one of the ``ORDERS``. It ends with the name.

        Among equal services, those with a rollout come first, and then the expected ones.
        """
        name = row.health.service
        rule = self._node.catalog.routing(name)
        has_rollout = rule is not None and rule.active_rollout is not None
        return self._sort_key(row, order), not has_rollout, not self._is_expected(name), name

    def with_evidence(self) -> set[str]:
        """Return the services that may gain evidence without a log entry or a traffic report."""
        return self._states.with_evidence().union(self._problems.dependencies)

    def evidence_of(self, name: str) -> object | None:
        """Extend ``ServiceStates.evidence_of`` with the depth of the failing dependencies."""
        evidence = self._states.evidence_of(name)
        depth = self._problems.depth_of(name)
        return (evidence, depth) if depth else evidence

    def _sort_key(self, row: ServiceRow, order: str) -> Any:
        if order == "health":
            return row.rank
        return ORDERS[order](row.health if order == "name" else self._add_traffic(row.health))

    def _basis_of(self, name: str) -> object | None:
        """Return a value that stays equal while a service's row does, or None if there is none."""
        basis = self._states.basis_of(name)
        # The rank of a service with failing dependencies depends on other services.
        if basis is None or name in self._problems.dependencies:
            return None
        return basis, self._traffic.store.outline(name)

    async def _new_row(self, name: str) -> ServiceRow:
        """Judge a service, and keep its row if later lists can tell whether it is still valid."""
        basis = self._basis_of(name)
        health = (await in_slices(self._states.judge(name))).health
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
        return self.with_dependencies((await in_slices(self._states.judge(name))).health)

    def with_dependencies(self, health: ServiceHealth) -> ServiceHealth:
        """Add the failing dependencies that the principal may see to a service's explanation."""
        dependencies = self._problems.dependencies.get(health.service, ())
        names = list(filter(principal_may_inspect, dependencies))
        if not names or health.state not in ("degraded", "down"):
            return health

        why = f"{health.why} {explain_dependencies(names)}"
        return msgspec.structs.replace(health, why=why)

    async def has_match(self, name: str, query: Query) -> bool:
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
