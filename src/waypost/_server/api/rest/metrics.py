"""REST request metrics and the Prometheus text format."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

import prometheus_client
from prometheus_client.registry import Collector

from waypost._server.registry.metrics import Metric, Samples, metric
from waypost._server.runtime.chunking import pause

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The upper bounds of the latency histogram's buckets, in seconds.

The smallest buckets measure cached reads, and the largest measure writes that wait for a leader
election.
"""
_SAMPLES_AT_ONCE: Final = 100
"""The number of samples that prometheus-client renders in about 2 ms.

It cannot pause, and the largest family would stall the event loop for 400 ms.
"""


class HttpMetrics:
    """Request counts by route, method and status, and request latencies by route."""

    def __init__(self) -> None:
        self._requests = defaultdict[tuple[str, str, int], int](int)
        self._latencies = defaultdict[str, list[int]](lambda: [0] * (len(BUCKETS_S) + 1))
        self._seconds = defaultdict[str, float](float)

    def observe(self, route: str, method: str, status: int, seconds: float) -> None:
        """Record one request."""
        self._requests[route, method, status] += 1
        self._latencies[route][bisect_left(BUCKETS_S, seconds)] += 1
        self._seconds[route] += seconds

    def metrics(self) -> list[Metric]:
        requests = [
            ({"route": route, "method": method, "status": str(status)}, float(count))
            for (route, method, status), count in self._requests.items()
        ]
        latencies: Samples = []
        for route, counts in self._latencies.items():
            buckets = zip(
                (*(f"{each:g}" for each in BUCKETS_S), "+Inf"), accumulate(counts), strict=True
            )
            latencies += (({"route": route, "le": bound}, n) for bound, n in buckets)
            latencies.append(({"route": route}, self._seconds[route]))
        return [
            metric("waypost_http_requests_total", requests),
            metric("waypost_http_request_seconds", latencies),
        ]


async def exposition(metrics: Iterable[Metric]) -> bytes:
    """Render metrics in the Prometheus text format."""
    texts: list[bytes] = []
    for family in metrics:
        for start in range(0, len(family.samples) or 1, _SAMPLES_AT_ONCE):
            text = prometheus_client.generate_latest(_Part(family, start))
            # The HELP and TYPE lines may appear only once for each family.
            texts.append(text.split(b"\n", 2)[2] if start else text)
            await pause()
    return b"".join(texts)


class _Part(Collector):
    """Consecutive samples of one metric family."""

    def __init__(self, family: Metric, start: int) -> None:
        self._family = family
        self._samples = family.samples[start : start + _SAMPLES_AT_ONCE]

    def collect(self) -> list[prometheus_client.Metric]:
        name, kind = self._family.name, self._family.kind
        part = prometheus_client.Metric(name.removesuffix("_total"), self._family.help, kind)
        for labels, value in self._samples:
            if kind != "histogram":
                part.add_sample(name, labels, value)
            else:
                part.add_sample(
                    f"{name}_bucket" if "le" in labels else f"{name}_sum", labels, value
                )
            if labels.get("le") == "+Inf":
                others = {label: text for label, text in labels.items() if label != "le"}
                part.add_sample(f"{name}_count", others, value)
        return [part]
