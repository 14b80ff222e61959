r"""Write, verify and read snapshot files.

A file consists of a 72-byte header, chunks and a footer. All integers are little-endian:

    header  magic "WPSNAP\\r\\n", version u32, crc u32 of the other fields, cluster u64, node u32,
            kind u32, index u64, ballot (epoch u64, round u64, node u32), chain u32,
            epoch_bytes u32, epoch_crc u32; then the newest known epoch as epoch_bytes bytes of
            MessagePack (absent in a backup)
    chunk   crc u32 of the data, length u32 (nonzero), data
    footer  crc u32 of the other fields, u32 0, chunk count u64, bytes u64, SHA-256 of all data

A file is renamed to ``*.snap`` only after it is complete, durable and verified by reading it back.
Any damage must therefore have occurred later. The previous snapshot is retained as a fallback, and
``floor`` preserves the log entries that it needs.

Chunks are opaque to this module. A writer may run on its own thread while the log is being written,
but the store itself is not thread-safe.
"""

import hashlib
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.files import File
from waypost._consensus.core.contract import Ballot, Index, Nid, SnapshotMeta
from waypost._consensus.core.epoch import Epoch, decode_epoch, encode_epoch
from waypost._consensus.storage.disk import NO_ROOM, Disk, discard
from waypost.errors import CorruptData, Invalid, ReadOnly, StorageFailed

# The number of snapshots to keep on disk. The older snapshot serves as a fallback in case the newer
# snapshot is damaged.
RETAINED_SNAPSHOTS = 2

# The maximum size of a snapshot chunk. The limit prevents a corrupt length field from causing a
# huge memory allocation.
CHUNK_BYTES_MAX = 64 << 20

VERSION = 2

_MAGIC = b"WPSNAP\r\n"
_HEADER = struct.Struct("<8sIIQIIQQQIIII")

# The position of the checksum in the header, after the magic and the version.
_HEADER_CRC = slice(12, 16)

_CHUNK = struct.Struct("<II")
_FOOTER = struct.Struct("<IIQQ32s")

# The number of bytes written between syncs of a snapshot file. Syncing in small steps prevents one
# large sync from delaying log writes.
_SYNC_EVERY_BYTES = 8 << 20


class StoredSnapshot(msgspec.Struct, frozen=True):
    snap: SnapshotMeta
    epoch: Epoch  # The newest epoch known when the snapshot was taken.
    chunks: Iterator[bytes]


class _Head(msgspec.Struct, frozen=True, gc=False):
    snap: SnapshotMeta
    epoch: Epoch | None
    end: int  # The offset of the first chunk.
    cluster: int
    node: Nid


class SnapshotStore:
    """A node's snapshot files, stored in the same directory as its log."""

    def __init__(self, disk: Disk, *, cluster: int, node: Nid) -> None:
        self.notes: list[str] = []  # Warnings about damaged snapshots, for the caller to log.
        self._disk = disk
        self._cluster = cluster
        self._node = node
        self._retained: list[Index] = []  # Newest first, excluding damaged snapshots.
        try:
            for name in disk.names():
                if name.startswith("snap-") and name.endswith(".tmp"):
                    discard(disk, name)
                elif re.fullmatch(r"snap-[0-9a-f]{16}\.snap", name):
                    index = int(name.removeprefix("snap-").removesuffix(".snap"), 16)
                    self._retained.insert(0, index)
        except OSError as error:
            raise _failed("reading the snapshot directory", error) from error

    @property
    def floor(self) -> Index:
        """The index up to which log entries may be deleted with ``Wal.drop_below``.

        The value is 0 until there are two snapshots. If the only snapshot were damaged, the whole
        log would be needed to rebuild the state.
        """
        if len(self._retained) < RETAINED_SNAPSHOTS:
            return 0
        return self._retained[RETAINED_SNAPSHOTS - 1]

    def begin(self, snap: SnapshotMeta, epoch: Epoch) -> SnapshotWriter:
        """Start writing a new snapshot, which becomes visible when ``finish`` is called."""
        return SnapshotWriter(self._disk, snap, epoch, self._cluster, self._node, self._adopt)

    def newest(self) -> StoredSnapshot | None:
        """Return the newest intact snapshot, or None if there is none.

        The whole file is verified first, so a state machine never loads a partial snapshot.
        """
        while self._retained:
            name = _name(self._retained[0])
            try:
                head = _verify(self._disk, name, self._cluster, self._node)
            except CorruptData as error:
                self.notes.append(error.message)
                del self._retained[0]
            else:
                assert head.epoch is not None, "Only a backup may lack an epoch."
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

    def _adopt(self, temporary: str, snap: SnapshotMeta) -> None:
        """Rename a verified file into place and delete all but the two newest snapshots."""
        name = _name(snap.index)
        self._disk.rename(temporary, name)
        self._disk.sync_names()

        retained = sorted({snap.index, *self._retained}, reverse=True)
        self._retained = retained[:RETAINED_SNAPSHOTS]
        files = [_name(index) for index in self._retained]
        for old in self._disk.names():
            if old.startswith("snap-") and old.endswith(".snap") and old not in files:
                self._disk.unlink(old)
        self._disk.sync_names()


class SnapshotWriter:
    """Writes one snapshot. Call ``add`` for each chunk, then ``finish`` or ``abort``.

    If the disk is full, the writer deletes its file and raises ``ReadOnly``. The log is not
    affected.
    """

    def __init__(
        self,
        disk: Disk,
        snap: SnapshotMeta,
        epoch: Epoch,
        cluster: int,
        node: Nid,
        adopt: Callable[[str, SnapshotMeta], None],
    ) -> None:
        self._disk = disk
        self._snap = snap
        self._cluster = cluster
        self._node = node
        self._adopt = adopt
        self._name = f"snap-{snap.index:016x}.tmp"
        self._file: File = -1  # The value is -1 while the file is not open.

        header = _encode_header(snap, epoch, cluster, node)
        self._end = len(header)  # The offset of the next write.
        self._synced = 0  # The offset up to which the file has been synced.
        self._count = 0
        self._bytes = 0
        self._digest = hashlib.sha256()

        try:
            self._file = disk.create(self._name, 0)
            disk.write(self._file, (header,), 0)
        except OSError as error:
            raise self._failed_write(error) from error

    def add(self, chunk: bytes) -> None:
        """Append one chunk. About 1 MB is a good size."""
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX, f"Invalid chunk size {len(chunk)}."
        crc = zlib.crc32(chunk)
        self._digest.update(chunk)

        try:
            self._disk.write(self._file, (_CHUNK.pack(crc, len(chunk)), chunk), self._end)
            self._end += _CHUNK.size + len(chunk)
            if self._end - self._synced >= _SYNC_EVERY_BYTES:
                # Sync periodically, because one large sync at the end would delay log writes on the
                # same disk.
                self._disk.sync(self._file)
                self._synced = self._end
        except OSError as error:
            raise self._failed_write(error) from error

        self._count += 1
        self._bytes += len(chunk)

    def finish(self) -> SnapshotMeta:
        """Make the snapshot durable, verify it, and rename it into place."""
        footer = _encode_footer(self._count, self._bytes, self._digest.digest())
        try:
            self._disk.write(self._file, (footer,), self._end)
            self._disk.sync(self._file)
            self._disk.close(self._file)
            self._file = -1
            read_back = _verify(self._disk, self._name, self._cluster, self._node).snap
            assert read_back == self._snap, f"Wrote {self._snap}, but read back {read_back}."
            self._adopt(self._name, self._snap)
        except OSError as error:
            raise self._failed_write(error) from error
        except CorruptData:
            self.abort()
            raise
        return self._snap

    def abort(self) -> None:
        """Delete the unfinished file. Do nothing if the writer has finished or was aborted."""
        try:
            if self._file >= 0:
                self._disk.close(self._file)
                self._file = -1
            if self._name in self._disk.names():
                self._disk.unlink(self._name)
        except OSError as error:
            raise _failed(f"removing {self._name}", error) from error

    def _failed_write(self, error: OSError) -> ReadOnly | StorageFailed:
        """Return the error to raise for a failed write. If the disk is full, also abort."""
        if error.errno not in NO_ROOM:
            return _failed(f"writing {self._name}", error)
        self.abort()
        return ReadOnly(
            f"The disk is full and has no room for the snapshot at {self._snap.index}. Free some "
            "space, because the log keeps growing until a snapshot succeeds."
        )


def backup(snap: SnapshotMeta, chunks: Iterable[bytes], *, cluster: int) -> Iterator[bytes]:
    """Yield the bytes of a backup, which is a snapshot file without a node id or an epoch."""
    yield _encode_header(snap, epoch=None, cluster=cluster, node=0)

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
    """The metadata of a snapshot file, which may belong to any node or cluster."""

    cluster: int
    node: Nid  # The node that wrote the file, or 0 for a backup.
    snap: SnapshotMeta
    epoch: Epoch | None
    sha256: str  # The SHA-256 digest of the concatenated chunks.


def read_snapshot_info(disk: Disk, name: str) -> SnapshotInfo:
    """Verify a snapshot file and return its metadata. Raise ``CorruptData`` if it is damaged."""
    digest = hashlib.sha256()
    try:
        file = disk.open(name)
        try:
            head = _read_any_header(disk, file, name)
            for chunk in _read_chunks(disk, file, name, head.end):
                digest.update(chunk)
        finally:
            disk.close(file)
    except OSError as error:
        raise _failed(f"reading {name}", error) from error
    return SnapshotInfo(
        cluster=head.cluster,
        node=head.node,
        snap=head.snap,
        epoch=head.epoch,
        sha256=digest.hexdigest(),
    )


def chunks_of(disk: Disk, name: str) -> Iterator[bytes]:
    """Yield the chunks of a snapshot file. Call ``read_snapshot_info`` first to verify the file."""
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
    return StorageFailed(
        f"A disk error occurred while {doing}: {error}. Check the file system and restart the node."
    )


def _verify(disk: Disk, name: str, cluster: int, node: Nid) -> _Head:
    """Verify a whole file and return its header. Raise ``CorruptData`` if it is damaged."""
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


def _encode_header(snap: SnapshotMeta, epoch: Epoch | None, cluster: int, node: Nid) -> bytes:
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
    # The checksum is computed with its own field set to 0.
    crc = zlib.crc32(_HEADER.pack(_MAGIC, VERSION, 0, *fields))
    return _HEADER.pack(_MAGIC, VERSION, crc, *fields) + epoch_data


def _encode_footer(count: int, size: int, digest: bytes) -> bytes:
    crc = zlib.crc32(_FOOTER.pack(0, 0, count, size, digest))
    return _FOOTER.pack(crc, 0, count, size, digest)


def _read_header(disk: Disk, file: File, name: str, cluster: int, node: Nid) -> _Head:
    """Read the header, and raise ``Invalid`` if it belongs to another node or cluster."""
    head = _read_any_header(disk, file, name)
    if (head.cluster, head.node) != (cluster, node):
        raise Invalid(
            f"The snapshot {name} belongs to node {head.node} of cluster {head.cluster:#x}, but "
            f"this is node {node} of cluster {cluster:#x}. Use a separate data directory for each "
            "node.",
            field="data directory",
        )
    return head


def _read_any_header(disk: Disk, file: File, name: str) -> _Head:
    """Read and verify the header, regardless of which node wrote the file."""
    data = disk.read(file, 0, _HEADER.size)
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        raise _damaged(name, 0, "this is not a snapshot")

    _, version, crc, cluster, node, kind, index, *ballot, chain, epoch_bytes, epoch_crc = (
        _HEADER.unpack(data)
    )
    without_crc = bytearray(data)
    without_crc[_HEADER_CRC] = bytes(4)  # The checksum was computed with its own field set to 0.
    if zlib.crc32(without_crc) != crc:
        raise _damaged(name, 0, "the header does not match its checksum")
    if version != VERSION:
        raise _damaged(
            name, 0, f"it has format {version}, but this version of Waypost reads format {VERSION}"
        )

    epoch_data = disk.read(file, _HEADER.size, epoch_bytes)
    if len(epoch_data) != epoch_bytes or zlib.crc32(epoch_data) != epoch_crc:
        raise _damaged(name, _HEADER.size, "the epoch does not match its checksum")
    try:
        epoch = decode_epoch(epoch_data) if epoch_data else None
    except UNDECODABLE as error:
        raise _damaged(name, _HEADER.size, f"the epoch cannot be read ({error})") from None

    snap = SnapshotMeta(index, Ballot(*ballot), kind, chain)
    return _Head(snap, epoch, _HEADER.size + epoch_bytes, cluster, node)


def _read_chunks(disk: Disk, file: File, name: str, begin: int) -> Iterator[bytes]:
    """Yield each chunk after verifying it. Raise ``CorruptData`` if any part is damaged."""
    offset = begin
    count = 0
    size = 0
    digest = hashlib.sha256()
    while True:
        head = disk.read(file, offset, _CHUNK.size)
        if len(head) < _CHUNK.size:
            raise _damaged(name, offset, "it ends without a footer")
        crc, length = _CHUNK.unpack(head)
        if length == 0:  # Only the footer has a 0 in this field.
            break

        chunk = disk.read(file, offset + _CHUNK.size, length) if length <= CHUNK_BYTES_MAX else b""
        if len(chunk) != length or zlib.crc32(chunk) != crc:
            raise _damaged(name, offset, f"chunk {count} does not match its checksum")

        digest.update(chunk)
        offset += _CHUNK.size + length
        count += 1
        size += length
        yield chunk

    # Read one more byte, so that data after the footer also counts as damage.
    footer = disk.read(file, offset, _FOOTER.size + 1)
    if footer != _encode_footer(count, size, digest.digest()):
        raise _damaged(name, offset, "the footer does not match the chunks")


def _damaged(name: str, offset: int, what: str) -> CorruptData:
    return CorruptData(
        f"Cannot read {name} at offset {offset}, because {what}. Use an older snapshot or "
        "restore from a peer."
    )
