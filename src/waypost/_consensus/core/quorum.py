"""Quorum arithmetic."""

from collections.abc import Iterable


def majority(members: int) -> int:
    """Return the quorum size, which is the smallest size at which any two groups overlap."""
    return members // 2 + 1


def reached(values: Iterable[int], quorum: int) -> int:
    """Return the highest value that at least ``quorum`` of ``values`` have reached."""
    return sorted(values, reverse=True)[quorum - 1]
