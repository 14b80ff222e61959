"""The sums of the traffic in one slot, whose number is its start time divided by ``SLOT_S``.

A report's period may overlap several slots. Each slot then gets a share of its counts, between 0
and 1. The two sides are kept apart until ``window`` combines them.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficSource
from waypost._server.features.traffic.sums import Sums
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

# The resolution of the series. A slot usually covers two reports of each consumer.
SLOT_S: Final = 10

# The maximum number of consumers of a service per slot, which keeps a response small.
CONSUMERS_MAX: Final = 1_000

# The number of slots behind the current figures, which is enough for a steady p99.
WINDOW_SLOTS: Final = 3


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
