"""Receive traffic reports, and pass them to the parts of a node that store and judge the traffic.

Every node relays the reports of its own clients to its peers in batches, so that all nodes know all
traffic. Reports are not written to the log, because losing some does no harm. The versions and
instance ids that a client has invented are not stored.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.native import wire
from waypost._base.protocol.native.diagnostics import FailingRoute, RecentCalls
from waypost._base.protocol.reports.traffic import (
    REPORT_S,
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
    TrafficSource,
)
from waypost._server.catalog.access.grants import grant_for_request, may_request
from waypost._server.catalog.rows import by_version as rows_by_version
from waypost._server.catalog.state import Catalog
from waypost._server.features.traffic.call_health import CallHealth
from waypost._server.features.traffic.failing_routes import FailingRoutes, ListedRoute, select_worst
from waypost._server.features.traffic.instance_calls import InstanceCalls
from waypost._server.features.traffic.last_calls import LastCalls
from waypost._server.features.traffic.report_limits import (
    CALLS_COST,
    REPORT_COST,
    TOTAL_COST,
    ReportPace,
    ReportQuota,
    cost_of_attempts,
    validate_report,
)
from waypost._server.features.traffic.slots import SLOT_S, Reporter, TrafficClock
from waypost._server.features.traffic.store import TrafficStore
from waypost._server.registry.auth.principals import (
    Principal,
    denied_to,
    effective_identity,
    identity_name,
)
from waypost._server.registry.peers import Channel, PeerChannels, Receiver
from waypost._server.runtime.chunking import Steps, at_once, cooperatively, in_slices
from waypost.errors import Denied, Overloaded
from waypost.model import Revision, ServiceName, validate_service

RELAY_S: Final = 0.5  # Reports are collected for this long, and then relayed in one message.

# The number of rows at which reports are relayed at once, which keeps the messages small.
_RELAYED_ROWS_MAX: Final = 2_000

# The pause between two scans of a service, per instance. A scan takes about 0.1% of the pause.
_RESCAN_S_PER_INSTANCE: Final = 0.001

# How long a slot waits for reports after they are due, to allow for the relay and busy clients.
_LATE_S: Final = 2.0

# A callback that receives an identity, a service, the rows, the reporter's kind, and the number of
# seconds since the report's period began. The counts must not be changed. The identity is "" for a
# client without a token.
OnCounts = Callable[[str, ServiceName, list[InstanceCounts], TrafficSource, float], None]


class RelayedReport(msgspec.Struct, array_like=True, gc=False):
    """A client's report as it is sent to the peers. ``received_s`` is on the sender's clock."""

    identity: str
    received_s: float
    report: TrafficReport
    machine: str = ""


# Decodes a batch into the time at which it was sent, on the sender's clock, and its reports.
decode_relayed: Final = msgspec.msgpack.Decoder(tuple[float, list[RelayedReport]]).decode


class _ReportRelay:
    """The reports that have not been sent to the peers yet."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._reports: list[RelayedReport] = []
        self._rows = 0
        self._timer: asyncio.TimerHandle | None = None
        self._channel: Channel

    def attach(self, peers: PeerChannels, on_batch: Receiver) -> None:
        self._channel = peers.channel("traffic", on_batch)

    def add(self, report: RelayedReport, rows: int) -> None:
        """Queue a report whose size is ``rows``."""
        self._reports.append(report)
        self._rows += rows
        if self._rows >= _RELAYED_ROWS_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RELAY_S, self.flush)

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        reports = self._reports
        self._reports = []
        self._rows = 0
        self._timer = None
        if reports:
            self._channel.broadcast(msgspec.msgpack.encode((self._now_s(), reports)))


class _Scan(NamedTuple):
    """The versions of a service's instances at one revision, and the time of that scan."""

    revision: Revision
    scanned_s: float
    versions: frozenset[str]


class _KnownVersions:
    """Checks the rows of reports against the catalog and the stored traffic."""

    def __init__(
        self, catalog: Callable[[], Catalog], store: TrafficStore, now_s: Callable[[], float]
    ) -> None:
        self._catalog = catalog
        self._store = store
        self._now_s = now_s
        self._scans: dict[ServiceName, _Scan] = {}

    def known_rows(self, name: ServiceName, rows: list[InstanceCounts]) -> list[InstanceCounts]:
        """Drop the rows of unknown versions, and clear the ids of unknown instances.

        A version stays known after its instances are gone, because they may have crashed.
        """
        records = self._catalog().service(name) or {}
        stored = self._store.services.get(name)
        stored_versions = stored.versions if stored else ()

        known: list[InstanceCounts] = []
        for row in rows:
            if row.id not in records:
                row.id = ""
            if (
                row.version in stored_versions
                or (row.id and records[row.id].instance.version == row.version)
                or row.version in self.registered_versions(name, len(records))
            ):
                known.append(row)
        return known

    def registered_versions(self, name: ServiceName, instances: int) -> frozenset[str]:
        """Return the versions of a service's instances, which a large one updates late."""
        catalog = self._catalog()
        scan = self._scans.get(name)
        now_s = self._now_s()
        revision = catalog.service_revision(name)
        if revision is None:
            return frozenset()

        if scan is not None:
            # A scan reads all instances, so a large service that keeps changing is scanned rarely.
            is_too_soon = now_s - scan.scanned_s < instances * _RESCAN_S_PER_INSTANCE
            if scan.revision == revision or is_too_soon:
                return scan.versions

        versions = frozenset(rows_by_version(catalog.rows(name)))
        self._scans[name] = _Scan(revision, now_s, versions)
        return versions

    def forget_removed_services(self) -> None:
        exists = self._catalog().service
        self._scans = {name: scan for name, scan in self._scans.items() if exists(name)}


class Traffic:
    """Receives the traffic reports of this node's clients and of its peers.

    A client's report passes through ``accept`` and ``report``, and a peer's through
    ``_take_relayed``. Both end in ``_add``.
    """

    def __init__(
        self,
        catalog: Callable[[], Catalog],
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
        is_cut_off: Callable[[], bool],
    ) -> None:
        # Called for every service in every report of the cluster.
        self.on_counts: list[OnCounts] = []

        # The interval between a client's reports while the node is not busy.
        self.shortest_s = REPORT_S

        self._catalog = catalog
        self._clock = TrafficClock(clock, wall_ms)

        self.store = TrafficStore(self._clock.now_s())
        self.call_health = CallHealth()
        self.instance_calls = InstanceCalls()
        self.last_calls = LastCalls(catalog, self._clock, is_cut_off)
        self._routes = FailingRoutes()
        self.since_ms = wall_ms()

        self._pace = ReportPace(self._clock.now_s())
        self._quota = ReportQuota()
        self._versions = _KnownVersions(catalog, self.store, self._clock.now_s)
        self._relay = _ReportRelay(self._clock.now_s)
        self._closing: asyncio.Task[None] | None = None  # Closes the store's complete slots.

    def attach(self, peers: PeerChannels) -> None:
        self._relay.attach(peers, self._take_relayed)

    def judge_calls(self, exists: Callable[[ServiceName], bool]) -> Steps[None]:
        """Bring ``call_health`` and ``instance_calls`` up to date."""
        yield from self.instance_calls.expire(self._clock.now_s())
        yield from self.call_health.judge(
            self._clock.now_s(), exists, self.store.provider_only_errors
        )
        yield from self._routes.expire(self._clock.now_s())
        yield from self.last_calls.expire()

    @property
    def age(self) -> object:
        """A value that stays equal as long as only new reports change the figures and faults."""
        return self.store.end, self.instance_calls.age

    def has_any(self, name: ServiceName) -> bool:
        """Return True if a service has figures, successes or faults, which end with ``age``."""
        calls = self.instance_calls
        return name in self.store.services or name in calls.unusual or calls.has_succeeded(name)

    def recent_calls(self, name: ServiceName) -> Steps[RecentCalls]:
        """Return a service's latest attempts. The caller must check the reader's grant."""

        def version_of(instance_id: str) -> str | None:
            record = self._catalog().find(name, instance_id)
            return None if record is None else record.instance.version

        return self.instance_calls.recent(name, version_of, self._clock.now_s(), self.silence_s)

    @property
    def silence_s(self) -> float:
        """The time without a report which shows that a client has stopped calling."""
        # A client's next period only begins with its next call, so allow for a pause between them.
        return self.interval_ms / 1000 + 2 * _LATE_S

    def routes_of(self, name: ServiceName) -> list[FailingRoute]:
        """Return a service's failing routes. The caller must check that the reader may see them."""
        return [row for route in self._listed_routes(name) for row in route.rows]

    def _listed_routes(self, name: ServiceName) -> list[ListedRoute]:
        if name not in self._routes.services:
            return []
        instances = len(self._catalog().service(name) or ())
        running = self._versions.registered_versions(name, instances)
        return self._routes.of(name, self._clock, running, self._last_rejected(name))

    def worst_routes(self, shows: Callable[[str], bool]) -> Steps[list[FailingRoute]]:
        """Return the routes that fail most now, among the services that ``shows`` accepts."""
        return select_worst(self._routes, self._listed_routes, self._last_rejected, shows)

    def _last_rejected(self, name: ServiceName) -> str | None:
        """Return the version that a rollout of the service has rejected most recently, if any."""
        rule = self._catalog().routing(name)
        return rule.rejected[-1] if rule is not None and rule.rejected else None

    @property
    def interval_ms(self) -> int:
        """The time until a client's next report."""
        return round(max(self.shortest_s, self._pace.required_s) * 1000)

    def unix_ms(self, slot: int) -> int:
        """Return the time at which a slot begins."""
        return self._clock.unix_ms(slot * SLOT_S)

    def accept(self, principal: Principal | None, report: TrafficReport) -> None:
        """Validate and record a report from any API.

        Raises:
            Invalid: The report is too large, or its numbers are inconsistent.
            Denied: The principal may not report on one of the services. The others were recorded.
            Overloaded: The principal's tenant sends too many reports.
        """
        validate_report(report)
        services = {validate_service(name): rows for name, rows in report.services.items()}
        calls = {validate_service(name): counts for name, counts in report.calls.items()}

        refused = [
            name for name in services | calls if not may_report(principal, report.source, name)
        ]
        # A grant that was withdrawn must not hide the client's calls to other services.
        report.services = {name: rows for name, rows in services.items() if name not in refused}
        report.calls = {name: counts for name, counts in calls.items() if name not in refused}

        self.report(
            identity_name(principal), report, machine=principal.address if principal else ""
        )
        if refused:
            raise _denial(principal, report.source, refused[0])

    def report(self, identity: str, report: TrafficReport, *, machine: str = "") -> None:
        """Record a client's report, which has passed ``validate_report``, and relay it."""
        known = {
            name: self._versions.known_rows(name, rows) for name, rows in report.services.items()
        }
        report.services = {name: rows for name, rows in known.items() if rows}

        now_s = self._clock.now_s()
        self._admit(identity, report, now_s)
        reporter = Reporter(
            identity, report.consumer, is_own=True, kind=report.source, machine=machine
        )
        cost = self._add(reporter, report, now_s)
        self._quota.rows.add(identity, cost)

        if report.services or report.calls:
            self._relay.add(RelayedReport(identity, now_s, report, machine), cost)

    def _admit(self, identity: str, report: TrafficReport, now_s: float) -> None:
        """Raise ``Overloaded`` if an identity has used up its quota for the current slot."""
        if not self._quota.admits(identity, now_s):
            for name in report.services:
                self.store.note_dropped(name, now_s)
                self.last_calls.note_missed(name, now_s)
            raise Overloaded(
                "The clients of this tenant send too many traffic reports. Discard this report, "
                "and follow the interval in the responses."
            )

    async def _take_relayed(self, body: bytes) -> bytes:
        """Record the reports that a peer has received."""
        sent_s, reports = decode_relayed(body)
        now_s = self._clock.now_s()
        async for relayed in cooperatively(reports):
            reporter = Reporter(
                relayed.identity,
                relayed.report.consumer,
                is_own=False,
                kind=relayed.report.source,
                machine=relayed.machine,
            )
            # The clocks of the nodes differ, so use only the age of the report.
            age_s = sent_s - relayed.received_s
            self._add(reporter, relayed.report, now_s - age_s)
        return b""

    def _add(self, reporter: Reporter, report: TrafficReport, ended_s: float) -> int:
        """Store a report and notify the callbacks. Return the cost of the report."""
        period = (ended_s - max(report.period_ms, 1) / 1000, ended_s)
        cost = REPORT_COST
        for name, rows in report.services.items():
            if rows:
                cost += self._add_attempts(reporter, name, rows, period)

        # A provider cannot know how a call has ended for its consumer.
        if reporter.kind != "provider":
            for name, calls in report.calls.items():
                cost += self._add_calls(reporter, name, calls, period)
        if report.is_partial:
            for name in report.services | report.calls:
                self.store.note_partial(name, ended_s)
                self.last_calls.note_missed(name, ended_s)

        cost += CALLS_COST * len(report.calls)
        self._pace.rows += cost
        return cost

    def _add_attempts(
        self,
        reporter: Reporter,
        name: ServiceName,
        rows: list[InstanceCounts],
        period: tuple[float, float],
    ) -> int:
        """Store the attempts on one service, and return their cost."""
        began_s, ended_s = period
        # If a request for a part of a web page fails, the report has an extra row that marks the
        # whole page as failed. Such a row is not an attempt. Only the callbacks get it.
        attempts = [row for row in rows if row.page_role != "failure"]

        with_errors = [row for row in attempts if row.counts.errors and not row.is_long_poll]
        for row in with_errors:
            self._routes.add(reporter, name, row, self._last_rejected(name), ended_s)

        self.last_calls.add(reporter.kind, name, attempts, ended_s)
        versions = self._store_attempts(reporter, name, attempts, period)
        age_s = self._clock.now_s() - began_s
        for callback in self.on_counts:
            callback(reporter.identity, name, rows, reporter.kind, age_s)
        return cost_of_attempts(rows, with_errors, versions)

    def _store_attempts(
        self,
        reporter: Reporter,
        name: ServiceName,
        attempts: list[InstanceCounts],
        period: tuple[float, float],
    ) -> int:
        """Update ``store`` and ``instance_calls``. Return the number of versions with attempts."""
        _, ended_s = period
        rows = _without_long_polls(attempts)
        by_version = _by_version(rows)
        if rows:
            self.store.add(reporter, name, rows, by_version, period)
            self.instance_calls.add(reporter, name, rows, ended_s)
        return len(by_version)

    def _add_calls(
        self, reporter: Reporter, name: ServiceName, calls: CallCounts, period: tuple[float, float]
    ) -> int:
        """Store a consumer's calls to one service, and return their additional cost."""
        _, ended_s = period
        # A TCP proxy cannot see responses, so only calls that find no instance are known to fail.
        if reporter.kind == "tcp":
            calls = replace(calls, failed=calls.no_instance)
        self.call_health.add(reporter.identity, name, calls, ended_s)
        if not calls.no_instance:
            return 0

        self.store.add_unrouted(reporter, name, calls.no_instance, period)
        # Record the consumer as a caller, unless the store has had no room for the service's name.
        if name in self.store.services:
            self.instance_calls.add(reporter, name, [], ended_s)
        return TOTAL_COST

    def tick(self) -> None:
        """Adjust the interval between reports, and start closing the slots that are complete.

        A closed slot accepts no more reports, and its figures can be read.
        """
        self.last_calls.tick()
        now_s = self._clock.now_s()
        interval_s = max(self.shortest_s, self._pace.required_s)
        self._pace.adjust(now_s, interval_s)

        # All reports about the time up to ``complete_s`` should have arrived. Clients learn a new
        # interval only with their next report, so some may still follow the previous one.
        longest_interval_s = max(interval_s, self._pace.previous_s)
        complete_s = now_s - longest_interval_s - _LATE_S
        is_closing = self._closing is not None and not self._closing.done()
        if self.store.has_slot_to_close(complete_s) and not is_closing:
            self._versions.forget_removed_services()
            steps = self.store.close_until(complete_s)
            if self.store.services:
                self._closing = asyncio.create_task(in_slices(steps))
            else:
                at_once(steps)

    def close(self) -> None:
        """Relay the remaining reports, and stop working."""
        self._relay.flush()
        if self._closing is not None:
            self._closing.cancel()


def _without_long_polls(rows: list[InstanceCounts]) -> list[InstanceCounts]:
    """Return the rows without the errors and overdue attempts of long polls.

    A long poll is expected to wait and to be canceled, so neither shows a fault of the service.
    """
    kept = [row for row in rows if not row.is_long_poll]
    for row in rows:
        answered = row.counts.requests - row.counts.errors
        if row.is_long_poll and answered:
            kept.append(replace(row, counts=Counts(answered, latency=row.counts.latency)))
    return kept


def _by_version(rows: list[InstanceCounts]) -> dict[str, Counts]:
    totals: dict[str, Counts] = defaultdict(Counts)
    for row in rows:
        totals[row.version].add(row.counts)
    return totals


def may_report(
    principal: Principal | None, reporter_kind: TrafficSource, service: ServiceName
) -> bool:
    """Return True if a principal may report a service's traffic as this kind of reporter."""
    return may_request(effective_identity(principal), _request_of(reporter_kind), service)


def _request_of(reporter_kind: TrafficSource) -> int:
    # Like its load, only an instance itself may report the requests that it has served.
    return wire.LOAD if reporter_kind == "provider" else wire.TRAFFIC


def require_report(
    principal: Principal | None, reporter_kind: TrafficSource, service: ServiceName
) -> None:
    if not may_report(principal, reporter_kind, service):
        raise _denial(principal, reporter_kind, service)


def _denial(principal: Principal | None, kind: TrafficSource, service: ServiceName) -> Denied:
    grant = grant_for_request(_request_of(kind), service)
    return denied_to(principal, f"report the traffic to {service!r}", grant)
