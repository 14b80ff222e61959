"""Opening a data directory either succeeds, or reports the problem and how to fix it."""

import tracemalloc
import zlib
from pathlib import Path

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import (
    CLUSTER,
    NODE,
    FakeCore,
    frames,
    opened,
    payload,
    segments,
)
from waypost._consensus.core.contract import (
    KIND_BATCH,
    Ballot,
    Boot,
    HardState,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import HEADER_BYTES
from waypost._consensus.storage.disk import RealDisk
from waypost._consensus.storage.records import BATCH_HEADER_BYTES, SECTOR
from waypost._consensus.storage.wal import Wal
from waypost.errors import CorruptData, Invalid

BALLOT = Ballot(1, 1, NODE)


def written(batches: int = 12, size: int = 900) -> tuple[SimDisk, FakeCore, Wal]:
    """Write a log that spans several segments of 4 KB."""
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(batches):
        wal.write([fake.append(payload(size, number), hard=number == 0)])
    return disk, fake, wal


def test_empty_directory_opens_as_an_empty_log() -> None:
    disk = SimDisk()

    wal, boot = opened(disk)

    assert boot == Boot()
    assert wal.warnings == ()
    assert segments(disk) == ["wal-0000000000000001.log"]


def test_opening_does_not_load_preallocated_space(tmp_path: Path) -> None:
    disk, fake = RealDisk(tmp_path), FakeCore()
    wal, _ = Wal.open(disk, cluster=CLUSTER, node=NODE)
    wal.write([fake.append(payload(900, 1))])
    wal.close()

    tracemalloc.start()
    try:
        wal, boot = Wal.open(disk, cluster=CLUSTER, node=NODE)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        wal.close()
        disk.shut()

    assert len(boot.entries) == 1
    assert peak < 6 << 20


@pytest.mark.slow
def test_trailing_zeros_of_an_entry_are_not_free_space() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=8 << 20)
    zeros = (3 << 20) - BATCH_HEADER_BYTES - HEADER_BYTES  # The batch needs no filler.
    entry = fake.append(bytes(zeros))
    wal.write([entry])

    _, boot = opened(disk, segment_bytes=8 << 20)

    assert boot.entries == entry.entries


def test_directory_of_another_node_is_rejected() -> None:
    disk, _, _ = written()

    with pytest.raises(Invalid, match="belongs to node 1 of cluster 0xc1, but this is node 2"):
        Wal.open(disk, cluster=CLUSTER, node=2)
    with pytest.raises(Invalid, match="but this is node 1 of cluster 0x7"):
        Wal.open(disk, cluster=7, node=NODE)


def test_newer_format_is_rejected() -> None:
    disk, _, _ = written(1)
    (file,) = segments(disk)
    for start in (0, SECTOR):
        copy = bytearray(disk.peek(file)[start : start + SECTOR])
        copy[8] = 9
        copy[-4:] = zlib.crc32(bytes(copy[:-4])).to_bytes(4, "little")
        disk.damage(file, start, bytes(copy))

    with pytest.raises(
        CorruptData, match=r"has format 9, but this version .* reads format 3\. Upgrade"
    ):
        opened(disk)


@pytest.mark.parametrize("copy", [0, 1])
def test_one_corrupt_copy_of_a_head_is_harmless(copy: int) -> None:
    disk, fake, _ = written()
    for file in segments(disk):
        disk.flip(file, copy * SECTOR + 20)

    assert frames(opened(disk)[1]) == fake.states[-1].frames


def test_newest_segment_without_a_head_stops_the_node() -> None:
    disk, _, _ = written()
    file = segments(disk)[-1]
    disk.damage(file, 0, bytes(2 * SECTOR))

    for has_peers in (False, True):
        with pytest.raises(CorruptData, match=rf"Both copies .* \({file}, offset 0\)"):
            opened(disk, has_peers=has_peers)


def test_older_segment_without_a_head_counts_as_missing() -> None:
    disk, _, _ = written()
    disk.damage(segments(disk)[1], 0, bytes(2 * SECTOR))

    with pytest.raises(CorruptData, match="are in no snapshot and no segment"):
        opened(disk)


def test_accept_data_loss_keeps_entries_before_a_gap() -> None:
    disk, fake, _ = written()
    disk.unlink(segments(disk)[2])

    wal, boot = opened(disk, accept_data_loss=True)

    assert 0 < len(boot.entries) < 12
    assert frames(boot) == fake.states[-1].frames[: len(boot.entries)]
    fake.restart(boot)
    wal.write([fake.append(b"next")])
    assert frames(opened(disk)[1]) == fake.states[-1].frames


def test_accept_data_loss_drops_an_unreadable_newest_segment() -> None:
    disk, fake, _ = written()
    disk.damage(segments(disk)[-1], 0, bytes(2 * SECTOR))

    _, boot = opened(disk, accept_data_loss=True)

    assert 0 < len(boot.entries) < 12
    assert frames(boot) == fake.states[-1].frames[: len(boot.entries)]


def test_accept_data_loss_keeps_the_snapshot() -> None:
    disk, _, _ = written(3)
    for file in segments(disk):
        disk.damage(file, 0, bytes(2 * SECTOR))
    snap = SnapshotMeta(2, BALLOT, KIND_BATCH, 5)

    wal, boot = opened(disk, snap, accept_data_loss=True)

    assert (boot.snap, boot.entries, boot.hard.commit) == (snap, (), 2)
    wal.close()
    assert opened(disk, snap)[1] == boot


def test_accept_data_loss_keeps_the_newest_promise() -> None:
    disk, fake, wal = written()
    wal.write([fake.replace(12, b"x")])  # This raises the round.
    for number in range(5):
        wal.write([fake.append(payload(900, number))])
    disk.unlink(segments(disk)[1])

    _, boot = opened(disk, accept_data_loss=True)

    assert boot.hard.promised == fake.hard.promised


def test_snapshot_without_a_log_is_rejected() -> None:
    snap = SnapshotMeta(7, BALLOT, KIND_BATCH, 5)

    with pytest.raises(CorruptData, match="a snapshot at 7 but no log"):
        opened(SimDisk(), snap)


def test_single_node_rejects_a_log_shorter_than_its_snapshot() -> None:
    disk, _, _ = written(3)

    with pytest.raises(CorruptData, match="The log ends at 3, before the snapshot at 7"):
        opened(disk, SnapshotMeta(7, BALLOT, KIND_BATCH, 5))


def test_member_accepts_a_snapshot_beyond_its_log() -> None:
    disk, _, _ = written(3)
    snap = SnapshotMeta(7, BALLOT, KIND_BATCH, 5)

    _, boot = opened(disk, snap, has_peers=True)

    assert (boot.snap, boot.entries, boot.hard.commit, boot.suspect) == (snap, (), 7, False)
    assert opened(disk, snap, has_peers=True)[1] == boot


def test_member_drops_a_log_that_conflicts_with_its_snapshot() -> None:
    disk, _, _ = written(3)
    snap = SnapshotMeta(2, Ballot(1, 9, 2), KIND_BATCH, 5)

    _, boot = opened(disk, snap, has_peers=True)

    assert (boot.snap, boot.entries) == (snap, ())
    with pytest.raises(CorruptData, match="Entry 2 does not match the snapshot"):
        opened(written(3)[0], snap)


def test_log_opens_with_either_retained_snapshot() -> None:
    disk, fake, wal = written()
    older, write = fake.snapshot(4)
    wal.write([write])
    newer, write = fake.snapshot(9)
    wal.write([write])
    wal.drop_below(older.index)

    assert frames(opened(disk, newer)[1]) == fake.states[-1].frames[9:]
    assert frames(opened(disk, older)[1]) == fake.states[-1].frames[4:]


def test_compacted_log_without_a_snapshot_is_rejected() -> None:
    disk, fake, wal = written()
    _, write = fake.snapshot(9)
    wal.write([write])
    wal.drop_below(9)

    with pytest.raises(CorruptData, match=r"Entries 1 to \d+ are in no snapshot and no segment"):
        opened(disk)


def test_log_shorter_than_its_commit_index_is_data_loss() -> None:
    disk = SimDisk()
    fake = FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"1", b"2")])
    wal.write([Write(2, HardState(BALLOT, BALLOT, 5))])

    with pytest.raises(CorruptData, match="The log ends at 2, but entry 5 was committed"):
        opened(disk)
    assert opened(disk, has_peers=True)[1].suspect
    _, boot = opened(disk, accept_data_loss=True)
    assert (boot.hard.commit, boot.suspect) == (2, False)


def test_suspect_log_does_not_open_without_peers() -> None:
    disk = SimDisk()
    wal, _ = opened(disk, has_peers=True)
    wal.write([Write(1, HardState(BALLOT, suspect=True))])

    with pytest.raises(CorruptData, match="An earlier start found possible data loss"):
        opened(disk)


def test_later_hard_state_clears_the_suspect_flag() -> None:
    disk = SimDisk()
    wal, _ = opened(disk, has_peers=True)
    wal.write([Write(1, HardState(BALLOT, suspect=True))])
    wal.write([Write(2, HardState(BALLOT))])

    assert not opened(disk)[1].suspect


def test_unfinished_segments_are_removed() -> None:
    disk, _, wal = written(1)
    wal.prepare()
    assert any(name.endswith(".tmp") for name in disk.names())

    opened(disk)

    assert [name[-4:] for name in disk.names() if name.startswith("wal-")] == [".log"]


def test_unrelated_files_are_kept() -> None:
    disk, _, _ = written(1)
    disk.create("node.json", 5)
    disk.create("snap-0000000000000001.tmp", 5)

    opened(disk)

    assert {"node.json", "snap-0000000000000001.tmp"} <= set(disk.names())


def test_opening_copies_the_newest_segment_to_a_new_file() -> None:
    disk, fake, _ = written()
    before = segments(disk)

    opened(disk)

    assert segments(disk)[:-1] == before[:-1]
    assert segments(disk)[-1] > before[-1]
    assert frames(opened(disk)[1]) == fake.states[-1].frames


def test_entries_read_after_a_failed_fsync_are_durable() -> None:
    disk, fake, wal = written(2)
    disk.fail("sync")
    with pytest.raises(Exception, match="failed"):
        wal.write([fake.append(payload(900, 50))])
    disk.kill()  # The page cache survives, and its pages are marked clean.

    _, boot = opened(disk)
    disk.crash(lambda n: 1)  # Lose every sector that was not synced.

    assert frames(opened(disk)[1]) == frames(boot)


@pytest.mark.slow
def test_large_segment_survives_being_copied() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=16 << 20)
    for number in range(6):
        wal.write([fake.append(payload(1 << 20, number))])

    for _ in range(2):
        assert frames(opened(disk, segment_bytes=16 << 20)[1]) == fake.states[-1].frames


@pytest.mark.parametrize("batches", [1, 12])
def test_missing_newest_segment_is_reported(batches: int) -> None:
    disk, _, _ = written(batches)
    newest = segments(disk)[-1]
    disk.unlink(newest)

    with pytest.raises(CorruptData, match=f"missing .{newest}"):
        opened(disk)
    opened(disk, accept_data_loss=True)
    assert not opened(disk)[0].warnings


@pytest.mark.parametrize(("size", "is_lost"), [(1500, True), (2048, True), (3584, False)])
def test_truncated_segment_is_not_mistaken_for_a_torn_write(size: int, is_lost: bool) -> None:
    disk, _, _ = written(1)
    (name,) = segments(disk)
    data = disk.peek(name)[:size]
    disk.unlink(name)
    disk.write(disk.create(name, 0), [data], 0)

    assert opened(disk, has_peers=True)[1].suspect == is_lost


def test_applied_index_is_stored_by_writes_and_by_idle_marks() -> None:
    disk, fake, wal = written(2, 10)

    wal.write([fake.append(b"c")], applied=2)
    wal, boot = opened(disk)
    assert boot.hard.commit == 2

    wal.record_progress(applied=9)
    wal.sync_commit()
    disk.crash(lambda _: 1)  # Lose every sector that was not synced.
    assert opened(disk)[1].hard.commit == 3
