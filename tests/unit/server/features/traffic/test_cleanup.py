"""Test how the rule of an ended rollout follows later deployments."""

from collections import Counter

import pytest

from waypost._protocol.routing import Rollout, RolloutState, RoutingRule
from waypost._server.features.traffic.rollouts.cleanup import REVERTED_MS, Cleanup
from waypost._server.features.traffic.rollouts.transitions import (
    in_state,
    with_share,
    within_capacity,
)


def ended(state: RolloutState) -> RoutingRule:
    rollout = Rollout("2", {"1": 100}, old_instances=4)
    return in_state(RoutingRule({}, rollout=rollout), state, "", 0)


def shares_after(rule: RoutingRule, *fleets: str, apart_ms: int = 1_000) -> dict[str, float]:
    """Each character of a fleet is the version of one usable instance."""
    cleanup = Cleanup()
    for at, fleet in enumerate(fleets):
        rule = cleanup.decide(rule, Counter(fleet), at * apart_ms) or rule
    return rule.shares


@pytest.mark.parametrize(
    "fleets",
    [("2222", "22223333"), ("222", "222333333"), ("22223", "2223"), ("11112222", "1111", "11112")],
    ids=["waiting version", "larger waiting version", "one loss", "restart"],
)
def test_shares_stay_while_their_version_is_in_place(fleets: tuple[str, ...]) -> None:
    assert shares_after(ended("completed"), *fleets) == {"1": 0, "2": 100}


@pytest.mark.parametrize(
    "fleets",
    [("2222", "2223", "2233"), ("2222", "", "3"), ("3333",), ("2222", "2", "233"), ("23333",)],
    ids=["rolling", "recreated", "unobserved", "recreated but one", "unobserved but one"],
)
def test_shares_end_when_another_version_takes_over(fleets: tuple[str, ...]) -> None:
    assert shares_after(ended("completed"), *fleets) == {"1": 0}


def test_rolled_back_version_stays_the_last_resort() -> None:
    assert shares_after(ended("rolled_back"), "1111", "33", "2", "2", apart_ms=REVERTED_MS) == {
        "2": 0
    }


def test_replaced_version_that_is_deployed_again_is_an_ordinary_one() -> None:
    assert shares_after(ended("completed"), "2222", "1111", "1111", apart_ms=REVERTED_MS) == {}


@pytest.mark.parametrize(
    ("fleet", "share"), [("12222", 62.5), ("112222", 25), ("1112222", 0), ("1", 0)]
)
def test_calls_return_as_the_old_version_grows(fleet: str, share: float) -> None:
    rule = ended("aborted")
    assert rule.rollout is not None

    assert shares_after(with_share(rule, rule.rollout, 62.5), fleet)["2"] == share


def test_warning_ends_when_the_old_version_has_regrown() -> None:
    rule = within_capacity(ended("rolled_back"), 0, Counter("1112"))
    assert Cleanup().decide(rule, Counter("1112"), 0) is None

    regrown = Cleanup().decide(rule, Counter("11112"), 0)

    assert regrown is not None
    assert regrown.rollout is not None
    assert (regrown.shares, regrown.rollout.warning) == (rule.shares, "")
    assert Cleanup().decide(regrown, Counter("11112"), 0) is None


def test_next_rollout_keeps_the_replaced_version_without_a_share() -> None:
    rule = with_share(ended("completed"), Rollout("3", {"2": 100}), 10)

    assert rule.shares == {"1": 0, "2": 90, "3": 10}
