"""Tests for the consensus driver, using a member with scripted steps."""

from collections import deque
from typing import cast

import pytest

from waypost._consensus.core.contract import (
    KIND_BATCH,
    KIND_NOOP,
    Ballot,
    Done,
    Index,
    Ns,
    RequestId,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import encode
from waypost._consensus.driver import Driver
from waypost._consensus.epochs.member import Member, MemberStatus, Step
from waypost._consensus.epochs.peer_messages import EpochRequest, PeerMessage

BALLOT = Ballot(1, 1, 1)


class Scripted:
    """A member with given steps; it remembers which entries were applied."""

    status = cast("MemberStatus", None)

    def __init__(self) -> None:
        self.steps: deque[Step] = deque()
        self.notifications: list[Index] = []

    def ready(self) -> Step | None:
        return self.steps.popleft() if self.steps else None

    def applied(self, now: Ns, index: Index) -> None:
        self.notifications.append(index)


class World:
    """An environment and a state machine that record what happens, in order."""

    def __init__(self) -> None:
        self.member = Scripted()
        self.happened: list[str] = []
        self.then: deque[Step] = deque()
        self.driver = Driver(cast("Member", self.member), self, self, applied=0, pump=lambda: False)

    def run(self, *steps: Step) -> list[str]:
        """Let the member return these steps, and return what was recorded."""
        self.happened = []
        self.member.steps += steps
        self.driver.run(1)
        return self.happened

    def loaded(self, index: Index) -> list[str]:
        """The state of a snapshot is there."""
        self.happened = []
        self.driver.loaded(2, index)
        self.driver.run(2)
        return self.happened

    # The state machine

    def committed(self, index: Index, payload: bytes | memoryview, request_id: RequestId) -> None:
        if bytes(payload) == b"bad":
            raise ValueError("bad")
        self.happened.append(f"apply {index} for {request_id}")

    def caught_up(self, request_id: RequestId) -> None:
        """A client that reads in a loop reads again at once, which may cause another step."""
        self.happened.append(f"read {request_id}")
        self.member.steps += self.then
        self.then.clear()
        self.driver.run(2)

    # The environment

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        self.happened.append("send")

    def write(self, write: Write) -> None:
        self.happened.append(f"write {write.seq}")

    def note_applied(self, index: Index) -> None:
        assert index == self.driver.applied

    def send_snapshot(self, nid: int, index: Index) -> None:
        self.happened.append(f"send snapshot {index}")

    def load(self, snap: SnapshotMeta) -> None:
        self.happened.append(f"load {snap.index}")

    def moved(self, status: MemberStatus) -> None:
        self.happened.append("moved")

    def changed(self, status: MemberStatus) -> None:
        self.happened.append("changed")

    def not_committed(self, done: Done) -> None:
        self.happened.append(f"{done.what} {done.request_id}")

    def change_completed(self, done: Done) -> None:
        self.happened.append(f"change {done.what}")

    def read_failed(self, request_id: RequestId) -> None:
        self.happened.append(f"no read {request_id}")

    def not_applied(self, error: Exception) -> None:
        self.happened.append("broken")

    def retired(self) -> None:
        self.happened.append("retired")

    def settled(self) -> None:
        pass


def step(
    *indexes: Index,
    payload: bytes = b"x",
    restore: Index = 0,
    reads: tuple[tuple[RequestId, Index], ...] = (),
    done: tuple[Done, ...] = (),
    write: Write | None = None,
    sends: bool = False,
) -> Step:
    return Step(
        entries=tuple(encode(index, BALLOT, KIND_BATCH, payload, 0) for index in indexes),
        restore=SnapshotMeta(restore, BALLOT, KIND_BATCH, 0) if restore else None,
        reads=reads,
        done=done,
        write=write,
        send=((2, EpochRequest(1, 0)),) if sends else (),
    )


def test_others_are_told_before_this_node_writes() -> None:
    assert World().run(step(sends=True, write=Write(1))) == ["send", "write 1"]


def test_a_client_is_answered_before_others_hear_that_its_write_is_committed() -> None:
    mine = step(1, done=(Done(7, "committed", 1),), sends=True)
    assert World().run(mine) == ["apply 1 for 7", "send"]


def test_while_a_state_is_loaded_entries_and_answers_wait_and_nothing_else_does() -> None:
    world = World()
    assert world.run(
        step(restore=5, write=Write(1)),
        step(6, done=(Done(3, "refused"),), write=Write(2), sends=True),
        step(7, reads=((-1, 7),)),
    ) == ["write 1", "load 5", "send", "write 2"]
    assert world.member.notifications == []

    assert world.loaded(5) == ["refused 3", "apply 6 for 0", "apply 7 for 0", "read -1"]
    assert world.member.notifications == [5, 6, 7]


def test_follow_up_steps_do_not_overtake_queued_steps() -> None:
    world = World()
    world.run(step(restore=5), step(6, reads=((-1, 6),)), step(7))
    world.then.append(step(8))

    assert world.loaded(5) == ["apply 6 for 0", "read -1", "apply 7 for 0", "apply 8 for 0"]


def test_a_second_snapshot_is_loaded_after_the_first_and_once() -> None:
    world = World()
    assert world.run(step(restore=5), step(6), step(restore=9), step(10)) == ["load 5"]
    assert world.loaded(5) == ["apply 6 for 0", "load 9"]
    assert world.run(step(11)) == []
    assert world.loaded(9) == ["apply 10 for 0", "apply 11 for 0"]
    assert not world.driver.is_loading


def test_a_snapshot_that_holds_more_than_it_stands_for_is_not_taken() -> None:
    world = World()
    world.run(step(restore=5))
    with pytest.raises(AssertionError, match="contains the later entry 6"):
        world.loaded(6)


def test_after_an_entry_that_cannot_be_applied_nothing_is_done() -> None:
    world = World()
    assert world.run(step(1), step(2, payload=b"bad", reads=((-1, 2),)), step(3)) == [
        "apply 1 for 0",
        "broken",
    ]
    assert (world.driver.applied, world.member.notifications) == (1, [1])


def test_noop_entry_is_counted_but_not_applied() -> None:
    world = World()
    noop = Step(entries=(encode(1, BALLOT, KIND_NOOP, b"", 0),))
    assert world.run(noop, step(2)) == ["apply 2 for 0"]
    assert world.member.notifications == [1, 2]
