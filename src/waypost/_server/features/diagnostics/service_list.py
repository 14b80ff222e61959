"""List the services with their states, as the sender of the current request may see them."""

from contextlib import aclosing
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.native.diagnostics import Failure, ServiceHealth
from waypost._server.features.diagnostics.failures import FAILING, explain_dependencies, failures_of
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.ranking import ORDERS, causes_first
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.diagnostics.visibility import principal_may_inspect
from waypost._server.features.traffic.reports import Traffic
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    list_cooperatively,
    sorted_cooperatively,
)
from waypost.model import Query, Revision


class _Match(NamedTuple):
    """Whether a service had an instance that matched a query, at one of its revisions."""

    revision: Revision | None
    matches: bool


_UNTESTED: Final = _Match(revision=None, matches=False)


class ServiceList:
    """Selects, describes and sorts the services that the diagnostic queries return."""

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
        self._matches: dict[str, _Match] = {}
        """The result of ``_query`` by service. The web console repeats its query every second."""
        # Drop a service's entry when its last instance is removed.
        registry.unfiltered.on_removal(self._matches, self._matches.pop)

    async def with_traffic(self, services: list[ServiceHealth]) -> list[ServiceHealth]:
        """Return the services with their current traffic added, where any is reported."""
        completed = list[ServiceHealth]()
        async for health in cooperatively(services):
            if traffic := self._traffic.store.summary(health.service):
                completed.append(msgspec.structs.replace(health, traffic=traffic))
            else:
                completed.append(health)
        return completed

    async def first_failures(self, services: list[ServiceHealth]) -> dict[str, Failure]:
        """Return one failure of each service that has any, by service name."""
        catalog = self._registry.visible().catalog
        failures = dict[str, Failure]()
        async for health in cooperatively(services):
            if not FAILING.isdisjoint(health.by_health):
                async with aclosing(failures_of(catalog, health.service)) as service_failures:
                    if failure := await anext(service_failures, None):
                        failures[health.service] = failure
            # If no instance is unhealthy, fall back to one that is faulty for another reason.
            if health.faulty and health.instances:
                failures.setdefault(health.service, Failure(health.faulty[0], health.why, ""))
        return failures

    def known_names(self) -> list[str]:
        """Return the names of the visible services, with or without instances."""
        catalog = self._registry.visible().catalog
        expected = sorted({*self._missing.causes(), *self._node.catalog.declarations.services})
        names = [*filter(catalog.shows, expected), *catalog.service_names()]
        return list(dict.fromkeys(names))

    async def worst_first(
        self, names: list[str], query: Query | None = None, order: str = "health"
    ) -> list[ServiceHealth]:
        """Return the states of the named services that match ``query``, in the given order."""
        if query is not None:
            names = await self._matching(names, query)

        rules = self._node.catalog.routing_rules.items()
        active = {service for service, rule in rules if rule.active_rollout}
        if active:
            # The ranking is stable, so a rollout comes first among equally healthy services.
            names.sort(key=lambda name: name not in active)

        services = [await self.health_of(name) async for name in cooperatively(names)]
        key = ORDERS[order]
        if order == "health":
            key = causes_first(self._problems.depth_of)
        ranked = await sorted_cooperatively(await self.with_traffic(services), key)
        return await list_cooperatively(ranked)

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
        select_rows = self._node.observers.responses.select_rows
        before = self._matches.copy() if self._query == query else {}
        known: dict[str, _Match] = {}

        matching = list[str]()
        async for name in cooperatively(names):
            revision = catalog.service_revision(name)
            tested_at, matches = before.get(name, _UNTESTED)
            if tested_at != revision:
                matches = bool(await select_rows(name, query))
            known[name] = _Match(revision, matches)
            if matches:
                matching.append(name)

        self._query = query
        # Update the dict in place, because ``on_removal`` holds a reference to it.
        self._matches.clear()
        self._matches.update(known)
        return matching
