"""The simulator detects cores that deliberately break one rule of the protocol."""

from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec import structs

from simulator import command as simulate
from simulator.plan import Engine, generate_plan
from simulator.report import format_run, render_page
from simulator.run import run_seed
from simulator.shrink import shrink
from waypost._base.protocol.native.commands import PutKey
from waypost._cli import exits
from waypost._consensus.core.contract import RequestId
from waypost._consensus.core.entry import Index, Nid
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.leader import Leader
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import Prepare
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.epochs.handover import Handover
from waypost._server.catalog.eviction import Census
from waypost._server.catalog.history import EntryChanges
from waypost._server.catalog.keys.pairs import Draft, Miss
from waypost._server.catalog.tables.keys import Pair
from waypost._server.registry.reads.watches import Watches

SEEDS_MAX = 60
InjectBug = Callable[[pytest.MonkeyPatch], None]


def ack_before_durable(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follower, "match", property(lambda self: self.verified))


def one_vote_too_few(patch: pytest.MonkeyPatch) -> None:
    init = MemberState.__init__

    def wrong(self: MemberState, *args: object, **kwargs: object) -> None:
        init(self, *args, **kwargs)  # type: ignore[arg-type]
        self.quorum = max(1, self.quorum - 1)

    patch.setattr(MemberState, "__init__", wrong)


def vote_for_any_log(patch: pytest.MonkeyPatch) -> None:
    def wrong(self: RaftCore, candidate: Prepare) -> bool:
        return True

    patch.setattr(RaftCore, "_is_up_to_date", wrong)


def read_without_a_round(patch: pytest.MonkeyPatch) -> None:
    def wrong(self: Leader, requester: Nid, request_id: RequestId) -> None:
        self._respond(requester, request_id, ok=True, index=self._state.commit)

    patch.setattr(Leader, "read", wrong)


def start_an_epoch_without_its_tail(patch: pytest.MonkeyPatch) -> None:
    start = Handover._try_start

    def wrong(self: Handover) -> bool:
        learner_log = self._log.learner_log
        assert learner_log is not None
        learner_log.holds_up_to = lambda epoch: True  # type: ignore[method-assign]
        return start(self)

    patch.setattr(Handover, "_try_start", wrong)


def ignore_cas(patch: pytest.MonkeyPatch) -> None:
    put = Draft.put

    def wrong(self: Draft, command: PutKey) -> Pair | Miss:
        return put(self, structs.replace(command, cas=-1))

    patch.setattr(Draft, "put", wrong)


def publish_changes_in_reverse(patch: pytest.MonkeyPatch) -> None:
    publish = Watches.publish

    def wrong(self: Watches, entry: EntryChanges) -> None:
        publish(self, structs.replace(entry, changes=entry.changes[::-1]))

    patch.setattr(Watches, "publish", wrong)


def evict_silent_providers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Census, "is_half_heard", lambda self, record: True)


BUGS: dict[InjectBug, tuple[Engine, tuple[str, ...]]] = {
    ack_before_durable: ("raft", ("G1",)),
    one_vote_too_few: ("paxos", ("quorum",)),
    publish_changes_in_reverse: ("raft", ("watch",)),
    vote_for_any_log: ("raft", ("election", "safety", "immutable")),
    read_without_a_round: ("raft", ("I8",)),
    start_an_epoch_without_its_tail: ("raft", ("I6", "raised AssertionError")),
    ignore_cas: ("raft", ("linearizable",)),
    evict_silent_providers: ("raft", ("silence",)),
}


def first_failure(engine: Engine) -> tuple[int, str]:
    for seed in range(SEEDS_MAX):
        failure = run_seed(seed, engine).failure
        if failure is not None:
            return seed, failure.invariant
    raise AssertionError(f"{SEEDS_MAX} seeds found nothing")


@pytest.mark.parametrize(
    "inject_bug",
    [
        pytest.param(each, id=each.__name__, marks=pytest.mark.prove if number > 3 else ())
        for number, each in enumerate(BUGS)
    ],
)
def test_injected_bug_is_detected(inject_bug: InjectBug, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, invariants = BUGS[inject_bug]
    inject_bug(monkeypatch)
    _, invariant = first_failure(engine)
    assert invariant in invariants


@pytest.mark.prove
def test_failing_plan_is_shrunk_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    vote_for_any_log(monkeypatch)
    seed, invariant = first_failure("raft")
    plan = generate_plan(seed, "raft")
    small, outcome = shrink(plan, invariant, attempts=60)
    assert len(small.faults) + len(small.tasks) < (len(plan.faults) + len(plan.tasks)) / 2
    assert outcome.failure is not None
    assert outcome.failure.invariant == invariant
    assert invariant in format_run(small, outcome)
    page = render_page(small, outcome)
    assert page.startswith("<!doctype html>")
    assert "src=" not in page
    assert "href=" not in page


def test_command_reports_and_draws_a_failing_seed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ack_before_durable(monkeypatch)
    command = ["--seeds", "2", "--out", str(tmp_path)]
    assert simulate.simulate.main(command, standalone_mode=False) == exits.NOT_AS_WANTED
    printed = capsys.readouterr()
    assert printed.out.count("\n") == 1
    assert '"failed":[0,1]' in printed.out
    assert "G1" in printed.err
    assert (tmp_path / "waypost-raft-0.html").exists()


def test_command_prints_no_error_for_passing_seeds(capsys: pytest.CaptureFixture[str]) -> None:
    command = ["--engine", "paxos", "--seeds", "2", "--first-seed", "40"]
    assert simulate.simulate.main(command, standalone_mode=False) == exits.OK
    printed = capsys.readouterr()
    assert '"failed":[]' in printed.out
    assert printed.err == ""


def test_trace_option_prints_each_message(capsys: pytest.CaptureFixture[str]) -> None:
    assert simulate.simulate.main(["--seed", "3", "--trace"], standalone_mode=False) == exits.OK
    assert "Append(" in capsys.readouterr().out


def test_repeated_run_commits_the_same_number_of_entries() -> None:
    ends: set[Index] = {run_seed(5, "raft").marks["entries committed"] for _ in range(2)}
    assert len(ends) == 1
