"""Turn the attempts that a gateway reports by address into traffic reports.

The last attempt of a call decides whether the call has failed.

A lookup of an address always names the service, because any tenant can register any address in a
service of its own. The index of a service is built on first use, from the catalog and its history,
so writes cost nothing extra. The history also has the instances that have just left, whose last
failures are reported after their removal.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from waypost._base.net.host_port import parse_host_port
from waypost._base.net.ip import read_address
from waypost._base.protocol.reports.attempts import Attempt, AttemptReport, ReportReceipt
from waypost._base.protocol.reports.statuses import CANCELED, FAILURES, STATUSES, status_of_http
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.features.traffic.reports import Traffic, require_report
from waypost._server.registry.auth.principals import PRINCIPAL, identity_name
from waypost._server.registry.namespaces import service_in
from waypost._server.runtime.chunking import Steps, cooperatively, in_slices
from waypost.errors import Denied, Invalid
from waypost.model import InstanceId, Record, Revision, ServiceName

# How long an instance can still be found after it has left. Gateways give up on a request after a
# minute.
LEFT_MS: Final = 120_000

INDEX_MS: Final = 60_000  # An index is dropped at this age, in case no reporter needs it any more.

# The number of instances that are remembered for one address, which keeps a lookup cheap.
_HOLDERS_MAX: Final = 8

_Address = tuple[str, int]

_CLIENT_LEFT: Final = 499  # nginx and Traefik log this status if the client closes its connection.


class _Holder(msgspec.Struct, gc=False):
    """An instance that has or had an address, as it was from one of its changes to the next."""

    id: InstanceId
    version: str
    revision: Revision
    is_suspect: bool
    # When the instance was removed or changed again, or None if this is its current state.
    left_ms: int | None = None


class ServiceAddresses:
    """The current and recent addresses of one service.

    The holders of an address are the few instances that have it now or had it recently.
    """

    def __init__(self, catalog: Catalog, service: ServiceName, now_ms: int) -> None:
        self.catalog = catalog
        # The index has the changes up to this revision, once `building` is exhausted.
        self.revision = catalog.history.revision
        self.built_ms = now_ms
        self.now_ms = now_ms  # The cluster time of the latest lookup.
        self._by_id: dict[InstanceId, _Holder] = {}  # The latest state of each instance.
        # The holders of each address, by id and version, in the order in which they were added.
        self._by_address: dict[_Address, dict[tuple[InstanceId, str], _Holder]] = {}
        # The steps that fill the index. All lookups that wait for it share them.
        self.building = _build(self, service)

    def __len__(self) -> int:
        return len(self._by_address)

    def find(self, address: str, period_ms: int = 0) -> tuple[InstanceId, str] | None:
        """Return the id and version of the instance at ``host:port``, or None if it is unknown.

        The result is also None if two versions had the address in the last ``period_ms``, because
        the failures of one version must not count against the other.
        """
        try:
            key = _normalized(*parse_host_port(address))
        except ValueError:
            return None
        holders = self._by_address.get(key, {}).values()
        if not holders:
            return None

        best = max(holders, key=_rank)
        for other in holders:
            if other.version == best.version:
                continue
            if other.left_ms is None:
                # Both are registered. The choice is clear only if exactly one of them is suspect.
                if other.is_suspect == best.is_suspect:
                    return None
            elif self.now_ms - other.left_ms < period_ms:
                return None
        return best.id, best.version

    def apply(self, record: Record, revision: Revision, at_ms: int, *, is_gone: bool) -> None:
        """Apply a change, unless a later change to the instance was already applied."""
        instance = record.instance
        if (before := self._by_id.get(instance.id)) is not None:
            if before.revision > revision:
                return
            if before.left_ms is None:
                before.left_ms = at_ms

        ports = (instance.port, *instance.ports.values())
        left_ms = at_ms if is_gone else None
        holder = _Holder(instance.id, instance.version, revision, record.suspect, left_ms)
        self._by_id[instance.id] = holder
        for port in ports:
            holders = self._by_address.setdefault(_normalized(instance.host, port), {})
            # Move the holder to the end, and drop the oldest one if there are too many.
            holders.pop((holder.id, holder.version), None)
            holders[holder.id, holder.version] = holder
            if len(holders) > _HOLDERS_MAX:
                del holders[next(iter(holders))]


class AddressIndexes:
    """The indexes of the services that have recently had reports by address."""

    def __init__(self, catalog: Callable[[], Catalog], cluster_ms: Callable[[], int]) -> None:
        self._catalog = catalog
        self._cluster_ms = cluster_ms
        self._indexes: dict[ServiceName, ServiceAddresses] = {}  # The indexes, oldest first.

    def of(self, service: ServiceName) -> Steps[ServiceAddresses]:
        """Return the up-to-date index of a service. The caller must check the client's grants."""
        catalog = self._catalog()
        now_ms = self._cluster_ms()
        index = self._indexes.get(service)
        # An index cannot be updated if the catalog was replaced, or its history has been trimmed.
        if index is None or index.catalog is not catalog or index.revision < catalog.history.floor:
            self._indexes.pop(service, None)
            index = ServiceAddresses(catalog, service, now_ms)
            self._indexes[service] = index

        # Other lookups share these steps. With "yield from", a canceled lookup would close them.
        for _ in index.building:
            yield
        if len(index) == 0 and self._indexes.get(service) is index:
            # Don't keep an empty index, because clients can invent any number of names.
            del self._indexes[service]

        revision = catalog.history.revision
        if index.revision < revision:
            for entry in catalog.history.entries(index.revision, service):
                yield from _apply(index, entry, service)
            index.revision = max(index.revision, revision)
        index.now_ms = now_ms
        return index

    def tick(self) -> None:
        while self._indexes:
            service, index = next(iter(self._indexes.items()))
            if abs(self._cluster_ms() - index.built_ms) < INDEX_MS:
                return
            del self._indexes[service]


def _build(index: ServiceAddresses, service: ServiceName) -> Steps[None]:
    """Fill an index with the changes of the last ``LEFT_MS``, and then with the current records."""
    catalog = index.catalog
    now_ms = index.built_ms
    records = catalog.records(service)

    recent = list[EntryChanges]()
    for entry in catalog.history.backwards(service, index.revision + 1):
        if entry.at_ms < now_ms - LEFT_MS:
            break
        recent.append(entry)
        yield

    for entry in reversed(recent):
        yield from _apply(index, entry, service)
    for record in records:
        index.apply(record, index.revision, now_ms, is_gone=False)
        yield


def _apply(index: ServiceAddresses, entry: EntryChanges, service: ServiceName) -> Steps[None]:
    for name, kind, _, row in entry.changes:
        if name == service:
            index.apply(unpack(row), entry.revision, entry.at_ms, is_gone=kind == "down")
        yield


def _rank(holder: _Holder) -> tuple[bool, bool, Revision]:
    """Order the holders of an address by the likelihood that they receive its requests."""
    is_registered = holder.left_ms is None
    return is_registered, is_registered and not holder.is_suspect, holder.revision


def _normalized(host: str, port: int) -> _Address:
    if ":" in host:  # An IPv6 address has several spellings.
        return str(read_address(host) or host), port
    return host.lower().rstrip("."), port


class AttemptReports:
    """Receives the reports of the HTTP API and of ``waypost report``."""

    def __init__(self, traffic: Traffic, addresses: AddressIndexes) -> None:
        self._traffic = traffic
        self._addresses = addresses

    async def accept(self, report: AttemptReport, namespace: str = "") -> ReportReceipt:
        """Record the current principal's report, in time slices.

        ``namespace`` is the default namespace of the names in the report.

        Raises:
            Invalid: A service name or a status is malformed.
            Denied: The principal may not report on one of the services. The others were recorded.
            Overloaded: The principal's tenant sends too many reports.
        """
        by_service: dict[ServiceName, list[tuple[Attempt, str]]] = {}
        async for attempt in cooperatively(report.attempts):
            item = attempt, _status_of(attempt)
            by_service.setdefault(service_in(attempt.service, namespace), []).append(item)

        principal = PRINCIPAL.get()
        tally = Tally()
        unknown = dict[ServiceName, list[str]]()
        denial = None
        async for service, attempts in cooperatively(by_service.items()):
            # Check the permission first, because the receipt reveals the service's addresses.
            try:
                require_report(principal, report.source, service)
            except Denied as error:
                denial = error
                continue
            index = await in_slices(self._addresses.of(service))
            missing = set[str]()
            async for attempt, status in cooperatively(attempts):
                is_known = _count(tally, service, index, attempt, status, report.period_ms)
                if not is_known:
                    missing.add(attempt.address)
            if missing:
                unknown[service] = sorted(missing)

        consumer = identity_name(principal) or report.consumer
        parts = tally.take_reports(report.source, consumer, report.period_ms)
        async for part in cooperatively(parts):
            part.is_partial = report.is_partial
            self._traffic.accept(principal, part)

        if denial is not None:
            raise denial
        return ReportReceipt(self._traffic.interval_ms, unknown)


def _count(
    tally: Tally,
    service: ServiceName,
    index: ServiceAddresses,
    attempt: Attempt,
    status: str,
    period_ms: int,
) -> bool:
    """Count an attempt, and the call that it ends. Return False if its address is unknown."""
    count = attempt.count
    latency_ms = attempt.latency_ms
    if not attempt.address:
        tally.calls[service, "no_instance"] += count
        return True

    if (instance := index.find(attempt.address, period_ms)) is not None:
        latency_ns = None if latency_ms is None else round(latency_ms * 1e6)
        tally.add(service, *instance, status, latency_ns, count)

    # A client that cancels quickly has lost interest, so its call has not failed.
    is_impatient = status == CANCELED and latency_ms is not None and latency_ms < PATIENCE_S * 1000
    # A gateway may also have upstreams that are not services, and those raise no alerts.
    is_service = len(index) > 0
    if is_service and not (attempt.is_retried or is_impatient):
        tally.calls[service, "failed" if status in FAILURES else "answered"] += count
    return instance is not None


def _status_of(attempt: Attempt) -> str:
    """Return an attempt's label in ``STATUSES``, ``REDIRECT``, or "" for a success."""
    status = attempt.status
    # Access logs often have the HTTP status as a string, such as "503".
    if isinstance(status, str) and len(status) == 3 and status.isdecimal() and status[0] != "0":
        status = int(status)
    if isinstance(status, int):
        return CANCELED if status == _CLIENT_LEFT else status_of_http(status)

    if status != "OK" and status not in STATUSES:
        raise Invalid(
            f"The status {status[:40]!r} is unknown. Send an HTTP status, a gRPC code such as "
            "'OK', or 'connect', 'reset', 'timeout', 'canceled', 'exception' or 'unknown'.",
            field="status",
        )
    return "" if status == "OK" else status
