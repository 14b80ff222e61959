"""The data type in which server components report their Prometheus metrics."""

from typing import Literal

import msgspec


class Metric(msgspec.Struct, frozen=True, gc=False):
    """One metric family with its samples."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    samples: list[tuple[dict[str, str], float]]
    """The labels and value of each sample.

    A histogram lists the buckets and then the sum for each set of labels.
    """
