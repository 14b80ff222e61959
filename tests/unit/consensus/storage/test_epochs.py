"""The stored epoch survives rotation, snapshots and corruption, or its loss is detected."""

import shutil
import zlib
from pathlib import Path

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import (
    CLUSTER,
    NODE,
    FakeCore,
    epoch,
    opened,
    payload,
    read_back,
    segments,
)
from waypost._consensus.core.contract import Ballot, HardState, SnapshotMeta, Write
from waypost._consensus.storage.disk import RealDisk
from waypost._consensus.storage.records import BODY_START, VERSION
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost.errors import CorruptData

SAMPLE = Path(__file__).parent / "samples" / "member"
"""Written by commit b9afa33. Every build that reads format 2 must be able to open it."""
SAMPLE_CLUSTER, SAMPLE_NODE = 0xF9DCEE2F240EE814, 748022492


def filled(disk: SimDisk, *, epochs: int = 2) -> FakeCore:
    """Write a log of several segments, and start epoch 2 unless ``epochs`` is 0."""
    fake = FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.write([fake.append(b"first", b"seal", b"too much")])
    if epochs:
        wal.write([fake.start(2)])
    for number in range(12):
        wal.write([fake.append(payload(900, number))])
    return fake


@pytest.mark.slow
def test_current_and_next_epoch_survive_a_restart() -> None:
    disk = SimDisk()
    fake = filled(disk)
    wal, boot = opened(disk)
    assert boot.epoch == fake.epoch
    fake.restart(boot)
    wal.write([fake.leave(5)])
    state = read_back(disk)
    assert (state.epoch, state.left) == (fake.epoch, fake.left)


def test_epoch_survives_dropping_its_segment() -> None:
    disk = SimDisk()
    fake = filled(disk)
    wal, _ = opened(disk)
    before = len(segments(disk))
    for index in (10, 13):
        snap = fake.snap(index)
        store = SnapshotStore(disk, cluster=CLUSTER, node=NODE)
        writer = store.begin(snap, fake.epoch)
        writer.add(b"state")
        writer.finish()
        wal.write([Write(index, snap=snap)])
        wal.drop_below(store.floor)
    assert len(segments(disk)) < before
    _, boot = opened(disk, fake.snap(13))
    assert boot.epoch == fake.epoch


def test_starting_an_epoch_clears_the_next_epoch() -> None:
    disk = SimDisk()
    fake = filled(disk, epochs=0)
    wal, _ = opened(disk)
    wal.write([fake.leave(2), fake.start(2)])
    state = read_back(disk)
    assert state.epoch == fake.epoch
    assert state.left is None


def test_snapshot_stores_its_epoch() -> None:
    disk = SimDisk()
    writer = SnapshotStore(disk, cluster=CLUSTER, node=NODE).begin(
        SnapshotMeta(7, Ballot(2, 1, 1), 0, 9), epoch(3, 8)
    )
    writer.add(b"state")
    writer.finish()
    snapshot = SnapshotStore(disk, cluster=CLUSTER, node=NODE).newest()
    assert snapshot is not None
    assert snapshot.epoch == epoch(3, 8)
    assert b"".join(snapshot.chunks) == b"state"


def test_snapshot_with_a_corrupt_epoch_is_skipped() -> None:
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
def test_newer_epoch_in_a_snapshot_becomes_the_next_epoch(reported: int, left: int | None) -> None:
    disk = SimDisk()
    fake = filled(disk)
    snap_epoch = epoch(reported, 14)
    _, boot = opened(disk, fake.snap(13), snap_epoch=snap_epoch, has_peers=True)
    assert boot.epoch == fake.epoch
    assert (boot.left.number if boot.left else None) == left


def test_corrupt_epoch_makes_the_disk_suspect() -> None:
    disk = SimDisk()
    fake = FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"first", b"seal", b"too much")])
    wal.write([fake.start(2)])
    wal.write([fake.append(b"in epoch 2")])
    name = segments(disk)[0]
    position = disk.peek(name).index(b"host-3.example.org")
    assert position > BODY_START
    disk.flip(name, position)
    _, boot = opened(disk, has_peers=True)
    assert boot.epoch is None
    assert boot.suspect
    assert [bytes(entry.payload) for entry in boot.entries] == [b"first", b"seal", b"in epoch 2"]


def test_promise_for_an_unknown_epoch_makes_the_disk_suspect() -> None:
    disk = SimDisk()
    fake = filled(disk)
    wal, _ = opened(disk)
    wal.write([Write(1, HardState(Ballot(3, 1, 1), Ballot(2, 1, 1), len(fake.log)))])
    _, boot = opened(disk, has_peers=True)
    assert boot.suspect


def sample(tmp_path: Path) -> RealDisk:
    """Copy the directory of a member whose cluster changed from Raft to Paxos."""
    shutil.copytree(SAMPLE, tmp_path / "data")
    return RealDisk(tmp_path / "data")


def test_frozen_member_directory_opens(tmp_path: Path) -> None:
    disk = sample(tmp_path)
    snapshot = SnapshotStore(disk, cluster=SAMPLE_CLUSTER, node=SAMPLE_NODE).newest()
    assert snapshot is not None
    assert snapshot.snap.index == 16
    wal, boot = Wal.open(
        disk, cluster=SAMPLE_CLUSTER, node=SAMPLE_NODE, snap=snapshot.snap, has_peers=True
    )
    wal.close()
    disk.shut()
    assert wal.warnings == ()
    assert not boot.suspect
    assert [entry.index for entry in boot.entries] == [17, 18, 19, 20]
    assert boot.hard.commit == 20
    assert boot.hard.promised == Ballot(2, 2, SAMPLE_NODE)
    assert boot.epoch == snapshot.epoch
    assert (snapshot.epoch.number, snapshot.epoch.engine, snapshot.epoch.first) == (2, "paxos", 12)


def test_newer_format_error_suggests_an_upgrade(tmp_path: Path) -> None:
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
