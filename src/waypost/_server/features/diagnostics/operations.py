"""Serve diagnostic queries, filtered by the grants of the current principal."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from waypost._base.protocol.access.mutual_tls import Protection
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.diagnostics import (
    FailingRoute,
    MemberHealth,
    Overview,
    PastChanges,
    PastService,
    PastSplit,
    RecentCalls,
    ServiceDetails,
    ServiceHealth,
    ServiceTraffic,
    TrafficList,
)
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rollouts import VersionShare
from waypost._base.protocol.routing.rules import Split, split_of
from waypost._server.catalog.access.grants import may_request
from waypost._server.features.diagnostics import history as past
from waypost._server.features.diagnostics.agent_list import AgentHealth, agents_of
from waypost._server.features.diagnostics.cluster_problems import Reader
from waypost._server.features.diagnostics.dependencies import Dependencies
from waypost._server.features.diagnostics.history import RELEASES_MAX, Releases, deployments_of
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.node_metrics import metrics_of_services
from waypost._server.features.diagnostics.node_reports import (
    NodeDetails,
    NodeReport,
    NodeReports,
    members_of,
)
from waypost._server.features.diagnostics.selections import Filter, Page, Selections, Totals
from waypost._server.features.diagnostics.service_list import ServiceList
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.diagnostics.visibility import (
    consumer_names,
    is_in_namespace,
    principal_may_inspect,
    with_visible_authors,
)
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.series import SLOTS
from waypost._server.features.traffic.slots import SLOT_S
from waypost._server.features.traffic.views import service_traffic, traffic_list, traffic_metrics
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    require_request,
    visible_identities,
)
from waypost._server.registry.consensus_trace import ConsensusEvent
from waypost._server.registry.metrics import Metric
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.operations.status import knows_all_totals
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    list_cooperatively,
    sorted_cooperatively,
)
from waypost._server.runtime.problems import Shows
from waypost.model import Query

# The number of namespaces in the overview. A longer list would be useless in a menu.
NAMESPACES_MAX: Final = 1_000


class ConsensusReport(msgspec.Struct, frozen=True):
    """Recent elections and sampled writes, in chronological order."""

    members: list[MemberHealth]
    events: list[ConsensusEvent]


class ClusterReport(msgspec.Struct, frozen=True):
    """The operator's view of the nodes and agents."""

    members: list[MemberHealth]
    details: dict[str, NodeDetails]
    """The details of each node that responded and is recent enough to report them, by name."""
    agent_count: int
    agents_down: int
    agents: list[AgentHealth]
    """One page of the agents, the dead ones first."""


class Diagnostics:
    def __init__(
        self,
        registry: NodeRegistry,
        reports: NodeReports,
        traffic: Traffic,
        missing: MissingServices,
        states: ServiceStates,
        problems: ServiceProblems,
        *,
        versions_of: Callable[[str], Awaitable[list[VersionShare]]],
        protection_of: Callable[[str], Awaitable[Protection | None]],
        collectors: Sequence[Callable[[Shows], Awaitable[list[Metric]]]],
    ) -> None:
        """Create the queries. The keyword arguments are what other features add to the results."""
        self._versions_of = versions_of
        self._collectors = collectors
        self._protection_of = protection_of
        self._missing = missing
        self._registry = registry
        self._node = registry.node
        self._reports = reports
        self._traffic = traffic
        self.services = ServiceList(registry, traffic, missing, states, problems)
        self._selections = Selections(registry.node, traffic, self.services)
        self.dependencies = Dependencies(registry, reports, traffic, self.services, protection_of)

    def attach(self) -> None:
        self.services.attach()
        self._selections.attach()

    async def history(
        self, request: wire.Inspect, in_service: str = "", in_id: str = ""
    ) -> PastChanges:
        """Return the changes to the requested service, or else to a namespace.

        Only names that contain the lowercase texts ``in_service`` and ``in_id`` are included.
        """
        self._admit_history_query(request.service)
        catalog = self._node.catalog
        in_scope = self._shows_in("" if request.service else request.namespace)

        def shows(name: str) -> bool:
            return in_service in name and in_scope(name)

        page = await past.changes_of(catalog.history, request, shows, principal_may_inspect, in_id)
        if not request.id and not in_id:  # Rules do not belong to an instance.
            page = await past.with_rules(
                page, catalog.rule_history, request, shows, principal_may_inspect
            )
        return with_visible_authors(page, visible_identities(self._node))

    async def service_at(self, service: str, time_ms: int) -> PastService:
        self._admit_history_query(service)
        return await past.service_at(self._node.catalog, service, time_ms)

    async def releases(self, service: str) -> Releases:
        """Return a service's deployments and splits during the hour that its traffic covers."""
        self._admit_history_query(service)
        catalog = self._node.catalog
        since_ms = self._node.wall_ms() - SLOTS * SLOT_S * 1000
        splits = await self._past_splits(service, since_ms)
        return Releases(await deployments_of(catalog, service, since_ms), splits)

    async def _past_splits(self, service: str, since_ms: int) -> list[PastSplit]:
        """Return the changes to a service's split, from a history page without instance changes."""
        page = await past.with_rules(
            PastChanges([]),
            self._node.catalog.rule_history,
            wire.Inspect("history", service, time_ms=since_ms, limit=RELEASES_MAX),
            self._registry.visible().catalog.shows,
            principal_may_inspect,
        )
        return with_visible_authors(page, visible_identities(self._node)).splits

    def _shows_in(self, namespace: str) -> Callable[[str], bool]:
        """Return a test for the services of a namespace that the principal may see."""
        shows = self._registry.visible().catalog.shows
        return lambda name: is_in_namespace(namespace, name) and shows(name)

    def _admit_history_query(self, service: str) -> None:
        """Raise unless the node accepts a listing and the principal may resolve ``service``.

        An empty name skips the second check.
        """
        self._node.admit("list")
        if service:
            require_request(wire.RESOLVE, "view the history of", service)

    async def status(self) -> wire.NodeStatus:
        """Return the node's status, with the problems of all nodes."""
        problems, _ = await self._problems_and_reports("")
        status = self._registry.status(with_problems=False)
        return msgspec.structs.replace(status, problems=problems)

    async def _problems_and_reports(
        self, namespace: str
    ) -> tuple[list[NodeProblem], list[NodeReport]]:
        reader = Reader(effective_identity(PRINCIPAL.get()).grants, namespace)
        return await self._reports.problems(reader)

    async def overview(
        self,
        limit: int,
        name: str = "",
        query: Query | None = None,
        offset: int = 0,
        order: str = "health",
        namespace: str = "",
    ) -> Overview:
        """Return the health of the cluster and ``limit`` services, in one of the ``ORDERS``.

        Only services in ``namespace`` whose name contains ``name`` and that have an instance
        matching ``query`` are included. The first ``offset`` services are skipped.
        If ``limit`` is 0, the services are not examined, and their counts are 0.
        """
        problems, reports = await self._problems_and_reports(namespace)
        catalog = self._registry.visible().catalog

        page = Page([], Totals())
        if limit:
            wanted = Filter(namespace, name.lower(), query, order)
            page = await self._selections.page(wanted, offset, limit)

        namespaces = list[str]()
        registered = None
        needs_own_totals = not knows_all_totals(effective_identity(PRINCIPAL.get()).grants)
        if limit or needs_own_totals:
            visible = await self._selections.visible()
            namespaces = visible.namespaces[:NAMESPACES_MAX] if limit else []
            registered = visible.registered if needs_own_totals else None

        status = self._registry.status(with_problems=False, totals=registered)
        totals = page.totals
        has_reports = totals.without_reports < totals.matching

        may_see_cluster = may_request(effective_identity(PRINCIPAL.get()), wire.CLUSTER)
        members = members_of(self._node, reports) if may_see_cluster else []
        # With etcd as the log, the nodes need no quorum among themselves.
        quorum = 0 if status.engine == "etcd" else len(status.members) // 2 + 1

        explained = await list_cooperatively(map(self.services.with_dependencies, page.services))
        listed = await self.services.with_traffic(explained)
        failures = await self.services.worst_failures(listed)
        splits = await _splits_of(catalog, listed)

        return Overview(
            status=msgspec.structs.replace(status, problems=problems),
            members=members,
            quorum=quorum,
            down=totals.down,
            degraded=totals.degraded,
            matching=totals.matching,
            services=listed,
            failures=failures,
            splits=splits,
            with_bad_calls=totals.with_bad_calls if has_reports else None,
            without_reports=totals.without_reports,
            namespaces=namespaces,
            routes=await self.routes(namespace) if limit else [],
        )

    async def states(self) -> list[ServiceHealth]:
        """Return the states of the visible services."""
        self._node.admit("list")
        names = await sorted_cooperatively(self.services.known_names())
        return [await self.services.health_of(name) async for name in cooperatively(names)]

    async def details(self, service: str) -> ServiceDetails:
        """Return the state of a service, with its declaration and its problems."""
        self._node.admit("list")
        require_request(wire.RESOLVE, "describe", service)

        health = await self.services.health_of(service)
        crash = self._missing.crash_of(service)
        declared = self._node.catalog.declarations.services.get(service)
        may_inspect = principal_may_inspect(service)
        identities = visible_identities(self._node)
        called_by = identities.name_of(self._missing.caller_of(service))
        shows_identity = identities.shows if may_inspect else None

        return ServiceDetails(
            health=health,
            declared=declared.anonymous() if declared else None,
            crashed_id=crash.id if crash else "",
            called_by=called_by if may_inspect else "",
            problems=self._node.problems.of_service(service, shows_identity),
            may_inspect=may_inspect,
            versions=await self._versions_of(service),
            mtls=await self._protection_of(service),
        )

    async def service_metrics(self) -> list[Metric]:
        """Return the metrics of the services that the principal may resolve."""
        services = await self.services.worst_first(self.services.known_names())
        shows = self._registry.visible().catalog.shows

        metrics = metrics_of_services(services) + await traffic_metrics(self._traffic, shows)
        for collect in self._collectors:
            metrics += await collect(shows)
        return metrics

    async def cluster(self, offset: int, limit: int) -> ClusterReport:
        """Return the details of every node, and one page of the agents."""
        require_request(wire.CLUSTER, "view the cluster")
        reports = await self._reports.gather("details")
        agents = await agents_of(self._node)
        return ClusterReport(
            members=members_of(self._node, reports),
            details={report.name: report.details for report in reports if report.details},
            agent_count=len(agents),
            agents_down=sum(not agent.is_alive for agent in agents),
            agents=agents[offset : offset + limit],
        )

    async def consensus(self) -> ConsensusReport:
        require_request(wire.CLUSTER, "view consensus events")
        reports = await self._reports.gather("consensus")
        events = [event for report in reports for event in report.events]
        return ConsensusReport(
            members_of(self._node, reports), sorted(events, key=lambda event: event.time_ms)
        )

    async def traffic(self, namespace: str = "") -> TrafficList:
        """Return the current traffic of the services that the principal may resolve."""
        self._node.admit("list")
        return await traffic_list(self._traffic, self._shows_in(namespace))

    async def service_traffic(self, service: str) -> ServiceTraffic:
        """Return the traffic of a service. Only a principal that may inspect it sees consumers."""
        self._node.admit("list")
        require_request(wire.RESOLVE, "view the traffic of", service)
        shown_as = consumer_names(self._registry) if principal_may_inspect(service) else None
        traffic = await service_traffic(self._traffic, service, shown_as)
        routes = self._traffic.routes_of(service) if principal_may_inspect(service) else None
        return msgspec.structs.replace(traffic, routes=routes)

    async def recent_calls(self, service: str) -> RecentCalls:
        """Return the latest attempts on a service, by which a deploy judges a new version."""
        self._node.admit("list")
        require_request(wire.RESOLVE, "view the traffic of", service)
        return await in_slices(self._traffic.recent_calls(service))

    async def routes(self, namespace: str = "") -> list[FailingRoute]:
        """Return the routes that fail most, among the services that the principal may inspect."""
        shows = self._shows_in(namespace)
        return await in_slices(
            self._traffic.worst_routes(
                lambda service: shows(service) and principal_may_inspect(service)
            )
        )


async def _splits_of(catalog: CatalogReader, services: list[ServiceHealth]) -> dict[str, Split]:
    """Return the traffic split of each service that has shares or a rollout, by service name."""
    splits = dict[str, Split]()
    async for health in cooperatively(services):
        rule = catalog.routing(health.service)
        if rule and (rule.shares or rule.rollout):
            splits[health.service] = split_of(health.service, rule)
    return splits
