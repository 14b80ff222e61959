"""Sums of reported attempts, which can be added, scaled and turned into figures."""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from itertools import accumulate
from operator import add
from typing import Final, get_args

from waypost._base.protocol.native.diagnostics import TrafficFigures
from waypost._base.protocol.reports.failures import level_of
from waypost._base.protocol.reports.statuses import (
    CANCELED,
    CONNECT,
    FAILURES,
    NO_INSTANCE,
    UNKNOWN,
)
from waypost._base.protocol.reports.traffic import (
    BUCKETS,
    OVERDUE_S,
    Counts,
    TrafficSource,
    upper_bound_s,
)

# A sum is full at this many distinct statuses, and further failures count as "unknown". A client
# error gets a new entry only while the sum is less than half full, so that room remains for
# failures. Otherwise, it is counted without its status.
STATUSES_MAX: Final = 10

# The statuses that count as errors. All others are client errors.
_FAILURES: Final = FAILURES | {NO_INSTANCE}

# These statuses get an entry even in a full sum, because other figures depend on them.
_ALWAYS_LISTED: Final = (CANCELED, CONNECT, NO_INSTANCE)
# One bit for each kind of reporter, so that a set of kinds fits in an integer.
_BITS: Final[dict[TrafficSource, int]] = {
    reporter_kind: 1 << at for at, reporter_kind in enumerate(get_args(TrafficSource))
}
# An empty histogram with single ("f") and with double ("d") precision, for copying.
_EMPTY: Final = {code: array(code, [0.0] * BUCKETS) for code in "fd"}


class Sums:
    """The equivalent of ``Counts`` with fractional numbers. It takes 0.6 to 1.3 KB."""

    __slots__ = (
        "client_errors",
        "errors",
        "latency",
        "overdue",
        "provider_requests",
        "redirects",
        "reporter_bits",
        "requests",
        "statuses",
        "unaccounted",
    )  # fmt: skip

    def __init__(self, *, is_counter: bool = False) -> None:
        """Start at zero. A counter grows forever, so its histogram needs double precision."""
        self.requests = 0.0
        self.errors = 0.0
        self.client_errors = 0.0
        # The attempts that have waited `OVERDUE_S`. They count as requests only when they end.
        self.overdue = 0.0
        self.redirects = 0.0

        # The number of requests that providers have reported. `merge` sets it.
        self.provider_requests = 0.0

        self.unaccounted = 0.0  # The number of `provider_requests` that no consumer has reported.
        self.latency = _EMPTY["d" if is_counter else "f"][:]
        self.statuses: dict[str, float] = {}
        # The kinds of reporters behind the sums, as a combination of `_BITS`.
        self.reporter_bits = 0

    def add_counts(self, counts: Counts, reporter_kind: TrafficSource, share: float = 1) -> None:
        """Add a share of a report's attempts."""
        self.requests += counts.requests * share
        self.overdue += counts.overdue * share
        self.reporter_bits |= _BITS[reporter_kind]

        latency = self.latency
        for bucket, count in counts.latency.items():
            latency[bucket] += count * share

        if counts.redirects:
            self.redirects += counts.redirects * share
        if counts.errors or counts.client_errors:
            self.errors += counts.errors * share
            self.client_errors += counts.client_errors * share
            self.add_statuses(counts.statuses, share)

    def add(self, other: Sums, factor: float = 1) -> None:
        """Add a multiple of other sums."""
        self.add_counters(other, factor)
        for bucket, count in enumerate(other.latency):
            if count:
                self.latency[bucket] += count * factor

    def add_counters(self, other: Sums, factor: float) -> None:
        """Add a multiple of other sums, without their histogram."""
        self.requests += other.requests * factor
        self.errors += other.errors * factor
        self.client_errors += other.client_errors * factor
        self.overdue += other.overdue * factor
        self.redirects += other.redirects * factor
        self.provider_requests += other.provider_requests * factor
        self.unaccounted += other.unaccounted * factor
        self.reporter_bits |= other.reporter_bits
        self.add_statuses(other.statuses, factor)

    def add_statuses(self, added: Mapping[str, float], factor: float) -> None:
        """Add a multiple of some statuses, as far as there is room for them."""
        statuses = self.statuses
        for status, count in added.items():
            is_failure = status in _FAILURES
            has_room = len(statuses) < (STATUSES_MAX if is_failure else STATUSES_MAX // 2)
            if has_room or status in statuses or status in _ALWAYS_LISTED:
                statuses[status] = statuses.get(status, 0) + count * factor
            elif is_failure:
                statuses[UNKNOWN] = statuses.get(UNKNOWN, 0) + count * factor

    def scaled(self, factor: float) -> Sums:
        """Return a copy in which the counts and the histogram are multiplied by a factor."""
        copy = Sums()
        copy.add_counters(self, factor)
        copy.latency = array("f", [count * factor for count in self.latency])
        return copy

    def latency_only(self, share: float) -> Sums:
        """Return sums with the same reporters and a share of the histogram, but without counts."""
        copy = Sums()
        copy.reporter_bits = self.reporter_bits
        copy.latency = array("f", [count * share for count in self.latency])
        return copy

    def has_reporter(self, reporter_kind: TrafficSource) -> bool:
        return bool(self.reporter_bits & _BITS[reporter_kind])

    @property
    def reporter_kinds(self) -> list[TrafficSource]:
        return [reporter_kind for reporter_kind, bit in _BITS.items() if self.reporter_bits & bit]

    @property
    def hides_calls(self) -> bool:
        """Whether the attempts are TCP connections, whose calls and latencies nobody has seen."""
        return self.reporter_bits == _BITS["tcp"]

    @property
    def has_error_rate(self) -> bool:
        """Whether any errors were seen, or would have been."""
        return self.requests > 0 and (self.errors > 0 or not self.hides_calls)

    @property
    def unaccounted_share(self) -> float | None:
        """The share of the providers' requests that no consumer accounts for, if they report."""
        if not self.provider_requests:
            return None
        return round(self.unaccounted / self.provider_requests, 3)

    def by_status(self) -> dict[str, float]:
        """Return the errors and then the client errors by status, the most frequent first."""
        statuses = self.statuses.copy()
        labeled = sum(statuses_of_kind(statuses, are_failures=True).values())
        unlabeled = self.errors - labeled
        if unlabeled > 1e-6:  # Anything less is a rounding error.
            statuses[UNKNOWN] = statuses.get(UNKNOWN, 0) + unlabeled

        ordered = sorted(statuses, key=lambda status: (status not in _FAILURES, -statuses[status]))
        return {status: statuses[status] for status in ordered}

    def quantile_bucket(self, quantile: float) -> float | None:
        """Return a quantile of the latency as a fractional bucket, or None if there is no data.

        A bucket's number stands for its upper bound, so 6.5 is the middle of bucket 7.
        """
        below = list(accumulate(self.latency))  # The attempts up to and including each bucket.
        total = below[-1]
        if not total:
            return None

        rank = quantile * total
        bucket = bisect_left(below, rank)
        return bucket - (below[bucket] - rank) / self.latency[bucket]

    def quantile_ms(self, quantile: float) -> float | None:
        """Return a quantile of the calls' latency, or None if there is no data."""
        bucket = self.quantile_bucket(quantile)
        return None if bucket is None or self.hides_calls else rounded(upper_bound_s(bucket) * 1000)

    def figures(self, seconds: float) -> TrafficFigures:
        requests = round(self.requests)
        errors = round(self.errors)
        overdue = round(self.overdue)
        p99_ms = self.quantile_ms(0.99)
        # Overdue calls are no sign of a hang if the p99 shows that calls can take that long.
        has_hangs = overdue and (p99_ms or 0) < OVERDUE_S * 1000
        statuses = {
            status: round(count) for status, count in self.by_status().items() if round(count)
        }
        return TrafficFigures(
            rate=rounded(self.requests / seconds),
            error_rate=rounded(self.errors / self.requests) if self.has_error_rate else None,
            p50_ms=self.quantile_ms(0.5),
            p99_ms=p99_ms,
            requests=requests,
            errors=errors,
            overdue=overdue,
            statuses=statuses,
            sources=self.reporter_kinds,
            unaccounted=self.unaccounted_share,
            error_level=level_of(errors, requests),
            hang_level=level_of(overdue, requests + overdue) if has_hangs else None,
        )


def total_of(parts: Iterable[Sums]) -> Sums:
    """Add up sums. The result may be one of the parts, so it must not be changed."""
    first, *others = list(parts) or [Sums()]
    if not others:
        return first

    total = Sums()
    total.add_counters(first, 1)
    latency = first.latency.tolist()
    for part in others:
        total.add_counters(part, 1)
        latency = list(map(add, latency, part.latency))
    total.latency = array("f", latency)
    return total


def statuses_of_kind(statuses: dict[str, float], *, are_failures: bool) -> dict[str, float]:
    """Return the positive counts of either the failures or the client errors."""
    return {
        status: count
        for status, count in statuses.items()
        if count > 0 and (status in _FAILURES) == are_failures
    }


def rounded(value: float) -> float:
    """Round to four significant digits, which keeps responses short."""
    return float(f"{value:.4g}")
