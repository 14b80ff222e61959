"""A tally turns single attempts into reports that a node accepts."""

import pytest

from waypost._base.protocol.reports.attempt_keys import FAILED, UNTIMED
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import (
    ROWS_PER_REPORT_MAX,
    CallCounts,
    Counts,
    bucket_of,
)
from waypost._server.features.traffic.report_limits import validate_report
from waypost.errors import Invalid


def test_statuses_decide_which_attempts_are_errors() -> None:
    tally = Tally()
    for status in ("", "404", "507", "timeout"):
        tally.add("orders", "o-1", "1", status, 10**6)
    tally.add("orders", "o-1", "1", "", None, count=3)
    tally.calls["orders", "failed"] = tally.calls["orders", "no_instance"] = 1

    (report,) = tally.take_reports("log", "edge", 5_000)

    validate_report(report)
    statuses = {"404": 1, "507": 1, "timeout": 1}
    (row,) = report.services["orders"]
    assert row.counts == Counts(7, 2, {bucket_of(10**6): 2}, 1, 0, statuses)
    assert report.calls == {"orders": CallCounts(failed=2, no_instance=1)}
    assert tally.take_reports("log", "edge", 5_000) == []


ROW = "orders", "o-1", "1"


def requests_and_errors(tally: Tally) -> tuple[int, int]:
    total = Counts()
    for report in tally.take_reports("python", "shop", 5_000):
        validate_report(report)
        total.add(report.services["orders"][0].counts)
    return total.requests, total.errors


@pytest.mark.parametrize(
    ("age_s", "status", "while_open", "afterward"),
    [
        (9, "", (0, 0), (3, 0)),
        (9, "reset", (0, 0), (3, 1)),
        (10, "", (1, 0), (2, 0)),
        (59, "reset", (1, 0), (2, 1)),
        (60, "reset", (1, 0), (2, 0)),
    ],
)
def test_stream_counts_once_and_fails_only_if_it_breaks_early(
    age_s: int, status: str, while_open: tuple[int, int], afterward: tuple[int, int]
) -> None:
    tally = Tally()
    tally.open_stream("stream", (*ROW, "", UNTIMED), 0)
    for _ in range(2):
        tally.count_open_streams(age_s * 10**9)
    assert requests_and_errors(tally) == while_open

    tally.end_stream("stream", (*ROW, status, FAILED if status else UNTIMED), age_s * 10**9)
    tally.add(*ROW[:3], "", 10**6, count=2)
    assert requests_and_errors(tally) == afterward


@pytest.mark.parametrize(("idle_reports", "requests"), [(2, 2), (20, 3)])
def test_late_error_replaces_a_success_in_a_later_report(idle_reports: int, requests: int) -> None:
    tally = Tally()
    tally.revise(ROW, "reset", 2)
    assert requests_and_errors(tally) == (2, 2)
    tally.add(*ROW[:3], "", None)
    for _ in range(idle_reports):
        assert requests_and_errors(tally) == (0, 0)

    tally.add(*ROW[:3], "", None, count=3)
    assert requests_and_errors(tally) == (requests, 0)


def test_many_instances_are_split_into_valid_reports() -> None:
    tally = Tally()
    for number in range(ROWS_PER_REPORT_MAX + 1):
        tally.add("orders", f"o-{number}", "1", "", 10**6)

    reports = tally.take_reports("envoy", "edge", 5_000)

    assert [len(each.services["orders"]) for each in reports] == [ROWS_PER_REPORT_MAX, 1]


def test_node_refuses_an_unknown_status() -> None:
    tally = Tally()
    tally.add("orders", "o-1", "1", "invented", 10**6)

    with pytest.raises(Invalid, match="statuses"):
        validate_report(*tally.take_reports("log", "edge", 5_000))
