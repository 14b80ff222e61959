"""Store the traffic of the last hour, in bounded memory.

A report is divided among the slots that its period overlaps, and only closed slots are read. Rates
therefore depend neither on the time at which a consumer reports, nor on the time at which they are
read. Closing a slot appends a point to the ``Series`` of the service and of each version. The slots
of the window keep their detailed sums, from which the current figures are computed.

Each series also has the counters for the node's metrics. They count only the reports of this node's
own clients, so that the metrics of all nodes can be added up. A consumer's report is counted when
it arrives. A provider may report the same calls, so its report is counted later, and only as far as
no consumer accounts for it (see ``count_provider_only``).

Alerts depend on these figures, so a new series or sum is refused if its reporter's tenant has used
its share of the memory. The results are then marked as partial.
"""

from collections import defaultdict
from collections.abc import Iterator
from math import floor
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import TrafficSummary
from waypost._base.protocol.reports.statuses import NO_INSTANCE
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficSource
from waypost._server.features.traffic.series import SLOTS, Series
from waypost._server.features.traffic.slots import (
    SLOT_S,
    WINDOW_SLOTS,
    OpenSlot,
    Reporter,
    ServiceSlot,
)
from waypost._server.features.traffic.sums import Sums, total_of
from waypost._server.features.traffic.window import (
    ProviderOnlyErrors,
    Window,
    count_provider_only,
    merged_by_version,
    provider_only_errors,
)
from waypost._server.runtime.chunking import Steps
from waypost._server.tenants import SharedLimit
from waypost.model import ServiceName

SPARKLINE_SLOTS: Final = 30  # The length of the series in a summary, which is five minutes.

# The maximum number of series, of about 7 KB. A service has one, plus one per version. A single
# tenant can have half of them.
SERIES_MAX: Final = 20_000

# The ratio of free to used quota below which an identity's idle series expire early, to make room
# for new ones. For example, if an identity has 100 series and may create fewer than 10 more, they
# expire after one idle window (30 s) instead of an idle hour.
_CROWDED_BELOW: Final = 0.1

# The maximum number of versions per service, which allows a deployment every four minutes.
VERSIONS_MAX: Final = 16

# The maximum number of sums of each kind in one slot. That many sums take up to 26 MB. The sums by
# version are one kind, and those by instance or by consumer are the other.
ROWS_MAX: Final = 20_000

# The key that takes the place of a version for the calls that found no instance.
NO_VERSION: Final = "\0"

# The key of all versions that have no series, which bounds the work of merging a slot.
_OTHER_VERSIONS: Final = "\1"


class Outline(NamedTuple):
    """What a window contains. Finding that out costs far less than computing its figures."""

    # Whether any attempt has ended in an error or a client error, or was overdue.
    has_trouble: bool
    has_providers: bool  # Whether any provider has reported.


class StoredService(msgspec.Struct, eq=False):
    """The series and the latest slots of one service."""

    total: Series
    versions: dict[str, Series] = {}
    recent: dict[int, ServiceSlot] = {}  # The closed slots of the window, by number.
    # The latest slot for which a consumer has reported. At first, it is long past.
    last_called: int = -SLOTS

    # The latest slot with a consumer's report that has left the window.
    last_expired_called: int = -SLOTS

    summary: TrafficSummary | None = None
    summary_end: int = 0  # The value of `TrafficStore.end` for which `summary` was computed.
    outline: Outline | None = None
    outline_end: int = 0  # The value of `TrafficStore.end` for which `outline` was computed.


class _Overlap(NamedTuple):
    """The part of a report's period that lies in one slot."""

    slot_number: int
    from_s: float
    to_s: float


class TrafficStore:
    def __init__(self, now_s: float) -> None:
        self.services: dict[ServiceName, StoredService] = {}
        self.end = floor(now_s / SLOT_S)  # The slot that follows the last one that can be read.
        # The latest slot in which a series or a report was refused. At first, it is long past.
        self.dropped_at = -SLOTS
        # The services whose providers have errors in the window that no consumer reports.
        self.provider_only_errors: dict[ServiceName, ProviderOnlyErrors] = {}
        # The oldest slot that accepts reports. It is ahead of `end` while slots are closing.
        self._first_open = self.end
        # The slots that accept reports, by number.
        self._open = defaultdict[int, OpenSlot](lambda: OpenSlot(ROWS_MAX))

        # The quota of series. Each series counts for the identity that has caused it.
        self._series_quota = SharedLimit(SERIES_MAX)

    def add(
        self,
        reporter: Reporter,
        name: ServiceName,
        rows: list[InstanceCounts],
        by_version: dict[str, Counts],
        period: tuple[float, float],
    ) -> None:
        """Add a validated report. The part of its period that lies in closed slots is dropped.

        ``rows`` has the attempts by instance, and ``by_version`` has their totals. ``period`` is
        the start and the end of the time that the report covers.
        """
        began_s, ended_s = period
        last_number = floor(ended_s / SLOT_S)
        service = self._ensure_service(name, reporter.identity, last_number)
        if service is None:
            return
        totals = self._assign_to_series(service, reporter, by_version, last_number)
        if reporter.kind != "provider" and last_number > service.last_called:
            service.last_called = last_number

        period_s = ended_s - began_s
        overlaps = self._open_overlaps(began_s, ended_s)
        for overlap in overlaps:
            share = (overlap.to_s - overlap.from_s) / period_s
            self._add_totals(reporter, name, totals, overlap, share)

        # The sums by instance all go to the first open slot, because dividing them among the slots
        # would double the cost of a report.
        if rows and overlaps:
            first = overlaps[0]
            open_slot = self._open[first.slot_number]
            share_of_open_slots = (ended_s - first.from_s) / period_s
            open_slot.add_instances(open_slot.services[name], reporter, rows, share_of_open_slots)

    def _open_overlaps(self, began_s: float, ended_s: float) -> list[_Overlap]:
        """Divide a period among the slots that still accept reports."""
        overlaps: list[_Overlap] = []
        first_number = max(floor(began_s / SLOT_S), self._first_open)
        for number in range(first_number, floor(ended_s / SLOT_S) + 1):
            from_s = max(began_s, number * SLOT_S)
            to_s = min(ended_s, (number + 1) * SLOT_S)
            if from_s < to_s:
                overlaps.append(_Overlap(number, from_s, to_s))
        return overlaps

    def _add_totals(
        self,
        reporter: Reporter,
        name: ServiceName,
        totals: dict[str, Counts],
        overlap: _Overlap,
        share: float,
    ) -> None:
        """Add a share of a report's totals by version to one slot."""
        open_slot = self._open[overlap.slot_number]
        slot = open_slot.services.get(name)
        if slot is None:
            slot = ServiceSlot(overlap.from_s)
            open_slot.services[name] = slot
        if overlap.from_s < slot.began_s:  # noqa: PLR1730 - writing to a Struct is slow
            slot.began_s = overlap.from_s
        if _OTHER_VERSIONS in totals:
            slot.is_partial = True

        if reporter.kind == "provider":
            open_slot.add_served(slot, reporter, totals, share)
        else:
            open_slot.add_called(slot, reporter, totals, share)
        # If all sums were refused, the service has no figures that could be marked as partial.
        if not (slot.called or slot.served):
            self.dropped_at = max(self.dropped_at, overlap.slot_number)

    def _assign_to_series(
        self,
        service: StoredService,
        reporter: Reporter,
        by_version: dict[str, Counts],
        slot_number: int,
    ) -> dict[str, Counts]:
        """Create the series that a report needs, and update their counters.

        Return ``by_version``, in which the versions that cannot get a series are merged under
        ``_OTHER_VERSIONS``.
        """
        is_own_consumer = reporter.is_own and reporter.kind != "provider"
        totals: dict[str, Counts] = {}
        for version, counts in by_version.items():
            series: Series | None
            if version == NO_VERSION:
                series = service.total
            else:
                series = self._ensure_version(service, version, reporter.identity, slot_number)
            if series is None:
                totals.setdefault(_OTHER_VERSIONS, Counts()).add(counts)
                continue

            totals[version] = counts
            if is_own_consumer:
                series.counter(reporter.kind).add_counts(counts, reporter.kind)
        return totals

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
            open_slot = self._open[max(floor(at_s / SLOT_S), self._first_open)]
            open_slot.services.setdefault(name, ServiceSlot(at_s)).is_partial = True

    def _ensure_service(
        self, name: ServiceName, identity: str, slot_number: int
    ) -> StoredService | None:
        """Find or create a service, and mark it as active. Return None if there is no room."""
        service = self.services.get(name)
        if service is None:
            if not self._take_series(identity):
                return None
            service = self.services[name] = StoredService(Series(identity, slot_number))
        service.total.last = max(service.total.last, slot_number)
        return service

    def _ensure_version(
        self, service: StoredService, version: str, account: str, slot_number: int
    ) -> Series | None:
        """Find or create a version's series, and mark it as active. Return None without room."""
        versions = service.versions
        if version not in versions:
            if len(versions) >= VERSIONS_MAX:
                oldest = min(versions, key=lambda name: versions[name].last)
                is_idle = versions[oldest].last < self.end - WINDOW_SLOTS
                if not is_idle:
                    return None
                account = versions.pop(oldest).account  # The new series takes over its quota.
            elif not self._take_series(account):
                return None
            versions[version] = Series(account, slot_number)

        series = versions[version]
        series.last = max(series.last, slot_number)
        return series

    def _take_series(self, identity: str) -> bool:
        has_room = self._series_quota.take(identity)
        if not has_room:
            self.dropped_at = max(self.dropped_at, self.end)
        return has_room

    def has_slot_to_close(self, complete_s: float) -> bool:
        """Return True if the oldest slot that cannot be read yet has ended by ``complete_s``."""
        return complete_s >= (self.end + 1) * SLOT_S

    def close_until(self, complete_s: float) -> Steps[None]:
        """Close the slots that end by ``complete_s``, and remove the data that has expired."""
        end = max(self._first_open, floor(complete_s / SLOT_S))
        self._first_open = end
        for number in sorted(pending for pending in self._open if pending < end):
            for name, slot in self._open.pop(number).services.items():
                if (service := self.services.get(name)) is not None:
                    _close(service, number, slot)
                yield

        previous_end = self.end
        self.end = end
        errors_by_service: dict[ServiceName, ProviderOnlyErrors] = {}
        for name in list(self.services):
            if (service := self.services.get(name)) is not None:
                count_provider_only(service.recent, service.versions, previous_end, end)
                self._expire(name, service)
                errors = provider_only_errors(service.recent.values())
                if errors is not None:
                    errors_by_service[name] = errors
            yield
        self.provider_only_errors = errors_by_service

    def _has_expired(self, series: Series) -> bool:
        """Return True after an idle hour, or after an idle window if the account lacks room."""
        quota = self._series_quota
        is_crowded = quota.room(series.account) < _CROWDED_BELOW * quota.held(series.account)
        return series.last < self.end - (WINDOW_SLOTS if is_crowded else SLOTS)

    def _expire(self, name: ServiceName, service: StoredService) -> None:
        for number in [closed for closed in service.recent if closed < self.end - WINDOW_SLOTS]:
            if service.recent.pop(number).called:
                service.last_expired_called = number

        for version, series in list(service.versions.items()):
            if self._has_expired(series):
                del service.versions[version]
                self._series_quota.add(series.account, -1)
        if not service.versions and self._has_expired(service.total):
            del self.services[name]
            self._series_quota.add(service.total.account, -1)

    def window(self, name: ServiceName) -> Window | None:
        """Return the slots behind a service's current figures, or None if there is no traffic."""
        service = self.services.get(name)
        if service is None:
            return None

        slots = self._window_slots(service)
        if not any(slot.called or slot.served for slot in slots):
            return None

        # Traffic that has just begun is not averaged over the time before it began.
        start = self.end - WINDOW_SLOTS
        had_earlier_traffic = any(service.total.rates(start - SPARKLINE_SLOTS, start))
        began_s = start * SLOT_S if had_earlier_traffic else slots[0].began_s
        seconds = max(self.end * SLOT_S - began_s, 1.0)
        return Window(slots, seconds, self._edges(service))

    def _window_slots(self, service: StoredService) -> list[ServiceSlot]:
        start = self.end - WINDOW_SLOTS
        return [slot for number, slot in service.recent.items() if start <= number < self.end]

    def _edges(self, service: StoredService) -> list[ServiceSlot]:
        """Return the slots for ``Window.edges``."""
        start = self.end - WINDOW_SLOTS
        numbers = list[int]()
        if service.last_expired_called == start - 1:
            numbers.append(start)
        if service.last_called >= self.end:
            numbers.append(self.end - 1)
        return [service.recent[number] for number in numbers if number in service.recent]

    def outline(self, name: ServiceName) -> Outline | None:
        """Return the outline of a service's window, or None if there is no traffic."""
        service = self.services.get(name)
        if service is None:
            return None

        if service.outline_end != self.end:
            service.outline = _outline_of(self._window_slots(service))
            service.outline_end = self.end
        return service.outline

    def troubled_summary(self, name: ServiceName) -> TrafficSummary | None:
        """Return a service's current figures only if they can show a fault (``has_trouble``)."""
        outline = self.outline(name)
        return self.summary(name) if outline and outline.has_trouble else None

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
        return TrafficSummary(
            **msgspec.structs.asdict(total.figures(window.seconds)),
            sparkline=service.total.rates(self.end - SPARKLINE_SLOTS, self.end),
            is_partial=any(slot.is_partial for slot in window.slots),
        )

    def own_counts(self) -> Iterator[tuple[ServiceName, str, TrafficSource, Sums]]:
        """Yield the counters for the metrics by service, version and kind of reporter."""
        for name, service in list(self.services.items()):
            for version, series in [(NO_VERSION, service.total), *service.versions.items()]:
                for reporter_kind, sums in list(series.counters.items()):
                    yield name, version, reporter_kind, sums


def _outline_of(slots: list[ServiceSlot]) -> Outline | None:
    called = [sums for slot in slots for sums in slot.called.values()]
    served = [sums for slot in slots for sums in slot.served.values()]
    if not (called or served):
        return None
    has_trouble = any(sums.errors or sums.client_errors or sums.overdue for sums in called + served)
    return Outline(has_trouble, has_providers=bool(served))


def _close(service: StoredService, number: int, slot: ServiceSlot) -> None:
    """Append a slot to the series."""
    merged = merged_by_version([slot])
    for version, total in merged.items():
        if (series := service.versions.get(version)) is not None:
            series.append(number, total)
    service.total.append(number, total_of(merged.values()))
    service.recent[number] = slot
