"""Tests for the conversion of a split to instance weights."""

from collections import Counter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from waypost._protocol.routing import RoutingRule
from waypost._server.registry.reads.split_weights import HEAVIEST, fractions_of, weights_of
from waypost._server.runtime.chunking import at_once

OWN_WEIGHTS = st.lists(st.floats(0.01, 65_535), min_size=1, max_size=60)


def test_share_is_divided_by_the_own_weights() -> None:
    rule = RoutingRule({"1": 80, "2": 20})

    fractions = at_once(fractions_of(rule, [("1", 7), ("2", 1), ("2", 3), ("2", 0), ("3", 1)]))

    assert fractions == pytest.approx([0.8, 0.05, 0.15, 0, 0])


def test_share_of_an_unusable_version_goes_to_the_others() -> None:
    rule = RoutingRule({"1": 60, "2": 20, "3": 20})

    assert at_once(weights_of(rule, [("1", 1), ("2", 0), ("3", 1)])) == [255, 0, 85]
    assert at_once(weights_of(rule, [("2", 0), ("4", 1)])) is None


@given(st.floats(0.01, 99.99), OWN_WEIGHTS, OWN_WEIGHTS)
@example(1, [1], [1] * 50)
@example(1, [1] * 50, [1] * 50)
@example(99, [1] * 50, [1])
@example(0.01, [1], [1] * 1_000)
def test_integer_weights_are_accurate_to_half_a_percentage_point(
    share: float, old: list[float], new: list[float]
) -> None:
    candidates = [("old", each) for each in old] + [("new", each) for each in new]

    weights = at_once(weights_of(RoutingRule({"old": 100 - share, "new": share}), candidates))

    assert weights is not None
    assert all(0 <= each <= HEAVIEST for each in weights)
    sums = Counter[str]()
    for (version, _), weight in zip(candidates, weights, strict=True):
        sums[version] += weight
    assert sums["old"]
    assert sums["new"]
    assert 100 * sums["new"] / sums.total() == pytest.approx(share, abs=0.5)
