"""A tally turns single attempts into reports that a node accepts."""

import pytest

from waypost._protocol.tally import Tally
from waypost._protocol.traffic import ROWS_PER_REPORT_MAX, CallCounts, Counts, bucket_of
from waypost._server.features.traffic.reports import validate_report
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
