"""Show which consumers call which services, from the reports of all nodes.

The *principal* is the sender of the current request. It sees the consumers only of the services
that it may inspect. A consumer whose name it may not see is shown as "?".
"""

from collections import Counter
from collections.abc import Awaitable, Callable

import msgspec

from waypost._protocol.access.mutual_tls import Protection
from waypost._protocol.native import wire
from waypost._protocol.native.diagnostics import ServiceHealth, TrafficFigures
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
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import cooperatively

_Edge = tuple[str, str]
"""A consumer, and a service that it depends on."""


class Graph(msgspec.Struct, frozen=True):
    """The dependency graph of consumers and the services that they watch."""

    dependencies: list[Dependency]
    services: list[ServiceHealth]


class SampledCalls(msgspec.Struct, frozen=True):
    """A sample of the load-balancing decisions that the consumers of a service have made."""

    calls: list[SampledCall]


class Dependencies:
    """The queries about the consumers of services."""

    def __init__(
        self,
        registry: NodeRegistry,
        reports: NodeReports,
        traffic: Traffic,
        services: ServiceList,
        protection_of: Callable[[str], Awaitable[Protection | None]],
    ) -> None:
        """Create the object. ``protection_of`` returns a service's mutual TLS state, if any."""
        self._registry = registry
        self._reports = reports
        self._traffic = traffic
        self._services = services
        self._protection_of = protection_of

    async def graph(self, namespace: str = "") -> Graph:
        """Return the dependencies on the services that the principal may inspect.

        A dependency is included if its consumer or its service is in ``namespace``.
        """
        shows = self._registry.visible().catalog.shows
        shown_as = consumer_names(self._registry)
        counts = await self._count_processes(namespace, shown_as)

        ends = {name for edge in counts for name in edge}
        names = sorted(filter(shows, ends))
        services = [await self._services.health_of(name) async for name in cooperatively(names)]

        figures: dict[_Edge, TrafficFigures] = {}
        verdicts: dict[_Edge, MtlsVerdict] = {}
        async for service in cooperatively({service for _, service in counts}):
            for name, verdict in (await self._mtls_verdicts(service)).items():
                verdicts[name, service] = verdict
            if window := self._traffic.store.window(service):
                for row in await consumer_traffic(window, shown_as):
                    figures[row.consumer, service] = row.current

        edges = [
            Dependency(*edge, count, figures.get(edge), verdicts.get(edge, ""))
            for edge, count in sorted(counts.items())
        ]
        return Graph(edges, await self._services.with_traffic(services))

    async def _count_processes(
        self, namespace: str, shown_as: Callable[[str], str]
    ) -> Counter[_Edge]:
        """Return the number of consumer processes behind each edge, summed over all nodes."""
        counts = Counter[_Edge]()
        for report in await self._reports.gather("dependencies"):
            for dependency in report.dependencies:
                consumer = shown_as(dependency.consumer)
                service = dependency.service
                is_wanted = any(is_in_namespace(namespace, name) for name in (service, consumer))
                if is_wanted and principal_may_inspect(service):
                    counts[consumer, service] += dependency.processes
        return counts

    async def _mtls_verdicts(self, service: str) -> dict[str, MtlsVerdict]:
        """Return the value of ``Dependency.mtls`` for the consumers that have a certificate."""
        protection = await self._protection_of(service)
        if protection is None:
            return {}

        callers = protection.callers or []
        shown = _shown_verdicts(protection)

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

    async def calls(self, service: str) -> SampledCalls:
        """Return recent load-balancing decisions for a service, the newest first."""
        if not principal_may_inspect(service):
            require_request(wire.CLUSTER, "view the calls to", service)

        reports = await self._reports.gather("calls", service)
        shown_as = consumer_names(self._registry)
        calls = [
            msgspec.structs.replace(call, consumer=shown_as(call.consumer))
            for report in reports
            for call in report.calls
        ]
        return SampledCalls(sorted(calls, key=lambda call: call.age_ms))


def _shown_verdicts(protection: Protection) -> dict[str, MtlsVerdict]:
    """Map each verdict on a caller's certificate to the verdict that the graph shows."""
    # An address does not show which consumer has called in plaintext, so it may be any of them.
    has_plaintext = any(caller.verdict == "plaintext" for caller in protection.callers or [])
    may_have_plaintext = has_plaintext or protection.unprotected or protection.unreported
    are_all_calls_verified = protection.is_enforced or not may_have_plaintext
    refuses = protection.is_enforced and not protection.outdated

    return {
        "verified": "verified" if are_all_calls_verified else "",
        "no grant": "refused" if refuses else "no grant",
        "revoked": "refused" if refuses else "revoked",
    }
