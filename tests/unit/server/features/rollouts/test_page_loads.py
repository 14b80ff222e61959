"""A rollout counts each load of a web page as one call."""

import pytest

from tests.unit.server.features.rollouts.visitors import Browsing, Fault
from waypost._base.protocol.reports.attempt_keys import FAILED, PAGE_PART, UNTIMED
from waypost._base.protocol.reports.tally import PagePart, Tally
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts
from waypost._server.features.rollouts.samples import PageLoads

ROW = "orders", "a", "2"


def rows_of(tally: Tally) -> list[InstanceCounts]:
    return [
        row for report in tally.take_reports("proxy", "", 1) for row in report.services["orders"]
    ]


def calls_in(tally: Tally, loads: PageLoads, identity: str = "gateway") -> tuple[int, int]:
    """Return the calls and the errors that a rollout sees in the next report."""
    total = Counts()
    for row in loads.as_calls(identity, rows_of(tally)):
        total.add(row.counts)
    return total.requests, total.errors


def test_failure_replaces_the_success_of_its_load() -> None:
    tally = Tally()
    tally.add(*ROW, "", None, count=3)
    for _ in range(5):
        tally.count((*ROW, PAGE_PART + "500", FAILED))
        tally.judge_page(ROW, PagePart(b"load"), "500")

    assert calls_in(tally, PageLoads("2")) == (3, 1)


def test_late_failure_replaces_a_later_success_of_the_same_witness() -> None:
    tally = Tally()
    loads = PageLoads("2")
    tally.judge_page(ROW, PagePart(b"load"), "500")
    assert calls_in(tally, loads) == (1, 1)

    for identity, calls in ("other", 2), ("gateway", 1), ("gateway", 2):
        tally.add(*ROW, "", None, count=2)
        assert calls_in(tally, loads, identity) == (calls, 0)


def test_failed_load_that_began_with_a_redirect_is_one_call() -> None:
    tally = Tally()
    tally.add(*ROW, "redirect", None)
    tally.judge_page(ROW, PagePart(b"load"), "500")

    assert calls_in(tally, PageLoads("2")) == (1, 1)


@pytest.mark.parametrize("status", ["", "redirect", "canceled"])
def test_other_statuses_fail_no_page(status: str) -> None:
    tally = Tally()
    tally.judge_page(ROW, PagePart(b"load"), status)

    assert not rows_of(tally)


def test_client_errors_count_once_and_hide_no_other_fault() -> None:
    tally = Tally()
    for status in "401", "403", "401", "404", "500":
        tally.judge_page(ROW, PagePart(b"load"), status)

    (row,) = rows_of(tally)
    assert row.counts == Counts(3, 1, client_errors=2, statuses={"401": 1, "404": 1, "500": 1})


def test_broken_websocket_of_a_page_retracts_no_page_load() -> None:
    tally = Tally()
    tally.open_stream("socket", (*ROW, PAGE_PART, UNTIMED), 0)
    tally.count_open_streams(20 * 10**9)
    tally.add(*ROW, "", None)
    tally.end_stream("socket", (*ROW, PAGE_PART + "reset", FAILED), 30 * 10**9)

    assert {row.page_role: row.counts for row in rows_of(tally)} == {
        "": Counts(1),
        "part": Counts(1, 1, statuses={"reset": 1}),
    }


def rejections(visitors: int, fault: Fault, status: str = "500", *, redirects: bool = False) -> int:
    """Return how many of 100 releases are rejected."""
    runs = (Browsing(visitors, fault, status, seed, redirects=redirects) for seed in range(100))
    return sum(run.outcome() != "completed" for run in runs)


@pytest.mark.slow
@pytest.mark.parametrize("visitors", [3, 10])
@pytest.mark.parametrize("fault", ["none", "one page fails", "one visitor fails"])
def test_identical_code_is_accepted(visitors: int, fault: Fault) -> None:
    assert rejections(visitors, fault) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("visitors", [3, 10])
@pytest.mark.parametrize("redirects", [False, True])
def test_visitor_who_has_logged_out_rejects_no_release(visitors: int, redirects: bool) -> None:
    assert rejections(visitors, "one visitor fails", "401", redirects=redirects) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("visitors", [3, 10])
@pytest.mark.parametrize("status", ["500", "403"])
def test_release_whose_api_fails_is_rejected(visitors: int, status: str) -> None:
    assert rejections(visitors, "api fails", status) >= 99


@pytest.mark.slow
def test_release_that_refuses_logins_after_a_redirect_is_rejected() -> None:
    assert rejections(3, "api fails", "403", redirects=True) >= 99
