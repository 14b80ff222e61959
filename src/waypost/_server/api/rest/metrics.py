"""REST request metrics and the Prometheus text format.

The format is written directly because it takes only a few functions, and because the node's metrics
are computed at scrape time and rendered without blocking the event loop. See
https://prometheus.io/docs/instrumenting/exposition_formats/ ("Text-based format").
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain
from typing import Final

from waypost._server.registry.metrics import Metric, Samples, metric
from waypost._server.runtime.chunking import cooperatively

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
            buckets = zip((*BUCKETS_S, math.inf), accumulate(counts), strict=True)
            latencies += (({"route": route, "le": _number(bound)}, n) for bound, n in buckets)
            latencies.append(({"route": route}, self._seconds[route]))
        return [
            metric("waypost_http_requests_total", requests),
            metric("waypost_http_request_seconds", latencies),
        ]


async def exposition(metrics: Iterable[Metric]) -> bytes:
    """Render metrics in the Prometheus text format."""
    lines = chain.from_iterable(map(_lines, metrics))
    return "".join([f"{line}\n" async for line in cooperatively(lines)]).encode()


def _lines(family: Metric) -> Iterator[str]:
    """Yield the HELP, TYPE and sample lines of one metric family."""
    name, kind = family.name, family.kind
    yield from _head(name, kind, family.help)
    count = 0.0
    for labels, value in family.samples:
        if kind != "histogram":
            yield _sample(name, labels, value)
        elif "le" in labels:
            yield _sample(f"{name}_bucket", labels, count := value)
        else:
            yield _sample(f"{name}_sum", labels, value)
            yield _sample(f"{name}_count", labels, count)


def _head(name: str, kind: str, help_: str) -> Iterator[str]:
    escaped = help_.replace("\\", r"\\").replace("\n", r"\n")
    yield f"# HELP {name} {escaped}"
    yield f"# TYPE {name} {kind}"


def _sample(name: str, labels: Mapping[str, str], value: float) -> str:
    if not labels:
        return f"{name} {_number(value)}"
    inner = ",".join(f'{label}="{_escaped(text)}"' for label, text in labels.items())
    return f"{name}{{{inner}}} {_number(value)}"


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _number(value: float) -> str:
    if math.isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    return str(int(value)) if value == int(value) else repr(value)
