"""The stored epoch survives rotation, snapshots and corruption, or its loss is detected."""

import shutil
import zlib
from pathlib import Path

import pytest

from simulator.simdisk import SimDisk
from tests.unit.consensus.storage.scribe import (
    CLUSTER,
    NODE,
    Scribe,
    epoch,
    opened,
    payload,
    read_back,
    segments,
)
from waypost._consensus.core.contract import Ballot, HardState, SnapshotMeta, Write
from waypost._consensus.storage.disk import RealDisk
from waypost._consensus.storage.heads import VERSION
from waypost._consensus.storage.records import BODY_START
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost.errors import CorruptData

SAMPLE = Path(__file__).parent / "samples" / "member"
"""Commit b9afa33 wrote it; builds of format 2 must go on to open it."""
SAMPLE_CLUSTER, SAMPLE_NODE = 0xF9DCEE2F240EE814, 748022492


def filled(disk: SimDisk, *, epochs: int = 2) -> Scribe:
    """A log of several segments, in an epoch."""
    scribe = Scribe()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.write([scribe.append(b"first", b"seal", b"too much")])
    if epochs:
        wal.write([scribe.start(2)])
    for number in range(12):
        wal.write([scribe.append(payload(900, number))])
    return scribe


def test_the_epoch_and_the_next_are_there_after_a_restart() -> None:
    disk = SimDisk()
    scribe = filled(disk)
    wal, boot = opened(disk)
    assert boot.epoch == scribe.epoch
    scribe.restart(boot)
    wal.write([scribe.leave(5)])
    state = read_back(disk)
    assert (state.epoch, state.left) == (scribe.epoch, scribe.left)


def test_the_epoch_outlives_the_segments_that_it_was_written_in() -> None:
    disk = SimDisk()
    scribe = filled(disk)
    wal, _ = opened(disk)
    before = len(segments(disk))
    for index in (10, 13):
        snap = scribe.snap(index)
        store = SnapshotStore(disk, cluster=CLUSTER, node=NODE)
        writer = store.begin(snap, scribe.epoch)
        writer.add(b"state")
        writer.finish()
        wal.write([Write(index, snap=snap)])
        wal.drop_below(store.floor)
    assert len(segments(disk)) < before
    _, boot = opened(disk, scribe.snap(13))
    assert boot.epoch == scribe.epoch


def test_an_epoch_started_ends_the_way_to_it() -> None:
    disk = SimDisk()
    scribe = filled(disk, epochs=0)
    wal, _ = opened(disk)
    wal.write([scribe.leave(2), scribe.start(2)])
    state = read_back(disk)
    assert state.epoch == scribe.epoch
    assert state.left is None


def test_a_snapshot_carries_the_newest_epoch() -> None:
    disk = SimDisk()
    writer = SnapshotStore(disk, cluster=CLUSTER, node=NODE).begin(
        SnapshotMeta(7, Ballot(2, 1, 1), 0, 9), epoch(3, 8)
    )
    writer.add(b"state")
    writer.finish()
    found = SnapshotStore(disk, cluster=CLUSTER, node=NODE).newest()
    assert found is not None
    assert found.epoch == epoch(3, 8)
    assert b"".join(found.chunks) == b"state"


def test_a_snapshot_with_a_rotten_epoch_does_not_count() -> None:
    disk = SimDisk()
    writer = SnapshotStore(disk, cluster=CLUSTER, node=NODE).begin(
        SnapshotMeta(7, Ballot(2, 1, 1), 0, 9), epoch(3, 8)
    )
    writer.finish()
    disk.flip("snap-0000000000000007.snap", 80)
    store = SnapshotStore(disk, cluster=CLUSTER, node=NODE)
    assert store.newest() is None
    assert "epoch" in store.notes[0]


@pytest.mark.parametrize(("reported", "left"), [(2, None), (3, 3)])
def test_a_snapshot_from_a_peer_tells_of_an_epoch_that_was_not_started(
    reported: int, left: int | None
) -> None:
    disk = SimDisk()
    scribe = filled(disk)
    snap_epoch = epoch(reported, 14)
    _, boot = opened(disk, scribe.snap(13), snap_epoch=snap_epoch, has_peers=True)
    assert boot.epoch == scribe.epoch
    assert (boot.left.number if boot.left else None) == left


def test_a_lost_epoch_of_a_member_makes_its_disk_suspect() -> None:
    disk = SimDisk()
    scribe = Scribe()
    wal, _ = opened(disk)
    wal.write([scribe.append(b"first", b"seal", b"too much")])
    wal.write([scribe.start(2)])
    wal.write([scribe.append(b"in epoch 2")])
    name = segments(disk)[0]
    position = disk.peek(name).index(b"host-3.example.org")
    assert position > BODY_START
    disk.flip(name, position)
    _, boot = opened(disk, has_peers=True)
    assert boot.epoch is None
    assert boot.suspect
    assert [bytes(entry.payload) for entry in boot.entries] == [b"first", b"seal", b"in epoch 2"]


def test_promises_of_an_epoch_that_is_not_there_make_a_disk_suspect() -> None:
    disk = SimDisk()
    scribe = filled(disk)
    wal, _ = opened(disk)
    wal.write([Write(1, HardState(Ballot(3, 1, 1), Ballot(2, 1, 1), len(scribe.log)))])
    _, boot = opened(disk, has_peers=True)
    assert boot.suspect


def sample(tmp_path: Path) -> RealDisk:
    """A copy of what a member of a cluster left behind; its cluster had gone from Raft to Paxos."""
    shutil.copytree(SAMPLE, tmp_path / "data")
    return RealDisk(tmp_path / "data")


def test_the_directory_of_a_member_opens_with_all_that_it_knew(tmp_path: Path) -> None:
    disk = sample(tmp_path)
    found = SnapshotStore(disk, cluster=SAMPLE_CLUSTER, node=SAMPLE_NODE).newest()
    assert found is not None
    assert found.snap.index == 16
    wal, boot = Wal.open(
        disk, cluster=SAMPLE_CLUSTER, node=SAMPLE_NODE, snap=found.snap, has_peers=True
    )
    wal.close()
    disk.shut()
    assert wal.notes == ()
    assert not boot.suspect
    assert [entry.index for entry in boot.entries] == [17, 18, 19, 20]
    assert boot.hard.commit == 20
    assert boot.hard.promised == Ballot(2, 2, SAMPLE_NODE)
    assert boot.epoch == found.epoch
    assert (found.epoch.number, found.epoch.engine, found.epoch.first) == (2, "paxos", 12)


def test_a_directory_of_a_newer_version_is_refused_with_the_way_out(tmp_path: Path) -> None:
    disk = sample(tmp_path)
    (name,) = [name for name in disk.names() if name.endswith(".log")]
    path = tmp_path / "data" / name
    data = bytearray(path.read_bytes())
    for start in (0, 512):
        data[start + 8] = VERSION + 1
        crc = zlib.crc32(data[start : start + 508])
        data[start + 508 : start + 512] = crc.to_bytes(4, "little")
    path.write_bytes(data)
    with pytest.raises(CorruptData, match="Upgrade Waypost"):
        Wal.open(disk, cluster=SAMPLE_CLUSTER, node=SAMPLE_NODE, snap=None)
    disk.shut()
