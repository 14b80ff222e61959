"""The traffic of the last hour, in time slots and with bounded memory.

A report is divided among the slots that its period overlaps. A slot is *closed* once all reports
for it are due, and only closed slots are read. Rates therefore depend neither on the time at which
a consumer reports, nor on the time at which they are read.

Closing a slot appends a point to the series of the service and of each version. The last few slots
also keep their sums by instance and consumer.

The consumers' side and the providers are stored apart, and merged when they are read. The two sides
never divide a call among the slots in quite the same way, so current figures merge whole windows.

Alerts depend on these figures, so a new series or sum is refused if its reporter's tenant has used
its share of the memory. The results are then marked as partial.

A slot is identified by its number, which is its start time divided by ``SLOT_S``. The *window* is
the last ``WINDOW_SLOTS`` closed slots. The providers' *excess* is the part of their traffic that no
consumer has reported (see ``sums``).
"""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from math import floor, isnan, nan
from typing import Final, NamedTuple, TypeVar

import msgspec

from waypost._protocol.native.diagnostics import TrafficSeries, TrafficSummary
from waypost._protocol.reports.statuses import NO_INSTANCE
from waypost._protocol.reports.traffic import Counts, InstanceCounts, TrafficSource
from waypost._server.features.traffic.sums import Sums, excess, merge, rounded, total_of
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

SLOT_S: Final = 10
"""The resolution of the series. A slot usually covers two reports of each consumer."""
SLOTS: Final = 360
"""The length of the series, which is one hour."""
WINDOW_SLOTS: Final = 3
"""The number of slots behind the current figures, which is enough for a steady p99."""
SPARKLINE_SLOTS: Final = 30
"""The length of the series in a summary, which is five minutes."""
SERIES_MAX: Final = 20_000
"""The maximum number of series, of about 7 KB. A service has one, plus one per version.

A single tenant can have half of them.
"""
_SPARE: Final = 0.1
"""The room per series below which an owner's idle series expire early, so that new ones fit."""
VERSIONS_MAX: Final = 16
"""The maximum number of versions per service, which allows a deployment every four minutes."""
ROWS_MAX: Final = 20_000
"""The maximum number of sums per slot by version, and separately by instance or consumer.

Each half takes up to 26 MB.
"""
CONSUMERS_MAX: Final = 1_000
"""The maximum number of consumers of a service per slot, which keeps a response small."""
NO_VERSION: Final = "\0"
"""The key that takes the place of a version for the calls that found no instance."""
_OTHER_VERSIONS: Final = "\1"
"""The key of all versions that have no series, which bounds the work of merging a slot."""
_FIELDS: Final = 4
"""The numbers in a point of a series: the requests, the errors, the p50 and the p99."""
_NO_POINT: Final = array("f", [0.0, nan, nan, nan])
"""The point of a slot without traffic. NaN stands for an unknown value."""
_K = TypeVar("_K")


class Series:
    """The attempts, errors, p50 and p99 of each slot."""

    __slots__ = ("_end", "_points", "last", "own", "owner")

    def __init__(self, owner: str, slot: int) -> None:
        self.owner = owner
        """The identity whose quota of series includes this one."""
        self.last = slot
        """The latest slot with a report, which may still be open."""
        self.own: dict[TrafficSource, Sums] = {}
        """The attempts that this node's own clients have reported, for counters that nodes can sum.

        The providers' entry has only their excess. A service's total has only the calls that found
        no instance.
        """
        self._points = array("f")
        """The points of consecutive slots, oldest first, with ``_FIELDS`` numbers each."""
        self._end = 0
        """The slot that follows the last one in ``_points``."""

    def counter(self, source: TrafficSource) -> Sums:
        """Return an entry of ``own``, and create it if it is missing."""
        if source not in self.own:
            self.own[source] = Sums(is_counter=True)
        return self.own[source]

    def append(self, slot: int, sums: Sums) -> None:
        """Add a slot's point after empty ones for any skipped slots, and keep the last hour."""
        if self._points:
            self._points += _NO_POINT * min(slot - self._end, SLOTS)
        p50_ms = sums.quantile_ms(0.5)
        p99_ms = sums.quantile_ms(0.99)

        errors = sums.errors if sums.has_error_rate else nan
        self._points.extend((sums.requests, errors, p50_ms or nan, p99_ms or nan))
        del self._points[: -SLOTS * _FIELDS]
        self._end = slot + 1

    def read(self, start: int, end: int) -> TrafficSeries:
        """Return the points of the slots from ``start`` up to, but excluding, ``end``."""
        series = TrafficSeries(rate=[], error_rate=[], p50_ms=[], p99_ms=[])
        for slot in range(start, end):
            at = len(self._points) - (self._end - slot) * _FIELDS
            # A slot before the first point gives None, and one after the last an empty slice.
            point = self._points[at : at + _FIELDS] if at >= 0 else None
            requests, errors, p50_ms, p99_ms = point or _NO_POINT
            series.rate.append(rounded(requests / SLOT_S) if requests else None)
            series.error_rate.append(
                rounded(errors / requests) if requests and not isnan(errors) else None
            )
            series.p50_ms.append(None if isnan(p50_ms) else rounded(p50_ms))
            series.p99_ms.append(None if isnan(p99_ms) else rounded(p99_ms))
        return series


class ServiceSlot:
    """The attempts on one service during one slot."""

    __slots__ = ("began_s", "consumers", "instances", "is_partial", "own_served", "served",
                 "served_by_instance", "versions")  # fmt: skip

    def __init__(self, began_s: float) -> None:
        self.began_s = began_s
        """The earliest time in the slot that a report covers."""
        self.versions: dict[str, Sums] = {}
        """The sums of the consumers' side by version."""
        self.served: dict[str, Sums] = {}
        """The providers' sums by version."""
        self.served_by_instance: dict[tuple[InstanceId, str], Sums] = {}
        self.own_served: dict[str, float] = {}
        """The part of each version's reports in ``served`` that this node has received."""
        self.instances: dict[tuple[InstanceId, str], Sums] = {}
        """The sums by instance and version, of the reports that begin in this slot.

        The id is "" for instances that are not registered.
        """
        self.consumers: dict[tuple[str, str], Sums] = {}
        """The sums by consumer and identity."""
        self.is_partial = False


class Window(NamedTuple):
    """The latest closed slots of a service, and the time that they cover."""

    slots: list[ServiceSlot]
    seconds: float

    def versions(self) -> dict[str, Sums]:
        """Return the attempts of both sides by version."""
        return _merged(self.slots)


class StoredService:
    """The series and the latest slots of one service."""

    __slots__ = ("recent", "summary", "summary_end", "total", "versions")

    def __init__(self, owner: str, slot: int) -> None:
        self.total = Series(owner, slot)
        self.versions: dict[str, Series] = {}
        self.recent: dict[int, ServiceSlot] = {}
        """The closed slots of the window, by number."""
        self.summary: TrafficSummary | None = None
        self.summary_end = 0
        """The value of ``TrafficStore.end`` for which ``summary`` was computed."""


class _OpenSlot:
    """A slot that still accepts reports, with the limits on its number of sums."""

    def __init__(self) -> None:
        self.services: dict[ServiceName, ServiceSlot] = {}
        self.version_rows = SharedLimit(ROWS_MAX)
        self.detail_rows = SharedLimit(ROWS_MAX)


class Reporter(NamedTuple):
    """The origin of a report."""

    identity: str
    consumer: str
    is_own: bool
    """Whether the client is connected to this node."""
    source: TrafficSource = "python"
    machine: str = ""
    """The address from which the client has connected, or "" if it is unknown."""


class Unreported(NamedTuple):
    """The errors of a service that only its providers report."""

    errors: float
    served: float
    """All requests of the providers, whether or not a consumer accounts for them."""


class TrafficStore:
    """The traffic of all services. Times are in seconds, on a clock that never jumps."""

    def __init__(self, now_s: float) -> None:
        self.services: dict[ServiceName, StoredService] = {}
        self.end = floor(now_s / SLOT_S)
        """The slot that follows the last one that can be read."""
        self.dropped_at = -SLOTS
        """The latest slot in which a series or a report was refused."""
        self.unreported: dict[ServiceName, Unreported] = {}
        """The services whose providers have errors in the window that no consumer reports."""
        self._first_open = self.end
        """The oldest slot that accepts reports. It is ahead of ``end`` while slots are closing."""
        self._open = defaultdict[int, _OpenSlot](_OpenSlot)
        self._series = SharedLimit(SERIES_MAX)

    def add(
        self,
        reporter: Reporter,
        name: ServiceName,
        rows: list[InstanceCounts],
        by_version: dict[str, Counts],
        period: tuple[float, float],
    ) -> None:
        """Add a validated report. The part of its period that lies in closed slots is dropped."""
        began_s, ended_s = period
        identity = reporter.identity
        latest = floor(ended_s / SLOT_S)
        service = self._service(name, identity, latest)
        if service is None:
            return

        stored = self._add_versions(service, reporter, by_version, latest)

        first = max(floor(began_s / SLOT_S), self._first_open)
        for number in range(first, latest + 1):
            from_s = max(began_s, number * SLOT_S)
            to_s = min(ended_s, (number + 1) * SLOT_S)
            if to_s <= from_s:
                continue

            share = (to_s - from_s) / (ended_s - began_s)
            opened = self._open[number]
            slot = opened.services.get(name)
            if slot is None:
                slot = opened.services[name] = ServiceSlot(to_s)
            slot.began_s = min(slot.began_s, from_s)
            slot.is_partial |= _OTHER_VERSIONS in stored

            if reporter.source == "provider":
                _add_served(opened, slot, reporter, stored, share)
            else:
                _add_totals(opened, slot, reporter, stored, share)
            # If all sums were refused, the service has no figures that could be marked as partial.
            if not (slot.versions or slot.served):
                self.dropped_at = max(self.dropped_at, number)

            # The sums by instance all go to the first slot, because dividing them among the slots
            # would double the cost of a report.
            if rows:
                share = (ended_s - from_s) / (ended_s - began_s)
                _add_instances(opened, slot, reporter, rows, share)
                rows = []

    def _add_versions(
        self, service: StoredService, reporter: Reporter, by_version: dict[str, Counts], slot: int
    ) -> dict[str, Counts]:
        """Update each version's series. Return the counts by version.

        The counts of the versions that cannot get a series are merged under ``_OTHER_VERSIONS``.
        """
        stored: dict[str, Counts] = {}
        for version, counts in by_version.items():
            series: Series | None = service.total
            if version != NO_VERSION:
                series = self._version(service, version, reporter.identity, slot)
            if series is None:
                stored.setdefault(_OTHER_VERSIONS, Counts()).add(counts)
                continue

            stored[version] = counts
            if reporter.is_own and reporter.source != "provider":
                series.counter(reporter.source).add_counts(counts, reporter.source)
        return stored

    def add_unrouted(
        self, reporter: Reporter, name: ServiceName, count: int, period: tuple[float, float]
    ) -> None:
        """Add calls that found no instance. The service does not have to exist."""
        counts = Counts(requests=count, errors=count, statuses={NO_INSTANCE: count})
        self.add(reporter, name, [], {NO_VERSION: counts}, period)

    def note_dropped(self, name: ServiceName, now_s: float) -> None:
        """Mark the figures of a service as partial, because a report was not stored."""
        self.dropped_at = floor(now_s / SLOT_S)
        self.note_partial(name, now_s)

    def note_partial(self, name: ServiceName, at_s: float) -> None:
        """Mark the figures of one service as partial, without affecting those of the others."""
        if name in self.services:
            opened = self._open[max(floor(at_s / SLOT_S), self._first_open)]
            opened.services.setdefault(name, ServiceSlot(at_s)).is_partial = True

    def _service(self, name: ServiceName, identity: str, slot: int) -> StoredService | None:
        """Find or create a service, and mark it as active. Return None if there is no room."""
        service = self.services.get(name)
        if service is None:
            if not self._take_series(identity):
                return None
            service = self.services[name] = StoredService(identity, slot)
        service.total.last = max(service.total.last, slot)
        return service

    def _version(
        self, service: StoredService, version: str, owner: str, slot: int
    ) -> Series | None:
        """Find or create a version's series, and mark it as active. Return None without room."""
        versions = service.versions
        if version not in versions:
            if len(versions) >= VERSIONS_MAX:
                oldest = min(versions, key=lambda name: versions[name].last)
                if not self._is_idle(versions[oldest]):
                    return None
                owner = versions.pop(oldest).owner  # The new series takes over its quota.
            elif not self._take_series(owner):
                return None
            versions[version] = Series(owner, slot)

        series = versions[version]
        series.last = max(series.last, slot)
        return series

    def _is_idle(self, series: Series) -> bool:
        return series.last < self.end - WINDOW_SLOTS

    def _take_series(self, identity: str) -> bool:
        has_room = self._series.take(identity)
        if not has_room:
            self.dropped_at = max(self.dropped_at, self.end)
        return has_room

    def close_until(self, complete_s: float) -> Steps[None]:
        """Close the slots that end by ``complete_s``, and remove the data that has expired."""
        end = self._first_open = max(self._first_open, floor(complete_s / SLOT_S))
        for number in sorted(pending for pending in self._open if pending < end):
            for name, slot in self._open.pop(number).services.items():
                if (service := self.services.get(name)) is not None:
                    _close(service, number, slot)
                yield

        before = self.end
        self.end = end
        unreported: dict[ServiceName, Unreported] = {}
        for name in list(self.services):
            if (service := self.services.get(name)) is not None:
                _count_excess(service, before, end)
                self._expire(name, service)
                if (errors := _unreported(service)) is not None:
                    unreported[name] = errors
            yield
        self.unreported = unreported

    def _has_expired(self, series: Series) -> bool:
        """Return True after an idle hour, or after an idle window if the owner lacks room."""
        is_crowded = self._series.room(series.owner) < _SPARE * self._series.held(series.owner)
        return series.last < self.end - (WINDOW_SLOTS if is_crowded else SLOTS)

    def _expire(self, name: ServiceName, service: StoredService) -> None:
        for number in [closed for closed in service.recent if closed < self.end - WINDOW_SLOTS]:
            del service.recent[number]

        for version, series in list(service.versions.items()):
            if self._has_expired(series):
                del service.versions[version]
                self._series.add(series.owner, -1)
        if not service.versions and self._has_expired(service.total):
            del self.services[name]
            self._series.add(service.total.owner, -1)

    def window(self, name: ServiceName) -> Window | None:
        """Return the slots behind a service's current figures, or None if there is no traffic."""
        service = self.services.get(name)
        start = self.end - WINDOW_SLOTS
        if service is None:
            return None

        slots = [slot for number, slot in service.recent.items() if start <= number < self.end]
        if not any(slot.versions or slot.served for slot in slots):
            return None

        # Traffic that has just begun is not averaged over the time before it began.
        has_begun = not any(service.total.read(start - SPARKLINE_SLOTS, start).rate)
        began_s = slots[0].began_s if has_begun else start * SLOT_S
        return Window(slots, max(self.end * SLOT_S - began_s, 1.0))

    def summary(self, name: ServiceName) -> TrafficSummary | None:
        """Return a service's current figures, or None if there is no traffic."""
        service = self.services.get(name)
        if service is None:
            return None

        if service.summary_end != self.end:
            window = self.window(name)
            service.summary = None if window is None else self._summarize(service, window)
            service.summary_end = self.end
        return service.summary

    def _summarize(self, service: StoredService, window: Window) -> TrafficSummary:
        total = total_of(window.versions().values())
        recent = service.total.read(self.end - SPARKLINE_SLOTS, self.end)
        return TrafficSummary(
            **msgspec.structs.asdict(total.figures(window.seconds)),
            sparkline=recent.rate,
            is_partial=any(slot.is_partial for slot in window.slots),
        )

    def own_counts(self) -> Iterator[tuple[ServiceName, str, TrafficSource, Sums]]:
        """Yield the attempts of this node's own clients by service, version and source."""
        for name, service in list(self.services.items()):
            for version, series in [(NO_VERSION, service.total), *service.versions.items()]:
                for source, sums in list(series.own.items()):
                    yield name, version, source, sums


def _by_version(tables: Iterable[dict[str, Sums]]) -> dict[str, Sums]:
    parts = defaultdict[str, list[Sums]](list)
    for table in tables:
        for version, sums in table.items():
            parts[version].append(sums)
    return {version: total_of(sums_of_slots) for version, sums_of_slots in parts.items()}


def _merged(slots: list[ServiceSlot]) -> dict[str, Sums]:
    called = _by_version(slot.versions for slot in slots)
    served = _by_version(slot.served for slot in slots)
    return {version: merge(called.get(version), served.get(version)) for version in called | served}


def _unreported(service: StoredService) -> Unreported | None:
    slots = service.recent.values()
    if not any(sums.errors for slot in slots for sums in slot.served.values()):
        return None

    called = _by_version(slot.versions for slot in slots)
    served = _by_version(slot.served for slot in slots)
    total = total_of(
        excess(called.get(version) or Sums(), sums) for version, sums in served.items()
    )
    return Unreported(total.errors, total.provider_requests)


def _count_excess(service: StoredService, before: int, end: int) -> None:
    """Add this node's part of the providers' excess to its counters, for each new window."""
    if not any(slot.own_served for slot in service.recent.values()):
        return

    # ``last`` is the final slot of each window that has ended since the previous call.
    for last in range(before, min(end, max(service.recent) + WINDOW_SLOTS)):
        slots = [slot for at, slot in service.recent.items() if last - WINDOW_SLOTS < at <= last]
        called = _by_version(slot.versions for slot in slots)
        for version, served in _by_version(slot.served for slot in slots).items():
            own = sum(slot.own_served.get(version, 0) for slot in slots)
            if own and (series := service.versions.get(version)):
                # Every slot is part of ``WINDOW_SLOTS`` windows, so each window adds only a part.
                share = own / (served.requests + served.overdue) / WINDOW_SLOTS
                unaccounted = excess(called.get(version) or Sums(), served)
                series.counter("provider").add(unaccounted, share)


def _create(rows: SharedLimit, table: dict[_K, Sums], key: _K, identity: str) -> Sums | None:
    """Add a row to a table, or return None if the identity already has its share of ``rows``."""
    return table.setdefault(key, Sums()) if rows.take(identity) else None


def _add_totals(
    opened: _OpenSlot,
    slot: ServiceSlot,
    reporter: Reporter,
    by_version: dict[str, Counts],
    share: float,
) -> None:
    """Add a share of a consumer's counts to a slot's sums by version and by consumer."""
    identity = reporter.identity
    key = (reporter.consumer, reporter.identity)
    versions = slot.versions
    consumer = slot.consumers.get(key)
    if consumer is None and len(slot.consumers) < CONSUMERS_MAX:
        consumer = _create(opened.detail_rows, slot.consumers, key, identity)

    for version, counts in by_version.items():
        sums = versions.get(version) or _create(opened.version_rows, versions, version, identity)
        for row in (sums, consumer):
            if row is None:
                slot.is_partial = True
            else:
                row.add_counts(counts, reporter.source, share)


def _add_served(
    opened: _OpenSlot,
    slot: ServiceSlot,
    reporter: Reporter,
    by_version: dict[str, Counts],
    share: float,
) -> None:
    """Add a share of a provider's counts to a slot's sums by version."""
    rows = opened.version_rows
    served = slot.served
    for version, counts in by_version.items():
        if sums := served.get(version) or _create(rows, served, version, reporter.identity):
            sums.add_counts(counts, "provider", share)
            if reporter.is_own:
                own = (counts.requests + counts.overdue) * share
                slot.own_served[version] = slot.own_served.get(version, 0) + own
        else:
            slot.is_partial = True


def _add_instances(
    opened: _OpenSlot,
    slot: ServiceSlot,
    reporter: Reporter,
    rows: list[InstanceCounts],
    share: float,
) -> None:
    """Add a share of a report's rows to a slot's sums by instance."""
    identity = reporter.identity
    source = reporter.source
    instances = slot.served_by_instance if source == "provider" else slot.instances
    for row in rows:
        key = row.id, row.version
        if sums := instances.get(key) or _create(opened.detail_rows, instances, key, identity):
            sums.add_counts(row.counts, source, share)
        else:
            slot.is_partial = True


def _close(service: StoredService, number: int, slot: ServiceSlot) -> None:
    """Append a slot to the series."""
    merged = _merged([slot])
    for version, total in merged.items():
        if (series := service.versions.get(version)) is not None:
            series.append(number, total)
    service.total.append(number, total_of(merged.values()))
    service.recent[number] = slot
