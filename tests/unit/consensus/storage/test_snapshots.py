"""Tests for writing, verifying and retaining snapshots, and for skipping corrupt ones."""

import errno
import hashlib
import random
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from simulator.simdisk import PowerLost, SimDisk
from tests.support.fake_core import CLUSTER, EPOCH, NODE, payload
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL, Ballot, SnapshotMeta
from waypost._consensus.core.epoch import encode_epoch
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost.errors import CorruptData, Invalid, ReadOnly, StorageFailed

BALLOT = Ballot(3, 2, 1)
ENCODED_EPOCH = encode_epoch(EPOCH)
BODY = 72 + len(ENCODED_EPOCH)
"""The offset of the first chunk."""


def snap_at(index: int) -> SnapshotMeta:
    return SnapshotMeta(index, BALLOT, KIND_BATCH, index * 7)


def open_store(disk: SimDisk) -> SnapshotStore:
    return SnapshotStore(disk, cluster=CLUSTER, node=NODE)


def write_snapshot(store: SnapshotStore, index: int, *chunks: bytes) -> SnapshotMeta:
    writer = store.begin(snap_at(index), EPOCH)
    for chunk in chunks:
        writer.add(chunk)
    return writer.finish()


def newest(disk: SimDisk) -> tuple[SnapshotMeta, list[bytes]] | None:
    snapshot = open_store(disk).newest()
    return None if snapshot is None else (snapshot.snap, list(snapshot.chunks))


@pytest.mark.slow
@given(st.lists(st.binary(min_size=1, max_size=200), max_size=6), st.booleans())
def test_finished_snapshot_survives_a_power_loss(chunks: list[bytes], is_seal: bool) -> None:
    disk = SimDisk()
    snap = SnapshotMeta(9, BALLOT, KIND_SEAL if is_seal else KIND_BATCH, 0xFFFFFFFF)
    writer = open_store(disk).begin(snap, EPOCH)
    for chunk in chunks:
        writer.add(chunk)

    assert writer.finish() == snap
    disk.crash(lambda n: 1)
    assert newest(disk) == (snap, chunks)


def test_empty_directory_has_no_snapshot() -> None:
    store = open_store(SimDisk())

    assert store.newest() is None
    assert store.floor == 0


def test_snapshot_has_the_documented_layout() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 5, b"abc", b"defg")

    data = disk.peek("snap-0000000000000005.snap")

    assert data[:12] == b"WPSNAP\r\n" + struct.pack("<I", 2)
    assert struct.unpack_from("<QIIQQQIIII", data, 16) == (
        *(CLUSTER, NODE, KIND_BATCH, 5, 3, 2, 1, 35, len(ENCODED_EPOCH), zlib.crc32(ENCODED_EPOCH)),
    )
    assert data[72:BODY] == ENCODED_EPOCH
    assert data[BODY + 8 : BODY + 11] == b"abc"
    assert data[-48:-32] == struct.pack("<QQ", 2, 7)
    assert data[-32:] == hashlib.sha256(b"abcdefg").digest()


def test_two_snapshots_are_kept_and_the_older_sets_the_floor() -> None:
    disk = SimDisk()
    store = open_store(disk)
    floors: list[int] = []
    for index in (10, 20, 30):
        write_snapshot(store, index, b"x")
        floors.append(store.floor)

    assert floors == [0, 10, 20]
    assert disk.names() == ["snap-000000000000001e.snap", "snap-0000000000000014.snap"][::-1]
    assert open_store(disk).floor == 20


def test_snapshot_at_the_same_index_is_replaced() -> None:
    disk = SimDisk()
    store = open_store(disk)
    write_snapshot(store, 10, b"old")
    write_snapshot(store, 10, b"new")

    assert store.floor == 0
    assert newest(disk) == (snap_at(10), [b"new"])


@pytest.mark.parametrize(
    "offset", [0, 9, 14, 30, 72, BODY, BODY + 2, BODY + 8, 900, 1100, -1, -30, -60]
)
def test_corrupt_snapshot_falls_back_to_the_previous_one(offset: int) -> None:
    disk = SimDisk()
    store = open_store(disk)
    write_snapshot(store, 10, b"older")
    write_snapshot(store, 20, payload(1000, 1), payload(500, 2))
    name = "snap-0000000000000014.snap"
    disk.flip(name, offset % len(disk.peek(name)), 4)

    store = open_store(disk)
    snapshot = store.newest()

    assert snapshot is not None
    assert (snapshot.snap, list(snapshot.chunks)) == (snap_at(10), [b"older"])
    assert len(store.notes) == 1
    assert store.notes[0].startswith(f"Cannot read {name} at offset ")
    assert store.floor == 0  # With only one snapshot left, the log must not be compacted.


def test_any_flipped_bit_is_detected() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 20, payload(50, 1), payload(30, 2))
    name = "snap-0000000000000014.snap"
    for offset in range(len(disk.peek(name))):
        disk.flip(name, offset, 0x20)
        assert newest(disk) is None
        disk.flip(name, offset, 0x20)
    assert newest(disk) is not None


def test_truncated_or_extended_snapshot_is_skipped() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 20, payload(50, 1), payload(30, 2))
    data = disk.peek("snap-0000000000000014.snap")
    for size in (0, 10, 71, 72, BODY, BODY + 8, BODY + 68, len(data) - 1, len(data) + 1):
        other = SimDisk()
        file = other.create("snap-0000000000000014.snap", 0)
        other.write(file, ((data + b"!")[:size],), 0)
        assert newest(other) is None


def test_swapped_chunks_are_detected() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 20, b"a" * 40, b"b" * 40)
    name = "snap-0000000000000014.snap"
    data = disk.peek(name)
    disk.damage(name, BODY, data[BODY + 48 : BODY + 96] + data[BODY : BODY + 48])

    assert newest(disk) is None


@given(st.binary(max_size=400))
def test_arbitrary_bytes_raise_no_exception(data: bytes) -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 20, b"chunk")
    whole = disk.peek("snap-0000000000000014.snap")
    for body in (data, whole[:BODY] + data, whole[:60] + data):
        other = SimDisk()
        file = other.create("snap-0000000000000014.snap", 0)
        other.write(file, (body,), 0)
        newest(other)


def test_next_snapshot_deletes_a_corrupt_one() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 10, b"x")
    write_snapshot(open_store(disk), 20, b"x")
    disk.flip("snap-0000000000000014.snap", BODY + 8)
    store = open_store(disk)
    store.newest()

    write_snapshot(store, 30, b"x")

    assert disk.names() == ["snap-000000000000000a.snap", "snap-000000000000001e.snap"]
    assert store.floor == 10


def test_unfinished_snapshot_is_deleted_at_start() -> None:
    disk = SimDisk()
    store = open_store(disk)
    write_snapshot(store, 10, b"x")
    store.begin(snap_at(20), EPOCH).add(b"half")
    assert len(disk.names()) == 2

    assert newest(disk) == (snap_at(10), [b"x"])
    assert len(disk.names()) == 1


def test_abort_deletes_the_file() -> None:
    disk = SimDisk()
    store = open_store(disk)
    writer = store.begin(snap_at(10), EPOCH)
    writer.add(b"x")

    writer.abort()
    writer.abort()

    assert disk.names() == []
    write_snapshot(store, 10, b"y")
    assert newest(disk) == (snap_at(10), [b"y"])


def test_abort_after_finish_keeps_the_snapshot() -> None:
    disk = SimDisk()
    writer = open_store(disk).begin(snap_at(10), EPOCH)
    writer.add(b"x")
    writer.finish()

    writer.abort()

    assert newest(disk) == (snap_at(10), [b"x"])


def test_finish_verifies_the_written_file() -> None:
    disk = SimDisk()
    store = open_store(disk)
    write_snapshot(store, 10, b"good")
    writer = store.begin(snap_at(20), EPOCH)
    writer.add(b"chunk")

    def corrupt(operation: str, name: str) -> None:
        if operation == "open" and name.endswith(".tmp"):
            disk.flip(name, BODY + 9)

    disk.before = corrupt
    with pytest.raises(CorruptData, match="chunk 0 does not match"):
        writer.finish()
    disk.before = None

    assert newest(disk) == (snap_at(10), [b"good"])
    assert store.floor == 0


@pytest.mark.slow
def test_power_loss_during_finish_leaves_two_snapshots() -> None:
    for seed in range(20):
        for calls in range(20):
            disk = SimDisk()
            store = open_store(disk)
            write_snapshot(store, 10, b"a")
            write_snapshot(store, 20, b"b")
            writer = store.begin(snap_at(30), EPOCH)
            disk.cut_after(calls)
            finished = False
            try:
                writer.add(b"c")
                writer.finish()
                finished = True
            except PowerLost:
                pass
            disk.crash(random.Random(seed).randrange)

            snapshot = newest(disk)

            assert snapshot is not None
            assert snapshot in ((snap_at(20), [b"b"]), (snap_at(30), [b"c"]))
            assert open_store(disk).floor >= 10  # The log relies on the older snapshot too.
            assert not finished or snapshot[0].index == 30


def test_full_disk_aborts_only_the_new_snapshot() -> None:
    disk = SimDisk(capacity=3000)
    store = open_store(disk)
    write_snapshot(store, 10, b"x" * 1000)
    writer = store.begin(snap_at(20), EPOCH)
    writer.add(b"y" * 1000)

    with pytest.raises(ReadOnly, match="no room for the snapshot at 20"):
        writer.add(b"z" * 1000)

    assert disk.names() == ["snap-000000000000000a.snap"]
    write_snapshot(store, 20, b"small")


@pytest.mark.parametrize(
    "operation", ["create", "write", "sync", "rename", "sync_names", "open", "read"]
)
def test_disk_error_while_writing_is_raised(operation: str) -> None:
    disk = SimDisk()
    store = open_store(disk)
    disk.fail(operation)

    with pytest.raises(StorageFailed):
        write_snapshot(store, 10, b"x")


def test_disk_error_while_reading_is_raised() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 10, b"x")
    disk.fail("names")
    with pytest.raises(StorageFailed):
        open_store(disk)
    store = open_store(disk)
    disk.fail("read", errno=errno.EIO)
    with pytest.raises(StorageFailed):
        store.newest()
    snapshot = store.newest()
    assert snapshot is not None
    disk.fail("read")
    with pytest.raises(StorageFailed):
        list(snapshot.chunks)


def test_snapshot_of_another_node_is_rejected() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 10, b"x")

    with pytest.raises(Invalid, match="belongs to node 1 of cluster 0xc1, but this is node 2"):
        SnapshotStore(disk, cluster=CLUSTER, node=2).newest()


@pytest.mark.slow
def test_large_snapshot_is_synced_incrementally() -> None:
    disk = SimDisk()
    calls: list[str] = []
    writer = open_store(disk).begin(snap_at(10), EPOCH)
    disk.before = lambda operation, name: calls.append(operation)
    for _ in range(20):
        writer.add(bytes(1 << 20))

    assert calls.count("sync") == 2


def test_closing_the_chunk_iterator_closes_the_file() -> None:
    disk = SimDisk()
    write_snapshot(open_store(disk), 10, b"a", b"b")
    snapshot = open_store(disk).newest()
    assert snapshot is not None
    chunks = snapshot.chunks

    assert next(chunks) == b"a"
    chunks.close()  # type: ignore[attr-defined]

    assert disk.open_files == 0
