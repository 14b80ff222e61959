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


class ScriptedMember:
    """A member that returns prepared steps, and records the applied indexes."""

    status = cast("MemberStatus", None)

    def __init__(self) -> None:
        self.steps: deque[Step] = deque()
        self.notifications: list[Index] = []

    def ready(self) -> Step | None:
        return self.steps.popleft() if self.steps else None

    def applied(self, now: Ns, index: Index) -> None:
        self.notifications.append(index)


class DriverHarness:
    """A driver whose environment and state machine record their calls in order."""

    def __init__(self) -> None:
        self.member = ScriptedMember()
        self.events: list[str] = []
        self.follow_up_steps: deque[Step] = deque()
        self.driver = Driver(cast("Member", self.member), self, self, applied=0, pump=lambda: False)

    def run(self, *steps: Step) -> list[str]:
        """Let the member return these steps, and return the recorded events."""
        self.events = []
        self.member.steps += steps
        self.driver.run(1)
        return self.events

    def loaded(self, index: Index) -> list[str]:
        """Report that a snapshot has been loaded, and return the recorded events."""
        self.events = []
        self.driver.loaded(2, index)
        self.driver.run(2)
        return self.events

    # The state machine

    def committed(self, index: Index, payload: bytes | memoryview, request_id: RequestId) -> None:
        if bytes(payload) == b"bad":
            raise ValueError("bad")
        self.events.append(f"apply {index} for {request_id}")

    def caught_up(self, request_id: RequestId) -> None:
        """Record the read and re-enter the driver, like a client that reads in a loop."""
        self.events.append(f"read {request_id}")
        self.member.steps += self.follow_up_steps
        self.follow_up_steps.clear()
        self.driver.run(2)

    # The environment

    def send(self, messages: tuple[tuple[int, PeerMessage], ...]) -> None:
        self.events.append("send")

    def write(self, write: Write) -> None:
        self.events.append(f"write {write.seq}")

    def note_applied(self, index: Index) -> None:
        assert index == self.driver.applied

    def send_snapshot(self, nid: int, index: Index) -> None:
        self.events.append(f"send snapshot {index}")

    def load(self, snap: SnapshotMeta) -> None:
        self.events.append(f"load {snap.index}")

    def before_status_change(self, status: MemberStatus) -> None:
        self.events.append("moved")

    def after_status_change(self, status: MemberStatus) -> None:
        self.events.append("changed")

    def not_committed(self, done: Done) -> None:
        self.events.append(f"{done.what} {done.request_id}")

    def change_completed(self, done: Done) -> None:
        self.events.append(f"change {done.what}")

    def read_failed(self, request_id: RequestId) -> None:
        self.events.append(f"no read {request_id}")

    def not_applied(self, error: Exception) -> None:
        self.events.append("broken")

    def retired(self) -> None:
        self.events.append("retired")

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


def test_messages_are_sent_before_the_local_write() -> None:
    assert DriverHarness().run(step(sends=True, write=Write(1))) == ["send", "write 1"]


def test_entries_are_applied_before_messages_are_sent() -> None:
    mine = step(1, done=(Done(7, "committed", 1),), sends=True)
    assert DriverHarness().run(mine) == ["apply 1 for 7", "send"]


def test_loading_a_snapshot_delays_only_entries_and_results() -> None:
    harness = DriverHarness()
    assert harness.run(
        step(restore=5, write=Write(1)),
        step(6, done=(Done(3, "refused"),), write=Write(2), sends=True),
        step(7, reads=((-1, 7),)),
    ) == ["write 1", "load 5", "send", "write 2"]
    assert harness.member.notifications == []

    assert harness.loaded(5) == ["refused 3", "apply 6 for 0", "apply 7 for 0", "read -1"]
    assert harness.member.notifications == [5, 6, 7]


def test_follow_up_steps_do_not_overtake_queued_steps() -> None:
    harness = DriverHarness()
    harness.run(step(restore=5), step(6, reads=((-1, 6),)), step(7))
    harness.follow_up_steps.append(step(8))

    assert harness.loaded(5) == ["apply 6 for 0", "read -1", "apply 7 for 0", "apply 8 for 0"]


def test_snapshots_are_loaded_once_and_in_order() -> None:
    harness = DriverHarness()
    assert harness.run(step(restore=5), step(6), step(restore=9), step(10)) == ["load 5"]
    assert harness.loaded(5) == ["apply 6 for 0", "load 9"]
    assert harness.run(step(11)) == []
    assert harness.loaded(9) == ["apply 10 for 0", "apply 11 for 0"]
    assert not harness.driver.is_loading


def test_snapshot_with_later_entries_is_rejected() -> None:
    harness = DriverHarness()
    harness.run(step(restore=5))
    with pytest.raises(AssertionError, match="contains the later entry 6"):
        harness.loaded(6)


def test_driver_stops_after_an_entry_fails_to_apply() -> None:
    harness = DriverHarness()
    assert harness.run(step(1), step(2, payload=b"bad", reads=((-1, 2),)), step(3)) == [
        "apply 1 for 0",
        "broken",
    ]
    assert (harness.driver.applied, harness.member.notifications) == (1, [1])


def test_noop_entry_is_counted_but_not_applied() -> None:
    harness = DriverHarness()
    noop = Step(entries=(encode(1, BALLOT, KIND_NOOP, b"", 0),))
    assert harness.run(noop, step(2)) == ["apply 2 for 0"]
    assert harness.member.notifications == [1, 2]
