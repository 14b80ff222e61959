"""REST request metrics."""

from bisect import bisect_left
from collections import defaultdict
from itertools import accumulate
from typing import Final

from waypost._server.registry.metrics import Metric, Samples, metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper bounds of the latency histogram's buckets, in seconds.

The smallest buckets measure cached reads, and the largest measure writes that wait for a leader
election.
"""


class HttpMetrics:
    """Request counts by route, method and status, and request latencies by route."""

    def __init__(self) -> None:
        self._requests = defaultdict[tuple[str, str, int], int](int)
        """The number of requests for each route, method and status."""
        self._latencies = defaultdict[str, list[int]](lambda: [0] * (len(BUCKETS_S) + 1))
        """The number of requests per bucket for each route. The extra bucket has no upper bound."""
        self._seconds = defaultdict[str, float](float)
        """The sum of the latencies for each route."""

    def observe(self, route: str, method: str, status: int, seconds: float) -> None:
        """Record one request."""
        self._requests[route, method, status] += 1
        self._latencies[route][bisect_left(BUCKETS_S, seconds)] += 1
        self._seconds[route] += seconds

    def metrics(self) -> list[Metric]:
        """Return the request counter, and the latency histogram with cumulative buckets."""
        requests = [
            ({"route": route, "method": method, "status": str(status)}, float(count))
            for (route, method, status), count in self._requests.items()
        ]

        latencies: Samples = []
        bounds = [f"{bound_s:g}" for bound_s in BUCKETS_S] + ["+Inf"]
        for route, counts in self._latencies.items():
            for bound, total in zip(bounds, accumulate(counts), strict=True):
                latencies.append(({"route": route, "le": bound}, total))
            # The sample without the label "le" is the histogram's sum.
            latencies.append(({"route": route}, self._seconds[route]))

        return [
            metric("waypost_http_requests_total", requests),
            metric("waypost_http_request_seconds", latencies),
        ]
