"""The format of traffic reports, with counts of attempts and errors, and a latency histogram.

A rollout uses these reports to compare a new version with the old one. Every attempt counts,
including retries, so a retry cannot hide a failing instance. Whole calls are counted separately,
because only a call that fails in the end harms its consumer.

Reports contain no queries, headers or payloads, and a path only as the route of a failed attempt.
The histogram has fixed logarithmic buckets, so histograms from different consumers can be added.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from functools import partial
from math import ceil, exp2
from typing import Final, Literal

import msgspec

Level = Literal["normal", "impaired", "failing"]

BUCKETS_PER_DOUBLING: Final = 3  # Each bucket of the histogram ends 26% above the previous one.
BUCKETS: Final = 64  # The number of buckets. The last one holds every latency above about 160 s.

# The upper bound of the first bucket. Hardly any call over a network is faster.
_FIRST_BOUND_NS: Final = 100_000

# The usual interval between a consumer's reports. It lets a rollout react within seconds, and keeps
# thousands of consumers cheap.
REPORT_S: Final = 5.0

# The time after which an attempt without a response is reported as overdue. Many clients wait for
# minutes or forever, so a rollout cannot wait for their timeouts.
OVERDUE_S: Final = 5

# How long a caller must have waited for its cancellation to count as a failed call. This is just
# below one second, the shortest common timeout. A caller that stops sooner has probably lost
# interest.
PATIENCE_S: Final = 0.9
# The part of a call's explicit deadline during which the call counts as a long poll. A long poll is
# meant to wait: the server responds shortly before the deadline, or the caller cancels it on exit.
# Neither the wait nor the cancellation affects the state of the service.
LONG_POLL_SHARE: Final = 0.9

# A stream that breaks after this age does not count as an error. Every deployment ends such
# streams.
STREAM_S: Final = 60.0

# The age at which an open stream counts as a success. A rollout needs evidence well before
# `STREAM_S`, and most streams that break do so sooner.
SERVED_S: Final = 10.0

# A consumer's own name is cut to this length, so that it cannot fill a node's memory.
CONSUMER_CHARS_MAX: Final = 128
# The most instances, and the most services, in one frame, which keeps it cheap.
ROWS_PER_REPORT_MAX: Final = 200

# The maximum size of a report, which leaves room for full histograms and long names.
REPORT_BYTES_MAX: Final = 256 << 10

TrafficSource = Literal["python", "proxy", "tcp", "envoy", "grpc", "log", "provider"]
"""The kind of program that has counted the attempts.

- ``python``: a consumer that uses Waypost's client.
- ``proxy``: a consumer in any language, through Waypost's local proxy.
- ``tcp``: the same proxy, which counts TCP connections and cannot see the responses in them.
- ``envoy``: Envoy, through its access log service.
- ``grpc``: a proxyless gRPC client, through its load reports.
- ``log``: a gateway, through its access log.
- ``provider``: the instance itself. All other sources are on the consumers' side.
"""

PageRole = Literal["", "part", "failure"]
"""The meaning of a row for web pages, whose requests all go to the version that served the page.

Those requests are not independent, so a rollout counts each page load as one call.

- ``""``: ordinary attempts, which include the page loads.
- ``part``: the pages' other requests, and attempts that began before the canary. They count
  everywhere except in a rollout.
- ``failure``: the page loads in which one of those requests failed. Only a rollout counts them.
"""

_BOUNDS_NS: Final = [
    ceil(_FIRST_BOUND_NS * 2 ** (bucket / BUCKETS_PER_DOUBLING)) for bucket in range(BUCKETS - 1)
]
# Returns the histogram bucket for a latency in nanoseconds. Every call uses it, so it is a
# `partial`, which is faster than a Python function.
bucket_of: Final[Callable[[int], int]] = partial(bisect_right, _BOUNDS_NS)


def upper_bound_s(bucket: float) -> float:
    """Return the latency at which a bucket ends, in seconds."""
    return _FIRST_BOUND_NS / 1e9 * exp2(bucket / BUCKETS_PER_DOUBLING)


def sources_text(sources: Iterable[TrafficSource], unaccounted: float | None) -> str:
    """Describe the origin of figures, such as "envoy, provider, 40% unaccounted"."""
    parts: list[str] = list(sources)
    if unaccounted is not None:
        parts.append(f"{unaccounted:.0%} unaccounted")
    return ", ".join(parts)


class Counts(msgspec.Struct, array_like=True, gc=False):
    """The attempts of one period."""

    requests: int = 0

    # The attempts that the instance failed or rejected. This excludes client errors like 404.
    errors: int = 0

    # The number of attempts in each bucket, without the errors. Empty buckets are omitted. An
    # attempt that the consumer itself has ended counts with the time that it waited. A gRPC stream
    # is in no bucket, because the application decides how long it lasts.
    latency: dict[int, int] = {}
    client_errors: int = 0
    # The attempts that became overdue in this period. They count as requests when they end.
    overdue: int = 0
    # The errors and client errors by their label in `STATUSES`, as far as it is known.
    statuses: dict[str, int] = {}
    redirects: int = 0  # The attempts that were answered with a 3xx status other than 304.

    def add(self, other: Counts) -> None:
        """Add the attempts of another period or consumer."""
        self.requests += other.requests
        self.errors += other.errors
        self.client_errors += other.client_errors
        self.overdue += other.overdue
        self.redirects += other.redirects
        latency = self.latency
        for bucket, count in other.latency.items():
            latency[bucket] = latency.get(bucket, 0) + count
        for status, count in other.statuses.items():
            self.statuses[status] = self.statuses.get(status, 0) + count

    def quantile_bucket(self, quantile: float) -> int | None:
        """Return the bucket that holds a quantile of the latency, or None if there is no data."""
        attempts_left = quantile * sum(self.latency.values())
        for bucket in sorted(self.latency):
            attempts_left -= self.latency[bucket]
            if attempts_left <= 0:
                return bucket
        return None


class InstanceCounts(msgspec.Struct, array_like=True, gc=False):
    """The attempts that one instance received while it had one version."""

    id: str
    version: str
    counts: Counts
    # The route, status and number of some of the errors. See `routes`.
    routes: list[tuple[str, str, int]] = []
    # Whether the attempts are overdue or canceled long polls. See `LONG_POLL_SHARE`.
    is_long_poll: bool = False
    page_role: PageRole = ""
    # The routes beyond a report's `FIRST_ROUTES_MAX`, which a node of Waypost 1.2.0 ignores.
    more_routes: list[tuple[str, str, int]] = []

    @property
    def all_routes(self) -> list[tuple[str, str, int]]:
        return self.routes + self.more_routes


class CallCounts(msgspec.Struct, array_like=True, gc=False):
    """The calls to one service in one period."""

    answered: int = 0  # The calls that ended with a success or a client error.
    failed: int = 0  # The calls whose attempts all failed, or that found no instance.
    no_instance: int = 0  # The failed calls that found no instance, and therefore had no attempt.


class TrafficReport(msgspec.Struct, array_like=True, gc=False):
    """The body of a ``TRAFFIC`` frame."""

    consumer: str  # The name of the client program, as in `Watch`.

    # The length of the period that the report covers, which ends when the report is sent.
    period_ms: int

    services: dict[str, list[InstanceCounts]]
    calls: dict[str, CallCounts] = {}
    source: TrafficSource = "python"
    # Whether the source has dropped some attempts, which marks the figures as partial.
    is_partial: bool = False


decode_report: Final = msgspec.msgpack.Decoder(TrafficReport).decode
