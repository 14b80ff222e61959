"""Sums of reported attempts, which can be scaled, and merged so that each call counts once.

Reports carry no request ids, so the two sides can only be compared by their sums. The result of
``merge`` is the consumers' sums, plus the *excess*: whatever the providers have reported beyond
those sums.

For example, the consumers report 80 requests and 2 errors, and the providers 100 requests and 5
errors. The excess is 20 unaccounted requests and 3 errors, and the result is 100 requests and 5
errors.
"""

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
        labeled = sum(_statuses_of_kind(statuses, are_failures=True).values())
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


def _statuses_of_kind(statuses: dict[str, float], *, are_failures: bool) -> dict[str, float]:
    """Return the positive counts of either the failures or the client errors."""
    return {
        status: count
        for status, count in statuses.items()
        if count > 0 and (status in _FAILURES) == are_failures
    }


def rounded(value: float) -> float:
    """Round to four significant digits, which keeps responses short."""
    return float(f"{value:.4g}")


def merge(consumers: Sums | None, providers: Sums | None) -> Sums:
    """Return the attempts that the consumers or the providers have reported, each once."""
    if providers is None:
        return consumers or Sums()
    if consumers is None:
        return excess(Sums(), providers)

    provider_excess = excess(consumers, providers)
    total = total_of((consumers, provider_excess))

    # gRPC's load reports have no statuses, so they count client errors as errors.
    if consumers.has_reporter("grpc"):
        mistaken = _mistaken_errors(consumers, providers, provider_excess)
        if mistaken > 0:
            total.errors -= mistaken
            total.statuses[UNKNOWN] -= mistaken
    return total


def _mistaken_errors(consumers: Sums, providers: Sums, provider_excess: Sums) -> float:
    """Estimate how many of the consumers' errors are really client errors. It may be negative.

    If 10 calls end with NOT_FOUND, a gRPC consumer reports 10 errors with an unknown status, and
    the provider reports 10 client errors. Each such call adds one to all three counts below, so the
    smallest count is the estimate.
    """
    unknown_errors = consumers.statuses.get(UNKNOWN, 0)
    errors_of_consumers_only = consumers.errors - providers.errors

    # Calls from consumers that do not report cannot have been mistaken, so leave their share out.
    accounted_share = 1 - (provider_excess.unaccounted_share or 0)
    client_errors_of_providers_only = provider_excess.client_errors * accounted_share

    return min(unknown_errors, client_errors_of_providers_only, errors_of_consumers_only)


def excess(consumers: Sums, providers: Sums) -> Sums:
    """Return the part of the providers' sums that the consumers have not reported."""
    missing_latency_share = _missing_share(sum(consumers.latency), sum(providers.latency))
    result = providers.latency_only(missing_latency_share)

    unaccounted_share = unaccounted_share_of(consumers, providers)
    result.provider_requests = providers.requests
    result.unaccounted = providers.requests * unaccounted_share
    result.requests = result.unaccounted

    result.errors = _excess_errors(consumers, providers, unaccounted_share)
    result.overdue = max(0, providers.overdue - consumers.overdue)
    result.client_errors = max(0, providers.client_errors - consumers.client_errors)
    result.redirects = max(0, providers.redirects - consumers.redirects)
    _add_excess_statuses(result, _status_differences(consumers, providers, unaccounted_share))
    return result


def unaccounted_share_of(consumers: Sums, providers: Sums) -> float:
    """Return the share of the providers' requests that the consumers have not reported."""
    # An attempt that could not connect never reached a provider, so it matches none of the
    # providers' requests.
    arrived_requests = consumers.requests - consumers.statuses.get(CONNECT, 0)
    return _missing_share(arrived_requests, providers.requests)


def _excess_errors(consumers: Sums, providers: Sums, unaccounted_share: float) -> float:
    """Return the number of errors that only the providers have reported."""
    # If a consumer abandons a call, the provider counts an error with the status CANCELED. That
    # error is left out if the consumer reports, because the consumer's view of the call is used.
    accounted_cancellations = providers.statuses.get(CANCELED, 0) * (1 - unaccounted_share)
    provider_errors = providers.errors - accounted_cancellations

    # A provider cannot see a failure to connect, so that error matches none of its errors.
    consumer_errors = consumers.errors - consumers.statuses.get(CONNECT, 0)
    return max(0, provider_errors - consumer_errors)


def _status_differences(
    consumers: Sums, providers: Sums, unaccounted_share: float
) -> dict[str, float]:
    """Return the providers' count of each status minus the consumers' count.

    As in ``_excess_errors``, only the cancellations by consumers that do not report are included.
    """
    differences = dict[str, float]()
    for status, count in providers.statuses.items():
        included = count * unaccounted_share if status == CANCELED else count
        differences[status] = included - consumers.statuses.get(status, 0)
    return differences


def _add_excess_statuses(result: Sums, differences: dict[str, float]) -> None:
    """Give the errors and client errors in an excess the statuses from ``differences``.

    The two sides may label one error differently, such as "500" and "exception". The differences
    then add up to more than the errors in the excess, so they are scaled down to that number.
    """
    failures = _statuses_of_kind(differences, are_failures=True)
    client_errors = _statuses_of_kind(differences, are_failures=False)
    for total, statuses in (result.errors, failures), (result.client_errors, client_errors):
        if total and statuses:
            result.add_statuses(statuses, min(1, total / sum(statuses.values())))


def _missing_share(consumer_count: float, provider_count: float) -> float:
    """Return the share of the providers' count that the consumers' count does not cover."""
    return max(0, 1 - consumer_count / provider_count) if provider_count else 0
