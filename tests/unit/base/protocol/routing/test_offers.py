"""Tests for the decision about who gets calls."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.routing import canary_rule, rejecting_rule
from waypost._base.protocol.routing.offers import HEAVIEST, Offers, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import HEALTHS, Instance, Record, Silence

pytestmark = pytest.mark.slow

OWN_WEIGHTS = st.lists(st.floats(0.01, 65_535), min_size=1, max_size=60)
SPLIT = RoutingRule({"a": 80, "b": 20, "zero": 0}, rejected=("bad",))
ROLLED_BACK = rejecting_rule("bad")


def record(text: str, weight: float | None = None) -> Record:
    """Return the instance for a version, which a health state or a kind of suspect can follow."""
    version, _, state = text.partition(":")
    health = state if state in HEALTHS else "passing"
    silence = {"suspect": Silence("session", 0, 1), "restored": Silence("restore", 0, 1)}.get(state)
    instance = Instance("web", "i", "127.0.0.1", 80, weight, version=version)
    return Record(instance, health, 0, "", silence is not None, "", 1, silence)


@pytest.mark.parametrize(
    ("rule", "instances", "expected"),
    [
        (None, "a b:warning a:suspect a:critical a:draining", "50 50 (spare) down (down)"),
        (None, "a:suspect b:restored", "100 (spare)"),
        (SPLIT, "a b b other zero bad", "80 10 10 (spare) (spare) (spare)"),
        (SPLIT, "a:suspect b b:suspect", "80 20 (spare)"),
        (SPLIT, "a:critical b", "down 100"),
        (SPLIT, "other:suspect zero", "100 (spare)"),
        (SPLIT, "zero bad", "100 (spare)"),
        (SPLIT, "a:restored bad", "(spare) 100"),
        (canary_rule("new"), "a:suspect new", "95 5"),
        (canary_rule("new"), "a b:suspect new", "95 (spare) 5"),
        (ROLLED_BACK, "a bad bad:critical", "100 (spare) (down)"),
        (ROLLED_BACK, "a:critical bad", "down 100"),
        (ROLLED_BACK, "a:critical bad:critical", "down (down)"),
        (ROLLED_BACK, "a:draining bad:critical", "(down) down"),
    ],
)
def test_calls_follow_the_order(rule: RoutingRule | None, instances: str, expected: str) -> None:
    """A number is a percentage of the calls, and parentheses mark an instance that is omitted."""
    records = list(map(record, instances.split()))

    shown: list[str] = []
    for offer in map(Offers(rule, records).of, records):
        text = f"{100 * offer.fraction:.0f}" if offer.role == "serving" else offer.role
        shown.append(text if offer.is_listed else f"({text})")

    assert shown == expected.split()


def test_share_is_divided_by_the_own_weights() -> None:
    records = [record("b", 7), *(record("a", weight) for weight in (None, 3, 2, 2, 0))]

    fractions = [offer.fraction for offer in map(Offers(SPLIT, records).of, records)]

    assert fractions == pytest.approx([0.2, 0.1, 0.3, 0.2, 0.2, 0])


@given(st.floats(0.01, 99.99), OWN_WEIGHTS, OWN_WEIGHTS)
@example(1, [1], [1] * 50)
@example(1, [1] * 50, [1] * 50)
@example(99, [1] * 50, [1])
@example(0.01, [1], [1] * 1_000)
def test_integer_weights_are_accurate_to_half_a_percentage_point(
    share: float, old: list[float], new: list[float]
) -> None:
    records = [record("old", each) for each in old] + [record("new", each) for each in new]
    offers = Offers(RoutingRule({"old": 100 - share, "new": share}), records)

    weights = [offer.weight or 0 for offer in offers.rounded(map(candidate_of, records))]

    assert set(weights) <= set(range(HEAVIEST + 1))
    assert 0 < sum(weights[len(old) :]) < sum(weights)
    assert 100 * sum(weights[len(old) :]) / sum(weights) == pytest.approx(share, abs=0.5)
