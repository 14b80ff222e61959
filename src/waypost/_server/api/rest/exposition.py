"""The Prometheus text format."""

from collections.abc import Iterable
from typing import Final

import prometheus_client
from prometheus_client.registry import Collector

from waypost._server.registry.metrics import Metric
from waypost._server.runtime.chunking import pause

_SAMPLES_AT_ONCE: Final = 100
"""The number of samples that prometheus-client renders in about 2 ms.

The library renders a whole metric family (all samples with one name) in one call. For the largest
family, that would stall the event loop for 400 ms, so families are rendered in parts.
"""


async def exposition(metrics: Iterable[Metric]) -> bytes:
    """Render metrics in the Prometheus text format."""
    texts: list[bytes] = []
    for family in metrics:
        sample_count = max(len(family.samples), 1)  # An empty family still has its HELP and TYPE.
        for start in range(0, sample_count, _SAMPLES_AT_ONCE):
            text = prometheus_client.generate_latest(_Part(family, start))
            if start > 0:  # The HELP and TYPE lines may appear only once for each family.
                _help, _type, text = text.split(b"\n", 2)
            texts.append(text)
            await pause()
    return b"".join(texts)


class _Part(Collector):
    """Consecutive samples of one metric family."""

    def __init__(self, family: Metric, start: int) -> None:
        self._family = family
        self._samples = family.samples[start : start + _SAMPLES_AT_ONCE]

    def collect(self) -> list[prometheus_client.Metric]:
        name = self._family.name
        kind = self._family.kind
        part = prometheus_client.Metric(name.removesuffix("_total"), self._family.help, kind)

        # In a histogram, a sample with an upper bound ("le") is a bucket, and any other is a sum.
        for labels, value in self._samples:
            if kind != "histogram":
                part.add_sample(name, labels, value)
            elif "le" in labels:
                part.add_sample(f"{name}_bucket", labels, value)
            else:
                part.add_sample(f"{name}_sum", labels, value)

            # The last bucket of a histogram also gives its count.
            if labels.get("le") == "+Inf":
                others = {label: text for label, text in labels.items() if label != "le"}
                part.add_sample(f"{name}_count", others, value)
        return [part]
