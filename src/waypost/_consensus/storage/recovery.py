"""Decides what is valid in the files after a crash: bytes in, and a ``ReplayedLog`` out.

``S`` is the end of what was certainly durable in a segment.  It is where the next segment says that
this one ends, or the highest ``durable_end`` in the head and in any intact batch header.

    found at offset o          below S                     beyond S, explained       beyond S, not
                                                           by sectors that were      explained
                                                           never written
    bad batch header           damage: look for frames,    end of the log            suspect tail
                               missing ones are faulty
    bad payload, good header   faulty: index, ballot known torn: cut the batch       suspect tail
    bad frame header           faulty: index known at best torn: cut the batch       suspect tail
    promises unreadable        newer ones win, or suspect  torn: cut the batch       suspect tail
    segment missing            stop, unless a snapshot covers its entries

*Torn* data was never reported as durable, so it can be cut.  *Faulty* entries were durable: they
are never cut, and must be fetched from a peer.  A *suspect* tail is the one case that a node cannot
decide alone (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018).
It is damage that no torn write causes, in a place where acknowledged writes may have been.

A power loss alone never causes a suspect tail; ``records`` explains why.  No file is touched here.
"""

from collections.abc import Iterable, Mapping

import msgspec

from waypost._consensus.storage.heads import SegmentHead
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BODY_START,
    SECTOR,
    BatchHeader,
    Frame,
    Gap,
    batch_at,
    body_at,
    frames_crc,
    next_batch,
    sector_is_missing,
)
from waypost._consensus.storage.replay import Damage, ReplayedLog


class Segment(msgspec.Struct, frozen=True):
    """The content of a segment.  ``end`` is None for the newest one, which is not sealed.

    Zeros at the end of ``data`` may be missing.
    """

    file: str
    head: SegmentHead
    data: bytes
    end: int | None


def chain_of(heads: Mapping[str, SegmentHead]) -> list[str]:
    """Return the files that make up the log, oldest first.

    They are found by going back from the newest one.  Other files are left over from a crash during
    a replacement or deletion of segments.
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
    log = ReplayedLog()
    for count, segment in enumerate(segments):
        log.begin(segment.file, segment.head, is_oldest=count == 0)
        _replay_segment(log, segment)
    log.finish()
    return log


def _replay_segment(log: ReplayedLog, segment: Segment) -> None:
    """Read the batches of one segment, up to its end or to the last valid one."""
    data, file = segment.data, segment.file
    at = BODY_START
    while segment.end is None or at < segment.end:
        header = batch_at(data, at, segment.head.segment)
        if header is None:
            durable_end = _durable_end(segment, at)
            if at >= durable_end:
                _judge_end(log, segment, at)
                return
            at = _salvage(log, segment, at, durable_end)
            continue
        if header.end > len(data):  # its last bytes are zeros that were left out
            data = data.ljust(header.end, b"\0")
        parts = _body(data, header)
        damaged = [(p.offset, p.end) for p in parts if isinstance(p, Gap) or not p.is_sound]
        if damaged and header.end > _durable_end(segment, at):
            _judge_tail(log, segment, header, damaged)
            return
        if damaged:
            where = Damage(file, damaged[0][0], f"rot in a batch of {header.frames} frames")
        else:
            where = Damage(file, at, "unreadable since an earlier start")
        log.apply(parts, header, where, is_damaged=bool(damaged))
        at = header.end


def _durable_end(segment: Segment, at: int) -> int:
    """Return ``S`` of the table, as far as it is known at or after ``at``."""
    if segment.end is not None:
        return segment.end
    durable_end = segment.head.durable_end
    header = next_batch(segment.data, at, segment.head.segment)
    while header is not None:
        durable_end = max(durable_end, header.durable_end)
        header = next_batch(segment.data, header.offset + SECTOR, segment.head.segment)
    return durable_end


def _body(data: bytes, header: BatchHeader) -> list[Frame | Gap]:
    """Return the frames of a batch, or a single gap if they do not match the header."""
    parts = body_at(data, header.body, header.body + header.body_bytes)
    crcs = [data[part.offset : part.offset + 4] for part in parts if isinstance(part, Frame)]
    if len(crcs) == len(parts) and (
        len(crcs) != header.frames or frames_crc(crcs) != header.frames_crc
    ):
        return [Gap(header.body, header.end)]
    return parts


def _salvage(log: ReplayedLog, segment: Segment, at: int, durable_end: int) -> int:
    """Apply the frames of a durable batch with a damaged header; return where to continue."""
    following = next_batch(segment.data, at + SECTOR, segment.head.segment)
    end = durable_end if following is None else min(following.offset, durable_end)
    parts = body_at(segment.data.ljust(end, b"\0"), at + BATCH_HEADER_BYTES, end)
    where = Damage(segment.file, at, "rot in the header of a batch")
    log.apply(parts, None, where, is_damaged=True)
    return end


def _judge_end(log: ReplayedLog, segment: Segment, at: int) -> None:
    """Handle the end of the valid batches, where nothing more was known to be durable."""
    if not sector_is_missing(segment.data, at, at + SECTOR):
        what = "no batch, nor the trace of a torn one: acknowledged writes may be lost"
        log.suspicion = Damage(segment.file, at, what)
    elif segment.data.count(b"\0", at) < len(segment.data) - at:
        log.notes.append(Damage(segment.file, at, "cut a torn batch"))


def _judge_tail(
    log: ReplayedLog, segment: Segment, header: BatchHeader, damaged: list[tuple[int, int]]
) -> None:
    """Decide whether a damaged batch that may not have been durable is torn or suspect."""

    if any(sector_is_missing(segment.data, start, end) for start, end in damaged):
        log.notes.append(Damage(segment.file, header.offset, "cut a torn batch"))
    else:
        what = "damage that no torn write leaves: acknowledged writes may be lost"
        log.suspicion = Damage(segment.file, damaged[0][0], what)
