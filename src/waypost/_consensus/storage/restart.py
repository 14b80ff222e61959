"""Read a node's data directory at startup and decide whether the node can run on it.

``recovery`` interprets the segment files. This module combines the result with the snapshot and the
operator's options into a ``Boot``. A node with peers receives a damage report and repairs itself
from the peers. A node without peers refuses to start on damaged files until the operator accepts
the data loss. The error names the file, the offset and the possible fixes.

The only change to the directory is that temporary files are deleted.
"""

import re
from collections.abc import Iterator

import msgspec

from waypost._consensus.core.contract import NO_BALLOT, Boot, HardState, Index, Nid, SnapshotMeta
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import Disk, discard
from waypost._consensus.storage.files import File
from waypost._consensus.storage.heads import SegmentHead, decode_head, require_format
from waypost._consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BODY_START,
    encode_hole,
    encode_left,
    encode_started,
    encode_truncate,
    padded,
)
from waypost._consensus.storage.recovery import Segment, chain_of, replay
from waypost._consensus.storage.replay import Damage, ReplayedLog
from waypost.errors import CorruptData, Invalid

FLAG = "--accept-data-loss"
NEWEST = "newest-"
"""The name prefix of an empty file that names the newest segment.

Without this file, a log that lacks its newest segment would look like a shorter, intact log.
"""
_SEGMENT = re.compile(r"wal-[0-9a-f]{16}\.log")
_ZERO_CHUNK = bytes(1 << 20)
_BATCH_BYTES = 4 << 20
"""The approximate size of each batch when a segment is copied at startup.

Splitting the copy into batches bounds the size of each write.
"""


class StoredBatch(msgspec.Struct, frozen=True, gc=False):
    """A group of frames that are written atomically."""

    frames: list[bytes]
    body_bytes: int
    last: Index
    """The last index of the log after this batch."""
    notes: int
    """The number of frames that are not log entries."""

    @property
    def padded_bytes(self) -> int:
        """The size of the batch on disk, including its header and filler."""
        return padded(BATCH_HEADER_BYTES + self.body_bytes)


class RecoveredDirectory(msgspec.Struct, frozen=True):
    """The state recovered from a data directory."""

    boot: Boot
    log: ReplayedLog
    chain: tuple[tuple[str, SegmentHead], ...]
    """The log's segment files and their headers, oldest first."""
    stale: tuple[str, ...]
    """Obsolete segment files, which are deleted after the next segment has been created."""
    number: int
    """The highest segment number used so far."""
    notes: tuple[str, ...]
    """Warnings about the damage that was found."""
    marker: str
    """The name of the ``NEWEST`` file, or "" if there is none."""


def segment_name(number: int) -> str:
    """Return a segment's file name. The names sort in numeric order."""
    return f"wal-{number:016x}.log"


def recover_directory(
    disk: Disk,
    *,
    cluster: int,
    node: Nid,
    snap: SnapshotMeta,
    snap_epoch: Epoch | None,
    has_peers: bool,
    accept_data_loss: bool,
) -> RecoveredDirectory:
    """Recover the log. Raise ``CorruptData`` if it has damage that cannot be repaired."""
    files, marker = _segment_files(disk)
    # The name that the newest segment should have, or "" if no file records it.
    expected = f"{marker.removeprefix(NEWEST)}.log" if marker else ""
    heads = _read_heads(disk, files, cluster, node)

    # Collect the doubts, which are findings that suggest lost writes. Missing or unreadable
    # segments come first.
    doubts: list[Damage] = []
    if files and files[-1] not in heads:
        doubts.append(Damage(files[-1], 0, "Both copies of the segment header are unreadable"))
    elif snap.index and not files:
        doubts.append(Damage("wal-*.log", 0, f"There is a snapshot at {snap.index} but no log"))
    elif expected > max(files, default=""):
        doubts.append(Damage(expected, 0, "The newest segment is missing"))

    chain, log = _read_log(disk, heads, snap, accept_data_loss=accept_data_loss)
    newest = chain[-1] if chain else "wal-*.log"
    if log.first > snap.index + 1:
        what = f"Entries {snap.index + 1} to {log.first - 1} are in no snapshot and no segment"
        doubts.append(Damage(chain[0], 0, what))
    if doubts and not accept_data_loss:
        raise _refusal(doubts[0], snap.index + 1)  # Peers cannot repair this kind of damage.

    doubts += _align_with_snapshot(log, snap, newest, has_peers=has_peers)
    reach = max(log.last, snap.index)  # The last index in the log or the snapshot.
    doubts += _signs_of_lost_writes(log, newest, reach)

    # Damaged entries matter only if the snapshot does not cover them. A node with peers can repair
    # them. Otherwise, the node starts only if the operator accepts the loss.
    faulty = sorted(index for index in log.faulty if index > snap.index)
    notes = tuple(str(damage) for damage in (*log.notes, *doubts))
    if accept_data_loss:
        if faulty:
            log.cut(faulty[0])
        reach = max(log.last, snap.index)
        doubts = []
        faulty = []
    elif not has_peers and faulty:
        raise _refusal(log.faulty[faulty[0]], faulty[0])
    elif not has_peers and doubts:
        raise _refusal(doubts[0], reach + 1)

    # A node must never go back on a promise, so use the highest promised ballot from all segment
    # headers, including those of obsolete segments.
    promises = [head.hard.promised for head in heads.values()]
    commit = max(log.hard.commit, snap.index)
    log.hard = HardState(
        promised=max([log.hard.promised, *promises]),
        accepted=log.hard.accepted,
        commit=min(commit, reach),
        suspect=bool(doubts),
    )

    entries = tuple(log.entries[snap.index + 1 - log.first :])
    numbers = [_segment_number(file) for file in (*files, expected) if file]
    boot = Boot(
        hard=log.hard,
        snap=snap,
        entries=entries,
        faulty=tuple(faulty),
        epoch=log.epoch,
        left=_left(log, snap_epoch),
    )
    return RecoveredDirectory(
        boot=boot,
        log=log,
        chain=tuple((file, heads[file]) for file in chain),
        stale=tuple(file for file in files if file not in chain),
        number=max(numbers, default=0),
        notes=notes,
        marker=marker,
    )


def _segment_number(name: str) -> int:
    return int(name.removeprefix("wal-").removesuffix(".log"), 16)


def _signs_of_lost_writes(log: ReplayedLog, file: str, reach: Index) -> list[Damage]:
    """Return the reasons to suspect data loss in a log that ends at index ``reach``."""
    doubts: list[Damage] = []
    if log.suspicion is not None:
        doubts.append(log.suspicion)
    elif log.hard.suspect:
        doubts.append(Damage(file, 0, "An earlier start found possible data loss"))

    if log.hard.commit > reach:
        what = f"The log ends at {reach}, but entry {log.hard.commit} was committed"
        doubts.append(Damage(file, 0, what))
    return doubts


def _left(log: ReplayedLog, snap_epoch: Epoch | None) -> Epoch | None:
    """Return the newest recorded epoch if this node has not started it yet, or else None."""
    number = log.epoch.number if log.epoch is not None else 0
    left: Epoch | None = None
    for epoch in (log.left, snap_epoch):
        if epoch is not None and epoch.number > number:
            left = epoch
            number = epoch.number
    return left


def epochs_of(epoch: Epoch | None, left: Epoch | None, last: Index) -> tuple[StoredBatch, ...]:
    """Return the batch that records the current and next epochs at the start of a new segment.

    Return an empty tuple if both ``epoch`` and ``left`` are None.
    """
    frames: list[bytes] = []
    if epoch is not None:
        frames.append(encode_started(epoch))
    if left is not None:
        frames.append(encode_left(left))
    if not frames:
        return ()
    batch = StoredBatch(frames, body_bytes=sum(map(len, frames)), last=last, notes=len(frames))
    return (batch,)


def batches_of(log: ReplayedLog, first: Index) -> Iterator[StoredBatch]:
    """Yield batches that reproduce the log changes made in the newest segment.

    ``first`` is the index that follows the last entry of the older segments.
    """
    frames: list[bytes] = []
    size = notes = 0
    if log.low < first:
        frames.append(encode_truncate(log.low))
        size = len(frames[0])
        notes = 1

    last = log.low - 1
    for entry in log.entries[log.low - log.first :]:
        frame = entry.frame
        if not frame:
            frame = encode_hole(entry.index)
            notes += 1
        frames.append(frame)
        size += len(frame)
        last = entry.index
        if size >= _BATCH_BYTES:
            yield StoredBatch(frames, size, last, notes)
            frames = []
            size = 0
            notes = 0

    if frames:
        yield StoredBatch(frames, size, last, notes)


def _segment_files(disk: Disk) -> tuple[list[str], str]:
    """Return the names of the segment files, and of the ``NEWEST`` file if there is one."""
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


def _read_heads(disk: Disk, files: list[str], cluster: int, node: Nid) -> dict[str, SegmentHead]:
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


def _read_log(
    disk: Disk, heads: dict[str, SegmentHead], snap: SnapshotMeta, *, accept_data_loss: bool
) -> tuple[list[str], ReplayedLog]:
    """Replay the log segments.

    If a segment is missing and ``accept_data_loss`` is True, ignore the segments after the gap.
    """
    usable = dict(heads)
    while True:
        chain = chain_of(usable) if usable else []
        log = replay(_read_segments(disk, chain, heads))
        if log.first <= snap.index + 1 or not accept_data_loss:
            return chain, log
        del usable[chain[-1]]


def _read_segments(
    disk: Disk, chain: list[str], heads: dict[str, SegmentHead]
) -> Iterator[Segment]:
    for position, name in enumerate(chain):
        is_newest = position + 1 == len(chain)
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
    used = offset = 0
    while chunk := disk.read(file, offset, len(_ZERO_CHUNK)):
        offset += len(chunk)
        if chunk != _ZERO_CHUNK[: len(chunk)]:
            used = offset
    return disk.read(file, 0, used), offset


def _align_with_snapshot(
    log: ReplayedLog, snap: SnapshotMeta, file: str, *, has_peers: bool
) -> list[Damage]:
    """Align the log with the snapshot, and return any inconsistencies between the two."""
    if log.last < snap.index:
        what = f"The log ends at {log.last}, before the snapshot at {snap.index}"
    elif snap.index < log.first:
        return []
    else:
        entry = log.entries[snap.index - log.first]
        if entry.ballot in (snap.ballot, NO_BALLOT):
            return []
        what = f"Entry {snap.index} does not match the snapshot"

    log.restart_after(snap)
    # In a cluster, a mismatch can be harmless: the node may have crashed after saving a peer's
    # snapshot but before recording that snapshot in the log.
    return [] if has_peers else [Damage(file, 0, what)]


def _refusal(damage: Damage, index: Index) -> CorruptData:
    return CorruptData(
        f"{damage}. Acknowledged writes from entry {index} on may be lost. Restore the directory "
        "from a backup, or remove it and let this node rejoin its cluster. To continue without "
        f"those entries, make a copy of the directory and start once with {FLAG}."
    )
