"""The sums of the traffic in one *slot*, which is a period of ten seconds.

Both ends of a call may report it. The sums of the consumers' side and those of the providers are
kept apart, and ``merged_by_version`` combines them so that each call counts once.

A report's period may overlap several slots. Each slot then gets a *share* of its counts, which is a
fraction between 0 and 1.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeVar

from waypost._protocol.reports.traffic import Counts, InstanceCounts, TrafficSource
from waypost._server.features.traffic.merging import merge, unaccounted_share_of
from waypost._server.features.traffic.sums import Sums, total_of
from waypost._server.tenants import SharedLimit
from waypost.model import InstanceId, ServiceName

CONSUMERS_MAX: Final = 1_000
"""The maximum number of consumers of a service per slot, which keeps a response small."""
WINDOW_SLOTS: Final = 3
"""The number of slots behind the current figures, which is enough for a steady p99."""
_K = TypeVar("_K")


class Reporter(NamedTuple):
    """The origin of a report."""

    identity: str
    consumer: str
    is_own: bool
    """Whether the client is connected to this node."""
    source: TrafficSource = "python"
    machine: str = ""
    """The address from which the client has connected, or "" if it is unknown."""


class ServiceSlot:
    """The attempts on one service during one slot."""

    __slots__ = ("began_s", "called", "called_by_instance", "consumers", "is_partial",
                 "own_served", "served", "served_by_instance")  # fmt: skip

    def __init__(self, began_s: float) -> None:
        self.began_s = began_s
        """The earliest time in the slot that a report covers."""
        self.called: dict[str, Sums] = {}
        """The sums of the consumers' side by version."""
        self.served: dict[str, Sums] = {}
        """The providers' sums by version."""
        self.served_by_instance: dict[tuple[InstanceId, str], Sums] = {}
        """The providers' sums by instance and version."""
        self.own_served: dict[str, float] = {}
        """The number of each version's attempts in ``served`` from this node's own clients."""
        self.called_by_instance: dict[tuple[InstanceId, str], Sums] = {}
        """The consumers' sums by instance and version, of the reports that begin in this slot.

        The id is "" for instances that are not registered.
        """
        self.consumers: dict[tuple[str, str], Sums] = {}
        """The sums by consumer and identity."""
        self.is_partial = False
        """Whether some attempts are missing from the sums."""


class Window(NamedTuple):
    """The latest closed slots of a service, and the time that they cover."""

    slots: list[ServiceSlot]
    seconds: float
    inner: Sequence[list[ServiceSlot]] = ()
    """The window without those of its end slots that the calls of consumers reach beyond."""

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
        self._version_rows = SharedLimit(rows_max)
        """The limit on the sums by version."""
        self._detail_rows = SharedLimit(rows_max)
        """The limit on the sums by instance and by consumer."""

    def add_called(
        self, slot: ServiceSlot, reporter: Reporter, by_version: dict[str, Counts], share: float
    ) -> None:
        """Add a share of a consumer's counts to a service's sums by version and by consumer."""
        identity = reporter.identity
        key = (reporter.consumer, reporter.identity)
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
                    row.add_counts(counts, reporter.source, share)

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
        source = reporter.source
        instances = slot.served_by_instance if source == "provider" else slot.called_by_instance
        for row in rows:
            key = row.id, row.version
            sums = instances.get(key) or _create(self._detail_rows, instances, key, identity)
            if sums is None:
                slot.is_partial = True
            else:
                sums.add_counts(row.counts, source, share)


def _create(rows: SharedLimit, table: dict[_K, Sums], key: _K, identity: str) -> Sums | None:
    """Add a row to a table, or return None if the identity already has its share of ``rows``."""
    return table.setdefault(key, Sums()) if rows.take(identity) else None


def total_by_version(tables: Iterable[dict[str, Sums]]) -> dict[str, Sums]:
    """Add up the sums of each version over the tables of several slots."""
    parts = defaultdict[str, list[Sums]](list)
    for table in tables:
        for version, sums in table.items():
            parts[version].append(sums)
    return {version: total_of(sums_of_slots) for version, sums_of_slots in parts.items()}


def merged_by_version(slots: list[ServiceSlot]) -> dict[str, Sums]:
    """Return the attempts that either side has reported in some slots, each counted once."""
    called = total_by_version(slot.called for slot in slots)
    served = total_by_version(slot.served for slot in slots)
    return {version: merge(called.get(version), served.get(version)) for version in called | served}
