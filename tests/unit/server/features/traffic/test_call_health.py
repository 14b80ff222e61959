"""When the reported calls make a service failing."""

import random

import pytest

from waypost._base.protocol.reports.traffic import CallCounts
from waypost._server.features.traffic import call_health
from waypost._server.features.traffic.call_health import FORGET_S, VALID_MIN_S, CallHealth
from waypost._server.runtime.chunking import at_once

GOOD, BAD = CallCounts(100, 0), CallCounts(0, 100)


class Reports:
    """The calls to "orders" on a fake clock."""

    def __init__(self) -> None:
        self.health, self.now_s = CallHealth(), 0.0
        self.exists = True

    def run(self, rounds: int = 1, every_s: float = 5, **reported: CallCounts) -> list[str]:
        """Let each identity repeat a report, and return the state just before each next round."""
        states: list[str] = []
        for _ in range(rounds):
            for identity, counts in reported.items():
                self.health.add(identity, "orders", counts, self.now_s)
            self.now_s += every_s
            at_once(self.health.judge(self.now_s, lambda _: self.exists))
            is_failing = "orders" in self.health.failing
            states.append("failing" if is_failing else "ok")
        return states


def test_busy_service_fails_and_recovers_within_two_reports() -> None:
    reports = Reports()

    assert reports.run(20, shop=GOOD) == ["ok"] * 20
    assert reports.run(20, shop=BAD) == ["failing"] * 20
    assert reports.run(3, shop=GOOD) == ["failing", "ok", "ok"]


@pytest.mark.parametrize("every_s", [10, 45, 100])
def test_quiet_service_fails_without_flapping_until_a_call_succeeds(every_s: int) -> None:
    reports = Reports()
    reports.run(20, every_s, shop=CallCounts(1, 0))

    assert reports.run(10, every_s, shop=CallCounts(0, 1)) == ["ok"] * 4 + ["failing"] * 6
    assert reports.run(1, every_s, shop=CallCounts(1, 0)) == ["ok"]


@pytest.mark.parametrize(("calls", "share"), [(1, 0.05), (100, 0.05), (100, 0.1)])
def test_small_share_of_failures_is_tolerated(calls: int, share: float) -> None:
    reports, rng = Reports(), random.Random(1)
    for _ in range(500):
        failed = sum(rng.random() < share for _ in range(calls))
        assert reports.run(shop=CallCounts(calls - failed, failed)) == ["ok"]


def test_consumer_that_has_stopped_is_ignored() -> None:
    reports = Reports()
    reports.run(5, shop=BAD)
    assert reports.run(every_s=VALID_MIN_S) == ["ok"]


def test_failing_caller_is_named_although_all_others_succeed() -> None:
    reports = Reports()
    reports.run(a=GOOD, b=GOOD, c=GOOD, shop=CallCounts(0, 5))

    assert reports.health.failing == {"orders": "shop"}


@pytest.mark.parametrize("liars", [["evil"], ["a@evil", "b@evil"], ["evil", ""], ["x@prod", "y"]])
def test_one_tenant_cannot_hide_failing_calls(liars: list[str]) -> None:
    reported = dict.fromkeys(liars, CallCounts(10**8, 0)) | {"shop@prod": CallCounts(0, 5)}

    assert Reports().run(1, 5, **reported) == ["failing"]


def test_unknown_service_is_not_failing_until_it_has_existed() -> None:
    reports, states = Reports(), list[str]()
    for reports.exists in (False, True, False):
        states += reports.run(shop=BAD)
    assert states == ["ok", "failing", "failing"]

    reports.run(every_s=FORGET_S)
    assert reports.run(shop=BAD, web=BAD) == ["ok"]


def test_invented_names_are_bounded_and_hide_no_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_health, "ROWS_MAX", 20)
    reports = Reports()
    for number in range(100):
        reports.health.add("evil", f"a{number}", BAD, 0)

    reports.run(shop=BAD)
    assert reports.health.failing["orders"] == "shop"
    assert len(reports.health._callers) == 11

    reports.run(every_s=FORGET_S)
    assert (reports.health._callers, reports.health._limit.held("evil")) == ({}, 0)
