"""Count the REST requests, and render all metrics of a node in the Prometheus text format.

prometheus-client is not used, because it validates every name again for each sample. That makes a
scrape of 2,000 services several times as expensive.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate
from typing import Final

from waypost._server.registry.metrics import Metric, Samples, metric
from waypost._server.runtime.chunking import cooperatively

# The number of samples that are rendered in one step, which takes less than a millisecond.
_SAMPLES_AT_ONCE: Final = 200

_NOT_FINITE: Final = {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

# The upper bounds of the latency histogram's buckets. The smallest measure cached reads, and the
# largest measure writes that wait for a leader election.
BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


async def exposition(metrics: Iterable[Metric]) -> bytes:
    texts: list[bytes] = []
    for family in metrics:
        name = family.name
        head = f"# HELP {name} {_escaped(family.help)}\n# TYPE {name} {family.kind}\n"
        texts.append(head.encode())
        async for start in cooperatively(range(0, len(family.samples), _SAMPLES_AT_ONCE)):
            samples = family.samples[start : start + _SAMPLES_AT_ONCE]
            texts.append("".join(_lines(family, samples)).encode())
    return b"".join(texts)


def _lines(family: Metric, samples: Samples) -> Iterator[str]:
    # In a histogram, a sample with an upper bound ("le") is a bucket, and any other is a sum.
    name = family.name
    for labels, value in samples:
        if family.kind != "histogram":
            yield _line(name, labels, value)
        elif "le" not in labels:
            yield _line(f"{name}_sum", labels, value)
        else:
            yield _line(f"{name}_bucket", labels, value)
            if labels["le"] == "+Inf":  # The last bucket also gives the count.
                others = {label: text for label, text in labels.items() if label != "le"}
                yield _line(f"{name}_count", others, value)


def _line(name: str, labels: dict[str, str], value: float) -> str:
    number = repr(float(value))
    number = _NOT_FINITE.get(number, number)
    if not labels:
        return f"{name} {number}\n"
    pairs = sorted(map(_pair, labels, labels.values()))
    return f"{name}{{{','.join(pairs)}}} {number}\n"


@lru_cache(maxsize=1024)  # The samples of a histogram repeat their labels.
def _pair(label: str, value: str) -> str:
    text = _escaped(value).replace('"', r"\"")
    return f'{label}="{text}"'


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


class HttpMetrics:
    """Request counts by route, method and status, and request latencies by route."""

    def __init__(self) -> None:
        self._requests = defaultdict[tuple[str, str, int], int](int)
        # The number of requests per bucket for each route. The extra bucket has no upper bound.
        self._latencies = defaultdict[str, list[int]](lambda: [0] * (len(BUCKETS_S) + 1))
        self._seconds = defaultdict[str, float](float)  # The sum of each route's latencies.

    def observe(self, route: str, method: str, status: int, seconds: float) -> None:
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
