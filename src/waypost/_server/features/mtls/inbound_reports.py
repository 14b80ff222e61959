"""Keep the latest report of each inbound proxy, and find the problems that the reports show.

The node that receives a report relays it to its peers, so that any node can show it. Reports stay
in memory, and that of a lost instance is retained for a while.

Each proxy reports the digest of the admission that it applies. A periodic review looks for four
kinds of problem:

- The renewal of a proxy's certificate is overdue.
- A proxy has applied an outdated admission for ``GRACE_NS``.
- A proxy's own file asks for enforcement, but the service has not been enforced for ``GRACE_NS``.
- A machine cannot keep its other programs away from an enforced program's own port.
"""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.access.mutual_tls import (
    LIFETIME_S,
    OVERDUE_S,
    Admission,
    InboundReport,
    decode_inbound_report,
    has_mutual_tls,
)
from waypost._base.protocol.native import wire
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.indexes import add_count, discard_from
from waypost._server.registry.node import Node
from waypost._server.registry.peers import Channel
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices, list_cooperatively
from waypost._server.runtime.problems import Shows, listed, per_service
from waypost._server.tenants import tenant_of
from waypost.model import Instance, InstanceId, InstanceKey, Record, Revision, ServiceName

# How often an unchanged report is relayed, so that a node that has restarted soon has it.
RELAY_NS: Final = 5_000_000_000
# How long a lost instance counts as running. It is long enough for an alert to fire.
LOST_NS: Final = 600_000_000_000

# The callers in all reports of one tenant, which then take at most about 25 MB.
_TENANT_CALLERS_MAX: Final = 50_000

# The number of lost instances that are retained for a service. No quota counts them any more.
_LOST_MAX: Final = 100

# How long a difference lasts before it is a problem, which covers a failover and an apply.
GRACE_NS: Final = 60_000_000_000

# In this message, {0} is a service with a note, such as "orders expires in 1.5 days".
_OVERDUE: Final = (
    "A certificate for mutual TLS of {0}. The log of 'waypost run' says why the instance cannot "
    "renew it."
)

_UNCONFIRMED: Final = (
    "Mutual TLS for {0} is not confirmed. These instances may admit or refuse the wrong "
    "callers. Check that they run with --mtls and reach the registry, or stop them."
)
_NOT_ENFORCED: Final = (
    "Anyone can call {0}, although its file has mtls = \"enforced\". Run 'waypost apply' with that "
    "file, or change the file and restart the instances."
)
_OPEN_TO_NEIGHBORS: Final = (
    "Other programs on the same machine can bypass mutual TLS for {0}. Install nftables there, "
    'check that its file has mtls = "enforced", and deploy again.'
)

# The time since which an instance has applied an outdated admission, by its id and the digest that
# it reports.
_Behind = dict[tuple[InstanceId, bytes], int]


class _Received(NamedTuple):
    """A report that this node has stored."""

    report: InboundReport
    at_ns: int
    owner: str  # The identity that has registered the instance.
    has_callers: bool  # False if the callers were dropped, because their tenant has too many.


class Reported(NamedTuple):
    """An instance, and the latest report of its inbound proxy if there is one."""

    instance: Instance
    received: _Received | None
    is_lost: bool = False


class _Lost(NamedTuple):
    instance: Instance
    since_ns: int  # When the instance left the catalog.


class InboundReports:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._reports: dict[ServiceName, dict[InstanceKey, _Received]] = {}
        self._lost: dict[ServiceName, dict[InstanceKey, _Lost]] = {}
        self._callers_by_tenant = Counter[str]()
        self._channel: Channel

    def attach(self) -> None:
        self._channel = self._node.peers.channel("inbound reports", self._take_relayed)
        self._node.observers.on_applied.append(self._note_losses)

    def services(self) -> set[ServiceName]:
        return {*self._node.catalog.enforced, *self._reports, *self._lost}

    def is_used_by(self, service: ServiceName) -> bool:
        return service in self._node.catalog.enforced or service in self._reports

    def add(self, report: InboundReport) -> None:
        """Store and relay a report, unless it only repeats a recent one."""
        known = self._find((report.service, report.id))
        is_recent = known is not None and self._node.clock() - known.at_ns < RELAY_NS
        if known and is_recent and _without_times(known.report) == _without_times(report):
            return
        if self._store(report):
            self._channel.broadcast(wire.encode(report))

    def instances_of(self, service: ServiceName) -> Iterator[Reported]:
        """Yield the registered instances of a service, and then the lost ones."""
        catalog = self._node.catalog
        reports = dict(self._reports.get(service, {}))
        addresses = set[tuple[str, int]]()
        for record in catalog.records(service):
            instance = record.instance
            addresses.add((instance.host, instance.port))
            received = reports.pop((service, instance.id), None)
            # The incarnation shows whether the report is from the instance's current process.
            is_current = received and received.report.incarnation == instance.incarnation
            if is_current and has_mutual_tls(instance):
                yield Reported(instance, received)
            else:
                yield Reported(instance, received=None)

        # A lost instance cannot still serve if a registered one has its address.
        for key, (instance, _) in list(self._lost.get(service, {}).items()):
            if (instance.host, instance.port) not in addresses:
                yield Reported(instance, reports.get(key), is_lost=True)

    def expire(self, service: ServiceName) -> Steps[None]:
        """Forget a service's former instances, in steps. A lost one is kept for ``LOST_NS``."""
        lost = self._lost.get(service, {})
        for key in {*self._reports.get(service, ()), *lost}:
            is_retained = key in lost and self._node.clock() - lost[key].since_ns < LOST_NS
            if not is_retained:
                if self._node.catalog.find(*key) is None:
                    self._forget(key)
                else:  # The instance is registered, so its report stays.
                    discard_from(self._lost, service, key)
            yield

    def _find(self, key: InstanceKey) -> _Received | None:
        service, _ = key
        return self._reports.get(service, {}).get(key)

    def _store(self, report: InboundReport) -> bool:
        """Store a report and return True, if it is from the current process of its instance."""
        catalog = self._node.catalog
        key = (report.service, report.id)
        record = catalog.find(*key)
        if record is None or record.instance.incarnation != report.incarnation:
            return False

        self._forget(key)
        owner = catalog.owners.owner_of(key)
        tenant = tenant_of(owner)
        has_room = self._callers_by_tenant[tenant] + len(report.callers) <= _TENANT_CALLERS_MAX
        if not has_room:
            report = replace(report, callers=())
        add_count(self._callers_by_tenant, tenant, len(report.callers))

        received = _Received(report, self._node.clock(), owner, has_room)
        self._reports.setdefault(report.service, {})[key] = received
        return True

    def _forget(self, key: InstanceKey) -> None:
        service, _ = key
        discard_from(self._lost, service, key)
        if known := self._find(key):
            discard_from(self._reports, service, key)
            add_count(self._callers_by_tenant, tenant_of(known.owner), -len(known.report.callers))

    async def _take_relayed(self, body: bytes) -> bytes:
        self._store(decode_inbound_report(body))
        return b""

    def _note_losses(self, _: Revision, applied: Applied) -> None:
        """Record each removed instance as lost if it may still serve, or else forget it."""
        catalog = self._node.catalog
        if not (self._reports or catalog.enforced):
            return

        for service, kind, _author, row in applied.entry.changes:
            is_removal = kind == "down"
            if not is_removal or not self.is_used_by(service):
                continue

            record = unpack(row)
            key = service, record.instance.id
            if self._may_still_serve(key, record) and len(self._lost.get(service, ())) < _LOST_MAX:
                self._lost.setdefault(service, {})[key] = _Lost(record.instance, self._node.clock())
            else:
                self._forget(key)

    def _may_still_serve(self, key: InstanceKey, removed: Record) -> bool:
        """Return True if an instance was evicted for its silence, or its identity was revoked."""
        catalog = self._node.catalog
        known = self._find(key)
        was_evicted = removed.cause == "lost"  # The catalog's word, which includes a crash.
        if was_evicted:
            # A session that still exists shows that the instance's port was not found closed.
            return catalog.sessions.find(removed.session) is not None
        if known is None or not known.owner:
            return False
        return known.owner not in catalog.identities.by_name


def _without_times(report: InboundReport) -> object:
    """Return a value for comparing reports, without the fields that change as time passes."""
    callers = {(caller.name, caller.stamp, caller.was_verified) for caller in report.callers}
    return replace(report, callers=(), certificate_age_s=0), callers


def _overdue_note(reports: list[InboundReport]) -> str:
    """Say when the oldest certificate expires if its renewal is overdue, or else return ""."""
    age_s = max((report.certificate_age_s for report in reports), default=0)
    if age_s < OVERDUE_S:
        return ""
    return f"expires in {max(0, LIFETIME_S - age_s) / 86_400:.1f} days"


class ProtectionProblems:
    """Reviews the services that are enforced or have an inbound proxy, every few seconds."""

    def __init__(
        self,
        node: Node,
        reports: InboundReports,
        admission_of: Callable[[ServiceName], Awaitable[Admission]],
    ) -> None:
        self._node = node
        self._reports = reports
        self._admission_of = admission_of
        # A note on the expiry of each service's oldest certificate, if its renewal is overdue.
        self._overdue: dict[ServiceName, str] = {}
        self._behind: dict[ServiceName, _Behind] = {}
        # The time since which each service is not enforced, although a file expects that.
        self._unenforced_since_ns: dict[ServiceName, int] = {}
        # A note on the instances of each enforced service whose own port is unprotected.
        self._open_to_neighbors: dict[ServiceName, str] = {}
        self._reviewed_ns = 0  # When the latest review began.
        self._task: asyncio.Task[None] | None = None

    def attach(self) -> None:
        node = self._node
        node.on_second.append(self._tick)
        node.on_stop.append(self._close)
        node.problems.add_filtered(self._problems)

    def _tick(self) -> None:
        node = self._node
        is_idle = self._task is None or self._task.done()
        if is_idle and node.clock() - self._reviewed_ns >= RELAY_NS:
            self._reviewed_ns = node.clock()
            if services := self._reports.services():
                self._task = asyncio.create_task(
                    self._review(services), context=contextvars.Context()
                )
                node.problems.watch(self._task, "review of mutual TLS")
            else:
                self._overdue = {}
                self._behind = {}
                self._unenforced_since_ns = {}
                self._open_to_neighbors = {}

    def _close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _review(self, services: set[ServiceName]) -> None:
        overdue = dict[ServiceName, str]()
        behind = dict[ServiceName, _Behind]()
        unenforced_since_ns = dict[ServiceName, int]()
        open_to_neighbors = dict[ServiceName, str]()

        async for service in cooperatively(services):
            await in_slices(self._reports.expire(service))
            instances = await list_cooperatively(self._reports.instances_of(service))
            if not instances:
                continue

            reports = [
                received.report for _, received, is_lost in instances if received and not is_lost
            ]
            if note := _overdue_note(reports):
                overdue[service] = note

            admission = await self._admission_of(service)
            if lagging := await self._find_behind(service, instances, admission):
                behind[service] = lagging

            open_ids = sorted(report.id for report in reports if report.is_open_to_neighbors)
            if open_ids and admission.is_enforced:
                open_to_neighbors[service] = f"at {listed(open_ids)}"

            # Enforcement has to wait until a rolling update has replaced the other instances.
            can_be_enforced = all(
                reported.is_lost or has_mutual_tls(reported.instance) for reported in instances
            )
            is_expected = any(report.expects_enforcement for report in reports)
            if can_be_enforced and is_expected and not admission.is_enforced:
                unenforced_since_ns[service] = self._unenforced_since_ns.get(
                    service, self._reviewed_ns
                )

        self._overdue = overdue
        self._behind = behind
        self._open_to_neighbors = open_to_neighbors
        self._unenforced_since_ns = unenforced_since_ns

    async def _find_behind(
        self, service: ServiceName, instances: list[Reported], admission: Admission
    ) -> _Behind:
        """Return the instances with an outdated admission, with the times of earlier reviews."""
        before = self._behind.get(service, {})
        behind = _Behind()
        digest = admission.digest
        async for instance, received, _ in cooperatively(instances):
            applied_digest = received.report.known if received else b""
            # An outdated admission is harmless if neither the registry nor the proxy enforces.
            matters = admission.is_enforced or (received and received.report.enforced_at)
            if matters and applied_digest != digest:
                # The digest is part of the key, so the time starts again whenever the instance
                # applies another admission. Following a series of changes is thus no problem.
                key = (instance.id, applied_digest)
                behind[key] = before.get(key, self._reviewed_ns)
        return behind

    def _problems(self, shows: Shows, _: Shows | None) -> Iterator[NodeProblem]:
        notes = {service: note for service, note in self._overdue.items() if shows(service)}
        yield from per_service("CredentialEnding", "error", "mutual TLS", _OVERDUE, notes)

        if self._node.is_cut_off:
            return

        notes = {name: note for name, note in self._open_to_neighbors.items() if shows(name)}
        yield from per_service("MtlsNotEnforced", "error", "neighbors", _OPEN_TO_NEIGHBORS, notes)

        # Only the differences that began before this time are problems.
        before_ns = self._node.clock() - GRACE_NS
        notes = dict[str, str]()
        for service, behind in self._behind.items():
            ids = sorted(name for (name, _), since_ns in behind.items() if since_ns <= before_ns)
            if ids and shows(service):
                notes[service] = f"at {listed(ids)}"
        yield from per_service("MtlsUnconfirmed", "error", "", _UNCONFIRMED, notes)

        notes = {
            service: ""
            for service, since_ns in self._unenforced_since_ns.items()
            if since_ns <= before_ns and shows(service)
        }
        yield from per_service("MtlsNotEnforced", "error", "", _NOT_ENFORCED, notes)
