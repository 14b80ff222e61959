"""Tests for the write-ahead log's interface, including batching and durability reporting."""

import random
from collections.abc import Sequence

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import (
    FakeCore,
    calls_of,
    frames,
    opened,
    payload,
    read_back,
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
from waypost._consensus.core.solo import SoloCore
from waypost._consensus.storage.records import BODY_START
from waypost._consensus.storage.wal import Wal
from waypost.errors import StorageFailed


def test_many_writes_are_one_append_and_one_sync() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    calls = calls_of(disk)

    durable = wal.write([fake.append(payload(50, n), hard=n == 0) for n in range(20)])

    assert calls == ["write", "sync"]
    assert durable == wal.durable_seq == 20
    disk.crash(lambda n: 1)
    assert read_back(disk) == fake.states[-1]


def test_frames_are_written_without_copying() -> None:
    class Spy(SimDisk):
        def write(self, file: int, buffers: Sequence[bytes | memoryview], offset: int) -> None:
            written.extend(buffers)
            super().write(file, buffers, offset)

    written: list[object] = []
    disk, fake = Spy(), FakeCore()
    wal, _ = opened(disk, segment_bytes=1 << 20)
    written.clear()
    write = fake.append(b"a" * 20_000, b"b")
    wal.write([write])

    assert written[1] is write.entries[0].frame
    assert written[2] is write.entries[1].frame


def test_unsynced_write_is_reported_only_after_a_sync() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a", hard=True)])
    calls = calls_of(disk)

    assert wal.write([fake.commit(1)]) == 1
    assert calls == ["write"]
    assert wal.write([fake.append(b"b")]) == 3
    disk.crash(lambda n: 1)
    assert read_back(disk) == fake.states[-1]


def test_one_sync_covers_unsynced_writes_in_the_same_batch() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    calls = calls_of(disk)

    wal.write([fake.append(b"a"), fake.commit(1)])

    assert calls == ["write", "sync"]
    assert wal.durable_seq == 2


def test_truncation_into_an_older_segment_survives_restarts() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(8):
        wal.write([fake.append(payload(1300, number), hard=number == 0)])
    wal.write([fake.replace(3, b"x", b"y")])

    assert read_back(disk) == fake.states[-1]
    assert read_back(disk) == fake.states[-1]  # This reads the copy that the first start made.
    wal, boot = opened(disk, segment_bytes=4096)
    fake.restart(boot)
    wal.write([fake.append(b"z")])
    assert read_back(disk) == fake.states[-1]


def test_write_that_leaves_a_gap_is_rejected() -> None:
    wal, _ = opened(SimDisk())
    fake = FakeCore()
    fake.append(b"never written")

    with pytest.raises(AssertionError, match="Expected entry 1, got 2"):
        wal.write([fake.append(b"a")])
    with pytest.raises(AssertionError, match="Truncation index 9 is beyond"):
        wal.write([Write(1, truncate=9)])


def test_truncation_without_new_entries_survives_restarts() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(8):
        wal.write([fake.append(payload(1300, number), hard=number == 0)])
    wal.write([fake.replace(3)])

    for _ in range(3):
        assert read_back(disk) == fake.states[-1]


# Marks.


def test_idle_log_is_marked_once_without_a_sync() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a")])
    calls = calls_of(disk)

    wal.record_progress()
    wal.record_progress()

    assert calls == ["write"]
    wal.write([fake.append(b"b")])
    wal.record_progress()
    assert calls == ["write", "write", "sync", "write"]
    assert read_back(disk).frames == fake.states[-1].frames


def test_empty_log_and_unsynced_tail_are_not_marked() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    calls = calls_of(disk)

    wal.record_progress()
    wal.write([fake.append(b"a", sync=False)])
    wal.record_progress()

    assert calls == ["write"]


def test_mark_never_starts_a_segment() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=BODY_START + 512)
    wal.write([fake.append(b"a")])

    wal.record_progress()

    assert len(segments(disk)) == 1


# Dropping.


def snapshotted(upto: int, count: int = 12) -> tuple[SimDisk, FakeCore, Wal, SnapshotMeta]:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(count):
        wal.write([fake.append(payload(900, number), hard=number == 0)])
    snap, write = fake.snapshot(upto)
    wal.write([write])
    return disk, fake, wal, snap


def test_segments_below_the_snapshot_are_dropped() -> None:
    disk, fake, wal, snap = snapshotted(8)
    before = segments(disk)

    wal.drop_below(8)

    left = segments(disk)
    assert 0 < len(left) < len(before)
    assert left == before[-len(left) :]
    assert frames(opened(disk, snap)[1]) == fake.states[-1].frames[8:]


def test_segments_above_the_given_index_are_kept() -> None:
    disk, fake, wal, _ = snapshotted(8)

    wal.drop_below(1)

    assert read_back(disk) == fake.states[-1]


def test_current_segment_is_never_dropped() -> None:
    disk, fake, wal, snap = snapshotted(12)

    wal.drop_below(12)
    wal.write([fake.append(b"next")])

    assert len(segments(disk)) == 1
    assert frames(opened(disk, snap)[1]) == fake.states[-1].frames[12:]


def test_dropping_requires_a_durable_snapshot_mark() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a")])

    with pytest.raises(AssertionError, match="Index 1 is beyond the last durable snapshot"):
        wal.drop_below(1)
    snap = SnapshotMeta(1, Ballot(1, 1, 1), KIND_BATCH, fake.log[0].chain)
    wal.write([Write(2, snap=snap, sync=False)])
    with pytest.raises(AssertionError, match="Index 1 is beyond the last durable snapshot"):
        wal.drop_below(1)


def test_snapshot_mark_survives_dropping_its_segment() -> None:
    disk, fake, wal, snap = snapshotted(8)
    wal.drop_below(8)
    wal.close()

    opened(disk, snap, segment_bytes=4096)
    wal, boot = opened(disk, snap, segment_bytes=4096)
    assert boot.snap == snap
    wal.drop_below(8)
    assert frames(opened(disk, snap)[1]) == fake.states[-1].frames[8:]


# Failing disks.


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_failed_write_or_sync_stops_the_log_without_a_retry(operation: str) -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a", hard=True)])
    disk.fail(operation)

    with pytest.raises(StorageFailed, match="The process must exit"):
        wal.write([fake.append(b"b")])
    calls = calls_of(disk)
    for call in (
        lambda: wal.write([fake.append(b"c")]),
        wal.record_progress,
        wal.prepare,
        lambda: wal.drop_below(0),
    ):
        with pytest.raises(StorageFailed):
            call()
    assert calls == []
    disk.kill()
    assert read_back(disk) in fake.states[1:3]


@pytest.mark.parametrize("operation", ["unlink", "sync_names"])
def test_failure_while_deleting_segments_stops_the_log(operation: str) -> None:
    disk, _, wal, _ = snapshotted(8)
    disk.fail(operation)

    with pytest.raises(StorageFailed, match="deleting old segments failed"):
        wal.drop_below(8)


def test_disk_error_while_opening_is_raised() -> None:
    disk, _, _, _ = snapshotted(8)
    disk.fail("read")

    with pytest.raises(StorageFailed, match="opening the log failed"):
        opened(disk)


def test_solo_core_keeps_committed_entries_across_power_losses() -> None:
    disk = SimDisk()
    completed: dict[int, bytes] = {}
    for run in range(5):
        wal, boot = opened(disk, segment_bytes=4096)
        core = SoloCore(1, boot)
        for index, expected in completed.items():
            assert bytes(core.entries(index, index)[0].payload) == expected
        for request_id in range(20):
            body = payload(300, run * 100 + request_id)
            core.propose(request_id, body, request_id)
            ready = core.ready()
            assert ready is not None
            assert ready.write is not None
            if request_id % 7 == 6:
                break
            core.persisted(request_id, wal.write([ready.write]))
            ready = core.ready()
            assert ready is not None
            completed[ready.done[0].index] = body
        disk.crash(random.Random(run).randrange)


def test_unused_log_reopens_empty() -> None:
    disk = SimDisk()
    opened(disk)

    assert opened(disk)[1] == Boot()
    assert opened(disk)[1].hard == HardState()
