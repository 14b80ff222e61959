"""Tests for quorum sizes and for the highest value that a quorum has reached."""

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.member_state import majority, reached


@given(st.integers(1, 9))
def test_any_two_majorities_intersect(members: int) -> None:
    size = majority(members)

    for one in combinations(range(members), size):
        for other in combinations(range(members), size):
            assert set(one) & set(other)
    assert 2 * (size - 1) <= members, "the majority is larger than necessary"


@given(st.lists(st.integers(0, 20), min_size=1, max_size=7))
def test_reached_returns_the_highest_value_of_a_quorum(values: list[int]) -> None:
    quorum = majority(len(values))

    value_reached = reached(values, quorum)

    assert sum(value >= value_reached for value in values) >= quorum
    assert sum(value > value_reached for value in values) < quorum
