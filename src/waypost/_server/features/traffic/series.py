"""The last hour of a service's or a version's traffic, with one point for each slot."""

from array import array
from collections.abc import Sequence
from math import isnan, nan
from typing import Final

from waypost._base.protocol.native.diagnostics import TrafficSeries
from waypost._base.protocol.reports.traffic import TrafficSource
from waypost._server.features.traffic.slots import SLOT_S
from waypost._server.features.traffic.sums import Sums, rounded

SLOTS: Final = 360  # The length of the series, which is one hour.

# The numbers in a point of a series: the requests, the errors, the p50 and the p99.
_FIELDS: Final = 4

# The point of a slot without traffic. NaN stands for an unknown value.
_NO_POINT: Final = array("f", [0.0, nan, nan, nan])


class Series:
    """The attempts, errors, p50 and p99 of each slot.

    A node has thousands of series, so the points are packed into one array of floats.
    """

    __slots__ = ("_end", "_points", "account", "counters", "last")

    def __init__(self, account: str, slot: int) -> None:
        self.account = account  # The identity whose quota of series includes this one.
        self.last = slot  # The latest slot with a report, which may still be open.

        # For the metrics, the attempts that this node's own clients have reported, by kind.
        self.counters: dict[TrafficSource, Sums] = {}

        # The points of consecutive slots, oldest first, with `_FIELDS` numbers each.
        self._points = array("f")
        self._end = 0  # The slot that follows the last one in `_points`.

    def counter(self, reporter_kind: TrafficSource) -> Sums:
        """Return an entry of ``counters``, and create it if it is missing."""
        if reporter_kind not in self.counters:
            self.counters[reporter_kind] = Sums(is_counter=True)
        return self.counters[reporter_kind]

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
