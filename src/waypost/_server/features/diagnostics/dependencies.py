"""Show which consumers call which services, from the reports of all nodes.

A consumer depends on a service while it watches the service, and for some minutes after it has
reported calls to it. Neither is enough alone: a gateway that reports its log has no watch, and an
idle client sends no reports. A consumer whose name the principal may not see is shown as "?".

With mutual TLS, a service's inbound proxies judge the certificate of each calling identity. The
graph turns that into each edge's ``MtlsVerdict``, which also tells what happens to the calls.
"""

from collections import Counter
from collections.abc import Awaitable, Callable

import msgspec

from waypost._base.protocol.access.mutual_tls import Protection
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.diagnostics import ServiceHealth, TrafficFigures
from waypost._server.features.diagnostics.node_reports import NodeReports
from waypost._server.features.diagnostics.service_list import ServiceList
from waypost._server.features.diagnostics.visibility import (
    consumer_names,
    is_in_namespace,
    principal_may_inspect,
)
from waypost._server.features.traffic.reports import Traffic
from waypost._server.features.traffic.views import consumer_traffic
from waypost._server.registry.auth.principals import require_request
from waypost._server.registry.consumers import Dependency, MtlsVerdict, SampledCall
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively

_Edge = tuple[str, str]  # A consumer, and a service that it depends on.


class Graph(msgspec.Struct, frozen=True):
    """The dependency graph of consumers and the services that they watch or call."""

    dependencies: list[Dependency]
    services: list[ServiceHealth]


class SampledCalls(msgspec.Struct, frozen=True):
    """A sample of the load-balancing decisions that the consumers of a service have made."""

    calls: list[SampledCall]


class Dependencies:
    def __init__(
        self,
        registry: NodeRegistry,
        reports: NodeReports,
        traffic: Traffic,
        services: ServiceList,
        protection_of: Callable[[str], Awaitable[Protection | None]],
    ) -> None:
        """Store the sources.

        ``protection_of`` returns a service's mutual TLS state, if it has one.
        """
        self._registry = registry
        self._reports = reports
        self._traffic = traffic
        self._services = services
        self._protection_of = protection_of

    async def graph(self, namespace: str = "") -> Graph:
        """Return the dependencies on the services that the principal may inspect.

        A dependency is included if its consumer or its service is in ``namespace``. Each has its
        current traffic and its mutual TLS label. The graph also has the health of the visible
        services at both ends.
        """
        shows = self._registry.visible().catalog.shows
        shown_as = consumer_names(self._registry)
        counts = await self._count_processes(namespace, shown_as)

        ends = {name async for edge in cooperatively(counts) for name in edge}
        names = cooperatively(await sorted_cooperatively(ends))
        services = [await self._services.health_of(name) async for name in names if shows(name)]

        edges = await self._describe_edges(counts, shown_as)
        return Graph(edges, await self._services.with_traffic(services))

    async def _describe_edges(
        self, counts: Counter[_Edge], shown_as: Callable[[str], str]
    ) -> list[Dependency]:
        """Add the current traffic and the mutual TLS label to each edge's number of processes."""
        figures: dict[_Edge, TrafficFigures] = {}
        labels: dict[_Edge, MtlsVerdict] = {}
        async for service in cooperatively({service for _, service in counts}):
            for consumer, label in (await self._mtls_labels(service)).items():
                labels[consumer, service] = label
            if window := self._traffic.store.window(service):
                for row in await consumer_traffic(window, shown_as):
                    figures[row.consumer, service] = row.current

        return [
            Dependency(*edge, counts[edge], figures.get(edge), labels.get(edge, ""))
            async for edge in cooperatively(await sorted_cooperatively(counts))
        ]

    async def _count_processes(
        self, namespace: str, shown_as: Callable[[str], str]
    ) -> Counter[_Edge]:
        """Return every edge with its number of watching processes, which may be 0."""
        counts = Counter[_Edge]()
        async for dependency in cooperatively(await self._watches() + await self._reported()):
            consumer = shown_as(dependency.consumer)
            service = dependency.service
            is_wanted = any(is_in_namespace(namespace, name) for name in (service, consumer))
            if is_wanted and principal_may_inspect(service):
                counts[consumer, service] += dependency.processes
        return counts

    async def _watches(self) -> list[Dependency]:
        """Return the open watches of all nodes."""
        reports = await self._reports.gather("dependencies")
        return [dependency for report in reports for dependency in report.dependencies]

    async def _reported(self) -> list[Dependency]:
        """Return the consumers that have recently reported calls. Every node has all reports."""
        store = self._traffic.store
        reported = list[Dependency]()
        async for service in cooperatively(list(store.services)):
            # The callers appear at once and stay longer, but the window has room for more of them.
            callers = set(self._traffic.instance_calls.callers(service))
            if window := store.window(service):
                callers.update(*(slot.consumers for slot in window.slots))
            reported += [Dependency(name, service, 0) async for name, _ in cooperatively(callers)]
        return reported

    async def _mtls_labels(self, service: str) -> dict[str, MtlsVerdict]:
        """Return the label of each consumer that calls a service with a certificate."""
        protection = await self._protection_of(service)
        if protection is None:
            return {}

        # An identity can have several verdicts, because it may use several certificates.
        label_by_verdict = _label_by_verdict(protection)
        by_identity: dict[str, MtlsVerdict] = {}
        for caller in protection.callers or []:
            if caller.verdict in label_by_verdict:
                _add_label(by_identity, caller.name, label_by_verdict[caller.verdict])

        # A consumer usually has the name of its identity. The traffic reports name the identities
        # of the other consumers.
        by_consumer = dict(by_identity)
        for consumer, identity in self._traffic.instance_calls.callers(service):
            if identity in by_identity:
                _add_label(by_consumer, consumer, by_identity[identity])
        return by_consumer

    async def calls(self, service: str) -> SampledCalls:
        """Return recent load-balancing decisions for a service, the newest first."""
        if not principal_may_inspect(service):
            # This raises ``Denied``. Whoever may view the cluster may inspect every service.
            require_request(wire.CLUSTER, "view the calls to", service)

        reports = await self._reports.gather("calls", service)
        shown_as = consumer_names(self._registry)
        calls = [
            msgspec.structs.replace(call, consumer=shown_as(call.consumer))
            for report in reports
            for call in report.calls
        ]
        return SampledCalls(sorted(calls, key=lambda call: call.age_ms))


def _add_label(labels: dict[str, MtlsVerdict], name: str, label: MtlsVerdict) -> None:
    """Store a label. The first one wins, except that "verified" never hides a later one."""
    if name not in labels or labels[name] == "verified":
        labels[name] = label


def _label_by_verdict(protection: Protection) -> dict[str, MtlsVerdict]:
    """Map each verdict on a caller's certificate to the label of its edge in the graph."""
    # A plaintext call has no certificate, so any consumer may have made it. Such calls may also go
    # unnoticed, at instances that have no inbound proxy or have not reported their latest callers.
    has_plaintext = any(caller.verdict == "plaintext" for caller in protection.callers or [])
    may_have_plaintext = has_plaintext or protection.unprotected or protection.unreported
    # A consumer is labeled "verified" only if all of its calls are. Otherwise, it has no label.
    are_all_calls_verified = protection.is_enforced or not may_have_plaintext

    # A bad certificate is certain to be refused only if all instances enforce the current grants.
    refuses = protection.is_enforced and not protection.outdated

    return {
        "verified": "verified" if are_all_calls_verified else "",
        "no grant": "refused" if refuses else "no grant",
        "revoked": "refused" if refuses else "revoked",
    }
