"""Interface tests for the Raft and Paxos cores that the scripts do not cover."""

import pytest

from waypost._consensus.core.contract import NO_SNAPSHOT, Ballot, Boot, Core, HardState
from waypost._consensus.core.entry import KIND_BATCH, NO_BALLOT, encode
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.messages import Append, Promise, Repaired
from waypost._consensus.core.settings import LAN, Settings
from waypost.errors import CorruptData, Invalid

from .hosts import ENGINES

EPOCH = Epoch(1, 1, "", {nid: Peer(str(nid), "") for nid in (1, 2, 3)}, 1, 1)


STARTED = Boot(HardState(Ballot(1, 1, 1), Ballot(1, 0, 0)))


def core_of(engine: str, boot: Boot = STARTED) -> Core:
    return ENGINES[engine](
        1, EPOCH, boot, now=0, may_lead_first=True, settings=LAN, random=lambda: 0.5
    )


both_engines = pytest.mark.parametrize("engine", ["raft", "paxos"])


@both_engines
def test_first_start_stores_the_initial_promise(engine: str) -> None:
    core = core_of(engine, Boot())

    ready = core.ready()

    assert ready is not None
    assert ready.write is not None
    assert ready.write.hard is not None
    assert ready.write.hard.promised == Ballot(1, 1, 1)


@both_engines
def test_earlier_time_is_rejected(engine: str) -> None:
    core = core_of(engine)
    core.tick(10)

    with pytest.raises(AssertionError, match="Time went backward"):
        core.tick(9)


@both_engines
def test_transfer_to_a_non_member_is_rejected(engine: str) -> None:
    core = core_of(engine)

    with pytest.raises(Invalid, match="Node 9 is not a member of epoch 1"):
        core.transfer(0, 9)


@both_engines
def test_promise_from_a_non_member_is_ignored(engine: str) -> None:
    core = core_of(engine, Boot(HardState(Ballot(1, 2, 3), Ballot(1, 0, 0))))
    core.tick(core.deadline)
    promise = Promise(core.status.ballot, True, True, Ballot(1, 0, 0), 0)

    core.receive(core.deadline, 9, promise)
    assert core.status.role == "pre"
    core.receive(core.deadline, 2, promise)
    assert core.status.role == "candidate"


@both_engines
def test_leader_of_another_epoch_is_ignored(engine: str) -> None:
    core = core_of(engine)
    append = Append(Ballot(2, 1, 2), 0, NO_BALLOT, (), 0, 1, 0, True, 0, 0)

    core.receive(1, 2, append)

    assert (core.status.role, core.status.ballot) == ("leader", Ballot(1, 1, 1))


@both_engines
def test_corrupt_frame_raises_and_leaves_the_log_unchanged(engine: str) -> None:
    core = core_of(engine)
    frame = encode(1, Ballot(1, 1, 1), KIND_BATCH, b"payload", 0).frame

    with pytest.raises(CorruptData):
        core.receive(1, 2, Repaired(Ballot(1, 1, 2), (frame[:-1] + b"x",)))

    assert core.status.last == 0


@both_engines
def test_log_shorter_than_its_commit_index_starts_recovery(engine: str) -> None:
    core = core_of(engine, Boot(HardState(Ballot(1, 2, 2), Ballot(1, 2, 2), commit=5)))

    assert core.status.role == "recovering"


@both_engines
def test_snapshot_beyond_the_applied_index_is_rejected(engine: str) -> None:
    core = core_of(engine)
    core.propose(0, b"x", 1)

    with pytest.raises(AssertionError, match="beyond the applied index"):
        core.snap(1)
    assert core.snap(0) == NO_SNAPSHOT


def test_heartbeat_interval_close_to_the_timeout_is_rejected() -> None:
    with pytest.raises(AssertionError, match="a third of the election timeout"):
        Settings(election=100, heartbeat=50)
