"""Tests for linearizable read rounds and freshness tracking."""

from waypost._consensus.core.contract import Ballot, Boot, SnapshotMeta
from waypost._consensus.core.entry import KIND_BATCH
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.reads import FollowerReads, Freshness, ReadRounds
from waypost._consensus.core.settings import LAN


def test_read_is_not_confirmed_by_an_earlier_round() -> None:
    rounds = ReadRounds()
    rounds.begin(10, 0)
    rounds.read(0, 7, 3)

    rounds.confirm(1)
    assert rounds.take(0, 3) == []
    assert rounds.is_wanted

    rounds.begin(20, 3)
    rounds.confirm(2)
    assert rounds.take(0, 3) == [(0, 7, 3)]
    assert rounds.confirmed_at == 20


def test_read_waits_until_the_barrier_is_committed() -> None:
    rounds = ReadRounds()
    rounds.read(0, 7, 3)
    rounds.begin(10, 3)
    rounds.confirm(1)

    assert rounds.take(5, 4) == []
    assert rounds.take(5, 5) == [(0, 7, 5)]


def test_only_the_response_to_the_pending_request_confirms_reads() -> None:
    pending_reads = FollowerReads(100)
    pending_reads.read(1)
    first = pending_reads.next(50)
    pending_reads.read(2)
    assert pending_reads.next(50) == 0, "only one request may be pending"

    assert pending_reads.take_confirmed(first - 1) == []
    assert pending_reads.take_confirmed(first) == [1]
    assert pending_reads.take_confirmed(first) == []
    second = pending_reads.next(60)
    assert second == first + 1
    assert pending_reads.take_confirmed(first) == []
    assert pending_reads.give_up() == [2]


def test_freshness_advances_when_its_commit_index_is_applied() -> None:
    freshness = Freshness()
    freshness.applied(3)

    freshness.offer(100, commit=5)
    freshness.offer(200, commit=9)
    assert freshness.at == 0

    freshness.applied(5)
    assert freshness.at == 100, "waiting for the newest offer would starve under load"
    freshness.offer(300, commit=5)
    assert freshness.at == 300
    freshness.offer(250, commit=5)
    assert freshness.at == 300


def started_member(roll: float) -> MemberState:
    epoch = Epoch(1, 1, "raft", {nid: Peer(str(nid), "") for nid in (1, 2, 3)}, 1)
    return MemberState(1, epoch, Boot(), now=0, settings=LAN, random=lambda: roll)


def test_response_from_before_a_restart_confirms_no_read() -> None:
    before = Follower(started_member(0.25), Ballot(1, 1, 2), 2).pending_reads
    after = Follower(started_member(0.75), Ballot(1, 1, 2), 2).pending_reads
    before.read(7)
    after.read(8)
    old, new = before.next(100), after.next(100)

    assert after.take_confirmed(old) == []
    assert after.take_confirmed(new) == [8]


def test_installed_snapshot_is_fresh_only_after_it_is_loaded() -> None:
    member = started_member(0.5)
    member.freshness.offer(500, 10)

    assert member.install(SnapshotMeta(10, Ballot(1, 1, 2), KIND_BATCH, 0))
    while_loading = member.freshness.at
    member.freshness.applied(10)

    assert (while_loading, member.freshness.at) == (0, 500)
