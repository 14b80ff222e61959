"""Validates traffic reports, and relays them so that every node knows the traffic of all clients.

Reports are not written to the log, because losing some does no harm. The more reports arrive, the
less often clients are asked to send them, which bounds the share of the node's CPU time.

A report has one *row* for each instance that was called. Rows are also the unit in which the cost
of a report is estimated. A *slot* is a period of ``SLOT_S`` seconds (see ``store``).
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._protocol.native import wire
from waypost._protocol.native.diagnostics import FailingRoute
from waypost._protocol.reports.levels import FAILURES_MIN
from waypost._protocol.reports.routes import ROUTE_CHARS_MAX, ROUTES_PER_REPORT_MAX, is_route
from waypost._protocol.reports.statuses import FAILURES, STATUSES
from waypost._protocol.reports.traffic import (
    BUCKETS,
    REPORT_S,
    ROWS_PER_REPORT_MAX,
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
    TrafficSource,
)
from waypost._server.catalog.permissions import denied, may_request
from waypost._server.catalog.rows import by_version as rows_by_version
from waypost._server.catalog.state import Catalog
from waypost._server.features.traffic.call_health import CallHealth
from waypost._server.features.traffic.failing_routes import FailingRoutes
from waypost._server.features.traffic.instance_calls import InstanceCalls
from waypost._server.features.traffic.store import SLOT_S, Reporter, TrafficStore
from waypost._server.registry.auth.principals import Principal, effective_identity, identity_name
from waypost._server.registry.peer_interfaces import PeerChannels
from waypost._server.runtime.chunking import Steps, at_once, cooperatively, in_slices
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Invalid, Overloaded
from waypost.model import Revision, ServiceName, validate_service

ROWS_PER_S: Final = 4_000
"""The rate of reported instances above which clients report less often. It takes 4% of a core."""
ROWS_PER_SLOT_MAX: Final = 720_000
"""The number of rows from a node's own clients that the tenants share in each slot.

The limit protects the peers from clients that ignore the interval. It allows one tenant 20,000
clients with a few instances each.
"""
INTERVAL_S_MAX: Final = 15.0
"""The longest interval between reports, so that a rollout still sees a failure soon."""
RELAY_S: Final = 0.5
"""How long reports are collected before they are relayed in one message."""
_ROWS_PER_FRAME: Final = 15
"""The number of rows that take as long to process as an empty report."""
_BUCKETS_PER_ROW: Final = 12
"""The number of buckets that take as long to process as an empty row."""
_ROWS_PER_ROUTE: Final = 3
"""The number of rows that take as long to process as a route that displaces another."""
_RELAYED_ROWS_MAX: Final = 2_000
"""The number of rows at which reports are relayed at once, which keeps the messages small."""
_LATE_S: Final = 2.0
"""How long a slot waits for reports after they are due, to allow for the relay and busy clients."""
_REQUESTS_MAX: Final = 10**8
"""The most attempts on one instance in one report. No process is nearly that fast."""
_RESCAN_S: Final = 0.001
"""The pause per instance between two scans for a service's versions. A scan takes 0.1% of it."""
_WORST_ROUTES: Final = 20
"""The number of routes in the list for all services, which then fits on a screen."""
_ROUTES_PER_SERVICE: Final = 3
"""The number of one service's routes in that list, which leaves room for the other services."""

OnCounts = Callable[[str, ServiceName, list[InstanceCounts], TrafficSource], None]
"""A callback that receives an identity, a service, the attempts by instance and their source.

The counts must not be changed. The identity is "" for a client without a token.
"""


class _Versions(NamedTuple):
    """The versions of a service's instances at one revision, and the time of that scan."""

    revision: Revision
    scanned_s: float
    names: frozenset[str]


class _RankedRoute(NamedTuple):
    place: int
    """The route's position among those of its service."""
    rank: float
    route: FailingRoute


class _Relayed(msgspec.Struct, array_like=True, gc=False):
    """A client's report as it is sent to the peers. ``received_s`` is on the sender's clock."""

    identity: str
    received_s: float
    report: TrafficReport
    machine: str = ""


_decode_relayed: Final = msgspec.msgpack.Decoder(tuple[float, list[_Relayed]]).decode


class Traffic:
    """Receives the traffic reports of this node's clients and of its peers."""

    def __init__(
        self,
        catalog: Callable[[], Catalog],
        clock: Callable[[], int],
        wall_ms: Callable[[], int],
        peers: PeerChannels,
    ) -> None:
        self.on_counts: list[OnCounts] = []
        """Callbacks that run for every service in every report of the cluster."""
        self._channel = peers.channel("traffic", self._take_relayed)
        self.shortest_s = REPORT_S
        """The interval between a client's reports while the node is not busy."""
        self._catalog = catalog
        self._clock = clock
        self._wall_ms = wall_ms

        # Start from the wall clock, so that the slots of all nodes begin at the same times.
        self._offset_s = wall_ms() / 1000 - clock() / 1e9
        self.store = TrafficStore(self._now_s())
        self.call_health = CallHealth()
        self.instance_calls = InstanceCalls()
        self._routes = FailingRoutes()
        self.since_ms = wall_ms()

        self._slowed_s = 0.0
        """The interval that the load requires. It applies if it is longer than ``shortest_s``."""
        self._previous_interval_s = 0.0
        self._rows = 0
        """The cost of all reports since ``_paced_s``, in rows."""
        self._paced_s = self._now_s()
        """The time at which the interval was last adjusted."""
        self._own_slot = 0
        self._own_rows = SharedLimit(ROWS_PER_SLOT_MAX)
        """The rows that this node's own clients have sent in the slot ``_own_slot``."""
        self._versions: dict[ServiceName, _Versions] = {}

        self._unrelayed: list[_Relayed] = []
        self._unrelayed_rows = 0
        self._timer: asyncio.TimerHandle | None = None
        self._closing: asyncio.Task[None] | None = None
        """The task that closes the store's complete slots."""

    def judge_calls(self, exists: Callable[[ServiceName], bool]) -> Steps[None]:
        """Bring ``call_health`` and ``instance_calls`` up to date."""
        yield from self.instance_calls.expire(self._now_s())
        yield from self.call_health.judge(self._now_s(), exists, self.store.unreported)
        yield from self._routes.expire(self._now_s())

    def routes_of(self, name: ServiceName) -> list[FailingRoute]:
        """Return a service's failing routes. The caller must check that the reader may see them."""
        return self._routes.of(name, self._now_s(), self._unix_ms_at)

    def worst_routes(self, shows: Callable[[str], bool]) -> Steps[list[FailingRoute]]:
        """Return the routes that fail most now, among the services that ``shows`` accepts."""
        worst = list[_RankedRoute]()
        for name in filter(shows, list(self._routes.services)):
            for place, route in enumerate(self._notable_routes(name)):
                worst.append(_RankedRoute(place, self._routes.rank_of(route, self._now_s()), route))
            # Each service gets its first route before any gets a second one.
            worst.sort(key=lambda ranked: (ranked.place, -ranked.rank))
            del worst[_WORST_ROUTES:]
            yield

        worst.sort(key=lambda ranked: -ranked.rank)
        return [ranked.route for ranked in worst]

    def _notable_routes(self, name: ServiceName) -> list[FailingRoute]:
        """Return the worst route of the last rejected version, and then those that fail often."""
        routes = [failing for failing in self.routes_of(name) if failing.route]
        rejected = self._last_rejected(name)
        notable = [route for route in routes if route.version == rejected][:1]
        frequent = [route for route in routes if route.failures >= FAILURES_MIN]
        notable += [route for route in frequent if route not in notable]
        return notable[:_ROUTES_PER_SERVICE]

    def _last_rejected(self, name: ServiceName) -> str | None:
        rule = self._catalog().routing(name)
        return rule.rejected[-1] if rule is not None and rule.rejected else None

    def _now_s(self) -> float:
        return self._clock() / 1e9 + self._offset_s

    @property
    def interval_ms(self) -> int:
        """The time until a client's next report."""
        return round(max(self.shortest_s, self._slowed_s) * 1000)

    def unix_ms(self, slot: int) -> int:
        """Return the time at which a slot begins."""
        return self._unix_ms_at(slot * SLOT_S)

    def _unix_ms_at(self, at_s: float) -> int:
        """Convert a time of ``_now_s`` to Unix time, even if the wall clock has been set since."""
        return round((at_s + round(self._wall_ms() / 1000 - self._now_s())) * 1000)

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
        for name in refused:  # This raises ``Denied`` for the first one.
            require_report(principal, report.source, name)

    def report(self, identity: str, report: TrafficReport, *, machine: str = "") -> None:
        """Record a client's report, which has passed ``validate_report``, and relay it."""
        known = {name: self._known_rows(name, rows) for name, rows in report.services.items()}
        report.services = {name: rows for name, rows in known.items() if rows}

        now_s = self._now_s()
        self._admit(identity, report, now_s)
        reporter = Reporter(
            identity, report.consumer, is_own=True, source=report.source, machine=machine
        )
        size = self._add(reporter, report, now_s)
        self._own_rows.add(identity, size)

        if report.services or report.calls:
            self._unrelayed.append(_Relayed(identity, now_s, report, machine))
            self._unrelayed_rows += size
            if self._unrelayed_rows >= _RELAYED_ROWS_MAX:
                self._relay()
            elif self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(RELAY_S, self._relay)

    def _admit(self, identity: str, report: TrafficReport, now_s: float) -> None:
        """Raise ``Overloaded`` if an identity has used its share of this slot's rows."""
        if (slot := int(now_s // SLOT_S)) != self._own_slot:
            self._own_slot = slot
            self._own_rows = SharedLimit(ROWS_PER_SLOT_MAX)

        # Rows are counted after a report is admitted, so one large report can use up all the room.
        # A tenant that has sent nothing in this slot is therefore always admitted.
        rows = self._own_rows
        if rows.held_by_tenant(tenant_of(identity)) and not rows.room(identity):
            for name in report.services:
                self.store.note_dropped(name, now_s)
            raise Overloaded(
                "The clients of this tenant send too many traffic reports. Discard this report, "
                "and follow the interval in the responses."
            )

    def _known_rows(self, name: ServiceName, rows: list[InstanceCounts]) -> list[InstanceCounts]:
        """Drop the rows of unknown versions, and clear the ids of unknown instances.

        A version stays known after its instances are gone, because they may have crashed.
        """
        records = self._catalog().service(name) or {}
        stored = self.store.services.get(name)
        versions = stored.versions if stored else ()

        known: list[InstanceCounts] = []
        for row in rows:
            if row.id not in records:
                row.id = ""
            if (
                row.version in versions
                or (row.id and records[row.id].instance.version == row.version)
                or row.version in self._registered_versions(name, len(records))
            ):
                known.append(row)
        return known

    def _registered_versions(self, name: ServiceName, instances: int) -> frozenset[str]:
        """Return the versions of a service's instances, for the sources that know no instance."""
        catalog = self._catalog()
        scan = self._versions.get(name)
        now_s = self._now_s()
        if (revision := catalog.service_revision(name)) is None:
            return frozenset()

        # A scan reads all instances, so a large service that keeps changing is scanned less often.
        if scan is None or (
            scan.revision != revision and now_s - scan.scanned_s >= instances * _RESCAN_S
        ):
            names = frozenset(rows_by_version(catalog.rows(name)))
            scan = self._versions[name] = _Versions(revision, now_s, names)
        return scan.names

    async def _take_relayed(self, body: bytes) -> bytes:
        """Record the reports that a peer has received."""
        sent_s, reports = _decode_relayed(body)
        now_s = self._now_s()
        async for relayed in cooperatively(reports):
            reporter = Reporter(
                relayed.identity,
                relayed.report.consumer,
                is_own=False,
                source=relayed.report.source,
                machine=relayed.machine,
            )
            # The clocks of the nodes differ, so use only the age of the report.
            self._add(reporter, relayed.report, now_s - (sent_s - relayed.received_s))
        return b""

    def _add(self, reporter: Reporter, report: TrafficReport, ended_s: float) -> int:
        """Store a report and notify the callbacks. Return the cost of the report, in rows."""
        period = (ended_s - max(report.period_ms, 1) / 1000, ended_s)
        size = _ROWS_PER_FRAME
        for name, rows in report.services.items():
            if rows:
                size += self._add_attempts(reporter, name, rows, period)

        # A provider cannot know how a call has ended for its consumer.
        if reporter.source != "provider":
            for name, calls in report.calls.items():
                size += self._add_calls(reporter, name, calls, period)
        if report.is_partial:
            for name in report.services | report.calls:
                self.store.note_partial(name, ended_s)

        size += len(report.calls)
        self._rows += size
        return size

    def _add_attempts(
        self,
        reporter: Reporter,
        name: ServiceName,
        rows: list[InstanceCounts],
        period: tuple[float, float],
    ) -> int:
        """Store the attempts on one service, and return their cost in rows."""
        _, ended_s = period
        attempts = [row for row in rows if row.page_role != "failure"]
        shown = _without_long_polls(attempts)
        by_version = _by_version(shown)

        size = 2 * len(by_version)
        for row in rows:
            size += 1 + (len(row.counts.latency) + len(row.counts.statuses)) // _BUCKETS_PER_ROW
        for row in attempts:
            if row.counts.errors and not row.is_long_poll:
                size += _ROWS_PER_ROUTE * len(row.routes)
                self._routes.add(reporter, name, row, self._last_rejected(name), ended_s)

        if shown:
            self.store.add(reporter, name, shown, by_version, period)
            self.instance_calls.add(reporter, name, shown, ended_s)
        for callback in self.on_counts:
            callback(reporter.identity, name, rows, reporter.source)
        return size

    def _add_calls(
        self, reporter: Reporter, name: ServiceName, calls: CallCounts, period: tuple[float, float]
    ) -> int:
        """Store a consumer's calls to one service, and return their additional cost in rows."""
        _, ended_s = period
        # A tunnel hides its calls, so only those that find no instance are known to fail.
        seen = replace(calls, failed=calls.no_instance) if reporter.source == "tcp" else calls
        self.call_health.add(reporter.identity, name, seen, ended_s)
        if not calls.no_instance:
            return 0

        self.store.add_unrouted(reporter, name, calls.no_instance, period)
        if name in self.store.services:  # The store limits the names that clients invent.
            self.instance_calls.add(reporter, name, [], ended_s)
        return 2

    def _relay(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        reports = self._unrelayed
        self._unrelayed = []
        self._unrelayed_rows = 0
        self._timer = None
        if reports:
            self._channel.broadcast(msgspec.msgpack.encode((self._now_s(), reports)))

    def tick(self) -> None:
        """Adjust the interval between reports, and start closing the slots that are complete."""
        now_s = self._now_s()
        interval_s = max(self.shortest_s, self._slowed_s)

        if now_s - self._paced_s >= 2 * interval_s:
            load = self._rows / (now_s - self._paced_s) / ROWS_PER_S
            self._slowed_s = min(interval_s * load, INTERVAL_S_MAX)
            self._rows = 0
            self._paced_s = now_s
            self._previous_interval_s = interval_s

        # Clients learn a new interval with their next report, so the previous one still counts.
        complete_s = now_s - max(interval_s, self._previous_interval_s) - _LATE_S
        is_closing = self._closing is not None and not self._closing.done()
        if complete_s >= (self.store.end + 1) * SLOT_S and not is_closing:
            exists = self._catalog().service
            self._versions = {name: scan for name, scan in self._versions.items() if exists(name)}
            steps = self.store.close_until(complete_s)
            if self.store.services:
                self._closing = asyncio.create_task(in_slices(steps))
            else:
                at_once(steps)

    def close(self) -> None:
        """Relay the remaining reports, and stop working."""
        self._relay()
        if self._closing is not None:
            self._closing.cancel()


def _without_long_polls(rows: list[InstanceCounts]) -> list[InstanceCounts]:
    """Keep only the successes of long polls. Only a rollout uses the rest."""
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


def may_report(principal: Principal | None, source: TrafficSource, service: ServiceName) -> bool:
    """Return True if a principal may report a service's traffic as this source."""
    # Like its load, only an instance itself may report the requests that it has served.
    kind = wire.LOAD if source == "provider" else wire.TRAFFIC
    return may_request(effective_identity(principal), kind, service)


def require_report(
    principal: Principal | None, source: TrafficSource, service: ServiceName
) -> None:
    """Raise ``Denied`` unless ``may_report`` returns True."""
    if not may_report(principal, source, service):
        raise denied(effective_identity(principal), f"report the traffic to {service!r}")


def _has_valid_routes(row: InstanceCounts) -> bool:
    return all(
        is_route(route) and status in FAILURES and 0 < count <= row.counts.errors
        for route, status, count in row.routes
    )


def _are_valid_calls(calls: CallCounts) -> bool:
    is_consistent = calls.answered >= 0 and 0 <= calls.no_instance <= calls.failed
    return is_consistent and 0 < calls.answered + calls.failed <= _REQUESTS_MAX


def _are_valid_counts(counts: Counts) -> bool:
    timed = 0
    for bucket, attempts in counts.latency.items():
        if not 0 <= bucket < BUCKETS or attempts <= 0:
            return False
        timed += attempts

    return (
        min(counts.errors, counts.client_errors, counts.overdue, counts.redirects) >= 0
        and counts.errors + timed <= counts.requests
        and counts.errors + counts.client_errors + counts.redirects <= counts.requests
        and 0 < counts.requests + counts.overdue <= _REQUESTS_MAX
    )


def _are_valid_statuses(counts: Counts) -> bool:
    return (
        counts.statuses.keys() <= STATUSES
        and min(counts.statuses.values()) > 0
        and sum(counts.statuses.values()) <= counts.errors + counts.client_errors
    )


def _validate_routes(rows: list[InstanceCounts]) -> None:
    count = sum(len(row.routes) for row in rows)
    if count > ROUTES_PER_REPORT_MAX or not all(map(_has_valid_routes, rows)):
        raise Invalid(
            f"The routes are invalid. Send at most {ROUTES_PER_REPORT_MAX}, each with up to "
            f"{ROUTE_CHARS_MAX} printable ASCII characters, the status of an error and its count.",
            field="routes",
        )


def validate_report(report: TrafficReport) -> None:
    """Raise ``Invalid`` if a report is too large or its numbers are inconsistent."""
    count = sum(len(rows) or 1 for rows in report.services.values())
    if count > ROWS_PER_REPORT_MAX:
        raise Invalid(
            f"The report has {count} instances. Send at most {ROWS_PER_REPORT_MAX} per frame.",
            field="services",
        )

    if not 0 <= report.period_ms < 2**32:
        raise Invalid(
            f"The period is {report.period_ms} ms. Send the time since the first attempt.",
            field="period_ms",
        )

    calls = report.calls.values()
    if len(calls) > ROWS_PER_REPORT_MAX or not all(map(_are_valid_calls, calls)):
        raise Invalid(
            f"The counts of calls are out of range. Report 1 to {_REQUESTS_MAX} calls each for at "
            f"most {ROWS_PER_REPORT_MAX} services per frame.",
            field="calls",
        )

    _validate_routes([row for rows in report.services.values() for row in rows if row.routes])
    for rows in report.services.values():
        for row in rows:
            if not _are_valid_counts(row.counts):
                raise Invalid(
                    f"The counts are inconsistent. Report 1 to {_REQUESTS_MAX} requests, which "
                    f"include the errors and the attempts in the buckets 0 to {BUCKETS - 1}.",
                    field="counts",
                )
            if row.counts.statuses and not _are_valid_statuses(row.counts):
                raise Invalid(
                    "The statuses are inconsistent. Count each error and client error at most "
                    'once, under a label such as "503", "UNAVAILABLE" or "timeout".',
                    field="statuses",
                )
