"""This module calculates quorum sizes and the values that a quorum has reached."""

from collections.abc import Iterable


def majority(members: int) -> int:
    """Return the smallest number of nodes that form a majority of ``members`` nodes."""
    return members // 2 + 1


def reached(values: Iterable[int], quorum: int) -> int:
    """Return the highest number that at least ``quorum`` of the values equal or exceed."""
    return sorted(values, reverse=True)[quorum - 1]
