"""The form in which the parts of a server report their metrics to Prometheus."""

from typing import Literal

import msgspec


class Metric(msgspec.Struct, frozen=True, gc=False):
    """One metric family with its samples."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    samples: list[tuple[dict[str, str], float]]
    """Of a histogram: its buckets, and then its sum."""
