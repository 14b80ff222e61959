"""Replacements for three functions of ``statistics``, which every client would otherwise import.

That module takes as long to load as this whole package. The values must not be empty.
"""

from collections.abc import Iterable, Sequence
from math import fsum


def fmean(values: Sequence[float]) -> float:
    return fsum(values) / len(values)


def median(values: Iterable[float]) -> float:
    ordered = sorted(values)
    lower_middle = ordered[(len(ordered) - 1) // 2]
    upper_middle = ordered[len(ordered) // 2]
    return (lower_middle + upper_middle) / 2


def median_low(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]
