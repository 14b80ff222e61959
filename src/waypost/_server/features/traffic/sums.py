"""Sums of reported attempts, which can be split between time slots and scaled."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from operator import add
from typing import Final

from waypost._protocol.diagnostics import TrafficFigures
from waypost._protocol.traffic import BUCKETS, Counts, upper_bound_s

_EMPTY: Final = array("f", [0.0] * BUCKETS)


class Sums:
    """The equivalent of ``Counts`` with fractional numbers, and a fixed size of 450 bytes."""

    __slots__ = ("errors", "latency", "overdue", "requests")

    def __init__(self) -> None:
        self.requests = self.errors = self.overdue = 0.0
        self.latency = _EMPTY[:]

    def add_counts(self, counts: Counts, share: float, latency_share: float) -> None:
        """Add a share of a report's attempts, and a share of its histogram."""
        self.requests += counts.requests * share
        self.errors += counts.errors * share
        self.overdue += counts.overdue * share
        latency = self.latency
        for bucket, count in counts.latency.items():
            latency[bucket] += count * latency_share

    def scaled(self, factor: float, latency_factor: float) -> "Sums":
        """Return a copy in which the counts and the histogram are multiplied by the factors."""
        copy = Sums()
        copy.requests, copy.errors = self.requests * factor, self.errors * factor
        copy.overdue = self.overdue * latency_factor
        copy.latency = array("f", [count * latency_factor for count in self.latency])
        return copy

    def quantile_bucket(self, quantile: float) -> float | None:
        """Return a quantile of the latency as a fractional bucket, or None if there is no data."""
        below = list(accumulate(self.latency))
        if not below[-1]:
            return None
        rank = quantile * below[-1]
        bucket = bisect_left(below, rank)
        return bucket - (below[bucket] - rank) / self.latency[bucket]

    def quantile_ms(self, quantile: float) -> float | None:
        """Return a quantile of the latency, or None if there is no data."""
        bucket = self.quantile_bucket(quantile)
        return None if bucket is None else rounded(upper_bound_s(bucket) * 1000)

    def figures(self, seconds: float) -> TrafficFigures:
        """Return the figures for a period of the given length."""
        return TrafficFigures(
            rounded(self.requests / seconds),
            rounded(self.errors / (self.requests or 1)),
            self.quantile_ms(0.5),
            self.quantile_ms(0.99),
            round(self.requests),
            round(self.errors),
            round(self.overdue),
        )


def total_of(parts: Iterable[Sums]) -> Sums:
    """Add up sums. The result may be one of the parts, so it must not be changed."""
    first, *others = list(parts) or [Sums()]
    if not others:
        return first
    total = Sums()
    total.requests, total.errors, total.overdue = first.requests, first.errors, first.overdue
    latency = first.latency.tolist()
    for part in others:
        total.requests += part.requests
        total.errors += part.errors
        total.overdue += part.overdue
        latency = list(map(add, latency, part.latency))
    total.latency = array("f", latency)
    return total


def rounded(value: float) -> float:
    """Round to four significant digits, which keeps responses short."""
    return float(f"{value:.4g}")
