"""Tests for quorum sizes and for the highest value that a quorum has reached."""

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.quorum import majority, reached


@given(st.integers(1, 9))
def test_any_two_majorities_have_a_member_in_common(members: int) -> None:
    size = majority(members)

    for one in combinations(range(members), size):
        for other in combinations(range(members), size):
            assert set(one) & set(other)
    assert 2 * (size - 1) <= members, "and none is larger than it must be"


@given(st.lists(st.integers(0, 20), min_size=1, max_size=7))
def test_reached_returns_the_highest_value_that_a_quorum_has(values: list[int]) -> None:
    quorum = majority(len(values))

    found = reached(values, quorum)

    assert sum(value >= found for value in values) >= quorum
    assert sum(value > found for value in values) < quorum
