"""The Prometheus text format.

prometheus-client is not used, because it validates every name again for each sample. That makes a
scrape of 2,000 services several times as expensive.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from waypost._server.registry.metrics import Metric, Samples
from waypost._server.runtime.chunking import cooperatively

_SAMPLES_AT_ONCE: Final = 200
"""The number of samples that are rendered in one step, which takes less than a millisecond."""
_NOT_FINITE: Final = {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}


async def exposition(metrics: Iterable[Metric]) -> bytes:
    """Render metrics in the Prometheus text format."""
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
