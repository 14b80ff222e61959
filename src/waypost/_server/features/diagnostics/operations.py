"""Serve diagnostic queries, filtered by the grants of the current principal.

The *principal* is the sender of the current request. ``shows`` is a test for the services that the
principal may see. To *inspect* a service is a further permission, which also reveals the service's
consumers and the authors of its changes.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Final

import msgspec

from waypost._client.settings.variables import NO_NAMESPACE
from waypost._protocol.access.mutual_tls import Protection
from waypost._protocol.native import wire
from waypost._protocol.native.diagnostics import (
    FailingRoute,
    Failure,
    MemberHealth,
    Overview,
    PastChanges,
    PastService,
    ServiceDetails,
    ServiceHealth,
    ServiceTraffic,
    TrafficFigures,
    TrafficList,
)
from waypost._protocol.native.placements import ApplicationList
from waypost._protocol.native.programs import ProgramList
from waypost._protocol.routing.rules import Split, split_of
from waypost._server.catalog.permissions import may_inspect, may_request
from waypost._server.features.agents.survey import AgentHealth, agents_of
from waypost._server.features.diagnostics import history as past
from waypost._server.features.diagnostics.failures import FAILING, explain_dependencies, failures_of
from waypost._server.features.diagnostics.missing import MissingServices
from waypost._server.features.diagnostics.node_metrics import metrics_of_services
from waypost._server.features.diagnostics.node_reports import (
    NodeDetails,
    NodeReport,
    NodeReports,
)
from waypost._server.features.diagnostics.placements import PlacementStates
from waypost._server.features.diagnostics.programs import ProgramStates
from waypost._server.features.diagnostics.ranking import ORDERS, causes_first, has_bad_calls
from waypost._server.features.diagnostics.releases import RELEASES_MAX, Releases, deployments_of
from waypost._server.features.diagnostics.rollouts import RolloutSurvey
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.states import ServiceStates
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.store import SLOT_S, SLOTS
from waypost._server.features.traffic.views import (
    consumer_traffic,
    service_traffic,
    traffic_list,
    traffic_metrics,
)
from waypost._server.registry.auth.principals import PRINCIPAL, effective_identity, require_request
from waypost._server.registry.consensus_trace import ConsensusEvent
from waypost._server.registry.consumers import Dependency, MtlsVerdict, SampledCall
from waypost._server.registry.metrics import Metric
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    list_cooperatively,
    sorted_cooperatively,
)
from waypost.model import Query, Revision, namespace_of

_SILENT_MS: Final = 1_000
"""The time without contact after which a member is reported as "away".

The value spans many heartbeat intervals, so a single late heartbeat has no effect.
"""
_NAMESPACES_MAX: Final = 1_000
"""The number of namespaces in the overview. A longer list would be useless in a menu."""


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


class Graph(msgspec.Struct, frozen=True):
    """The dependency graph of consumers and the services that they watch."""

    dependencies: list[Dependency]
    services: list[ServiceHealth]


class SampledCalls(msgspec.Struct, frozen=True):
    """A sample of the load-balancing decisions that the consumers of a service have made."""

    calls: list[SampledCall]


def _may_inspect(service: str) -> bool:
    return may_inspect(effective_identity(PRINCIPAL.get()), service)


def _is_in(namespace: str, name: str) -> bool:
    """Return True if a name is that of a service in a namespace, or in any if it is empty."""
    return namespace in ("", namespace_of(name) or NO_NAMESPACE)


class Diagnostics:
    """The diagnostic queries that all APIs share."""

    def __init__(
        self,
        registry: NodeRegistry,
        reports: NodeReports,
        traffic: Traffic,
        rollouts: RolloutSurvey,
        missing: MissingServices,
        states: ServiceStates,
        problems: ServiceProblems,
        programs: ProgramStates,
        placements: PlacementStates,
        protection_of: Callable[[str], Awaitable[Protection | None]],
    ) -> None:
        self._protection_of = protection_of
        self._programs = programs
        self._missing = missing
        self._states = states
        self._problems = problems
        self._placements = placements
        self._registry = registry
        self._node = registry.node
        self._reports = reports
        self._traffic = traffic
        self._rollouts = rollouts
        self._query: Query | None = None
        self._matches: dict[str, tuple[Revision | None, bool]] = {}
        """For each service, the revision that was tested and whether it matched ``_query``.

        The matches are cached because the web console repeats the same query every second.
        """
        registry.unfiltered.on_removal(self._matches, self._matches.pop)

    async def history(self, request: wire.Inspect) -> PastChanges:
        """Return the changes to the requested service, or else to a namespace."""
        self._require(request.service)
        catalog = self._node.catalog
        visible = self._registry.visible().catalog
        shows = visible.shows if request.service else self._in(request.namespace)
        page = await past.changes_of(catalog.history, request, shows, _may_inspect)
        return await past.with_rules(page, catalog.rule_history, request, shows, _may_inspect)

    async def service_at(self, service: str, time_ms: int) -> PastService:
        self._require(service)
        return await past.service_at(self._node.catalog, service, time_ms)

    async def releases(self, service: str) -> Releases:
        """Return a service's deployments and splits during the hour that its traffic covers."""
        self._require(service)
        catalog = self._node.catalog
        since_ms = self._node.wall_ms() - SLOTS * SLOT_S * 1000

        page = await past.with_rules(
            PastChanges([]),
            catalog.rule_history,
            wire.Inspect("history", service, time_ms=since_ms, limit=RELEASES_MAX),
            self._registry.visible().catalog.shows,
            _may_inspect,
        )
        return Releases(await deployments_of(catalog, service, since_ms), page.splits)

    def _in(self, namespace: str) -> Callable[[str], bool]:
        """Return a test for the services of a namespace that the principal may see."""
        shows = self._registry.visible().catalog.shows
        return lambda name: _is_in(namespace, name) and shows(name)

    def _require(self, service: str) -> None:
        """Raise unless the node accepts a listing and the principal may resolve ``service``.

        An empty name skips the second check.
        """
        self._node.admit("list")
        if service:
            require_request(wire.RESOLVE, "view the history of", service)

    async def overview(
        self,
        status: wire.NodeStatus,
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
        reports = await self._reports.gather("state")
        catalog = self._registry.visible().catalog

        names = list[str]()
        namespaces = set[str]()
        services = list[ServiceHealth]()
        if limit:
            async for known in cooperatively(self._known_names()):
                namespaces.add(namespace_of(known) or NO_NAMESPACE)
                if name.lower() in known and _is_in(namespace, known):
                    names.append(known)
            services = await self.worst_first(names, query, order)

        states = Counter[str]()
        without_reports = 0
        with_bad_calls = 0
        async for health in cooperatively(services):
            states[health.state] += 1
            if health.traffic is None:
                without_reports += 1
            if has_bad_calls(health):
                with_bad_calls += 1

        has_reports = without_reports < len(services)
        may_see = may_request(effective_identity(PRINCIPAL.get()), wire.CLUSTER)
        members = self._members(reports) if may_see else []
        quorum = 0 if status.engine == "etcd" else len(status.members) // 2 + 1

        listed = services[offset : offset + limit]
        failures = await self._first_failures(listed)
        splits = dict[str, Split]()
        async for health in cooperatively(listed):
            rule = catalog.routing(health.service)
            if rule and (rule.shares or rule.rollout):
                splits[health.service] = split_of(health.service, rule)

        return Overview(
            status=status,
            members=members,
            quorum=quorum,
            down=states["down"],
            degraded=states["degraded"],
            matching=len(services),
            services=listed,
            failures=failures,
            splits=splits,
            with_bad_calls=with_bad_calls if has_reports else None,
            without_reports=without_reports,
            namespaces=sorted(namespaces)[:_NAMESPACES_MAX],
            routes=await self.routes(namespace) if limit else [],
        )

    async def _with_traffic(self, services: list[ServiceHealth]) -> list[ServiceHealth]:
        completed = list[ServiceHealth]()
        async for health in cooperatively(services):
            if traffic := self._traffic.store.summary(health.service):
                completed.append(msgspec.structs.replace(health, traffic=traffic))
            else:
                completed.append(health)
        return completed

    async def _first_failures(self, services: list[ServiceHealth]) -> dict[str, Failure]:
        """Return one failure of each service that has any, by service name."""
        catalog = self._registry.visible().catalog
        failures = dict[str, Failure]()
        async for health in cooperatively(services):
            if not FAILING.isdisjoint(health.by_health):
                async with aclosing(failures_of(catalog, health.service)) as service_failures:
                    if failure := await anext(service_failures, None):
                        failures[health.service] = failure
            if health.faulty and health.instances:
                failures.setdefault(health.service, Failure(health.faulty[0], health.why, ""))
        return failures

    def _known_names(self) -> list[str]:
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
        if active := {service for service, rule in rules if rule.active_rollout}:
            # The ranking is stable, so a rollout comes first among equally healthy services.
            names.sort(key=lambda name: name not in active)

        services = [await self._health(name) async for name in cooperatively(names)]
        key = ORDERS[order]
        if order == "health":
            key = causes_first(self._problems.depth_of)
        ranked = await sorted_cooperatively(await self._with_traffic(services), key)
        return await list_cooperatively(ranked)

    async def states(self) -> list[ServiceHealth]:
        """Return the states of the visible services."""
        self._require("")
        names = await sorted_cooperatively(self._known_names())
        return [await self._health(name) async for name in cooperatively(names)]

    async def programs(self, name: str = "", namespace: str = "") -> ProgramList:
        """Return the visible workers and jobs of a namespace, or the named one with all runs."""
        self._node.admit("list")
        shows = self._in(namespace)
        if not name:
            return ProgramList(await self._programs.listed(shows))
        health = self._programs.judge(name, with_all_runs=True) if shows(name) else None
        return ProgramList([health] if health else [])

    async def applications(self) -> ApplicationList:
        """Return the programs of all deployed applications, by machine."""
        self._node.admit("list")
        require_request(wire.CLUSTER, "view the deployed applications")
        return await in_slices(self._placements.listed())

    async def details(self, service: str) -> ServiceDetails:
        """Return the state of a service, with its declaration and its problems."""
        self._node.admit("list")
        require_request(wire.RESOLVE, "describe", service)

        health = await self._health(service)
        crash = self._missing.crash_of(service)
        declared = self._node.catalog.declarations.services.get(service)
        may_inspect = _may_inspect(service)

        return ServiceDetails(
            health=health,
            declared=declared.anonymous() if declared else None,
            crashed_id=crash.id if crash else "",
            called_by=self._missing.caller_of(service) if may_inspect else "",
            problems=self._node.problems.of_service(service, with_private=may_inspect),
            may_inspect=may_inspect,
            versions=await self._rollouts.versions(service),
            mtls=await self._protection_of(service),
        )

    async def _health(self, name: str) -> ServiceHealth:
        """Return a service's state, with the failing dependencies that the principal may see."""
        health = (await in_slices(self._states.judge(name))).health
        names = list(filter(_may_inspect, self._problems.dependencies.get(name, ())))
        if not names or health.state not in ("degraded", "down"):
            return health

        why = f"{health.why} {explain_dependencies(names)}"
        return msgspec.structs.replace(health, why=why)

    async def service_metrics(self) -> list[Metric]:
        """Return the metrics of the services that the principal may resolve."""
        services = await self.worst_first(self._known_names())
        shows = self._registry.visible().catalog.shows
        traffic = await traffic_metrics(self._traffic, shows)
        rollouts = await self._rollouts.metrics(shows)
        programs = await self._programs.metrics(shows)
        return metrics_of_services(services) + traffic + rollouts + programs

    async def _matching(self, names: list[str], query: Query) -> list[str]:
        """Return the services with an instance that matches ``query``, and replace the cache."""
        catalog = self._node.catalog
        select_rows = self._node.observers.responses.select_rows
        before = self._matches.copy() if self._query == query else {}
        known: dict[str, tuple[Revision | None, bool]] = {}

        matching = list[str]()
        async for name in cooperatively(names):
            revision = catalog.service_revision(name)
            tested_at, matches = before.get(name, (None, False))
            if tested_at != revision:
                matches = bool(await select_rows(name, query))
            known[name] = (revision, matches)
            if matches:
                matching.append(name)

        self._query = query
        self._matches.clear()
        self._matches.update(known)
        return matching

    def _members(self, reports: list[NodeReport]) -> list[MemberHealth]:
        """Describe each node by its own report, or by this node's view if it sent none."""
        node = self._node
        by_name = {report.name: report for report in reports}
        newest = max((report.committed for report in reports), default=0)

        # This node's view of each node's role, and of whether that node votes.
        known: dict[str, tuple[str, bool]] = dict.fromkeys(
            node.engine.status.members, ("member", True)
        )
        for member in node.peers.members():
            # A negative value means that there is no working connection to the node.
            is_heard = 0 <= member.last_contact_ms < _SILENT_MS
            known[member.name] = (member.role if is_heard else "away", member.votes)

        members: list[MemberHealth] = []
        for name, (role, votes) in known.items():
            if (report := by_name.get(name)) is None:
                members.append(MemberHealth(name, role, votes))
            else:
                own_role = "candidate" if report.role == "pre" else report.role
                lag = max(0, newest - report.on_disk)
                members.append(
                    MemberHealth(name, own_role, votes, report.round, lag, report.unready_reason)
                )
        return members

    async def cluster(self, offset: int, limit: int) -> ClusterReport:
        """Return the details of every node, and one page of the agents."""
        require_request(wire.CLUSTER, "view the cluster")
        reports = await self._reports.gather("details")
        agents = await agents_of(self._node)
        return ClusterReport(
            members=self._members(reports),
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
            self._members(reports), sorted(events, key=lambda event: event.time_ms)
        )

    async def graph(self, namespace: str = "") -> Graph:
        """Return the dependencies on the services that the principal may inspect.

        A dependency belongs to the namespaces of both its ends.
        """
        counts = Counter[tuple[str, str]]()
        shows = self._registry.visible().catalog.shows
        shown_as = self._consumer_names()

        for report in await self._reports.gather("dependencies"):
            for dependency in report.dependencies:
                consumer = shown_as(dependency.consumer)
                is_wanted = _is_in(namespace, dependency.service) or _is_in(namespace, consumer)
                if is_wanted and _may_inspect(dependency.service):
                    counts[consumer, dependency.service] += dependency.processes

        ends = {name for pair in counts for name in pair}
        names = sorted(filter(shows, ends))
        services = [await self._health(name) async for name in cooperatively(names)]

        figures: dict[tuple[str, str], TrafficFigures] = {}
        verdicts: dict[tuple[str, str], MtlsVerdict] = {}
        async for service in cooperatively({service for _, service in counts}):
            for name, verdict in (await self._mtls_verdicts(service)).items():
                verdicts[name, service] = verdict
            if window := self._traffic.store.window(service):
                for row in await consumer_traffic(window, shown_as):
                    figures[row.consumer, service] = row.current

        edges = [
            Dependency(*pair, count, figures.get(pair), verdicts.get(pair, ""))
            for pair, count in sorted(counts.items())
        ]
        return Graph(edges, await self._with_traffic(services))

    async def _mtls_verdicts(self, service: str) -> dict[str, MtlsVerdict]:
        """Return the value of ``Dependency.mtls`` for the consumers that have a certificate."""
        if (state := await self._protection_of(service)) is None:
            return {}

        callers = state.callers or []
        # An address does not show which consumer has called in plaintext, so it may be any of them.
        has_plaintext = any(caller.verdict == "plaintext" for caller in callers)
        has_doubts = has_plaintext or state.unprotected or state.unreported
        is_sure = state.is_enforced or not has_doubts
        refuses = state.is_enforced and not state.outdated

        shown: dict[str, MtlsVerdict] = {
            "verified": "verified" if is_sure else "",
            "no grant": "refused" if refuses else "no grant",
            "revoked": "refused" if refuses else "revoked",
        }

        # An identity can have several verdicts, and "verified" must not hide another one. The
        # verified callers are last in the list, so in reverse order the others overwrite them.
        by_identity: dict[str, MtlsVerdict] = {
            caller.name: shown[caller.verdict]
            for caller in reversed(callers)
            if caller.verdict in shown
        }

        # A consumer whose name differs from its identity gets that identity's verdict. Here too,
        # only "verified" may be overwritten.
        verdicts = dict(by_identity)
        for name, identity in self._traffic.instance_calls.callers(service):
            if identity in by_identity and verdicts.get(name, "verified") == "verified":
                verdicts[name] = by_identity[identity]
        return verdicts

    def _consumer_names(self) -> Callable[[str], str]:
        """Return a function that hides the names of consumers that the principal may not see."""
        shows = self._registry.visible().catalog.shows
        return lambda consumer: consumer if shows(consumer) else "?"

    async def traffic(self, namespace: str = "") -> TrafficList:
        """Return the current traffic of the services that the principal may resolve."""
        self._require("")
        return await traffic_list(self._traffic, self._in(namespace))

    async def service_traffic(self, service: str) -> ServiceTraffic:
        """Return the traffic of a service. Its consumers are shown as in ``graph``."""
        self._node.admit("list")
        require_request(wire.RESOLVE, "view the traffic of", service)
        shown_as = self._consumer_names() if _may_inspect(service) else None
        traffic = await service_traffic(self._traffic, service, shown_as)
        routes = self._traffic.routes_of(service) if _may_inspect(service) else None
        return msgspec.structs.replace(traffic, routes=routes)

    async def routes(self, namespace: str = "") -> list[FailingRoute]:
        """Return the routes that fail most, among the services that the principal may inspect."""
        shows = self._in(namespace)
        return await in_slices(
            self._traffic.worst_routes(lambda service: shows(service) and _may_inspect(service))
        )

    async def calls(self, service: str) -> SampledCalls:
        if not _may_inspect(service):
            require_request(wire.CLUSTER, "view the calls to", service)

        reports = await self._reports.gather("calls", service)
        shown_as = self._consumer_names()
        calls = [
            msgspec.structs.replace(call, consumer=shown_as(call.consumer))
            for report in reports
            for call in report.calls
        ]
        return SampledCalls(sorted(calls, key=lambda call: call.age_ms))
