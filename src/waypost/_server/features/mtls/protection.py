"""Tell inbound proxies who may call their services, and enforce mutual TLS without losing a caller.

The inbound proxy in front of each instance polls for its admission. Each poll confirms the
admission that the proxy applies, and reports the callers that it has seen. A service counts as
enforced only once all of its proxies have confirmed.
"""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.call_grants import caller_text
from waypost._base.protocol.access.holder_certificates import (
    holder_stamps,
    identity_of_name,
    is_current,
)
from waypost._base.protocol.access.identities import Grants, covers_service
from waypost._base.protocol.access.mutual_tls import (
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
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import SetMutualTls
from waypost._base.protocol.versions import V2
from waypost._server.catalog.access.grants import may_inspect
from waypost._server.catalog.routing.rules import ENFORCED_MAX
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import calls_of
from waypost._server.features.mtls.inbound_reports import (
    RELAY_NS,
    InboundReports,
    ProtectionProblems,
    Reported,
)
from waypost._server.features.mtls.service_certificates import require_secured
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    require,
    require_request,
    using_principal,
    visible_identities,
)
from waypost._server.registry.auth.seen_clients import first_lines
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.errors import CutOff, Rejected
from waypost.model import ServiceName

# From this age on, a report no longer counts as current. It outlasts a proxy's failover.
_STALE_NS: Final = 6 * RELAY_NS
# How long to wait for a missing report, because the instance or this node may be new.
_REPORT_WAIT_NS: Final = 2 * RELAY_NS

# The pause between two searches for a missing report, each of which reads all instances.
_POLL_S: Final = 0.5

# The cache of stamps is cleared at this many services, to bound its memory.
_CACHED_MAX: Final = 4_096

# The number of enforced services up to which a proxy can add its own. This leaves room for
# operators.
_SELF_ENFORCED_MAX: Final = ENFORCED_MAX // 2

# The maximum number of listed callers, for the verified ones and for the others separately.
_LISTED_MAX: Final = 500

# The number of instances in each list of a state, which keeps the response small.
_IDS_MAX: Final = 100


class _CachedStamps(NamedTuple):
    """The stamp of each permitted caller of a service, by the name in its certificates."""

    version: object  # The `IdentityTable.callers_version` at which the stamps were collected.
    cluster_version: int
    stamps: dict[str, str]


class _Tally(NamedTuple):
    """A comparison of the reports of a service's instances with its current admission."""

    unconfirmed: list[str]  # The instances that have not confirmed whether mutual TLS is enforced.
    outdated: list[str]  # The instances that enforce mutual TLS, but with an older admission.
    reports: list[InboundReport]  # The reports of the registered instances.
    total: int  # The number of registered instances.


class ServiceProtection:
    """The operations behind inbound proxies and ``waypost mtls SERVICE``."""

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node
        self._reports = InboundReports(self._node)
        self._stamps: dict[ServiceName, _CachedStamps] = {}

    def attach(self) -> None:
        self._reports.attach()
        ProtectionProblems(self._node, self._reports, self._admission).attach()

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
        applied_digest = report.known
        if report.expects_enforcement and not applied_digest:
            await self._enforce_if_new(service)
        if (await self._admission(service)).digest == applied_digest:
            return None
        await self._node.barrier()  # The proxy may have a newer admission from another node.
        return await self._admission(service)

    async def _enforce_if_new(self, service: ServiceName) -> None:
        """Enforce a service that has never run, for a proxy whose file asks for that.

        The proxy listens only once it has an admission, so the service is never open. Its identity
        needs no grant to operate the service, which has no caller or instance to cut off.
        """
        await self._node.barrier()
        catalog = self._node.catalog
        if service in catalog.enforced or not _is_new(catalog, service):
            return
        if len(catalog.enforced) >= _SELF_ENFORCED_MAX:
            raise Rejected(
                f"Too many services are enforced to add {service!r} without an operator. Run "
                "'waypost apply' with its file."
            )

        principal = PRINCIPAL.get()
        assert principal is not None, "A secured registry has no anonymous request."
        grants = Grants(operate=(service,))
        with using_principal(principal.acting_as(lambda own: replace(own, grants=grants))):
            done = await self._registry.write_setting([SetMutualTls(service, is_enforced=True)])
        unwrap(done.outcomes[0])

    async def _admission(self, service: ServiceName) -> Admission:
        """Return a service's current admission. Its stamps are cached until the callers change."""
        catalog = self._node.catalog
        table = catalog.identities
        trust = catalog.trust
        cached = self._stamps.get(service)
        cluster_version = catalog.version
        version = table.callers_version
        if cached and (cached.version, cached.cluster_version) == (version, cluster_version):
            stamps = cached.stamps
        else:
            stamps = dict[str, str]()
            async for identity in cooperatively(list(table.by_name.values())):
                if covers_service(calls_of(identity), service):
                    stamps[identity.name] = identity.stamp
                    if cluster_version >= V2:
                        stamps |= holder_stamps(identity)
            if len(self._stamps) >= _CACHED_MAX:
                self._stamps.clear()
            self._stamps[service] = _CachedStamps(version, cluster_version, stamps)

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
        instances, unreported = await self._await_reports(service)
        lines = list[str]()

        async for instance, _, is_lost in cooperatively(instances):
            if not has_mutual_tls(instance):
                runs = "was lost, but may still run" if is_lost else "runs"
                lines.append(f"the instance {instance.id} {runs} without --mtls")
            elif instance.id in unreported:
                lines.append(f"the instance {instance.id} has not reported its callers")

        granted = {
            name for name, grants in new_grants.items() if covers_service(grants.calls, service)
        }
        for caller in await self._callers(instances, await self._admission(service)):
            is_granted_now = caller.verdict == "no grant" and caller.name in granted
            if caller.verdict != "verified" and not is_granted_now:
                lines += [caller_text(shown, service) for shown in self._masked([caller])]

        if not lines:
            return ""
        listed = "; ".join(first_lines(lines))
        fix = "Fix them first, or pass --anyway."
        return f"Enforcing {service} would cut off callers: {listed}. {fix}"

    async def _await_reports(self, service: ServiceName) -> tuple[list[Reported], set[str]]:
        """Wait briefly for missing reports. Return the instances, and the unreported ones' ids."""
        ends_ns = self._node.clock() + _REPORT_WAIT_NS
        while True:
            instances = await list_cooperatively(self._reports.instances_of(service))
            unreported = set(await self._unreported_ids(instances))
            if not unreported or self._node.clock() >= ends_ns:
                return instances, unreported
            await asyncio.sleep(_POLL_S)

    async def _unreported_ids(self, instances: list[Reported]) -> list[str]:
        return [
            reported.instance.id
            async for reported in cooperatively(instances)
            if self._is_unreported(reported)
        ]

    def _is_unreported(self, reported: Reported) -> bool:
        """Return True if a registered instance has a proxy, but no current list of callers."""
        if reported.is_lost or not has_mutual_tls(reported.instance):
            return False
        received = reported.received
        if received is None or not received.has_callers:
            return True
        return self._node.clock() - received.at_ns >= _STALE_NS

    async def state_of(self, service: ServiceName) -> Protection:
        """Return the state of a service, without the parts that the principal may not see."""
        instances = await list_cooperatively(self._reports.instances_of(service))
        admission = await self._admission(service)
        unconfirmed, outdated, reports, total = await _tally(instances, admission)

        is_shown = may_inspect(effective_identity(PRINCIPAL.get()), service)
        unreported = await self._unreported_ids(instances)
        bypasses = {port for report in reports for port in report.bypasses}
        open_to_neighbors = [report.id for report in reports if report.is_open_to_neighbors]

        # The setting is what an operator has asked for. It is in effect once all proxies confirm.
        is_set_to_enforced = admission.is_enforced
        return Protection(
            service,
            setting="enforced" if is_set_to_enforced else "optional",
            is_enforced=is_set_to_enforced and not unconfirmed,
            protected=len(reports),
            unprotected=total - len(reports),
            unconfirmed=unconfirmed[:_IDS_MAX],
            open_to_neighbors=sorted(open_to_neighbors)[:_IDS_MAX],
            outdated=outdated[:_IDS_MAX],
            unreported=unreported[:_IDS_MAX],
            is_expected=any(report.expects_enforcement for report in reports),
            bypasses=sorted(bypasses) if is_shown else None,
            callers=self._masked(await self._callers(instances, admission)) if is_shown else None,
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
            key = (identity_of_name(caller.name), verdict)
            if key in latest or len(latest) < _LISTED_MAX:
                latest[key] = min(ago_s, latest.get(key, ago_s))

        listed = sorted(others.items()) + sorted(verified.items())
        return [SeenCaller(name, verdict, ago_s) for (name, verdict), ago_s in listed]

    def _masked(self, callers: list[SeenCaller]) -> list[SeenCaller]:
        """Hide the identities that the principal may not see. A plaintext caller has none."""
        name_of = visible_identities(self._node).name_of
        return [
            caller
            if caller.verdict == "plaintext"
            else SeenCaller(name_of(caller.name), caller.verdict, caller.ago_s)
            for caller in callers
        ]

    def _verdict_on(self, caller: ReportedCaller, admission: Admission) -> Verdict | None:
        """Judge a reported caller by the current grants. Return None if it should not be listed."""
        if not caller.stamp:  # The caller has presented no certificate.
            return "plaintext"
        if is_current(admission.stamps, caller.name, caller.stamp):
            return "verified"

        # The certificate of an identity that the catalog does not store contains ``NO_STAMP``.
        identity = self._node.catalog.identities.by_name.get(identity_of_name(caller.name))
        stamps = {identity.name: identity.stamp, **holder_stamps(identity)} if identity else {}
        if caller.stamp == NO_STAMP or is_current(stamps, caller.name, caller.stamp):
            return "no grant"

        # The certificate is revoked. If it was still valid at its last call, nobody uses it now.
        if caller.was_verified:
            return None
        return "revoked"


def _is_new(catalog: Catalog, service: ServiceName) -> bool:
    """Return True if a secured registry knows of no present or past instance of a service."""
    if catalog.mode != "enforced" or catalog.rows(service):
        return False

    source = catalog.declarations.sources.get(("services", service))
    if source is not None and source.name in catalog.applications:
        return False  # Its deploy decides, which also knows the versions that are not running.
    return not any(service in entry.services() for entry in catalog.history.entries(0, service))


async def _tally(instances: list[Reported], admission: Admission) -> _Tally:
    unconfirmed = list[str]()
    outdated = list[str]()
    reports = list[InboundReport]()
    digest = admission.digest
    total = 0

    async for instance, received, is_lost in cooperatively(instances):
        # ``enforced_at`` is the revision at which the enforcement began, or 0 if there is none, and
        # ``known`` is the digest of the admission that the proxy applies.
        if received is None:
            must_report = admission.is_enforced or has_mutual_tls(instance)
            if must_report:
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
    """Yield each caller with the seconds since its last call.

    A current report is taken as it is. For a stale one, the time since it became stale is added.
    """
    for _, received, _ in instances:
        if received is not None:
            stale_s = max(0, now_ns - received.at_ns - _STALE_NS) // 10**9
            for caller in received.report.callers:
                yield caller, caller.ago_s + stale_s
