"""Determine which parts of the log's segment files are valid after a crash.

Each batch header stores ``durable_end``, the offset up to which the segment had been synced when
the batch was written. The meaning of damage depends on whether it lies in the synced part:

* Damage in the synced part hit data that was once durable. The affected entries are faulty. They
  are never dropped, and must be fetched from a peer. If a batch header is damaged, the batch is
  scanned for frames that are still readable.
* Damage after the synced part is a torn write if it includes a sector that was never written. A
  crash interrupted that write before it was reported as durable, so the log ends before the batch.
* Any other damage after the synced part makes the disk itself suspect. A power loss cannot explain
  it (see ``records``), and the bytes may have held acknowledged writes. A node cannot resolve this
  case alone (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018).

``replay`` rebuilds the log from the frames that this module accepts. Neither performs any I/O.
"""

from collections.abc import Iterable, Mapping

import msgspec

from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BODY_START,
    SECTOR,
    BatchHeader,
    Frame,
    Gap,
    SegmentHead,
    batch_at,
    body_at,
    frames_crc,
    next_batch,
    sector_is_missing,
)
from waypost._consensus.storage.replay import Damage, ReplayedLog, Replayer


class Segment(msgspec.Struct, frozen=True):
    """The contents of a segment file.

    ``end`` is the offset at which the segment's data ends, or None for the newest segment. Trailing
    zeros may be omitted from ``data``.
    """

    file: str
    head: SegmentHead
    data: bytes
    end: int | None
    size: int = 0  # The size of the file, including the trailing zeros.

    @property
    def is_truncated(self) -> bool:
        """True if the file is shorter than it was allocated, and ends within its data."""
        is_too_short = 0 < self.size < self.head.size
        # Unused space is zero, so a nonzero byte in the last sector belongs to a batch.
        return is_too_short and any(self.data[self.size - SECTOR :])


def chain_of(heads: Mapping[str, SegmentHead]) -> list[str]:
    """Return the names of the segment files that make up the log, oldest first.

    Each segment header refers to the previous segment, so the list is built backward from the
    newest segment. Files that are not reached this way are leftovers from a crash.
    """
    by_number = {head.number: file for file, head in heads.items()}
    file: str | None = max(heads, key=lambda file: heads[file].number)
    chain: list[str] = []
    while file is not None and file not in chain:
        chain.append(file)
        file = by_number.get(heads[file].previous)
    return chain[::-1]


def replay(segments: Iterable[Segment]) -> ReplayedLog:
    """Read all segments of the log, oldest first."""
    replayer = Replayer()
    log = replayer.log
    for count, segment in enumerate(segments):
        replayer.begin_segment(segment.file, segment.head, is_oldest=count == 0)
        _replay_segment(replayer, segment)
        if segment.end is None and segment.is_truncated:
            log.suspicion = Damage(segment.file, segment.size, "The end of the file is missing")
    replayer.finish()
    return log


def _replay_segment(replayer: Replayer, segment: Segment) -> None:
    """Replay a segment's batches up to its recorded end or its last valid batch."""
    data = segment.data
    file = segment.file
    at = BODY_START
    while segment.end is None or at < segment.end:
        header = batch_at(data, at, segment.head.segment)
        if header is None:
            durable_end = _durable_end(segment, at)
            if at >= durable_end:
                _classify_trailing_bytes(replayer.log, segment, at)
                return
            at = _salvage(replayer, segment, at, durable_end)
            continue

        if header.end > len(data):  # Restore the omitted trailing zeros.
            data = data.ljust(header.end, b"\0")
        parts = _frames_of(data, header)
        damaged = [part for part in parts if isinstance(part, Gap) or not part.is_sound]
        if damaged and header.end > _durable_end(segment, at):  # It is after the synced part.
            _classify_damaged_last_batch(replayer.log, segment, header, damaged)
            return

        if damaged:
            cause = Damage(file, damaged[0].offset, f"A batch of {header.frames} frames is corrupt")
        else:
            # This is reported only if the batch has the placeholder of an unreadable entry.
            cause = Damage(file, at, "The entry was already unreadable at an earlier start")
        replayer.apply_batch(parts, header, cause, is_damaged=bool(damaged))
        at = header.end


def _durable_end(segment: Segment, at: int) -> int:
    """Return the offset up to which the segment is known to have been synced to disk.

    For the newest segment, this is the highest ``durable_end`` in the segment header or in any
    batch header from offset ``at`` onward.
    """
    if segment.end is not None:
        return segment.end

    durable_end = segment.head.durable_end
    header = next_batch(segment.data, at, segment.head.segment)
    while header is not None:
        durable_end = max(durable_end, header.durable_end)
        header = next_batch(segment.data, header.offset + SECTOR, segment.head.segment)
    return durable_end


def _frames_of(data: bytes, header: BatchHeader) -> list[Frame | Gap]:
    """Return the frames of a batch.

    If all frames are readable but do not match the count and checksum in the batch header, return
    one ``Gap`` that covers the whole batch.
    """
    parts = body_at(data, header.body, header.body + header.body_bytes)
    # Each frame starts with the four bytes of its header checksum.
    crcs = [data[part.offset : part.offset + 4] for part in parts if isinstance(part, Frame)]
    has_gaps = len(crcs) != len(parts)
    if has_gaps:
        return parts  # The checksum cannot be verified without all frames.

    matches_header = len(crcs) == header.frames and frames_crc(crcs) == header.frames_crc
    return parts if matches_header else [Gap(header.body, header.end)]


def _salvage(replayer: Replayer, segment: Segment, at: int, durable_end: int) -> int:
    """Replay the readable frames of a durable batch whose header is damaged.

    Return the offset at which the replay should continue.
    """
    following = next_batch(segment.data, at + SECTOR, segment.head.segment)
    end = durable_end if following is None else min(following.offset, durable_end)
    parts = body_at(segment.data.ljust(end, b"\0"), at + BATCH_HEADER_BYTES, end)
    cause = Damage(segment.file, at, "A batch header is corrupt")
    replayer.apply_batch(parts, header=None, cause=cause, is_damaged=True)
    return end


def _classify_trailing_bytes(log: ReplayedLog, segment: Segment, at: int) -> None:
    """Check the bytes after the last valid batch, and record any damage in ``log``.

    Unused space and an interrupted write are harmless. Any other data means that acknowledged
    writes may be lost.
    """
    if not sector_is_missing(segment.data, at, at + SECTOR):
        what = "The data is neither a batch nor a torn write, so acknowledged writes may be lost"
        log.suspicion = Damage(segment.file, at, what)
    elif segment.data.count(b"\0", at) < len(segment.data) - at:  # Some bytes are nonzero.
        log.warnings.append(Damage(segment.file, at, "A torn batch was discarded"))


def _classify_damaged_last_batch(
    log: ReplayedLog, segment: Segment, header: BatchHeader, damaged: list[Frame | Gap]
) -> None:
    """Handle a damaged batch at the end of the log.

    If the damage looks like an interrupted write, discard the batch. Otherwise, record that
    acknowledged writes may have been lost.
    """
    if any(sector_is_missing(segment.data, part.offset, part.end) for part in damaged):
        log.warnings.append(Damage(segment.file, header.offset, "A torn batch was discarded"))
    else:
        what = "A torn write cannot explain this damage, so acknowledged writes may be lost"
        log.suspicion = Damage(segment.file, damaged[0].offset, what)
