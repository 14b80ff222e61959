"""Name, read and write the segment files of the log.

Batches are appended to the active segment. The older segments are complete and sealed, and a spare
file waits to become the next active segment.

Segments are preallocated, so a full disk is detected while the next segment is prepared and never
in the middle of a batch. A segment is renamed into place only after its header is durable, and no
further batch is written until the rename is durable.

Recovery must tell damage to synced data from an interrupted write. Each batch header therefore
records how far the file had been synced when the batch was written. That gives four offsets in the
active segment::

    0 .......... _recorded_end .......... durable_end ........... end ....... _size
      synced, and a          synced, but no          written, but     zeros
      header says so         header says so yet      not synced

After ``StorageFailed``, all operations are rejected and the process must exit. The content of
batches is handled by ``wal``.
"""

import errno
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from waypost._base.os.files import File
from waypost._consensus.core.contract import HardState, Index, Nid, SnapshotMeta
from waypost._consensus.storage.batches import StoredBatch
from waypost._consensus.storage.disk import NO_ROOM, Disk, discard
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BODY_START,
    FILLER,
    SECTOR,
    BatchHeader,
    SegmentHead,
    decode_head,
    encode_batch_header,
    encode_head,
    frames_crc,
    padded,
    require_format,
)
from waypost._consensus.storage.recovery import Segment
from waypost.errors import Invalid, ReadOnly, StorageFailed

# The name prefix of an empty file that names the newest segment. Without this file, a log that
# lacks its newest segment would look like a shorter, intact log.
NEWEST = "newest-"

_SEGMENT = re.compile(r"wal-[0-9a-f]{16}\.log")
_ZERO_CHUNK = bytes(1 << 17)  # Chunks that fit in the CPU cache are compared twice as fast.

_ZEROS = memoryview(bytes(1 << 20))
_NO_FILE: File = -1

# The free space in a small segment, which is used if the disk is nearly full at startup. It only
# exists to let the node start and vote, so room for a few writes is enough.
_SMALL_BYTES = 64 << 10


def segment_name(number: int) -> str:
    """Return a segment's file name. The names sort in numeric order."""
    return f"wal-{number:016x}.log"


def segment_number(name: str) -> int:
    return int(name.removeprefix("wal-").removesuffix(".log"), 16)


def list_segments(disk: Disk) -> tuple[list[str], str]:
    """Return the sorted names of the segment files, and the name of the ``NEWEST`` file or "".

    Temporary segment files that an earlier process has left behind are deleted.
    """
    files: list[str] = []
    marker = ""
    for name in disk.names():
        if name.startswith("wal-") and name.endswith(".tmp"):
            discard(disk, name)
        elif _SEGMENT.fullmatch(name):
            files.append(name)
        elif name.startswith(NEWEST) and _SEGMENT.fullmatch(f"{name.removeprefix(NEWEST)}.log"):
            marker = name
    return files, marker


def read_heads(disk: Disk, files: list[str], cluster: int, node: Nid) -> dict[str, SegmentHead]:
    """Return the readable segment headers, after checking that they belong to this node."""
    heads: dict[str, SegmentHead] = {}
    for name in files:
        file = disk.open(name)
        data = disk.read(file, 0, BODY_START)
        disk.close(file)

        require_format(name, data)
        head = decode_head(data)
        if head is None:
            continue

        if (head.cluster, head.node) != (cluster, node):
            raise Invalid(
                f"The data directory belongs to node {head.node} of cluster {head.cluster:#x}, "
                f"but this is node {node} of cluster {cluster:#x}. Use a separate directory for "
                "each node.",
                field="data directory",
            )
        heads[name] = head
    return heads


def read_segments(disk: Disk, chain: list[str], heads: dict[str, SegmentHead]) -> Iterator[Segment]:
    """Yield the contents of the segments named in ``chain``, which is ordered oldest first."""
    for position, name in enumerate(chain):
        is_newest = position + 1 == len(chain)
        # Each segment's header records where the data of the previous segment ends.
        end = None if is_newest else heads[chain[position + 1]].previous_end
        file = disk.open(name)
        data, size = _read_used(disk, file)
        disk.close(file)
        yield Segment(name, heads[name], data, end, size)


def _read_used(disk: Disk, file: File) -> tuple[bytes, int]:
    """Return the content of a segment without the preallocated space at its end, and its size.

    That space makes up most of a new segment. It contains only zeros, and ``replay`` treats missing
    trailing bytes as zeros.
    """
    used = 0
    offset = 0
    while chunk := disk.read(file, offset, len(_ZERO_CHUNK)):
        offset += len(chunk)
        if chunk != _ZERO_CHUNK[: len(chunk)]:
            used = offset
    return disk.read(file, 0, used), offset


class LogPosition(msgspec.Struct, frozen=True, gc=False):
    """The state of the log at the start of a segment, which the segment's header stores."""

    first: Index
    previous_checksum: int  # The header checksum of the entry before `first`, or 0 if unknown.
    hard: HardState
    snapshot: SnapshotMeta


class Predecessor(msgspec.Struct, frozen=True, gc=False):
    """A segment header's link to the segment before it, which recovery follows backward."""

    number: int
    end: int  # The offset at which the data of the previous segment ends.


NO_PREDECESSOR = Predecessor(number=0, end=0)


class _Spare(msgspec.Struct, frozen=True, gc=False):
    """A preallocated segment file that has no header yet."""

    name: str
    file: File
    size: int


class Segments:
    """Manages the segment files of a write-ahead log.

    At startup, ``begin`` creates an active segment, or ``resume`` continues an existing one. After
    that, ``append`` and ``sync`` store batches. When the segment is half full, ``prepare``
    allocates the spare, and when a batch no longer fits, ``rotate`` makes the spare active.

    All methods must be called from one thread, except ``prepare``, which may run on another thread.
    """

    def __init__(
        self,
        disk: Disk,
        *,
        cluster: int,
        node: Nid,
        segment_bytes: int,
        generate_id: Callable[[], int],
    ) -> None:
        assert segment_bytes > BODY_START
        self._disk = disk
        self._cluster = cluster
        self._node = node
        self._segment_bytes = padded(segment_bytes)
        self._generate_id = generate_id

        self._failure: str | None = None  # The error message, once the disk has failed.
        self._spare: _Spare | None = None
        self._preparing = threading.Lock()  # Guards ``_spare``.
        self.sealed: list[tuple[str, SegmentHead]] = []  # Ordered from oldest to newest.
        self.newest_marker = ""  # The name of the `NEWEST` file, or "" if there is none.

        # The active segment
        self.name = ""
        self._head: SegmentHead  # This is set once there is an active segment.
        self._file: File = _NO_FILE

        # The number of notes so far. Each batch header stores this count, so that recovery can tell
        # whether a note was lost.
        self._notes = 0

        # The offsets in the module docstring's diagram
        self._recorded_end = BODY_START
        self.durable_end = BODY_START
        self.end = BODY_START
        self._size = 0

    def check(self) -> None:
        """Raise ``StorageFailed`` if the disk has failed before."""
        if self._failure is not None:
            raise StorageFailed(self._failure)

    def failed(self, doing: str, error: OSError) -> StorageFailed:
        """Mark the disk as failed and return the error to raise."""
        self._failure = (
            f"The process must exit, because {doing} failed: {error}. The data on disk will be "
            "checked at the next start."
        )
        return StorageFailed(self._failure)

    @property
    def is_open(self) -> bool:
        return self._file != _NO_FILE

    @property
    def first(self) -> Index:
        return self._head.first

    @property
    def needs_spare(self) -> bool:
        """True if the active segment is half full and the next segment is not allocated yet."""
        return self._spare is None and 2 * self.end >= self._size

    @property
    def has_unrecorded_sync(self) -> bool:
        """True if all batches have been synced, but no header on disk records that fact yet.

        The caller should then append an empty batch, whose header records it. That batch stays
        unsynced, so this property is False afterward.
        """
        is_synced = self.durable_end == self.end
        is_recorded = self._recorded_end >= self.durable_end
        return is_synced and not is_recorded and self.end < self._size

    def has_room(self, need: int) -> bool:
        return self.end + need <= self._size

    def append(self, batch: StoredBatch) -> None:
        """Write a batch without syncing it."""
        offset = self.end
        body_bytes = batch.body_bytes
        notes = self._notes + batch.notes
        frames = batch.frames
        header = encode_batch_header(
            self._head.segment,
            offset,
            body_bytes,
            len(frames),
            self.durable_end,
            batch.last,
            frames_crc(frames),
            notes,
        )
        # The filler extends the batch to the next sector boundary.
        filler_bytes = -(BATCH_HEADER_BYTES + body_bytes) % SECTOR
        filler = FILLER[:filler_bytes]

        self._disk.write(self._file, (header, *frames, filler), offset)
        self.end = padded(offset + BATCH_HEADER_BYTES + body_bytes)
        self._recorded_end = self.durable_end
        self._notes = notes

    def sync(self) -> None:
        self._disk.sync(self._file)
        self.durable_end = self.end

    def prepare(self) -> None:
        """Preallocate the next segment. The file is filled with zeros to speed up later syncs."""
        with self._preparing:
            self.check()
            if self._spare is None:
                self._spare = self._allocate(self._segment_bytes, is_filled=True)

    def rotate(self, need: int, position: LogPosition, batches: Sequence[StoredBatch]) -> None:
        """Close the active segment and start a new segment.

        The new segment starts with ``batches`` and has room for at least ``need`` more bytes. If
        the disk is full, raise ``ReadOnly`` and keep the current segment.
        """
        with self._preparing:
            need += sum(batch.padded_bytes for batch in batches)
            spare = self._take_spare(BODY_START + need)

        if self.durable_end < self.end:
            self.sync()
        old_name = self.name
        old_head = self._head
        self._activate(
            spare,
            position,
            number=old_head.number + 1,
            predecessor=Predecessor(old_head.number, self.end),
            batches=batches,
        )
        self.sealed.append((old_name, old_head))

    def begin(
        self,
        position: LogPosition,
        *,
        number: int,
        predecessor: Predecessor,
        batches: Sequence[StoredBatch],
        is_small: bool,
    ) -> None:
        """Create the first segment after startup and write ``batches`` to it.

        If ``is_small`` is True, the segment gets only ``_SMALL_BYTES`` of free space.
        """
        need = BODY_START + sum(batch.padded_bytes for batch in batches)
        with self._preparing:
            spare = self._allocate(need + _SMALL_BYTES) if is_small else self._take_spare(need)
        self._activate(spare, position, number, predecessor, batches)

    def resume(self, name: str, head: SegmentHead, last_batch: BatchHeader) -> None:
        """Continue an undamaged segment after ``last_batch``, if the file is writable.

        The batches that may not be durable are written again, because a failed fsync may have left
        them only in the page cache. If the file cannot be written, ``is_open`` stays False.
        """
        disk = self._disk
        file = disk.open(name)
        known_synced = last_batch.durable_end  # The file was synced this far before that batch.
        try:
            maybe_unsynced = disk.read(file, known_synced, last_batch.end - known_synced)
            disk.write(file, (maybe_unsynced,), known_synced)
            disk.sync(file)
        except OSError as error:
            disk.close(file)
            if error.errno not in (*NO_ROOM, errno.EBADF):  # EBADF means that it is read-only.
                raise
            return

        self.name = name
        self._head = head
        self._file = file
        self._notes = last_batch.notes
        # A file that was cut short has no reserved space. A size of 0 leaves no room for any batch,
        # so the next write rotates to a new segment.
        self._size = head.size if self._has_length(file, head.size) else 0
        self.end = last_batch.end
        self.durable_end = self.end  # Everything was synced above.
        self._recorded_end = known_synced
        disk.sync_names()

    def _has_length(self, file: File, length: int) -> bool:
        last_byte = self._disk.read(file, max(length - 1, 0), 1)
        return bool(last_byte)

    def sync_read_only(self, name: str) -> None:
        """Sync the newest segment when no segment can be written.

        The node will still serve that segment's entries, so they must be durable.
        """
        file = self._disk.open(name)
        try:
            self._disk.sync(file)
            self._disk.sync_names()
        except OSError as error:
            if error.errno not in (*NO_ROOM, errno.EINVAL):  # Some read-only mounts cannot sync.
                raise
        finally:
            self._disk.close(file)

    def _take_spare(self, size: int) -> _Spare:
        """Return an unused file of at least ``size`` bytes, or raise ``ReadOnly``."""
        spare = self._spare
        if spare is None or spare.size < size:
            return self._allocate(max(self._segment_bytes, size))
        self._spare = None
        return spare

    def _activate(
        self,
        spare: _Spare,
        position: LogPosition,
        number: int,
        predecessor: Predecessor,
        batches: Sequence[StoredBatch],
    ) -> None:
        """Write ``batches`` and a header to ``spare``, and make it the active segment."""
        old_file = self._file
        self._file = spare.file
        self._size = spare.size
        self._notes = 0
        self.end = BODY_START
        self.durable_end = BODY_START

        # The header can already state that the batches are synced, because the file becomes part of
        # the log only when it is renamed, after the sync.
        end_of_batches = BODY_START + sum(batch.padded_bytes for batch in batches)
        self._head = SegmentHead(
            cluster=self._cluster,
            node=self._node,
            number=number,
            segment=self._generate_id(),
            first=position.first,
            chain=position.previous_checksum,
            hard=position.hard,
            snap=position.snapshot,
            previous=predecessor.number,
            previous_end=predecessor.end,
            durable_end=end_of_batches,
            size=spare.size,
        )

        for batch in batches:
            self.append(batch)
        assert self.end == end_of_batches
        self._disk.write(self._file, (encode_head(self._head),), 0)
        self.sync()
        self._recorded_end = self.end

        self.name = segment_name(number)
        self._disk.rename(spare.name, self.name)
        self._disk.sync_names()

        if old_file != _NO_FILE:
            self._disk.close(old_file)
        self._update_newest_marker()

    def _update_newest_marker(self) -> None:
        """Name the marker file after the active segment. An outdated marker is harmless."""
        disk = self._disk
        name = NEWEST + self.name.removesuffix(".log")
        try:
            if self.newest_marker:
                disk.rename(self.newest_marker, name)
            else:
                disk.close(disk.create(name, 0))
            self.newest_marker = name
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise

    def _allocate(self, size: int, *, is_filled: bool = False) -> _Spare:
        """Allocate a temporary file, and write zeros to it if ``is_filled`` is True.

        Raise ``ReadOnly`` if the disk is full.
        """
        name = f"wal-{self._generate_id():016x}.tmp"
        size = padded(size)
        file = _NO_FILE
        try:
            file = self._disk.create(name, size)
            self._disk.sync(file)
            if is_filled:
                for offset in range(0, size, len(_ZEROS)):
                    self._disk.write(file, (_ZEROS[: size - offset],), offset)
                    # Sync after each chunk, because one large sync would delay log writes.
                    self._disk.sync(file)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise self.failed("preparing a segment", error) from error
            if file != _NO_FILE:
                self._disk.close(file)
                self._disk.unlink(name)
            raise ReadOnly(
                f"The disk is full and has no room for a log segment of {size} bytes. Free some "
                "space, and writes will resume automatically."
            ) from error

        return _Spare(name, file, size)

    def drop_sealed(self, count: int) -> None:
        """Delete the ``count`` oldest completed segments."""
        self.delete(name for name, _ in self.sealed[:count])
        del self.sealed[:count]

    def delete(self, names: Iterable[str]) -> None:
        for name in names:
            self._disk.unlink(name)
        self._disk.sync_names()

    def close(self) -> None:
        """Close the files without modifying the log."""
        if self.is_open:
            self._disk.close(self._file)
        if self._spare is not None:
            self._disk.close(self._spare.file)
            self._spare = None
