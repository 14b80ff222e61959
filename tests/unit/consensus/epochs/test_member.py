"""A member delivers one continuous log across epochs, and completes each request once."""

import msgspec
import pytest

from tests.unit.consensus.epochs.cluster import Cluster, members
from tests.unit.consensus.epochs.walk import running_cluster
from waypost._consensus.core.contract import HardState
from waypost.errors import Invalid, Unavailable


def single_node_cluster() -> Cluster:
    cluster = Cluster()
    cluster.add(1)
    cluster.bootstrap("local", 1)
    cluster.run(10)
    return cluster


def test_single_node_commits_and_is_released() -> None:
    cluster = single_node_cluster()
    request_id = cluster.append(1)
    cluster.run(10)
    node = cluster.nodes[1]
    assert node.done[request_id].what == "committed"
    assert node.status.released
    assert len(node.applied) == 1  # The first epoch needs no entry to be released.


def test_restart_continues_the_same_epoch() -> None:
    cluster = single_node_cluster()
    cluster.append(1)
    cluster.run(10)
    node = cluster.nodes[1]
    node.crash(0)
    node.start()
    cluster.run(10)
    request_id = cluster.append(1)
    cluster.run(10)
    assert node.done[request_id].what == "committed"
    assert len(node.applied) == 2


def test_learner_stays_within_milliseconds_of_the_leader() -> None:
    cluster = single_node_cluster()
    for _ in range(5):
        cluster.append(1)
    cluster.add(2)
    cluster.nodes[2].member.peer_connected(cluster.now, 1)
    cluster.nodes[2].drain()
    cluster.run(200)
    assert cluster.nodes[2].applied == cluster.nodes[1].applied
    assert cluster.nodes[2].status.role == "learner"
    assert cluster.nodes[2].status.fresh >= cluster.now - 100_000_000
    cluster.append(1)
    cluster.run(2)
    assert cluster.nodes[2].applied == cluster.nodes[1].applied


def test_single_node_cluster_moves_to_another_node() -> None:
    cluster = single_node_cluster()
    cluster.add(2)
    cluster.nodes[2].member.peer_connected(cluster.now, 1)
    cluster.nodes[2].drain()
    cluster.run(200)
    change = cluster.change(1, "local", 2, first_leader=2)
    held = cluster.append(1)
    cluster.run(300)
    one, two = cluster.nodes[1], cluster.nodes[2]
    assert one.done[change].what == "committed"
    assert one.done[held].what == "refused"
    assert one.done[held].hint == 2
    assert two.status.role == "leader"
    assert two.status.epoch.number == 2
    assert two.status.released
    request_id = cluster.append(2)
    cluster.run(10)
    assert two.done[request_id].what == "committed"
    assert one.status.role == "learner"
    assert one.is_retired
    assert one.applied == two.applied


def test_invalid_membership_change_is_rejected() -> None:
    cluster = single_node_cluster()
    with pytest.raises(Unavailable, match="does not follow"):
        cluster.change(1, "raft", 1, 2)
    with pytest.raises(Invalid, match="for one node"):
        cluster.change(1, "local", 1, 2)
    with pytest.raises(Invalid, match="nothing to change"):
        cluster.change(1, "local", 1)
    assert members(1) == cluster.nodes[1].status.epoch.members


def test_learner_gets_a_snapshot_of_a_compacted_log() -> None:
    cluster = single_node_cluster()
    for _ in range(5):
        cluster.append(1)
    cluster.run(10)
    cluster.nodes[1].snapshot()
    cluster.append(1)
    cluster.run(10)
    cluster.add(2)
    cluster.nodes[2].member.peer_connected(cluster.now, 1)
    cluster.nodes[2].drain()
    cluster.run(300)
    assert cluster.nodes[2].applied == cluster.nodes[1].applied
    assert cluster.nodes[2].disk.boot.snap.index == 5
    cluster.nodes[2].crash(0)
    cluster.nodes[2].start()
    cluster.run(300)
    assert cluster.nodes[2].applied == cluster.nodes[1].applied


def test_restart_during_catch_up_applies_all_stored_entries() -> None:
    cluster = running_cluster("raft", 1, 2)
    cluster.run(200)
    cluster.add(3)
    three = cluster.nodes[3]
    three.member.peer_connected(cluster.now, 1)
    cluster.run(200)
    cluster.cut_off(3)
    for engine in ("paxos", "raft"):
        cluster.change(1, engine, 1, 2, first_leader=1)
        cluster.run(300)
        cluster.append(1, b"in " + engine.encode())
        cluster.run(300)
    newest = cluster.nodes[1].status.epoch
    assert newest.number == 3
    held = tuple(cluster.nodes[1].member._log.slice(1, newest.first - 2))
    assert held[-1].ballot.epoch == 2
    three.crash(0)
    boot = three.disk.boot
    three.disk.boot = msgspec.structs.replace(
        boot,
        hard=HardState(commit=len(held)),
        entries=held,
        left=newest,
    )
    three.start()
    three.drain()
    assert three.status.applied == len(held)
