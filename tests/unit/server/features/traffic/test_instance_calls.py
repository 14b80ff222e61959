"""The latest attempts on an instance show its fault, however few they are."""

import random

import pytest

from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import REPORT_S, Counts, InstanceCounts, TrafficSource
from waypost._client.balance.outliers import EJECTED_NS_MAX
from waypost._server.features.traffic.instance_calls import InstanceCalls
from waypost._server.features.traffic.instance_faults import RETAINED_S
from waypost._server.features.traffic.slots import Reporter
from waypost._server.runtime.chunking import at_once

OUTCOMES = {
    ".": ("", 10),
    "s": ("", 900),
    "L": ("", 9_000),
    "x": ("500", 1),
    "c": ("connect", 1),
    "t": ("timeout", 1),
}
"""The status and the latency in milliseconds for each letter. "o" is an overdue attempt."""


class Reports:
    def __init__(self) -> None:
        self.calls, self.now_s = InstanceCalls(), 0.0

    def send(self, a: str, b: str, machine: str = "m1", source: TrafficSource = "python") -> str:
        """Report the attempts on two instances, and return the kind of the first one's fault."""
        tally = Tally()
        for instance_id, letters in ("a", a.replace("o", "")), ("b", b):
            for status, ms in map(OUTCOMES.__getitem__, letters):
                tally.add("web", instance_id, "", status, ms * 1_000_000)
        rows = [row for each in tally.take_reports(source, "", 1) for row in each.services["web"]]
        rows += [InstanceCounts("a", "", Counts(overdue=1))] * a.count("o")
        self.now_s += REPORT_S
        self.calls.add(Reporter("shop", "shop", True, source, machine), "web", rows, self.now_s)
        at_once(self.calls.expire(self.now_s))
        fault = at_once(self.calls.faults("web")).get("a")
        return fault.kind if fault else ""


@pytest.mark.parametrize("source", ["python", "provider"])
@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("........|x|x", ""),
        ("........|x|x|x", "failing"),
        ("xx.|xx.", "failing"),
        ("x..|x..|x..|x..", ""),
        ("x..|x..|x..|x..|x..", "flaky"),
        ("x..|x..|x..|x..|x..|.|.|.", ""),
        ("..xx|xxxx|xx..|....", ""),
        ("........xxx", ""),
        ("........xxx||", "failing"),
        ("........cc||", "failing"),
        ("........x||||", ""),
        ("xxxxxxxx|...", ""),
        ("...|o|o|o", "failing"),
        ("...|o|", "no response"),
        ("...|o|.", ""),
        ("L|o|o|o", ""),
        ("...|s|s|s", "slow"),
        ("...|s|s|s|.", ""),
    ],
)
def test_latest_attempts_decide(history: str, expected: str, source: TrafficSource) -> None:
    reports = Reports()
    kinds = [reports.send(letters, "......", source=source) for letters in history.split("|")]
    assert kinds[-1] == expected


def test_fault_outlasts_the_longest_ejection_and_then_expires() -> None:
    reports = Reports()
    reports.send("xxx", ".")
    while reports.send("", "."):
        assert reports.now_s <= RETAINED_S + 3 * REPORT_S
    assert reports.now_s > RETAINED_S > EJECTED_NS_MAX / 1e9


def test_single_timeout_expires_before_it_raises_an_alert() -> None:
    reports = Reports()
    assert reports.send("o", ".") == "no response"
    while reports.send("", "."):
        assert reports.now_s < 300


def test_caller_that_stops_after_rare_timeouts_is_not_blocked() -> None:
    reports = Reports()
    reports.send("..........tt", "...", "m1")
    assert not any(reports.send("...", "...", "m2") for _ in range(5))


def test_other_machines_do_not_hide_a_blocked_caller() -> None:
    reports = Reports()
    reports.send("cc", "...", "m1")
    reports.send("...", "...", "m2")
    assert reports.send("...", "...", "m2") == "blocked"
    assert reports.send("c", "...", "m1") == "blocked"
    assert reports.send(".", "...", "m1") == ""


@pytest.mark.slow
@pytest.mark.parametrize("calls", [1, 3, 20])
def test_rare_errors_and_slow_routes_seldom_blame_an_instance(calls: int) -> None:
    reports, rng = Reports(), random.Random(1)

    def letters() -> str:
        return "".join(rng.choices(".sx", (78, 20, 2), k=calls))

    assert sum(bool(reports.send(letters(), letters())) for _ in range(2_000)) <= 6
