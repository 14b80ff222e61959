"""Tell inbound proxies who may call their services, and enforce mutual TLS without losing a caller.

An *admission* tells a proxy whether mutual TLS is enforced, and lists the identities that may call
the service, each with its *stamp*. The stamp is a value in an identity's certificates. It is
replaced to revoke them all.

The inbound proxy in front of each instance polls for its admission. Each poll confirms the
admission that the proxy applies, and reports the callers that it has seen. A service counts as
enforced only once all of its proxies have confirmed.
"""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from waypost._protocol.access.call_grants import caller_text
from waypost._protocol.access.identities import Grants, covers_service
from waypost._protocol.access.mutual_tls import (
    NO_STAMP,
    Admission,
    InboundReport,
    Protection,
    ProtectionRequest,
    ReportedCaller,
    SeenCaller,
    Verdict,
    has_mutual_tls,
)
from waypost._protocol.native import wire
from waypost._protocol.native.commands import SetMutualTls
from waypost._server.catalog.service_access import may_inspect
from waypost._server.catalog.tables.identities import calls_of
from waypost._server.features.access.inbound_reports import RELAY_NS, InboundReports, Reported
from waypost._server.features.access.protection_problems import ProtectionProblems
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
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.errors import CutOff, Rejected
from waypost.model import ServiceName

_RECENT_NS: Final = 6 * RELAY_NS
"""The age from which a report may lack callers. It outlasts a failover to another node."""
_REPORT_WAIT_NS: Final = 2 * RELAY_NS
"""How long to wait for a missing report, because the instance or this node may be new."""
_POLL_S: Final = 0.5
"""The pause between two searches for such a report, each of which reads all instances."""
_CACHED_MAX: Final = 4_096
"""The number of services at which the cache of stamps is cleared, to bound its memory."""
_LISTED_MAX: Final = 500
"""The maximum number of listed callers, for the verified ones and for the others separately."""
_IDS_MAX: Final = 100
"""The number of instances in each list of a state, which keeps the response small."""


class _CachedStamps(NamedTuple):
    """The stamp of each permitted caller of a service, by identity."""

    version: object
    """The ``IdentityTable.callers_version`` at which the stamps were collected."""
    stamps: dict[str, str]


class _Tally(NamedTuple):
    """A comparison of the reports of a service's instances with its current admission."""

    unconfirmed: list[str]
    """The ids of the instances that have not confirmed whether mutual TLS is enforced."""
    outdated: list[str]
    """The ids of the instances that enforce mutual TLS, but with an older admission."""
    reports: list[InboundReport]
    """The reports of the registered instances."""
    total: int
    """The number of registered instances."""


class ServiceProtection:
    """The operations behind inbound proxies and ``waypost mtls SERVICE``."""

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node
        self._reports = InboundReports(self._node)
        self._stamps: dict[ServiceName, _CachedStamps] = {}
        # The object registers itself with the node, so no reference is needed.
        ProtectionProblems(self._node, self._reports, self._admission)

    # Inbound proxies

    async def poll(self, report: InboundReport) -> Admission | None:
        """Store a report, and return the service's admission, or None if the proxy has it.

        Raises:
            Unavailable: The node has no quorum, so it may have missed a revocation.
        """
        self._reports.add(report)
        if self._node.is_cut_off:
            raise CutOff("This node has no quorum, so its grants may be outdated. Try another.")

        service = report.service
        if (await self._admission(service)).digest == report.known:
            return None
        await self._node.barrier()  # The proxy may have a newer admission from another node.
        return await self._admission(service)

    async def _admission(self, service: ServiceName) -> Admission:
        """Return a service's current admission. Its stamps are cached until the callers change."""
        catalog = self._node.catalog
        table = catalog.identities
        trust = catalog.trust
        version, stamps = self._stamps.get(service, (None, {}))
        if version is not table.callers_version:
            version = table.callers_version
            identities = list(table.by_name.values())
            stamps = {
                identity.name: identity.stamp
                async for identity in cooperatively(identities)
                if covers_service(calls_of(identity), service)
            }
            if len(self._stamps) >= _CACHED_MAX:
                self._stamps.clear()
            self._stamps[service] = _CachedStamps(version, stamps)

        return Admission(
            enforced_at=catalog.enforced.get(service, 0),
            stamps=stamps,
            fingerprints=(trust.fingerprint, trust.previous),
            keeps_connections=bool(catalog.call_settings(service).keep_connections),
        )

    # Operators

    async def handle(self, request: ProtectionRequest) -> Protection:
        """Show or change whether a service is enforced.

        Raises:
            Denied: The principal may not resolve the service, or may not operate it for a change.
            Rejected: The enforcement would cut off callers.
        """
        service = request.service
        require_request(wire.RESOLVE, "describe", service)
        await self._node.barrier()

        if request.is_enforced is not None:  # With None, the request only asks for the state.
            command = SetMutualTls(service, request.is_enforced)
            require(command)
            if request.is_enforced and service not in self._node.catalog.enforced:
                require_secured(self._node)
                if not request.anyway and (refusal := await self.refusal_of(service, {})):
                    raise Rejected(refusal)
            done = await self._registry.write_setting([command])
            unwrap(done.outcomes[0])
        return await self.state_of(service)

    async def refusal_of(self, service: ServiceName, new_grants: Mapping[str, Grants]) -> str:
        """Return the message that lists the reasons not to enforce a service yet, or "".

        ``new_grants`` has the grants that the same change gives to identities.
        """
        instances, unknown = await self._await_reports(service)
        lines = list[str]()

        async for instance, _, is_lost in cooperatively(instances):
            if not has_mutual_tls(instance):
                runs = "was lost, but may still run" if is_lost else "runs"
                lines.append(f"the instance {instance.id} {runs} without --mtls")
            elif instance.id in unknown:
                lines.append(f"the instance {instance.id} has not reported its callers")

        granted = {
            name for name, grants in new_grants.items() if covers_service(grants.calls, service)
        }
        for caller in await self._callers(instances, await self._admission(service)):
            is_granted_now = caller.verdict == "no grant" and caller.name in granted
            if caller.verdict != "verified" and not is_granted_now:
                lines.append(caller_text(caller, service))

        if not lines:
            return ""
        listed = "; ".join(first_lines(lines))
        fix = "Fix them first, or pass --anyway."
        return f"Enforcing {service} would cut off callers: {listed}. {fix}"

    async def _await_reports(self, service: ServiceName) -> tuple[list[Reported], set[str]]:
        """Return a service's instances, and the ids of those that report no callers in time."""
        ends_ns = self._node.clock() + _REPORT_WAIT_NS
        while True:
            instances = await list_cooperatively(self._reports.instances_of(service))
            unknown = set(await self._unreported(instances))
            if not unknown or self._node.clock() >= ends_ns:
                return instances, unknown
            await asyncio.sleep(_POLL_S)

    async def _unreported(self, instances: list[Reported]) -> list[str]:
        return [
            reported.instance.id
            async for reported in cooperatively(instances)
            if self._lacks_callers(reported)
        ]

    def _lacks_callers(self, reported: Reported) -> bool:
        """Return True if the current callers of a registered inbound proxy are unknown."""
        if reported.is_lost or not has_mutual_tls(reported.instance):
            return False
        received = reported.received
        if received is None or not received.has_callers:
            return True
        return self._node.clock() - received.at_ns >= _RECENT_NS

    async def state_of(self, service: ServiceName) -> Protection:
        """Return the state of a service, without the parts that the principal may not see."""
        instances = await list_cooperatively(self._reports.instances_of(service))
        admission = await self._admission(service)
        unconfirmed, outdated, reports, total = await _tally(instances, admission)

        is_shown = may_inspect(effective_identity(PRINCIPAL.get()), service)
        unreported = await self._unreported(instances)
        bypasses = {port for report in reports for port in report.bypasses}
        return Protection(
            service,
            setting="enforced" if admission.is_enforced else "optional",
            is_enforced=admission.is_enforced and not unconfirmed,
            protected=len(reports),
            unprotected=total - len(reports),
            unconfirmed=unconfirmed[:_IDS_MAX],
            outdated=outdated[:_IDS_MAX],
            unreported=unreported[:_IDS_MAX],
            is_expected=any(report.expects_enforcement for report in reports),
            bypasses=sorted(bypasses) if is_shown else None,
            callers=await self._callers(instances, admission) if is_shown else None,
        )

    async def state_if_used(self, service: ServiceName) -> Protection | None:
        """Return the state of a service that is enforced or has an inbound proxy, or else None."""
        return await self.state_of(service) if self._reports.is_used_by(service) else None

    async def _callers(self, instances: list[Reported], admission: Admission) -> list[SeenCaller]:
        """List the callers in all reports, with the verified ones last.

        Each caller is judged again by the current grants, so that a new grant counts at once.
        """
        verified = dict[tuple[str, Verdict], int]()
        others = dict[tuple[str, Verdict], int]()
        async for caller, ago_s in cooperatively(_reported_callers(instances, self._node.clock())):
            verdict = self._verdict_on(caller, admission)
            if verdict is None:
                continue

            # Each group has its own limit, and keeps the most recent call of each caller.
            latest = verified if verdict == "verified" else others
            key = (caller.name, verdict)
            if key in latest or len(latest) < _LISTED_MAX:
                latest[key] = min(ago_s, latest.get(key, ago_s))

        listed = sorted(others.items()) + sorted(verified.items())
        return [SeenCaller(name, verdict, ago_s) for (name, verdict), ago_s in listed]

    def _verdict_on(self, caller: ReportedCaller, admission: Admission) -> Verdict | None:
        """Judge a reported caller by the current grants.

        The result is None for a certificate that has not been used since its revocation.
        """
        if not caller.stamp:
            return "plaintext"
        if admission.stamps.get(caller.name) == caller.stamp:
            return "verified"
        identity = self._node.catalog.identities.by_name.get(caller.name)
        if caller.stamp == NO_STAMP or (identity and identity.stamp == caller.stamp):
            return "no grant"
        return None if caller.was_verified else "revoked"


async def _tally(instances: list[Reported], admission: Admission) -> _Tally:
    unconfirmed = list[str]()
    outdated = list[str]()
    reports = list[InboundReport]()
    digest = admission.digest
    total = 0

    async for instance, received, is_lost in cooperatively(instances):
        if received is None:
            if admission.is_enforced or has_mutual_tls(instance):
                unconfirmed.append(instance.id)
        elif received.report.enforced_at != admission.enforced_at:
            unconfirmed.append(instance.id)
        elif admission.is_enforced and received.report.known != digest:
            outdated.append(instance.id)

        if not is_lost:
            total += 1
            if received:
                reports.append(received.report)
    return _Tally(unconfirmed, outdated, reports, total)


def _reported_callers(
    instances: list[Reported], now_ns: int
) -> Iterator[tuple[ReportedCaller, int]]:
    """Yield each caller with the seconds since its last call, including a late report's delay."""
    for _, received, _ in instances:
        if received is not None:
            late_s = max(0, now_ns - received.at_ns - _RECENT_NS) // 10**9
            for caller in received.report.callers:
                yield caller, caller.ago_s + late_s
