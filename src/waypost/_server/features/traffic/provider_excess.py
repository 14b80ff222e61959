"""Find the traffic that only the providers of a service report.

Both the consumer and the provider may report a call. The providers' *excess* is the part of their
traffic that no consumer has reported. It is computed for a *window* of several slots of time,
because the two sides never divide a call among the slots in quite the same way.

The excess has two uses. ``unreported_errors`` lets the node notice a failing service whose callers
do not report. ``count_excess`` feeds the node's metrics, in which each call must count only once.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from waypost._server.features.traffic.merging import excess
from waypost._server.features.traffic.series import Series
from waypost._server.features.traffic.slots import WINDOW_SLOTS, ServiceSlot, total_by_version
from waypost._server.features.traffic.sums import Sums, total_of


class Unreported(NamedTuple):
    """The errors of a service that only its providers report."""

    errors: float
    served: float
    """All requests of the providers, whether or not a consumer accounts for them."""


def unreported_errors(slots: Collection[ServiceSlot]) -> Unreported | None:
    """Return the errors in a window's excess, or None if the providers report no errors."""
    if not any(sums.errors for slot in slots for sums in slot.served.values()):
        return None

    called = total_by_version(slot.called for slot in slots)
    served = total_by_version(slot.served for slot in slots)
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
    called = total_by_version(slot.called for slot in slots)
    served_by_version = total_by_version(slot.served for slot in slots)
    for version, served in served_by_version.items():
        own = sum(slot.own_served.get(version, 0) for slot in slots)
        series = versions.get(version)
        if own and series is not None:
            # Every slot is part of ``WINDOW_SLOTS`` windows, so each window adds only a part.
            share = own / (served.requests + served.overdue) / WINDOW_SLOTS
            unaccounted = excess(called.get(version) or Sums(), served)
            series.counter("provider").add(unaccounted, share)
