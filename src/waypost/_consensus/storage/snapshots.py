"""Snapshot files, written beside the log and verified by reading them back.  Two are kept.

A file consists of a header of 72 bytes, chunks, and a footer.  All numbers are little-endian:

    header  magic "WPSNAP\\r\\n", version u32, crc u32 over all but itself, cluster u64, node u32,
            kind u32, index u64, ballot (epoch u64, round u64, node u32), chain u32,
            epoch_bytes u32, epoch_crc u32; then the newest known epoch in so many bytes of
            MessagePack (none in a backup)
    chunk   crc u32 over the bytes; length u32 above 0; the bytes
    footer  crc u32 over the rest, u32 0, count of chunks u64, bytes u64, SHA-256 of all bytes

A file named ``*.snap`` was complete, durable and verified before it got that name.  So if it is
damaged, the medium has damaged it later.  In that case there is still the snapshot before it, and
``floor`` keeps the log that this one needs.

This module does not know the content of a chunk.  A writer may work on its own thread while the log
is written.  The store itself is for one thread at a time.
"""

import errno
import hashlib
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator

import msgspec

from waypost._consensus.core.contract import Ballot, Index, Nid, Snap
from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost._consensus.storage.disk import Disk, File
from waypost.errors import CorruptData, Invalid, ReadOnly, StorageFailed

KEPT = 2
CHUNK_BYTES_MAX = 64 << 20
VERSION = 2

_MAGIC = b"WPSNAP\r\n"
_HEADER = struct.Struct("<8sIIQIIQQQIIII")
_CHUNK = struct.Struct("<II")
_FOOTER = struct.Struct("<IIQQ32s")
_SYNC_EVERY_BYTES = 8 << 20
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT)


class StoredSnapshot(msgspec.Struct, frozen=True):
    """A complete snapshot."""

    snap: Snap
    epoch: Epoch
    """The newest epoch that was known when it was taken."""
    chunks: Iterator[bytes]


class _Head(msgspec.Struct, frozen=True, gc=False):
    snap: Snap
    epoch: Epoch | None
    end: int
    cluster: int
    node: Nid


class SnapshotStore:
    """The snapshots of one node, on the same disk as its log."""

    def __init__(self, disk: Disk, *, cluster: int, node: Nid) -> None:
        self.notes: list[str] = []
        """Damage that was found; the node logs it."""
        self._disk = disk
        self._cluster = cluster
        self._node = node
        self._kept: list[Index] = []  # newest first, without those known to be damaged
        try:
            for name in disk.names():
                if name.startswith("snap-") and name.endswith(".tmp"):
                    disk.unlink(name)
                elif name.startswith("snap-") and name.endswith(".snap"):
                    self._kept.insert(0, int(name[5:-5], 16))
        except OSError as error:
            raise _failed("reading the snapshot directory", error) from error

    @property
    def floor(self) -> Index:
        """The index up to which no kept snapshot needs the log: for ``Wal.drop_below``.

        It is 0 until there are two snapshots, because a single one may be damaged, and then the
        whole log is needed.
        """
        return self._kept[KEPT - 1] if len(self._kept) >= KEPT else 0

    def begin(self, snap: Snap, epoch: Epoch) -> "SnapshotWriter":
        """Start a snapshot file.  It does not count before ``finish``."""
        return SnapshotWriter(self._disk, snap, epoch, self._cluster, self._node, self._adopt)

    def newest(self) -> "StoredSnapshot | None":
        """Return the newest complete snapshot.

        Every byte is verified before the first chunk is returned, so that a state machine never
        gets half of a snapshot.
        """
        while self._kept:
            name = _name(self._kept[0])
            try:
                head = _verify(self._disk, name, self._cluster, self._node)
            except CorruptData as error:
                self.notes.append(error.message)
                del self._kept[0]
            else:
                assert head.epoch is not None, "only a backup has none"
                return StoredSnapshot(head.snap, head.epoch, self._chunks(name, head.end))
        return None

    def _chunks(self, name: str, begin: int) -> Iterator[bytes]:
        try:
            file = self._disk.open(name)
            try:
                yield from _read_chunks(self._disk, file, name, begin)
            finally:
                self._disk.close(file)
        except OSError as error:
            raise _failed(f"reading {name}", error) from error

    def _adopt(self, temporary: str, snap: Snap) -> None:
        """Give a verified file its name, and delete all but the two newest."""
        name = _name(snap.index)
        self._disk.rename(temporary, name)
        self._disk.sync_names()
        kept = sorted({snap.index, *self._kept}, reverse=True)
        self._kept = kept[:KEPT]
        files = [_name(index) for index in self._kept]
        for old in self._disk.names():
            if old.startswith("snap-") and old.endswith(".snap") and old not in files:
                self._disk.unlink(old)
        self._disk.sync_names()


class SnapshotWriter:
    """Writes one snapshot: ``add`` chunks, then ``finish`` or ``abort``.

    If the disk is full, it raises ``ReadOnly`` and leaves nothing behind.  The log is not affected.
    """

    def __init__(
        self,
        disk: Disk,
        snap: Snap,
        epoch: Epoch,
        cluster: int,
        node: Nid,
        adopt: Callable[[str, Snap], None],
    ) -> None:
        self._disk = disk
        self._snap = snap
        self._cluster = cluster
        self._node = node
        self._adopt = adopt
        self._name = f"snap-{snap.index:016x}.tmp"
        self._file: File = -1
        header = _encode_header(snap, epoch, cluster, node)
        self._end = len(header)
        self._synced = 0
        self._count = 0
        self._bytes = 0
        self._digest = hashlib.sha256()
        try:
            self._file = disk.create(self._name, 0)
            disk.write(self._file, (header,), 0)
        except OSError as error:
            raise self._failed_write(error) from error

    def add(self, chunk: bytes) -> None:
        """Append one chunk; 1 MB is a good size."""
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX, f"a chunk of {len(chunk)} bytes"
        crc = zlib.crc32(chunk)
        self._digest.update(chunk)
        try:
            self._disk.write(self._file, (_CHUNK.pack(crc, len(chunk)), chunk), self._end)
            self._end += _CHUNK.size + len(chunk)
            if self._end - self._synced >= _SYNC_EVERY_BYTES:
                # So that a sync of the log never waits for more than this.
                self._disk.sync(self._file)
                self._synced = self._end
        except OSError as error:
            raise self._failed_write(error) from error
        self._count += 1
        self._bytes += len(chunk)

    def finish(self) -> Snap:
        """Make the snapshot durable, verify it, and give it its name."""
        footer = _encode_footer(self._count, self._bytes, self._digest.digest())
        try:
            self._disk.write(self._file, (footer,), self._end)
            self._disk.sync(self._file)
            self._disk.close(self._file)
            self._file = -1
            found = _verify(self._disk, self._name, self._cluster, self._node).snap
            assert found == self._snap, f"wrote {self._snap}, read {found}"
            self._adopt(self._name, self._snap)
        except OSError as error:
            raise self._failed_write(error) from error
        except CorruptData:
            self.abort()
            raise
        return self._snap

    def abort(self) -> None:
        """Delete the unfinished file.  Has no effect after ``finish`` or a second time."""
        try:
            if self._file >= 0:
                self._disk.close(self._file)
                self._file = -1
            if self._name in self._disk.names():
                self._disk.unlink(self._name)
        except OSError as error:
            raise _failed(f"removing {self._name}", error) from error

    def _failed_write(self, error: OSError) -> ReadOnly | StorageFailed:
        if error.errno not in _NO_ROOM:
            return _failed(f"writing {self._name}", error)
        self.abort()
        return ReadOnly(
            f"disk full: no room for the snapshot at {self._snap.index}: free some space; until "
            "then the log is kept whole and grows"
        )


def backup(snap: Snap, chunks: Iterable[bytes], *, cluster: int) -> Iterator[bytes]:
    """Yield the bytes of a backup: a snapshot file without a node and an epoch."""
    yield _encode_header(snap, None, cluster, 0)
    count = size = 0
    digest = hashlib.sha256()
    for chunk in chunks:
        yield _CHUNK.pack(zlib.crc32(chunk), len(chunk))
        yield chunk
        count += 1
        size += len(chunk)
        digest.update(chunk)
    yield _encode_footer(count, size, digest.digest())


class SnapshotInfo(msgspec.Struct, frozen=True):
    """A snapshot file of any node or cluster."""

    cluster: int
    node: Nid
    """0 for a backup, which belongs to no data directory."""
    snap: Snap
    epoch: Epoch | None
    bytes: int
    sha256: str
    """The SHA-256 of all chunks."""


def read_snapshot_info(disk: Disk, name: str) -> SnapshotInfo:
    """Read and verify a snapshot file of any node; raises ``CorruptData`` if it is damaged."""
    digest = hashlib.sha256()
    size = 0
    try:
        file = disk.open(name)
        try:
            head = _read_any_header(disk, file, name)
            for chunk in _read_chunks(disk, file, name, head.end):
                digest.update(chunk)
                size += len(chunk)
        finally:
            disk.close(file)
    except OSError as error:
        raise _failed(f"reading {name}", error) from error
    return SnapshotInfo(head.cluster, head.node, head.snap, head.epoch, size, digest.hexdigest())


def chunks_of(disk: Disk, name: str) -> Iterator[bytes]:
    """Yield the chunks of a snapshot file.  Call ``read_snapshot_info`` first."""
    try:
        file = disk.open(name)
        try:
            head = _read_any_header(disk, file, name)
            yield from _read_chunks(disk, file, name, head.end)
        finally:
            disk.close(file)
    except OSError as error:
        raise _failed(f"reading {name}", error) from error


def _name(index: Index) -> str:
    return f"snap-{index:016x}.snap"


def _failed(doing: str, error: OSError) -> StorageFailed:
    return StorageFailed(f"disk: {doing} failed: {error}: check the file system and restart")


def _verify(disk: Disk, name: str, cluster: int, node: Nid) -> _Head:
    """Read a file to its end.  Raises ``CorruptData`` if it is damaged."""
    try:
        file = disk.open(name)
        try:
            head = _read_header(disk, file, name, cluster, node)
            for _ in _read_chunks(disk, file, name, head.end):
                pass
        finally:
            disk.close(file)
    except OSError as error:
        raise _failed(f"reading {name}", error) from error
    return head


def _encode_header(snap: Snap, epoch: Epoch | None, cluster: int, node: Nid) -> bytes:
    ballot = snap.ballot
    epoch_data = b"" if epoch is None else encode_epoch(epoch)
    fields = (
        cluster,
        node,
        snap.kind,
        snap.index,
        ballot.epoch,
        ballot.round,
        ballot.node,
        snap.chain,
        len(epoch_data),
        zlib.crc32(epoch_data),
    )
    crc = zlib.crc32(_HEADER.pack(_MAGIC, VERSION, 0, *fields))
    return _HEADER.pack(_MAGIC, VERSION, crc, *fields) + epoch_data


def _encode_footer(count: int, size: int, digest: bytes) -> bytes:
    crc = zlib.crc32(_FOOTER.pack(0, 0, count, size, digest))
    return _FOOTER.pack(crc, 0, count, size, digest)


def _read_header(disk: Disk, file: File, name: str, cluster: int, node: Nid) -> _Head:
    head = _read_any_header(disk, file, name)
    if (head.cluster, head.node) != (cluster, node):
        raise Invalid(
            f"data directory: {name} belongs to node {head.node} of cluster {head.cluster:#x}, and "
            f"this is node {node} of cluster {cluster:#x}: give each node its own directory",
            field="data directory",
        )
    return head


def _read_any_header(disk: Disk, file: File, name: str) -> _Head:
    data = disk.read(file, 0, _HEADER.size)
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        raise _damaged(name, 0, "this is not a snapshot")
    _, version, crc, theirs, owner, kind, index, *ballot, chain, epoch_bytes, epoch_crc = (
        _HEADER.unpack(data)
    )
    if zlib.crc32(data[:12] + bytes(4) + data[16:]) != crc:
        raise _damaged(name, 0, "the header does not match its checksum")
    if version != VERSION:
        raise _damaged(name, 0, f"format {version}, and this version of Waypost reads {VERSION}")
    epoch_data = disk.read(file, _HEADER.size, epoch_bytes)
    if len(epoch_data) != epoch_bytes or zlib.crc32(epoch_data) != epoch_crc:
        raise _damaged(name, _HEADER.size, "the epoch does not match its checksum")
    try:
        epoch = decode_epoch(epoch_data) if epoch_data else None
    except msgspec.MsgspecError as error:
        raise _damaged(name, _HEADER.size, f"the epoch cannot be read ({error})") from None
    snap = Snap(index, Ballot(*ballot), kind, chain)
    return _Head(snap, epoch, _HEADER.size + epoch_bytes, theirs, owner)


def _read_chunks(disk: Disk, file: File, name: str, begin: int) -> Iterator[bytes]:
    """Yield every chunk after verifying it; end only if the whole file is intact."""

    offset, count, size = begin, 0, 0
    digest = hashlib.sha256()
    while True:
        head = disk.read(file, offset, _CHUNK.size)
        if len(head) < _CHUNK.size:
            raise _damaged(name, offset, "it ends without a footer")
        crc, length = _CHUNK.unpack(head)
        if length == 0:
            break
        chunk = disk.read(file, offset + _CHUNK.size, length) if length <= CHUNK_BYTES_MAX else b""
        if len(chunk) != length or zlib.crc32(chunk) != crc:
            raise _damaged(name, offset, f"chunk {count} does not match its checksum")
        digest.update(chunk)
        offset += _CHUNK.size + length
        count += 1
        size += length
        yield chunk
    if disk.read(file, offset, _FOOTER.size + 1) != _encode_footer(count, size, digest.digest()):
        raise _damaged(name, offset, "the footer does not match what stands before it")


def _damaged(name: str, offset: int, what: str) -> CorruptData:
    return CorruptData(f"{name}: offset {offset}: {what}: use an older snapshot or a peer")
