"""Tests that run whole simulations."""

import gc

import pytest
from msgspec import structs

from simulator.many_seeds import Summary, run_all
from simulator.plan import ENGINES, LEADER, MS, Engine, PlannedFault, generate_plan
from simulator.report import format_run
from simulator.run import run_plan
from waypost._server.registry.writes.replica import Replica


@pytest.mark.parametrize("engine", ENGINES)
def test_first_seeds_pass(engine: Engine) -> None:
    summary = Summary(engine)
    for outcome in run_all(engine, range(12), 1):
        assert outcome.failure is None, format_run(generate_plan(outcome.seed, engine), outcome)
        summary.add(outcome)
    for mark in "power lost", "process killed", "set_key done":
        assert summary.marks.get(mark), f"{mark}: never reached, only {sorted(summary.marks)}"


@pytest.mark.timeout(600)  # The test needs about 90 s of CPU time.
@pytest.mark.prove
@pytest.mark.parametrize("engine", ENGINES)
def test_300_seeds_pass_and_reach_every_situation(engine: Engine) -> None:
    summary = Summary(engine)
    for outcome in run_all(engine, range(300), 1):
        assert outcome.failure is None, format_run(generate_plan(outcome.seed, engine), outcome)
        summary.add(outcome)
    for mark in REACHED:
        assert summary.marks.get(mark), f"{mark}: never reached in 300 seeds"


REACHED = (
    "power lost",
    "process killed",
    "crashed while writing",
    "sync failed",
    "snapshot installed",
    "watch got live changes",
    "watch caught up",
    "watch ahead of its node",
    "proposal unknown",
    "proposal refused",
    "client retried",
    "client gave up",
    "change committed",
    "epochs started",
    "removed node stopped",
    "only a quorum repaired",
    "fault rot",
    "fault wipe",
    "fault clock_stop",
    "stale read refused",
    "read_linear done",
    "set_key done",
    "cas_key done",
    "write no",
    "check done",
    "hold done",
    "transact done",
    "batch done",
    "session moved",
    "silent provider kept",
    "attack rejected: secret",
    "attack rejected: key",
    "attack rejected: denied",
    "attack rejected: unauthenticated",
    "writes under attack",
)
"""The situations that the seeds must reach for their result to be meaningful."""


def test_shrinking_during_a_disk_wipe_keeps_a_majority() -> None:
    plan = generate_plan(120, "raft")
    setting = structs.replace(plan.setting, members=3, spares=0)
    faults = (
        PlannedFault(400 * MS, "wipe", 2, 0, 900 * MS, 0),
        PlannedFault(500 * MS, "shrink", LEADER, 2, MS, 166),
    )
    outcome = run_plan(structs.replace(plan, setting=setting, faults=faults, tasks=()))
    assert outcome.failure is None
    assert outcome.marks["fault shrink"] == 1


@pytest.mark.parametrize("seed", [2, 7])
def test_parallel_run_gives_the_same_traces(seed: int) -> None:
    serial = [outcome.trace for outcome in run_all("raft", range(seed, seed + 2), 1)]
    parallel = [outcome.trace for outcome in run_all("raft", range(seed, seed + 2), 2)]
    assert sorted(serial) == sorted(parallel)


def test_report_lists_the_events_of_a_run() -> None:
    plan = generate_plan(4, "raft")
    output = format_run(plan, run_plan(plan, details=True))
    assert "the faults stop" in output
    assert "starts as node" in output


def test_crashed_node_with_pending_writes_is_freed() -> None:
    def count() -> int:
        gc.collect()
        return sum(type(each) is Replica for each in gc.get_objects())

    before = count()
    list(run_all("raft", (19, 23, 27), 1))  # These seeds have identities, like every fourth seed.
    assert count() <= before
