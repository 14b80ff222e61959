"""Tests for the real disk's operations and its exclusive lock."""

import errno
import os
import resource
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import CLUSTER, EPOCH, NODE, FakeCore, frames, payload
from waypost._consensus.core.contract import KIND_BATCH, Ballot, SnapshotMeta
from waypost._consensus.storage.disk import Disk, RealDisk
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost.errors import Invalid


@pytest.fixture(params=["real", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    return RealDisk(tmp_path / "data") if request.param == "real" else SimDisk()


def test_file_operations_round_trip(disk: Disk) -> None:
    file = disk.create("a", 1000)
    disk.write(file, (b"one", memoryview(b"two"), b""), 10)
    disk.sync(file)
    disk.close(file)
    disk.rename("a", "b")
    disk.sync_names()

    file = disk.open("b")

    assert disk.read(file, 8, 10) == b"\0\0onetwo\0\0"
    assert len(disk.read(file, 0, 5000)) == 1000
    assert disk.read(file, 1000, 5) == b""
    assert disk.names() == ["b"]
    disk.close(file)
    disk.unlink("b")
    assert disk.names() == []


def test_creating_an_existing_file_fails(disk: Disk) -> None:
    disk.create("a", 0)

    with pytest.raises(FileExistsError):
        disk.create("a", 0)


def test_write_beyond_the_end_extends_the_file(disk: Disk) -> None:
    file = disk.create("a", 0)

    disk.write(file, (b"x",), 99)

    assert disk.read(file, 0, 1000) == bytes(99) + b"x"


@contextmanager
def exhausted_file_descriptors() -> Iterator[None]:
    """Use up all file descriptors of this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.open(os.devnull, os.O_RDONLY)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (taken[0] + 20, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            while True:
                taken.append(os.dup(taken[0]))
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for file in taken:
            os.close(file)


def test_log_rotates_without_free_file_descriptors(tmp_path: Path) -> None:
    disk, fake = RealDisk(tmp_path), FakeCore()
    wal, _ = Wal.open(disk, cluster=CLUSTER, node=NODE, segment_bytes=1 << 16)

    for _ in range(3):
        with exhausted_file_descriptors():
            for _ in range(8):
                wal.write([fake.append(payload(30_000, 1))])

    assert len(disk.names()) > 8
    wal.close()
    disk.shut()


def test_write_accepts_more_buffers_than_iov_max(disk: Disk) -> None:
    file = disk.create("a", 0)
    buffers = [bytes((n % 251,)) * (n % 7) for n in range(5000)]

    disk.write(file, buffers, 3)

    assert disk.read(file, 3, 1 << 20) == b"".join(buffers)


def test_short_write_is_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(tmp_path)
    file = disk.create("a", 0)
    real = os.pwritev

    def short(file: int, buffers: list[bytes], offset: int) -> int:
        return real(file, [b"".join(buffers)[:5]], offset)

    monkeypatch.setattr(os, "pwritev", short)
    disk.write(file, (b"hello", b", ", b"world"), 0)

    assert disk.read(file, 0, 100) == b"hello, world"


def test_create_allocates_disk_space(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)

    disk.create("a", 1 << 20)

    assert (tmp_path / "a").stat().st_blocks * 512 >= 1 << 20


def test_create_allocates_disk_space_without_fallocate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(file: int, offset: int, size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(os, "posix_fallocate", unsupported)
    disk = RealDisk(tmp_path)

    disk.create("a", (1 << 20) + 5)

    assert (tmp_path / "a").stat().st_size == (1 << 20) + 5
    assert (tmp_path / "a").stat().st_blocks * 512 >= 1 << 20


def test_failed_allocation_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(file: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "posix_fallocate", full)
    disk = RealDisk(tmp_path)

    with pytest.raises(OSError, match="no space"):
        disk.create("a", 1 << 20)

    assert disk.names() == []


def test_locked_directory_error_names_the_process(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)

    with pytest.raises(Invalid, match=f"in use by process {os.getpid()}\\. Stop that process"):
        RealDisk(tmp_path)

    disk.shut()
    RealDisk(tmp_path).shut()


@pytest.mark.slow
def test_lock_is_released_when_its_process_is_killed(
    tmp_path: Path,
) -> None:
    code = (
        "import sys\n"
        "from waypost._consensus.storage.disk import RealDisk\n"
        f"disk = RealDisk({str(tmp_path)!r})\n"
        "print('locked', flush=True)\n"
        "sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == "locked\n"
        with pytest.raises(Invalid, match=f"in use by process {other.pid}\\."):
            RealDisk(tmp_path)
        other.kill()
        other.wait()

    RealDisk(tmp_path).shut()


def test_lock_file_is_not_listed(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)

    assert disk.names() == []
    assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"


def test_log_on_a_real_disk_survives_restarts(tmp_path: Path) -> None:
    fake = FakeCore()
    for run in range(4):
        disk = RealDisk(tmp_path)
        wal, boot = Wal.open(disk, cluster=CLUSTER, node=NODE, segment_bytes=16384)
        assert frames(boot) == fake.states[-1].frames
        assert wal.warnings == ()
        fake.restart(boot)
        for number in range(20):
            wal.write([fake.append(payload(number * 97, run), hard=number == 0)])
            if number == 10:
                wal.record_progress()
                wal.prepare()
        wal.close()
        disk.shut()


def test_snapshot_and_log_are_written_concurrently(
    tmp_path: Path,
) -> None:
    disk = RealDisk(tmp_path)
    wal, _ = Wal.open(disk, cluster=CLUSTER, node=NODE, segment_bytes=32768)
    store = SnapshotStore(disk, cluster=CLUSTER, node=NODE)
    fake = FakeCore()
    chunks = [payload(50_000, n) for n in range(20)]
    snap = SnapshotMeta(1, Ballot(1, 1, NODE), KIND_BATCH, 1)

    def take() -> None:
        writer = store.begin(snap, EPOCH)
        for chunk in chunks:
            writer.add(chunk)
        writer.finish()

    thread = threading.Thread(target=take)
    thread.start()
    written = 0
    while thread.is_alive() or written < 20:
        wal.write([fake.append(payload(3000, written))])
        written += 1
    thread.join()

    snapshot = store.newest()
    assert snapshot is not None
    assert (snapshot.snap, list(snapshot.chunks)) == (snap, chunks)
    wal.close()
    _, boot = Wal.open(disk, cluster=CLUSTER, node=NODE)
    assert frames(boot) == fake.states[-1].frames


@pytest.mark.slow
def test_acknowledged_writes_survive_sigkill(tmp_path: Path) -> None:
    code = (
        "from waypost._consensus.core.solo import SoloCore\n"
        "from waypost._consensus.storage.disk import RealDisk\n"
        "from waypost._consensus.storage.wal import Wal\n"
        f"disk = RealDisk({str(tmp_path)!r})\n"
        "wal, boot = Wal.open(disk, cluster=1, node=1, segment_bytes=65536)\n"
        "core = SoloCore(1, boot)\n"
        "request_id = 0\n"
        "while True:\n"
        "    request_id += 1\n"
        "    core.propose(request_id, b'x' * (request_id % 3000), request_id)\n"
        "    while (ready := core.ready()) is not None:\n"
        "        if ready.write is not None:\n"
        "            core.persisted(request_id, wal.write([ready.write]))\n"
        "        for done in ready.done:\n"
        "            print(done.index, flush=True)\n"
    )
    reported = 0
    for _ in range(3):
        with subprocess.Popen(
            [sys.executable, "-c", code], stdout=subprocess.PIPE, text=True
        ) as node:
            assert node.stdout is not None
            for line in node.stdout:
                reported = int(line)
                if reported % 100 == 0:
                    break
            node.kill()
            rest = node.stdout.read().split("\n")
            reported = max([reported, *(int(line) for line in rest[:-1])])

        disk = RealDisk(tmp_path)
        wal, boot = Wal.open(disk, cluster=1, node=1, segment_bytes=65536)
        assert len(boot.entries) >= reported
        wal.close()
        disk.shut()


def test_parent_of_each_new_directory_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = dict[Path, list[str]]()

    def record(path: Path) -> None:
        synced[path] = [child.name for child in path.iterdir()]

    monkeypatch.setattr("waypost._base.os.files.sync_to_disk", record)

    RealDisk(tmp_path / "a/b/data")

    assert synced == {tmp_path: ["a"], tmp_path / "a": ["b"], tmp_path / "a/b": ["data"]}
    assert (tmp_path / "a/b/data").stat().st_mode & 0o777 == 0o700
