"""Tell inbound proxies who may call their services, and enforce mutual TLS without losing a caller.

An inbound proxy polls for its admission, and reports the callers that it has seen. The node that
receives a report relays it to its peers, so that any node can show it. Reports stay in memory.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from waypost._protocol.access.call_grants import caller_text
from waypost._protocol.access.identities import Grants, covers_service
from waypost._protocol.access.mutual_tls import (
    LIFETIME_S,
    OVERDUE_S,
    Admission,
    InboundReport,
    Protection,
    ProtectionRequest,
    SeenCaller,
    decode_inbound_report,
    has_mutual_tls,
)
from waypost._protocol.native import wire
from waypost._protocol.native.commands import SetMutualTls
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.permissions import may_inspect
from waypost._server.catalog.tables.identities import calls_of
from waypost._server.features.access.service_certificates import require_secured
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    require,
    require_request,
)
from waypost._server.registry.auth.seen_clients import first_lines
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.problems import Shows, per_service
from waypost._server.tenants import tenant_of
from waypost.errors import CutOff, Invalid, Rejected
from waypost.model import InstanceId, Record, ServiceName, is_lane, lane_name, split_lane

_RELAY_NS: Final = 5_000_000_000
"""How often an unchanged report is relayed, so that a node that has restarted soon has it."""
_RETAINED_NS: Final = 6 * _RELAY_NS
"""How long a report counts, which outlasts a failover of the proxy to another node."""
_CACHED_MAX: Final = 4_096
"""The number of services at which the cache of stamps is cleared, to bound its memory."""
_TENANT_CALLERS_MAX: Final = 50_000
"""The callers in all reports of one tenant, which then take at most about 25 MB."""
_LISTED_MAX: Final = 500
"""The number of verified callers of a service that are listed, and that of other callers."""


class _Received(NamedTuple):
    report: InboundReport
    at_ns: int
    tenant: str


class ServiceProtection:
    """The operations behind inbound proxies and ``waypost secure SERVICE``."""

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry, self._node = registry, registry.node
        self._reports: dict[ServiceName, dict[InstanceId, _Received]] = {}
        self._callers_by_tenant = Counter[str]()
        self._overdue: dict[ServiceName, str] = {}
        self._stamps: dict[ServiceName, tuple[object, dict[str, str]]] = {}
        """The permitted callers of each service, with their ``IdentityTable.callers_version``."""
        self._channel = self._node.peers.channel("inbound reports", self._take_relayed)
        self._reviewed_ns = 0
        self._node.on_tick.append(self._review)
        self._node.problems.add_filtered(self._problems)

    # Inbound proxies

    async def poll(self, report: InboundReport) -> Admission | None:
        """Store a report, and return the service's admission, or None if the proxy has it.

        Raises:
            Unavailable: The node has no quorum, so it may have missed a revocation.
        """
        if self._must_relay(report) and self._store(report):
            self._channel.broadcast(wire.encode(report))
        if self._node.is_cut_off:
            raise CutOff("This node has no quorum, so its grants may be outdated. Try another.")
        service = split_lane(report.service)[0]
        if (await self._admission(service)).digest == report.known:
            return None
        await self._node.barrier()  # The proxy may have a newer admission from another node.
        return await self._admission(service)

    async def _admission(self, service: ServiceName) -> Admission:
        catalog = self._node.catalog
        table, trust = catalog.identities, catalog.trust
        version, stamps = self._stamps.get(service, (None, {}))
        if version is not table.callers_version:
            version, identities = table.callers_version, list(table.by_name.values())
            stamps = {
                each.name: each.stamp
                async for each in cooperatively(identities)
                if covers_service(calls_of(each), service)
            }
            if len(self._stamps) >= _CACHED_MAX:
                self._stamps.clear()
            self._stamps[service] = version, stamps
        return Admission(service in catalog.enforced, stamps, (trust.fingerprint, trust.previous))

    def _must_relay(self, report: InboundReport) -> bool:
        known = self._reports.get(report.service, {}).get(report.id)
        if known is None or self._node.clock() - known.at_ns >= _RELAY_NS:
            return True
        return _without_times(known.report) != _without_times(report)

    def _store(self, report: InboundReport) -> bool:
        """Store a report if its instance exists, and if its tenant has room for the callers."""
        catalog = self._node.catalog
        if catalog.find(report.service, report.id) is None:
            return False
        self._forget(report)
        tenant = tenant_of(catalog.owners.owner_of((report.service, report.id)))
        if self._callers_by_tenant[tenant] + len(report.callers) > _TENANT_CALLERS_MAX:
            return False
        self._callers_by_tenant[tenant] += len(report.callers)
        received = _Received(report, self._node.clock(), tenant)
        self._reports.setdefault(report.service, {})[report.id] = received
        return True

    def _forget(self, report: InboundReport) -> None:
        """Drop the stored report of the same instance."""
        if known := self._reports.get(report.service, {}).pop(report.id, None):
            self._callers_by_tenant[known.tenant] -= len(known.report.callers)

    async def _take_relayed(self, body: bytes) -> bytes:
        self._store(decode_inbound_report(body))
        return b""

    def _review(self) -> None:
        """Forget old reports, and find the certificates that have not been renewed."""
        if (now_ns := self._node.clock()) - self._reviewed_ns < _RELAY_NS:
            return
        self._reviewed_ns, self._overdue = now_ns, {}
        self._callers_by_tenant = +self._callers_by_tenant  # This drops the zeros.
        for service, by_id in list(self._reports.items()):
            for report, at_ns, _ in list(by_id.values()):
                if now_ns - at_ns > _RETAINED_NS:
                    self._forget(report)
                elif report.certificate_age_s >= OVERDUE_S:
                    days = max(0, LIFETIME_S - report.certificate_age_s) / 86_400
                    self._overdue[split_lane(service)[0]] = f"expires in {days:.1f} days"
            if not by_id:
                del self._reports[service]

    def _problems(self, shows: Shows, _with_private: bool) -> Iterator[NodeProblem]:
        message = (
            "A certificate for mutual TLS of {0}. The log of 'waypost run' says why the instance "
            "cannot renew it."
        )
        notes = {service: note for service, note in self._overdue.items() if shows(service)}
        yield from per_service("CredentialEnding", "error", "mutual TLS", message, notes)

    # Operators

    async def handle(self, request: ProtectionRequest) -> Protection:
        """Show or change whether a service is enforced.

        Raises:
            Denied: The principal may not resolve the service, or may not operate it for a change.
            Invalid: The name has a lane.
            Rejected: The enforcement would cut off callers.
        """
        service = request.service
        if is_lane(service):
            raise Invalid("A lane follows its service. Omit the lane.", field="service")
        require_request(wire.RESOLVE, "describe", service)
        await self._node.barrier()
        if request.is_enforced is not None:
            require(command := SetMutualTls(service, request.is_enforced))
            if request.is_enforced and service not in self._node.catalog.enforced:
                require_secured(self._node)
                if not request.anyway:
                    await self._require_harmless(service)
            unwrap((await self._registry.write_setting([command])).outcomes[0])
        return await self.state_of(service)

    async def _require_harmless(self, service: ServiceName) -> None:
        if not any(self._records(service)):
            raise Rejected(
                f"The service {service!r} has no instances, so its callers are unknown. Check the "
                "name, or pass --anyway."
            )
        if refusal := await self.refusal_of(service, {}):
            raise Rejected(refusal)

    async def refusal_of(self, service: ServiceName, new_grants: Mapping[str, Grants]) -> str:
        """Return the message that lists the reasons not to enforce a service yet, or "".

        ``new_grants`` has the grants that the same change gives to identities.
        """
        lines = list[str]()
        async for record in cooperatively(self._records(service)):
            name, instance_id = record.instance.service, record.instance.id
            if not has_mutual_tls(record.instance):
                lines.append(f"the instance {instance_id} runs without --mtls")
            elif instance_id not in self._reports.get(name, ()):
                lines.append(f"the instance {instance_id} has not reported its callers")
        granted = {name for name, each in new_grants.items() if covers_service(each.calls, service)}
        for each in await self._callers(service):
            if each.verdict != "verified" and each.name not in granted:
                lines.append(caller_text(each, service))
        listed = "; ".join(first_lines(lines))
        fix = "Fix them first, or pass --anyway."
        return listed and f"Enforcing {service} would cut off callers: {listed}. {fix}"

    async def state_of(self, service: ServiceName) -> Protection:
        """Return the state of a service, without the parts that the principal may not see."""
        marks = [has_mutual_tls(e.instance) async for e in cooperatively(self._records(service))]
        is_shown = may_inspect(effective_identity(PRINCIPAL.get()), service)
        bypasses = {port for each in self._reports_of(service) for port in each.report.bypasses}
        return Protection(
            service,
            service in self._node.catalog.enforced,
            marks.count(True),
            marks.count(False),
            sorted(bypasses) if is_shown else None,
            await self._callers(service) if is_shown else None,
        )

    async def state_if_used(self, service: ServiceName) -> Protection | None:
        """Return the state of a service that is enforced or has an inbound proxy, or else None."""
        is_used = service in self._node.catalog.enforced or self._reports_of(service)
        return await self.state_of(service) if is_used else None

    def _names(self, service: ServiceName) -> list[ServiceName]:
        lanes = self._node.catalog.services.lanes.get(service, ())
        return [service, *(lane_name(service, lane) for lane in lanes)]

    def _records(self, service: ServiceName) -> Iterator[Record]:
        return (each for name in self._names(service) for each in self._node.catalog.records(name))

    def _reports_of(self, service: ServiceName) -> list[_Received]:
        return [
            received
            for name in self._names(service)
            for instance_id, received in self._reports.get(name, {}).items()
            if instance_id in (self._node.catalog.service(name) or ())
        ]

    async def _callers(self, service: ServiceName) -> list[SeenCaller]:
        """Merge the reports. The current grants decide, so that a new grant counts at once."""
        stamps = (await self._admission(service)).stamps
        verified, others = dict[str, SeenCaller](), dict[str, SeenCaller]()
        seen = (each for received in self._reports_of(service) for each in received.report.callers)
        async for each in cooperatively(seen):
            verdict = each.verdict
            if verdict != "plaintext":
                verdict = "verified" if each.name in stamps else "no grant"
            latest = verified if verdict == "verified" else others
            known = latest.get(each.name)
            if (known and each.ago_s < known.ago_s) or (not known and len(latest) < _LISTED_MAX):
                latest[each.name] = SeenCaller(each.name, verdict, each.ago_s)
        return [latest[name] for latest in (others, verified) for name in sorted(latest)]


def _without_times(report: InboundReport) -> object:
    return report.bypasses, {each.name for each in report.callers}
