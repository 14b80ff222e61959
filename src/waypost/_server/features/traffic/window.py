"""Compare the consumers' and the providers' sums over the slots of a window.

The two sides never divide a call among the slots in quite the same way, so a single slot would show
differences that are not real. The comparison has three results:

- ``Window.versions`` has the current figures, in which each call counts once.
- ``provider_only_errors`` lets the node notice a failing service whose callers do not report.
- ``count_provider_only`` adds the calls that no consumer has reported to the node's metrics.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from waypost._server.features.traffic.merging import merge, provider_only, unaccounted_share_of
from waypost._server.features.traffic.series import Series
from waypost._server.features.traffic.slots import WINDOW_SLOTS, ServiceSlot
from waypost._server.features.traffic.sums import Sums, total_of


class Window(NamedTuple):
    """The latest closed slots of a service, and the time that they cover."""

    slots: list[ServiceSlot]
    seconds: float

    # The first and the last slot, each only if consumers have reported calls just outside it.
    edges: Sequence[ServiceSlot] = ()

    def versions(self) -> dict[str, Sums]:
        """Return the attempts of both sides by version.

        The two sides report different periods. If the rate changes near an edge of the window, one
        side therefore has calls inside it that the other has outside. Requests count as
        unaccounted only as far as they remain so without the edges.
        """
        merged = merged_by_version(self.slots)
        for version, sums in merged.items():
            if not sums.unaccounted:
                continue
            for slots in self._without_edges():
                share = _unaccounted_share(slots, version)
                sums.unaccounted = min(sums.unaccounted, share * sums.provider_requests)
        return merged

    def _without_edges(self) -> Iterator[list[ServiceSlot]]:
        """Yield the slots without each edge, and then without both."""
        for edge in self.edges:
            yield [slot for slot in self.slots if slot is not edge]

        # The rate may have changed near both edges. A quiet middle shows nothing, however.
        middle = [slot for slot in self.slots if slot not in self.edges]
        if len(self.edges) > 1 and any(slot.served for slot in middle):
            yield middle


def _unaccounted_share(slots: list[ServiceSlot], version: str) -> float:
    called = total_of(slot.called[version] for slot in slots if version in slot.called)
    served = total_of(slot.served[version] for slot in slots if version in slot.served)
    return unaccounted_share_of(called, served)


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


class ProviderOnlyErrors(NamedTuple):
    """The errors of a service that only its providers report."""

    errors: float
    served: float  # All requests of the providers, whether or not a consumer accounts for them.


def provider_only_errors(slots: Collection[ServiceSlot]) -> ProviderOnlyErrors | None:
    """Return the errors in a window that no consumer reports, or None if no provider has any."""
    if not any(sums.errors for slot in slots for sums in slot.served.values()):
        return None

    called = _total_by_version(slot.called for slot in slots)
    served = _total_by_version(slot.served for slot in slots)
    total = total_of(
        provider_only(called.get(version) or Sums(), sums) for version, sums in served.items()
    )
    return ProviderOnlyErrors(total.errors, total.provider_requests)


def count_provider_only(
    recent: Mapping[int, ServiceSlot], versions: Mapping[str, Series], start: int, end: int
) -> None:
    """Add what only the providers report in some windows to the counters of their versions.

    ``recent`` has the service's closed slots by number. The windows are those whose last slot has a
    number from ``start`` up to, but excluding, ``end``.
    """
    if not any(slot.own_served for slot in recent.values()):
        return

    first_empty_window = max(recent) + WINDOW_SLOTS
    for last in range(start, min(end, first_empty_window)):
        numbers = range(last - WINDOW_SLOTS + 1, last + 1)
        slots = [slot for number, slot in recent.items() if number in numbers]
        _count_window(versions, slots)


def _count_window(versions: Mapping[str, Series], slots: list[ServiceSlot]) -> None:
    """Add this node's part of what only the providers report in one window to the counters.

    The nodes divide these counts in proportion to the attempts that their own providers reported.
    """
    called = _total_by_version(slot.called for slot in slots)
    served_by_version = _total_by_version(slot.served for slot in slots)
    for version, served in served_by_version.items():
        own = sum(slot.own_served.get(version, 0) for slot in slots)
        series = versions.get(version)
        if own and series is not None:
            # Every slot is part of ``WINDOW_SLOTS`` windows, so each window adds only a part.
            share = own / (served.requests + served.overdue) / WINDOW_SLOTS
            added = provider_only(called.get(version) or Sums(), served)
            series.counter("provider").add(added, share)
