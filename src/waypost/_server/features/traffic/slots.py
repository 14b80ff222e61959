"""The sums of the traffic in one slot, and the series that closed slots leave behind.

A report's period may overlap several slots. Each slot then gets a share of its counts, between 0
and 1. The two sides are kept apart until ``merged_by_version`` combines them.

The providers' excess is computed for a whole window, because the two sides never divide a call
among the slots in quite the same way. It has two uses. ``unreported_errors`` lets the node notice a
failing service whose callers do not report. ``count_excess`` feeds the node's metrics, in which
each call must count only once.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import isnan, nan
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.native.diagnostics import TrafficSeries
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficSource
from waypost._server.features.traffic.sums import (
    Sums,
    excess,
    merge,
    rounded,
    total_of,
    unaccounted_share_of,
)
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

# The resolution of the series. A slot usually covers two reports of each consumer.
SLOT_S: Final = 10

SLOTS: Final = 360  # The length of the series, which is one hour.

# The numbers in a point of a series: the requests, the errors, the p50 and the p99.
_FIELDS: Final = 4

# The point of a slot without traffic. NaN stands for an unknown value.
_NO_POINT: Final = array("f", [0.0, nan, nan, nan])

# The maximum number of consumers of a service per slot, which keeps a response small.
CONSUMERS_MAX: Final = 1_000

# The number of slots behind the current figures, which is enough for a steady p99.
WINDOW_SLOTS: Final = 3


class Series:
    """The attempts, errors, p50 and p99 of each slot.

    A node has thousands of series, so the points are packed into one array of floats.
    """

    __slots__ = ("_end", "_points", "account", "last", "local_counters")

    def __init__(self, account: str, slot: int) -> None:
        self.account = account  # The identity whose quota of series includes this one.
        self.last = slot  # The latest slot with a report, which may still be open.

        # Running totals of the attempts that this node's own clients have reported, by kind.
        self.local_counters: dict[TrafficSource, Sums] = {}

        # The points of consecutive slots, oldest first, with `_FIELDS` numbers each.
        self._points = array("f")
        self._end = 0  # The slot that follows the last one in `_points`.

    def counter(self, reporter_kind: TrafficSource) -> Sums:
        """Return an entry of ``local_counters``, and create it if it is missing."""
        if reporter_kind not in self.local_counters:
            self.local_counters[reporter_kind] = Sums(is_counter=True)
        return self.local_counters[reporter_kind]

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
        series = TrafficSeries(rate=self.rates(start, end), error_rate=[], p50_ms=[], p99_ms=[])
        for slot in range(start, end):
            requests, errors, p50_ms, p99_ms = self._point(slot)
            has_error_rate = requests and not isnan(errors)
            series.error_rate.append(rounded(errors / requests) if has_error_rate else None)
            series.p50_ms.append(None if isnan(p50_ms) else rounded(p50_ms))
            series.p99_ms.append(None if isnan(p99_ms) else rounded(p99_ms))
        return series

    def rates(self, start: int, end: int) -> list[float | None]:
        """Return the attempts per second in the same slots as ``read``, or None for no attempts."""
        first = self._end - len(self._points) // _FIELDS
        rates: list[float | None] = [None] * (end - start)
        for slot in range(max(start, first), min(end, self._end)):
            if requests := self._points[(slot - first) * _FIELDS]:
                rates[slot - start] = rounded(requests / SLOT_S)
        return rates

    def _point(self, slot: int) -> Sequence[float]:
        """Return a slot's numbers, or ``_NO_POINT`` if the slot is outside the stored range."""
        at = len(self._points) - (self._end - slot) * _FIELDS
        if at < 0 or slot >= self._end:
            return _NO_POINT
        return self._points[at : at + _FIELDS]


class TrafficClock:
    """A clock in seconds that starts at the Unix time, but never jumps.

    Starting from the wall clock makes the time slots of all nodes begin at the same moments.
    """

    def __init__(self, monotonic_ns: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._wall_ms = wall_ms
        self._offset_s = wall_ms() / 1000 - monotonic_ns() / 1e9

    def now_s(self) -> float:
        return self._monotonic_ns() / 1e9 + self._offset_s

    def unix_ms(self, at_s: float) -> int:
        """Convert a time of this clock to Unix time, even if the wall clock has been set since."""
        clock_change_s = round(self._wall_ms() / 1000 - self.now_s())
        return round((at_s + clock_change_s) * 1000)


class Reporter(NamedTuple):
    identity: str
    consumer: str
    is_own: bool  # Whether the client is connected to this node.
    kind: TrafficSource = "python"
    machine: str = ""  # The address from which the client has connected, or "" if it is unknown.


class ServiceSlot(msgspec.Struct, eq=False):
    began_s: float  # The earliest time in the slot that a report covers.
    called: dict[str, Sums] = {}  # The consumers' sums by version.
    served: dict[str, Sums] = {}  # The providers' sums by version.
    # The providers' sums by instance and version.
    served_by_instance: dict[tuple[InstanceId, str], Sums] = {}
    # The number of each version's attempts in `served` from this node's own clients.
    own_served: dict[str, float] = {}
    # The consumers' sums by instance and version, of the reports that begin in this slot. The
    # id is "" for instances that are not registered.
    called_by_instance: dict[tuple[InstanceId, str], Sums] = {}
    consumers: dict[tuple[str, str], Sums] = {}  # The sums by consumer and identity.
    is_partial: bool = False  # Whether some attempts are missing from the sums.


class Window(NamedTuple):
    """The latest closed slots of a service, and the time that they cover."""

    slots: list[ServiceSlot]
    seconds: float

    # Copies of `slots` without the first slot, the last slot or both. An end is left out only if
    # consumers have also reported calls just outside it. See `versions`.
    inner: Sequence[list[ServiceSlot]] = ()

    def versions(self) -> dict[str, Sums]:
        """Return the attempts of both sides by version.

        The two sides report different periods. If the rate changes near an end of the window, one
        side therefore has calls inside it that the other has outside. Requests count as
        unaccounted only as far as they remain so without either end.
        """
        merged = merged_by_version(self.slots)
        for version, sums in merged.items():
            for slots in self.inner if sums.unaccounted else ():
                share = _unaccounted_share(slots, version)
                sums.unaccounted = min(sums.unaccounted, share * sums.provider_requests)
        return merged


def _unaccounted_share(slots: list[ServiceSlot], version: str) -> float:
    called = total_of(slot.called[version] for slot in slots if version in slot.called)
    served = total_of(slot.served[version] for slot in slots if version in slot.served)
    return unaccounted_share_of(called, served)


class OpenSlot:
    """A slot that still accepts reports, with the sums of all services.

    The number of sums is limited, and the reporters' identities share each limit. If a sum cannot
    be created, its counts are dropped and the service's slot is marked as partial.
    """

    def __init__(self, rows_max: int) -> None:
        self.services: dict[ServiceName, ServiceSlot] = {}
        self._version_rows = SharedLimit(rows_max)  # The limit on the sums by version.

        # The limit on the sums by instance and by consumer.
        self._detail_rows = SharedLimit(rows_max)

    def add_called(
        self, slot: ServiceSlot, reporter: Reporter, by_version: dict[str, Counts], share: float
    ) -> None:
        """Add a share of a consumer's counts to a service's sums by version and by consumer."""
        identity = reporter.identity
        key = (reporter.consumer, identity)
        called = slot.called
        consumer = slot.consumers.get(key)
        if consumer is None and len(slot.consumers) < CONSUMERS_MAX:
            consumer = _create(self._detail_rows, slot.consumers, key, identity)

        for version, counts in by_version.items():
            sums = called.get(version) or _create(self._version_rows, called, version, identity)
            for row in (sums, consumer):
                if row is None:
                    slot.is_partial = True
                else:
                    row.add_counts(counts, reporter.kind, share)

    def add_served(
        self, slot: ServiceSlot, reporter: Reporter, by_version: dict[str, Counts], share: float
    ) -> None:
        """Add a share of a provider's counts to a service's sums by version."""
        identity = reporter.identity
        served = slot.served
        for version, counts in by_version.items():
            sums = served.get(version) or _create(self._version_rows, served, version, identity)
            if sums is None:
                slot.is_partial = True
                continue

            sums.add_counts(counts, "provider", share)
            if reporter.is_own:
                own = (counts.requests + counts.overdue) * share
                slot.own_served[version] = slot.own_served.get(version, 0) + own

    def add_instances(
        self, slot: ServiceSlot, reporter: Reporter, rows: list[InstanceCounts], share: float
    ) -> None:
        """Add a share of a report's rows to a service's sums by instance."""
        identity = reporter.identity
        reporter_kind = reporter.kind
        instances = (
            slot.served_by_instance if reporter_kind == "provider" else slot.called_by_instance
        )
        for row in rows:
            key = row.id, row.version
            sums = instances.get(key) or _create(self._detail_rows, instances, key, identity)
            if sums is None:
                slot.is_partial = True
            else:
                sums.add_counts(row.counts, reporter_kind, share)


def _create[K](rows: SharedLimit, table: dict[K, Sums], key: K, identity: str) -> Sums | None:
    """Add a row to a table, or return None if the identity already has its share of ``rows``."""
    return table.setdefault(key, Sums()) if rows.take(identity) else None


def _total_by_version(tables: Iterable[dict[str, Sums]]) -> dict[str, Sums]:
    """Add up the sums of each version over the tables of several slots."""
    parts = defaultdict[str, list[Sums]](list)
    for table in tables:
        for version, sums in table.items():
            parts[version].append(sums)
    return {version: total_of(sums_of_slots) for version, sums_of_slots in parts.items()}


def merged_by_version(slots: list[ServiceSlot]) -> dict[str, Sums]:
    """Return the attempts that either side has reported in some slots, each counted once."""
    called = _total_by_version(slot.called for slot in slots)
    served = _total_by_version(slot.served for slot in slots)
    return {version: merge(called.get(version), served.get(version)) for version in called | served}


class Unreported(NamedTuple):
    """The errors of a service that only its providers report."""

    errors: float
    served: float  # All requests of the providers, whether or not a consumer accounts for them.


def unreported_errors(slots: Collection[ServiceSlot]) -> Unreported | None:
    """Return the errors in a window's excess, or None if the providers report no errors."""
    if not any(sums.errors for slot in slots for sums in slot.served.values()):
        return None

    called = _total_by_version(slot.called for slot in slots)
    served = _total_by_version(slot.served for slot in slots)
    total = total_of(
        excess(called.get(version) or Sums(), sums) for version, sums in served.items()
    )
    return Unreported(total.errors, total.provider_requests)


def count_excess(
    recent: Mapping[int, ServiceSlot], versions: Mapping[str, Series], start: int, end: int
) -> None:
    """Add the excess of some windows to the counters of a service's versions.

    ``recent`` has the service's closed slots by number. The windows are those whose last slot has a
    number from ``start`` up to, but excluding, ``end``.
    """
    if not any(slot.own_served for slot in recent.values()):
        return

    first_empty_window = max(recent) + WINDOW_SLOTS
    for last in range(start, min(end, first_empty_window)):
        numbers = range(last - WINDOW_SLOTS + 1, last + 1)
        slots = [slot for number, slot in recent.items() if number in numbers]
        _count_window_excess(versions, slots)


def _count_window_excess(versions: Mapping[str, Series], slots: list[ServiceSlot]) -> None:
    """Add this node's part of one window's excess to the counters of each version.

    The nodes divide the excess in proportion to the attempts that their own providers reported.
    """
    called = _total_by_version(slot.called for slot in slots)
    served_by_version = _total_by_version(slot.served for slot in slots)
    for version, served in served_by_version.items():
        own = sum(slot.own_served.get(version, 0) for slot in slots)
        series = versions.get(version)
        if own and series is not None:
            # Every slot is part of ``WINDOW_SLOTS`` windows, so each window adds only a part.
            share = own / (served.requests + served.overdue) / WINDOW_SLOTS
            unaccounted = excess(called.get(version) or Sums(), served)
            series.counter("provider").add(unaccounted, share)
