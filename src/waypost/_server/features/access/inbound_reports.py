"""Keep the latest report of each inbound proxy.

An *inbound proxy* terminates mutual TLS in front of one instance, and reports the callers that it
has seen. A service is *enforced* if its proxies must admit only the callers with a grant for it.

The node that receives a report relays it to its peers, so that any node can show it. Reports stay
in memory. An instance that leaves the catalog without having stopped may still serve, so its report
is retained for a while. Such an instance is called *lost*.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._protocol.access.mutual_tls import InboundReport, decode_inbound_report, has_mutual_tls
from waypost._protocol.native import wire
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Applied
from waypost._server.indexes import add_count, discard_from
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import tenant_of
from waypost.model import Instance, InstanceKey, Record, Revision, ServiceName

RELAY_NS: Final = 5_000_000_000
"""How often an unchanged report is relayed, so that a node that has restarted soon has it."""
LOST_NS: Final = 600_000_000_000
"""How long a lost instance counts as running. It is long enough for an alert to fire."""
_TENANT_CALLERS_MAX: Final = 50_000
"""The callers in all reports of one tenant, which then take at most about 25 MB."""
_LOST_MAX: Final = 100
"""The number of lost instances that are retained for a service. No quota counts them any more."""


class Received(NamedTuple):
    """A report that this node has stored.

    Attributes:
        owner: The identity that has registered the instance.
        has_callers: False if the callers were dropped, because their tenant has too many.
    """

    report: InboundReport
    at_ns: int
    owner: str
    has_callers: bool


class Reported(NamedTuple):
    """An instance, and the latest report of its inbound proxy if there is one."""

    instance: Instance
    received: Received | None
    is_lost: bool = False


class _Lost(NamedTuple):
    instance: Instance
    since_ns: int
    """The time at which the instance left the catalog."""


class InboundReports:
    """The reports of all services."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reports: dict[ServiceName, dict[InstanceKey, Received]] = {}
        self._lost: dict[ServiceName, dict[InstanceKey, _Lost]] = {}
        self._callers_by_tenant = Counter[str]()
        self._channel = node.peers.channel("inbound reports", self._take_relayed)
        node.observers.on_applied.append(self._note_losses)

    def services(self) -> set[ServiceName]:
        """Return the services that are enforced, or have a report or a lost instance."""
        return {*self._node.catalog.enforced, *self._reports, *self._lost}

    def is_used_by(self, service: ServiceName) -> bool:
        """Return True if a service is enforced or has an inbound proxy."""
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

    def _find(self, key: InstanceKey) -> Received | None:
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

        received = Received(report, self._node.clock(), owner, has_room)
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
