"""Manage the log's segment files: the sealed segments, the active segment and a spare.

Batches are appended to the *active* segment. A *sealed* segment is an older one that is complete,
and the *spare* is the file that will become the next active segment.

Segments are preallocated, so a full disk is detected while the next segment is prepared and never
in the middle of a batch. A segment is renamed into place only after its header is durable, and no
further batch is written until the rename is durable.

In the active segment, ``end`` is the offset of the next batch, and ``durable_end`` is the offset up
to which the file has been synced. Each batch header repeats ``durable_end``, so that recovery can
tell damage to synced data from an interrupted write.

``durable_end <= end <= size`` always holds, and all bytes after ``end`` are zero. After
``StorageFailed``, all operations are rejected and the process must exit. The content of batches is
handled by ``wal``.
"""

import errno
import threading
from collections.abc import Callable, Iterable, Sequence

import msgspec

from waypost._consensus.core.contract import HardState, Index, Nid, SnapshotMeta
from waypost._consensus.storage.batches import StoredBatch
from waypost._consensus.storage.disk import NO_ROOM, Disk
from waypost._consensus.storage.files import File
from waypost._consensus.storage.heads import SegmentHead, encode_head
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BODY_START,
    FILLER,
    SECTOR,
    BatchHeader,
    encode_batch_header,
    frames_crc,
    padded,
)
from waypost._consensus.storage.segment_files import NEWEST, segment_name
from waypost.errors import ReadOnly, StorageFailed

_ZEROS = memoryview(bytes(1 << 20))
_NO_FILE: File = -1
_SMALL_BYTES = 64 << 10
"""The free space in a small segment, which is used if the disk is nearly full at startup.

A small segment only exists to let the node start and vote, so room for a few writes is enough.
"""


class LogPosition(msgspec.Struct, frozen=True, gc=False):
    """The state of the log at the start of a segment."""

    first: Index
    chain: int
    """The header checksum of the entry before ``first``, or 0 if it is unknown."""
    hard: HardState
    mark: SnapshotMeta
    """The latest snapshot that the log has recorded."""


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
        self.marker = ""  # The empty file whose name records the newest segment, if it exists.

        # The active segment
        self.name = ""
        self._head: SegmentHead  # This is set once there is an active segment.
        self._file: File = _NO_FILE
        self._size = 0  # The number of bytes that are allocated on disk.
        self._notes = 0  # The number of records so far that are not log entries.
        self._recorded_end = BODY_START  # The highest durable_end value written to a header so far.
        self.end = BODY_START  # The offset of the next batch.
        self.durable_end = BODY_START  # The offset up to which the segment has been synced.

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
        """True if there is an active segment."""
        return self._file != _NO_FILE

    @property
    def first(self) -> Index:
        """The first index of the active segment."""
        return self._head.first

    @property
    def needs_spare(self) -> bool:
        """True if the active segment is half full and the next segment is not allocated yet."""
        return self._spare is None and 2 * self.end >= self._size

    @property
    def needs_mark(self) -> bool:
        """True if all batches have been synced, but no header on disk records that fact yet.

        The caller should then append an empty batch, whose header records it.
        """
        is_synced = self.durable_end == self.end
        is_recorded = self._recorded_end >= self.durable_end
        return is_synced and not is_recorded and self.end < self._size

    def has_room(self, need: int) -> bool:
        """Return True if ``need`` more bytes fit in the active segment."""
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
        """Make all batches durable."""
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
            previous=old_head.number,
            previous_end=self.end,
            batches=batches,
        )
        self.sealed.append((old_name, old_head))

    def begin(
        self,
        position: LogPosition,
        *,
        number: int,
        previous: int,
        previous_end: int,
        batches: Sequence[StoredBatch],
        is_small: bool,
    ) -> None:
        """Create the first segment after startup and write ``batches`` to it.

        ``previous`` and ``previous_end`` are the number and the end offset of the preceding
        segment, or 0 if there is none. If ``is_small`` is True, the segment gets only
        ``_SMALL_BYTES`` of free space.
        """
        need = BODY_START + sum(batch.padded_bytes for batch in batches)
        with self._preparing:
            spare = self._allocate(need + _SMALL_BYTES) if is_small else self._take_spare(need)
        self._activate(spare, position, number, previous, previous_end, batches)

    def resume(self, name: str, head: SegmentHead, tail: BatchHeader) -> None:
        """Continue an undamaged segment after its last batch ``tail``, if the file is writable.

        The batches that may not be durable are written again, because a failed fsync may have left
        them only in the page cache. If the file cannot be written, ``is_open`` stays False.
        """
        disk = self._disk
        file = disk.open(name)
        try:
            unsynced = disk.read(file, tail.durable_end, tail.end - tail.durable_end)
            disk.write(file, (unsynced,), tail.durable_end)
            disk.sync(file)
        except OSError as error:
            disk.close(file)
            if error.errno not in (*NO_ROOM, errno.EBADF):  # EBADF means that it is read-only.
                raise
            return

        self.name = name
        self._head = head
        self._file = file
        self._notes = tail.notes
        # A file that is shorter than it was allocated has no reserved space for new batches.
        last_byte = disk.read(file, max(head.size - 1, 0), 1)
        self._size = head.size if last_byte else 0
        self.end = tail.end
        self.durable_end = tail.end
        self._recorded_end = tail.durable_end
        disk.sync_names()

    def sync_unused(self, name: str) -> None:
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
        previous: int,
        previous_end: int,
        batches: Sequence[StoredBatch],
    ) -> None:
        """Write ``batches`` and a header to ``spare``, and make it the active segment."""
        old_file = self._file
        self._file = spare.file
        self._size = spare.size
        self._notes = 0
        self.end = BODY_START
        self.durable_end = BODY_START
        self._head = SegmentHead(
            cluster=self._cluster,
            node=self._node,
            number=number,
            segment=self._generate_id(),
            first=position.first,
            chain=position.chain,
            hard=position.hard,
            snap=position.mark,
            previous=previous,
            previous_end=previous_end,
            durable_end=BODY_START + sum(batch.padded_bytes for batch in batches),
            size=spare.size,
        )

        # The file gets its final name only after its content is durable.
        for batch in batches:
            self.append(batch)
        assert self.end == self._head.durable_end
        self._disk.write(self._file, (encode_head(self._head),), 0)
        self.sync()
        self._recorded_end = self.end

        self.name = segment_name(number)
        self._disk.rename(spare.name, self.name)
        self._disk.sync_names()

        if old_file != _NO_FILE:
            self._disk.close(old_file)
        self._update_marker()

    def _update_marker(self) -> None:
        """Name the marker file after the active segment. An outdated marker is harmless."""
        disk = self._disk
        name = NEWEST + self.name.removesuffix(".log")
        try:
            if self.marker:
                disk.rename(self.marker, name)
            else:
                disk.close(disk.create(name, 0))
            self.marker = name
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
        """Delete segments that are no longer needed."""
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
