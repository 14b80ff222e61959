"""Tests for rare cases in the handover between epochs that random walks seldom reach."""

import msgspec
import pytest

from tests.unit.consensus.epochs.cluster import Cluster
from tests.unit.consensus.epochs.walk import running_cluster
from waypost._consensus.core.contract import KIND_SEAL, HardState, Nid
from waypost._consensus.epochs.peer_messages import InEpoch
from waypost.errors import Invalid, Unavailable


def messages_sent(cluster: Cluster, src: Nid, number: int) -> int:
    """Count the messages that a node's core sent in an epoch."""
    return sum(
        sender == src and isinstance(message, InEpoch) and message.message.ballot.epoch == number
        for sender, _, message in cluster.sent
    )


def has_started(cluster: Cluster, nid: Nid, number: int) -> bool:
    status = cluster.nodes[nid].status
    return status.epoch.number == number and status.started


def makes_progress(cluster: Cluster, number: int, payload: bytes = b"alive") -> Nid:
    """Check that an epoch elects a leader and commits an entry. Return the leader."""

    def leads() -> bool:
        leader = cluster.leader()
        return leader != 0 and has_started(cluster, leader, number)

    cluster.run(5_000, until=leads)
    leader = cluster.leader()
    assert has_started(cluster, leader, number)
    request_id = cluster.append(leader, payload)
    cluster.run(1_000)
    assert cluster.nodes[leader].done[request_id].what == "committed"
    return leader


def assert_logs_match(cluster: Cluster) -> None:
    for node in cluster.up():
        assert node.applied == cluster.log, f"node {node.nid}"


@pytest.mark.parametrize(("old", "new"), [("raft", "paxos"), ("paxos", "raft")])
def test_proposals_during_a_seal_commit_in_the_next_epoch(old: str, new: str) -> None:
    cluster = running_cluster(old, 1, 2, 3)
    cluster.append(1, b"long before")
    cluster.run(100)
    before = cluster.append(1, b"before")
    change = cluster.change(1, new, 1, 2, 3, first_leader=1)
    held = [cluster.append(1, b"held %d" % n) for n in range(3)]
    read = cluster.read(1)
    assert len(cluster.nodes[1].done) == 1
    begun = cluster.now
    cluster.run(500, until=lambda: held[-1] in cluster.nodes[1].done)
    assert cluster.now - begun < 20_000_000, "the handover waited for an election"
    done = cluster.nodes[1].done
    assert [done[request_id].what for request_id in (before, change, *held)] == ["committed"] * 5
    assert done[before].index < done[change].index < done[held[0]].index
    cluster.run(100)
    assert read in cluster.nodes[1].reads
    assert cluster.nodes[1].status.ballot.round == 1
    assert_logs_match(cluster)


def test_first_leader_sends_nothing_until_its_epoch_is_durable() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.change(1, "paxos", 1, 2, 3, first_leader=1)
    cluster.append(1, b"held")
    cluster.run(500, until=lambda: has_started(cluster, 1, 2))
    one = cluster.nodes[1]
    assert one.status.role == "leader"
    assert any(write.epoch for write in one.disk.queue)
    assert messages_sent(cluster, 1, 2) == 0

    one.crash(0)
    cluster.run(20)
    one.start()
    makes_progress(cluster, 2)
    cluster.run(500)
    assert_logs_match(cluster)


def test_restarted_first_leader_does_not_reuse_its_ballot() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.change(1, "paxos", 1, 2, 3, first_leader=1)
    cluster.run(500, until=lambda: has_started(cluster, 1, 2))
    one = cluster.nodes[1]
    one.crash(len(one.disk.queue))
    one.start()
    assert one.status.epoch.number == 2
    assert one.status.role != "leader"
    assert cluster.nodes[makes_progress(cluster, 2)].status.ballot.round > 1


@pytest.mark.parametrize(("old", "new"), [("raft", "paxos"), ("paxos", "raft")])
def test_first_leader_is_notified_of_its_epoch_without_a_timeout(old: str, new: str) -> None:
    cluster = running_cluster(old, 1, 2, 3)
    cluster.run(200)
    change = cluster.change(1, new, 1, 2, 3, first_leader=2)
    cluster.run(500, until=lambda: change in cluster.nodes[1].done)
    cluster.in_flight.clear()  # The other nodes miss the commit of the seal.
    begun = cluster.now
    cluster.run(500, until=lambda: has_started(cluster, 2, 2))
    assert cluster.nodes[2].status.role == "leader"
    assert cluster.now - begun < 100_000_000, "node 2 waited for its election timeout"


def test_old_leader_serves_no_read_after_the_seal_commits() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.run(200)
    one, seal = cluster.nodes[1], cluster.nodes[1].status.last + 1
    cluster.change(1, "paxos", 1, 2, 3, first_leader=2)
    one.sync()
    for _ in range(len(cluster.in_flight)):
        cluster.deliver()  # The followers receive the seal, but their acks are lost.
    cluster.in_flight.clear()
    assert [node.status.last for node in cluster.up()] == [seal] * 3
    cluster.cut_off(1)
    cluster.run(2_000, until=lambda: has_started(cluster, 2, 2) and has_started(cluster, 3, 2))
    assert cluster.nodes[2].status.epoch.seal_ballot.node == 1
    assert one.status.epoch.number == 1
    request_id = cluster.append(2, b"only in the new epoch")
    cluster.run(20)
    assert cluster.nodes[2].done[request_id].what == "committed"
    read = cluster.read(1)
    cluster.run(1_000)
    assert read not in one.reads
    cluster.cut.clear()
    makes_progress(cluster, 2)
    cluster.run(500)
    assert_logs_match(cluster)
    assert [kind for kind, _ in cluster.kinds].count(KIND_SEAL) == 1


def test_entries_after_the_seal_never_commit_in_the_next_epoch() -> None:
    cluster = running_cluster("raft", 3, 1, 2)
    cluster.cut_off(3)
    for n in range(6):
        cluster.append(3, b"leftover %d" % n)
    cluster.nodes[3].sync()
    cluster.run(1_000, until=lambda: cluster.nodes[3].status.role != "leader")
    cluster.run(2_000, until=lambda: cluster.leader() in (1, 2))
    leader = cluster.leader()
    cluster.run(200)
    cluster.change(leader, "paxos", 1, 2, 3, first_leader=leader)
    makes_progress(cluster, 2)
    assert cluster.nodes[3].status.last > len(cluster.log)
    cluster.cut.clear()
    cluster.nodes[leader].crash(0)
    makes_progress(cluster, 2, b"after")
    cluster.nodes[leader].start()
    cluster.run(1_000)
    assert_logs_match(cluster)
    assert not any(payload.startswith(b"leftover") for payload in cluster.payloads())


def test_removed_node_cannot_be_added_again() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.change(1, "raft", 1, 2, first_leader=1)
    makes_progress(cluster, 2)
    cluster.run(500)
    assert cluster.nodes[3].is_retired
    assert not cluster.nodes[1].is_retired
    assert_logs_match(cluster)
    with pytest.raises(Invalid, match="was a member before"):
        cluster.change(1, "raft", 1, 2, 3)
    cluster.nodes[3].crash(0)
    cluster.nodes[3].start()
    cluster.run(500)
    with pytest.raises(Invalid, match="was a member before"):
        cluster.change(1, "raft", 1, 2, 3)


def test_stopped_member_does_not_count_for_the_next_majority() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.run(200)
    cluster.nodes[3].crash(0)
    cluster.run(100)
    leader = cluster.leader()
    cluster.run(500)
    with pytest.raises(Unavailable, match="only 1 of the 2 nodes are up"):
        cluster.change(leader, "raft", leader, 3)
    cluster.change(leader, "raft", 1, 2, first_leader=leader)
    makes_progress(cluster, 2)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_suspect_member_does_not_count_for_the_next_majority(engine: str) -> None:
    cluster = running_cluster(engine, 1, 2, 3)
    cluster.append(cluster.leader(), b"committed")
    cluster.run(300)
    leader = cluster.leader()
    three = cluster.nodes[next(nid for nid in (2, 3) if nid != leader)]
    nid = next(nid for nid, node in cluster.nodes.items() if node is three)
    three.crash(0)
    boot = three.disk.boot
    three.disk.boot = msgspec.structs.replace(
        boot, hard=HardState(commit=boot.hard.commit, suspect=True)
    )
    three.start()

    def is_forgotten() -> bool:
        return dict(cluster.nodes[leader].status.matches)[nid] == 0

    cluster.run(200, until=is_forgotten)
    assert is_forgotten()
    with pytest.raises(Unavailable, match="only 1 of the 2 nodes are up"):
        cluster.change(leader, engine, leader, nid)


def test_progress_reported_before_membership_is_discarded() -> None:
    cluster = running_cluster("local", 1)
    cluster.add(2)
    cluster.nodes[2].member.peer_connected(cluster.now, 1)
    cluster.nodes[2].drain()
    cluster.run(300)
    cluster.change(1, "raft", 1, 2, first_leader=1)
    makes_progress(cluster, 2)
    cluster.change(1, "local", 1, first_leader=1)
    cluster.run(500, until=lambda: has_started(cluster, 1, 3))
    cluster.nodes[1].sync()
    assert cluster.nodes[1].status.released
    with pytest.raises(Unavailable, match="does not follow"):
        cluster.change(1, "local", 2, first_leader=2)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_member_with_a_corrupt_epoch_recovers_before_voting(
    engine: str,
) -> None:
    cluster = running_cluster(engine, 1, 2, 3)
    cluster.append(1, b"before")
    cluster.run(300)
    three = cluster.nodes[3]
    three.crash(0)
    assert three.disk.boot.entries
    three.disk.boot = msgspec.structs.replace(three.disk.boot, epoch=None)
    three.start()
    assert three.status.role == "learner"
    three.member.peer_connected(cluster.now, 1)
    roles: list[str] = []

    def is_back() -> bool:
        roles.append(three.status.role)
        return three.status.role == "follower"

    cluster.run(2_000, until=is_back)
    assert roles[-1] == "follower"
    assert "recovering" in roles
    cluster.run(300)
    assert_logs_match(cluster)


def test_learner_with_a_suspect_disk_cannot_become_a_member() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.add(4)
    four = cluster.nodes[4]
    four.member.peer_connected(cluster.now, 1)
    cluster.run(300)
    four.crash(0)
    boot = four.disk.boot
    four.disk.boot = msgspec.structs.replace(
        boot, hard=HardState(commit=boot.hard.commit, suspect=True)
    )
    four.start()
    cluster.run(300)
    with pytest.raises(Invalid, match="or its disk is damaged"):
        cluster.change(cluster.leader(), "raft", 1, 2, 3, 4)


@pytest.mark.parametrize("has_left", [True, False])
def test_learner_starts_if_the_record_of_its_epoch_is_lost(has_left: bool) -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.add(4)
    four = cluster.nodes[4]
    four.member.peer_connected(cluster.now, 1)
    cluster.run(300)
    first = four.status.epoch
    cluster.change(cluster.leader(), "paxos", 1, 2, 3)
    leader = makes_progress(cluster, 2)
    four.crash(0)
    boot = four.disk.boot
    hard = HardState(commit=boot.hard.commit, suspect=True)
    left = boot.epoch if has_left else None
    four.disk.boot = msgspec.structs.replace(boot, hard=hard, epoch=first, left=left)

    four.start()
    cluster.run(1_000)

    assert has_started(cluster, 4, 2)
    assert four.status.commit == cluster.nodes[leader].status.commit


@pytest.mark.slow
def test_replacing_all_members_survives_a_crash_of_the_old_ones() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.append(1, b"committed")
    cluster.add(4, 5, 6)
    for nid in (4, 5, 6):
        cluster.nodes[nid].member.peer_connected(cluster.now, 1)
        cluster.nodes[nid].drain()
    cluster.run(300)
    change = cluster.change(1, "paxos", 4, 5, 6, first_leader=4)
    cluster.run(500, until=lambda: change in cluster.nodes[1].done)
    cluster.in_flight.clear()
    for nid in (1, 2, 3):
        cluster.nodes[nid].crash(0)
    cluster.in_flight.clear()
    cluster.run(300)
    for nid in (1, 2, 3):
        cluster.nodes[nid].start()
    leader = makes_progress(cluster, 2)
    assert leader in (4, 5, 6)
    cluster.run(3_000)
    assert_logs_match(cluster)
    assert [nid for nid, node in cluster.nodes.items() if node.is_retired] == [1, 2, 3]
    assert b"committed" in cluster.payloads()


def test_node_with_a_divergent_tail_catches_up_over_three_epochs() -> None:
    cluster = running_cluster("paxos", 3, 1, 2)
    cluster.cut_off(3)
    for n in range(4):
        cluster.append(3, b"tail %d" % n)
    cluster.nodes[3].sync()
    cluster.nodes[3].crash(0)
    cluster.in_flight.clear()
    cluster.cut.clear()
    for number, engine in ((2, "raft"), (3, "paxos"), (4, "raft")):
        cluster.run(2_000, until=lambda: cluster.leader() in (1, 2))
        cluster.run(300)
        cluster.change(cluster.leader(), engine, 1, 2, 3, first_leader=cluster.leader())
        makes_progress(cluster, number, b"epoch %d" % number)
    lagging = cluster.nodes[3]
    lagging.start()
    assert lagging.status.epoch.number == 1
    cluster.run(1_000)
    assert has_started(cluster, 3, 4)
    assert lagging.status.role == "follower"
    assert_logs_match(cluster)
    assert not any(payload.startswith(b"tail") for payload in cluster.payloads())


def test_uncommitted_seal_is_replaced_by_another_seal() -> None:
    cluster = running_cluster("paxos", 1, 2, 3)
    cluster.run(200)
    cluster.cut_off(1)
    lost = cluster.change(1, "raft", 1, 2, 3, first_leader=1)
    cluster.nodes[1].sync()
    own = cluster.nodes[1].status.last
    cluster.run(2_000, until=lambda: cluster.leader() in (2, 3))
    other = cluster.leader()
    cluster.change(other, "raft", 1, 2, 3, first_leader=other)
    makes_progress(cluster, 2)
    epoch = cluster.nodes[other].status.epoch
    assert epoch.first - 1 == own, "the two seals must have the same index"
    assert epoch.first_leader == other
    assert cluster.nodes[1].status.epoch.number == 1
    cluster.cut.clear()
    cluster.run(1_000)
    assert has_started(cluster, 1, 2)
    assert cluster.nodes[1].done[lost].what in ("lost", "unknown")
    assert_logs_match(cluster)


def test_snapshot_at_the_seal_includes_the_next_epoch() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.append(1, b"committed")
    cluster.nodes[3].crash(0)
    cluster.run(50)
    cluster.change(1, "paxos", 1, 2, 3, first_leader=0)
    cluster.run(500, until=lambda: has_started(cluster, 1, 2) and has_started(cluster, 2, 2))
    for nid in (1, 2):
        node = cluster.nodes[nid]
        node.sync()
        seal = node.status.epoch.first - 1
        assert len(node.applied) == seal
        node.snapshot()
        node.sync()
        assert node.disk.boot.snap.index == seal
    cluster.nodes[2].crash(0)
    cluster.nodes[2].start()
    assert has_started(cluster, 2, 2)
    cluster.nodes[3].start()
    cluster.add(4)
    cluster.nodes[4].member.peer_connected(cluster.now, 1)
    cluster.nodes[4].drain()
    makes_progress(cluster, 2)
    cluster.run(1_000)
    assert cluster.nodes[3].disk.boot.snap.index == seal
    assert has_started(cluster, 4, 2)
    assert_logs_match(cluster)


def test_one_node_grows_into_a_cluster_and_shrinks_again() -> None:
    cluster = running_cluster("local", 1)
    cluster.append(1, b"alone")
    cluster.add(2, 3)
    with pytest.raises(Unavailable, match="does not follow"):
        cluster.change(1, "raft", 1, 2, 3, first_leader=1)
    for nid in (2, 3):
        cluster.nodes[nid].member.peer_connected(cluster.now, 1)
        cluster.nodes[nid].drain()
    cluster.run(300)
    cluster.change(1, "raft", 1, 2, 3, first_leader=1)
    makes_progress(cluster, 2)
    cluster.change(1, "local", 2, first_leader=2)
    assert makes_progress(cluster, 3) == 2
    cluster.run(500)
    assert_logs_match(cluster)
    assert [nid for nid, node in cluster.nodes.items() if node.is_retired] == [1, 3]


def test_learner_read_sees_acknowledged_writes() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.add(4)
    cluster.nodes[4].member.peer_connected(cluster.now, 2)
    cluster.nodes[4].drain()
    cluster.run(300)
    written = cluster.append(1, b"x")
    cluster.run(50)
    read = cluster.read(4)
    cluster.run(50)
    node = cluster.nodes[4]
    assert node.status.role == "learner"
    assert node.reads[read] >= cluster.nodes[1].done[written].index
    cluster.cut_off(1)
    cluster.cut_off(4)
    failed = cluster.read(4)
    cluster.run(1_000)
    assert failed in node.reads_failed


@pytest.mark.slow
def test_learner_switches_away_from_an_isolated_source() -> None:
    cluster = running_cluster("raft", 1, 2, 3)
    cluster.add(4)
    cluster.nodes[4].member.peer_connected(cluster.now, 2)
    cluster.nodes[4].drain()
    cluster.run(300)
    source = cluster.nodes[4].member._catch_up._target
    cluster.cut_off(source, 4)
    cluster.run(3_000)
    request_id = cluster.append(cluster.leader(), b"moved on")
    cluster.run(500)
    assert cluster.nodes[cluster.leader()].done[request_id].what == "committed"
    assert cluster.nodes[4].applied == cluster.log


def test_next_epoch_names_the_earlier_members_as_sources_of_the_log() -> None:
    cluster = running_cluster("raft", 1, 2, 3)

    cluster.change(1, "raft", 1, 2, first_leader=1)
    leader = makes_progress(cluster, 2)

    assert cluster.nodes[leader].status.epoch.sources.keys() == {1, 2, 3}
