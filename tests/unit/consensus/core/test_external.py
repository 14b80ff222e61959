"""Tests for the core that follows an external log, such as etcd."""

import pytest

from waypost._consensus.core.contract import (
    KIND_BATCH,
    KIND_SEAL,
    Ballot,
    Boot,
    Done,
    HardState,
    Ready,
    SnapshotMeta,
)
from waypost._consensus.core.entry import encode
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.external import TAKEN_WITHIN, ExternalCore
from waypost._consensus.core.settings import LAN
from waypost.errors import CorruptData

SEAL = encode(1, Ballot(1, 1, 7), KIND_SEAL, b"epoch 2", 0)
MEMBERS = {7: Peer("a", ""), 8: Peer("b", "")}
EPOCH = Epoch(0xABC, 2, "etcd", MEMBERS, 2, 7, SEAL.ballot, MEMBERS)
HARD = HardState(Ballot(2, 1, 7), Ballot(2, 0, 0), 1)


def started(me: int = 7, boot: Boot | None = None) -> ExternalCore:
    boot = boot or Boot(HARD, entries=(SEAL,), epoch=EPOCH)
    core = ExternalCore(me, EPOCH, boot, now=0, settings=LAN)
    drain(core)
    return core


def drain(core: ExternalCore) -> list[Ready]:
    outputs: list[Ready] = []
    while (one := core.ready()) is not None:
        outputs.append(one)
    return outputs


def test_external_entries_are_stored_and_complete_proposals() -> None:
    core = started()
    core.propose(1, b"mine", 40)
    (request,) = core.take_requests()
    assert (request.kind, request.payload) == (KIND_BATCH, b"mine")

    core.entry(2, 2, KIND_BATCH, b"theirs")
    core.entry(2, 3, KIND_BATCH, b"mine", request.number)

    (ready,) = drain(core)
    assert ready.commit == 3
    assert ready.done == (Done(40, "committed", 3, 7),)
    assert ready.write is not None
    assert [bytes(each.payload) for each in ready.write.entries] == [b"theirs", b"mine"]


def test_members_build_identical_frames() -> None:
    cores = started(7), started(8)
    for core in cores:
        core.entry(1, 2, KIND_BATCH, b"a")
        core.entry(1, 3, KIND_BATCH, b"b")
    one, other = (core.entries(1, 3) for core in cores)
    assert [each.frame for each in one] == [each.frame for each in other]


def test_proposals_missing_from_the_log_at_the_seal_are_lost() -> None:
    core = started()
    core.propose(1, b"too late", 40)
    core.take_requests()
    core.propose(1, b"not even sent", 41)
    core.entry(2, 2, KIND_SEAL, b"epoch 3")

    (ready,) = drain(core)
    assert ready.done == (Done(40, "lost", 0, 7), Done(41, "lost", 0, 7))
    assert core.status.sealed == 2
    assert core.take_requests() == []
    core.propose(3, b"after it", 42)
    assert drain(core)[0].done == (Done(42, "refused", 0, 7),)


def test_entry_after_a_gap_or_the_seal_is_rejected() -> None:
    core = started()
    with pytest.raises(CorruptData, match="Entry 3 arrived after entry 1"):
        core.entry(1, 3, KIND_BATCH, b"a hole before it")
    core.entry(1, 2, KIND_SEAL, b"epoch 3")
    with pytest.raises(CorruptData, match="which ends the epoch"):
        core.entry(1, 3, KIND_BATCH, b"after the end")


def test_requests_not_submitted_to_the_log_time_out() -> None:
    core = started()
    core.propose(5, b"x", 40)
    core.read(5, 41)
    assert core.deadline <= 5 + TAKEN_WITHIN
    core.tick(5 + TAKEN_WITHIN)
    (ready,) = drain(core)
    assert ready.done == (Done(40, "refused", 0, 7),)
    assert ready.reads_failed == (41,)


def test_corrupt_entries_are_truncated_and_fetched_again() -> None:
    two = encode(2, Ballot(2, 1, 0), KIND_BATCH, b"a", SEAL.chain)
    three = encode(3, Ballot(2, 1, 0), KIND_BATCH, b"b", two.chain)
    damaged = Boot(HARD, entries=(SEAL, two, three), faulty=(3,), epoch=EPOCH)
    core = ExternalCore(7, EPOCH, damaged, now=0, settings=LAN)

    (ready,) = drain(core)
    assert (core.last, ready.commit) == (2, 2)
    assert ready.write is not None
    assert ready.write.truncate == 3
    core.entry(1, 3, KIND_BATCH, b"b")
    assert core.entries(3, 3)[0].frame == three.frame


def test_external_snapshot_replaces_the_log() -> None:
    core = started()
    snap = SnapshotMeta(9, Ballot(2, 1, 0), KIND_BATCH, 0xBEEF)
    core.snapshot_staged(1, 7, snap)
    (ready,) = drain(core)
    assert ready.restore == snap
    assert ready.write is not None
    assert (ready.write.truncate, ready.write.snap) == (1, snap)
    core.entry(2, 10, KIND_BATCH, b"after it")
    assert core.entries(10, 10)[0].prev == 0xBEEF


def test_members_exchange_their_durable_indexes() -> None:
    one, other = started(7), started(8)
    one.entry(1, 2, KIND_BATCH, b"a")
    (ready,) = drain(one)
    assert ready.write is not None
    one.persisted(2, ready.write.seq)
    one.tick(LAN.election)
    ((to, message),) = drain(one)[0].send
    other.receive(LAN.election, 7, message)
    assert to == 8
    assert other.status.matches == ((7, 2),)
