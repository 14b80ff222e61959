"""Faults in real processes under load cause no lost writes, stale reads or failed requests."""

import sys
from pathlib import Path

import pytest

from simulator.checkers.operations import Operation
from tests.system.processes.faults import Fault, Report, run_rounds
from tests.system.processes.steady_load import check_history

ENGINES = ["raft", pytest.param("paxos", marks=pytest.mark.prove)]
"""The engines differ only in the core, which the simulator tests with every fault."""

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")


def check(report: Report) -> None:
    """Check a report. Each round has already required a recovery while its fault lasted."""
    assert report.verdict == "ok"
    assert report.failures == []
    assert report.completed >= report.sent > 0
    assert report.kinds.keys() == {
        "register linearizable",
        "deregister linearizable",
        "resolve linearizable",
        "resolve",
    }


@pytest.mark.parametrize("engine", ENGINES)
async def test_sigkill_and_sigstop_of_the_leader_fail_no_request(
    engine: str, tmp_path: Path
) -> None:
    faults: list[Fault] = ["kill", "stop"]

    report = await run_rounds(engine, faults, tmp_path, seconds=3.0)

    check(report)


@pytest.mark.parametrize(
    ("index", "rows", "verdict"),
    [
        (7, (("i1", "2", "passing"),), "ok"),
        (7, (("i1", "1", "passing"),), "violation"),  # The second write is lost.
        (7, (), "violation"),
        (6, (("i1", "1", "passing"),), "violation"),  # The read is stale.
    ],
)
def test_history_check_detects_lost_writes_and_stale_reads(
    index: int, rows: tuple[tuple[str, str, str], ...], verdict: str
) -> None:
    history = [
        Operation("a", "svc", "register", ("i1", "1"), "ok", 1, 2, 5),
        Operation("a", "svc", "register", ("i1", "2"), "ok", 3, 4, 7),
        Operation("b", "svc", "resolve", (), rows, 5, 6, index),
    ]

    assert check_history(history, []).outcome == verdict
