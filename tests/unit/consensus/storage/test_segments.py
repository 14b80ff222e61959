"""Segments are preallocated, so a full disk is detected early and never during a batch."""

import contextlib
import errno
import random
import threading

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import (
    FakeCore,
    State,
    calls_of,
    opened,
    payload,
    read_back,
    segments,
)
from tests.support.waiting import TIMEOUT_S
from waypost.errors import ReadOnly, StorageFailed


def test_rotation_uses_the_prepared_segment() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.prepare()
    calls = calls_of(disk)

    for number in range(3):
        wal.write([fake.append(payload(1300, number))])

    assert "create" not in calls
    assert len(segments(disk)) == 2
    assert read_back(disk) == fake.states[-1]


def test_next_segment_is_needed_at_half_capacity() -> None:
    fake = FakeCore()
    wal, _ = opened(SimDisk(), segment_bytes=8192)
    requests: list[bool] = []
    for number in range(6):
        requests.append(wal.needs_segment)
        wal.write([fake.append(payload(900, number))])
    wal.prepare()

    assert requests == [False, False, False, True, True, True]
    assert not wal.needs_segment


def test_prepared_segment_is_zeroed_and_synced() -> None:
    disk = SimDisk()
    wal, _ = opened(disk, segment_bytes=3 << 20)
    written: list[str] = []
    disk.before = lambda operation, name: written.append(operation)

    wal.prepare()

    assert written == ["create", "sync"] + ["write", "sync"] * 3


def test_failure_while_preparing_a_segment_stops_the_log() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    disk.fail("sync", nth=2)

    with pytest.raises(StorageFailed, match="preparing a segment failed"):
        wal.prepare()
    with pytest.raises(StorageFailed):
        wal.write([fake.append(b"a")])


def test_rotation_creates_a_segment_if_none_is_prepared() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)

    for number in range(9):
        wal.write([fake.append(payload(1300, number))])

    assert len(segments(disk)) > 3
    assert read_back(disk) == fake.states[-1]


def test_batch_may_be_larger_than_a_segment() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.prepare()

    wal.write([fake.append(payload(50_000, 1))])
    wal.write([fake.append(b"after")])

    assert read_back(disk) == fake.states[-1]


def test_rotation_syncs_earlier_unsynced_writes() -> None:
    for seed in range(10):
        disk, fake = SimDisk(), FakeCore()
        wal, _ = opened(disk, segment_bytes=4096)
        wal.write([fake.append(payload(2000, 1), sync=False)])
        wal.write([fake.append(payload(2000, 2))])  # This starts the next segment.
        assert len(segments(disk)) == 2

        disk.crash(random.Random(seed).randrange)

        assert read_back(disk).frames == fake.states[-1].frames


@pytest.mark.parametrize("nth", [1, 2, 3])
def test_failed_sync_during_rotation_loses_no_durable_write(nth: int) -> None:
    for power in (False, True):
        disk, fake = SimDisk(), FakeCore()
        wal, _ = opened(disk, segment_bytes=4096)
        wal.write([fake.append(payload(2000, 1), hard=True)])
        disk.fail("sync", nth=nth)

        with contextlib.suppress(StorageFailed):
            wal.write([fake.append(payload(2000, 2))])
        durable = wal.durable_seq
        if power:
            disk.crash(lambda n: 1)
        else:
            disk.kill()

        assert read_back(disk) in fake.states[durable:]


@pytest.mark.parametrize("operation", ["rename", "sync_names"])
def test_failure_while_renaming_a_segment_stops_the_log(operation: str) -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    disk.fail(operation)

    with pytest.raises(StorageFailed, match=r"writing wal-\w+\.log failed"):
        wal.write([fake.append(payload(9000, 1))])


def log_files(disk: SimDisk) -> list[str]:
    return [name for name in disk.names() if name.startswith("wal-")]


def fill_disk(disk: SimDisk) -> None:
    disk.capacity = disk.used


def test_prepare_reports_a_full_disk() -> None:
    disk = SimDisk()
    wal, _ = opened(disk)
    fill_disk(disk)

    with pytest.raises(ReadOnly, match=r"no room for a log segment of 8192 bytes\. Free some"):
        wal.prepare()

    assert log_files(disk) == segments(disk)
    disk.capacity = None
    wal.prepare()
    assert len(log_files(disk)) == 2


def test_full_disk_allows_writes_to_preallocated_space() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.prepare()
    fill_disk(disk)

    with pytest.raises(ReadOnly):
        for number in range(100):
            write = fake.append(payload(900, number), hard=number == 0)
            wal.write([write])

    assert len(fake.states) > 4
    assert len(segments(disk)) == 2
    disk.kill()
    assert free_disk_and_read_back(disk) == fake.states[-2]


def free_disk_and_read_back(disk: SimDisk) -> State:
    disk.capacity = None
    return read_back(disk)


def test_write_refused_for_lack_of_space_can_be_retried() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    wal.write([fake.append(payload(2000, 1), hard=True)])
    fill_disk(disk)
    refused = fake.append(payload(2000, 2))
    calls = calls_of(disk)

    for _ in range(2):
        with pytest.raises(ReadOnly):
            wal.write([refused])
    assert set(calls) == {"create"}
    disk.before = None
    disk.capacity = None

    assert wal.write([refused]) == 2
    assert read_back(disk) == fake.states[-1]


def test_full_disk_during_a_batch_stops_the_log() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    disk.fail("write", errno=errno.ENOSPC)

    with pytest.raises(StorageFailed, match="No space left"):
        wal.write([fake.append(b"a")])


@pytest.mark.slow
def test_log_opens_on_a_nearly_full_disk() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=1 << 20)
    wal.write([fake.append(b"a", hard=True)])
    fill_disk(disk)
    assert disk.capacity is not None
    disk.capacity += 100_000

    wal, boot = opened(disk, segment_bytes=1 << 20)

    assert State(boot.entries, boot.hard) == fake.states[-1]
    with pytest.raises(ReadOnly):
        for number in range(2000):
            disk.capacity = disk.used
            wal.write([fake.append(payload(900, number))])


def test_new_log_on_a_full_disk_is_refused() -> None:
    with pytest.raises(ReadOnly, match="Free some space"):
        opened(SimDisk(capacity=0))


@pytest.mark.parametrize("seed", range(10))
def test_log_continues_in_its_segment_on_a_full_disk(seed: int) -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a", hard=True)])
    disk.fail("sync")
    with pytest.raises(StorageFailed):
        wal.write([fake.append(payload(900, 1))])
    disk.kill()
    fill_disk(disk)

    wal, boot = opened(disk)
    fake.restart(boot)
    wal.write([fake.append(b"c")])
    disk.crash(random.Random(seed).randrange)

    assert len(fake.log) == 3
    assert free_disk_and_read_back(disk) == fake.states[-1]


def test_torn_log_on_a_full_disk_is_read_only_until_space_is_freed() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk)
    wal.write([fake.append(b"a", hard=True)])
    disk.damage(segments(disk)[-1], 4096, b"the rest of a torn write")
    fill_disk(disk)

    wal, boot = opened(disk)
    assert State(boot.entries, boot.hard) == fake.states[-1]
    write = fake.append(b"b")
    with pytest.raises(ReadOnly):
        wal.write([write])

    disk.capacity = None
    wal.prepare()
    wal.write([write])
    assert read_back(disk) == fake.states[-1]


def test_writes_continue_while_a_segment_is_prepared() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=8192)
    stalled, resume = threading.Event(), threading.Event()
    main = threading.get_ident()

    def stall(operation: str, name: str) -> None:
        if operation == "create" and threading.get_ident() != main:
            stalled.set()
            assert resume.wait(TIMEOUT_S)

    disk.before = stall
    thread = threading.Thread(target=wal.prepare)
    thread.start()
    assert stalled.wait(TIMEOUT_S)
    for number in range(3):
        wal.write([fake.append(payload(900, number))])
    resume.set()
    thread.join()

    assert len(log_files(disk)) == 2
    assert read_back(disk).frames == fake.states[-1].frames


def test_prepare_reports_a_full_disk_after_allocation_succeeded() -> None:
    disk = SimDisk()
    wal, _ = opened(disk)
    disk.fail("write", errno=errno.ENOSPC)  # Copy-on-write file systems do this.

    with pytest.raises(ReadOnly):
        wal.prepare()

    assert log_files(disk) == segments(disk)
    wal.prepare()
    assert len(log_files(disk)) == 2
