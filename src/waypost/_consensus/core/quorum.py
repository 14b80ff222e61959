"""Majorities."""

from collections.abc import Iterable


def majority(members: int) -> int:
    """Return the smallest size at which any two groups of members have one in common."""
    return members // 2 + 1


def reached(values: Iterable[int], quorum: int) -> int:
    """Return the highest value that at least ``quorum`` of ``values`` have reached."""
    return sorted(values, reverse=True)[quorum - 1]
