"""Read a node's data directory at startup and decide whether the node can run on it.

``recovery`` interprets the log's segment files. This module combines the result with the snapshot
and the operator's options into a ``Boot``, which is the state from which the node starts.

There are three kinds of damage. Whole segments may be missing or unreadable. Single entries may be
faulty. Finally, there may be signs that other acknowledged writes were lost. The node reacts as
follows:

* If the operator accepts the data loss, the node starts with the intact beginning of the log.
* Otherwise, if whole segments are missing or unreadable, the node refuses to start.
* For any other damage, a node with peers starts and repairs itself from them. A node without peers
  refuses to start. The error names the file, the offset and the possible fixes.

The only change to the directory is that temporary files are deleted.
"""

import msgspec

from waypost._consensus.core.contract import NO_BALLOT, Boot, HardState, Index, Nid, SnapshotMeta
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import Disk
from waypost._consensus.storage.records import SegmentHead
from waypost._consensus.storage.recovery import chain_of, replay
from waypost._consensus.storage.replay import Damage, ReplayedLog
from waypost._consensus.storage.segments import (
    NEWEST,
    list_segments,
    read_heads,
    read_segments,
    segment_number,
)
from waypost.errors import CorruptData

FLAG = "--accept-data-loss"

# The file name that is reported for damage that lies in no particular segment.
_ANY_SEGMENT = "wal-*.log"


class RecoveredDirectory(msgspec.Struct, frozen=True):
    boot: Boot
    log: ReplayedLog

    # The names and headers of the log's segment files, oldest first.
    segments: tuple[tuple[str, SegmentHead], ...]

    stale: tuple[str, ...]  # Obsolete segment files, deleted once the next segment is created.
    highest_number: int  # The highest segment number used so far.
    warnings: tuple[str, ...]

    # The name of the empty file that names the newest segment, or "" if there is none.
    newest_marker: str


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
    files, newest_marker = list_segments(disk)
    # The marker is an empty file: "newest-wal-N" says that the newest segment is "wal-N.log".
    marked_newest = f"{newest_marker.removeprefix(NEWEST)}.log" if newest_marker else ""
    heads = read_heads(disk, files, cluster, node)
    log_files, log = _read_log(disk, heads, snap, accept_data_loss=accept_data_loss)

    lost_segments = _signs_of_lost_newest_segment(files, heads, marked_newest, snap)
    lost_segments += _signs_of_lost_older_segments(log, log_files, snap)
    if lost_segments and not accept_data_loss:
        raise _refusal(lost_segments[0], snap.index + 1)  # Peers cannot repair this damage.

    newest_file = log_files[-1] if log_files else _ANY_SEGMENT
    lost_writes = _align_with_snapshot(log, snap, newest_file, has_peers=has_peers)
    lost_writes += _signs_of_lost_writes(log, newest_file, _last_index(log, snap))
    warnings = tuple(str(damage) for damage in (*log.warnings, *lost_segments, *lost_writes))

    if accept_data_loss:
        _keep_intact_beginning(log, snap)
    elif not has_peers:
        _require_no_damage(log, snap, lost_writes)

    is_suspect = bool(lost_writes) and not accept_data_loss
    log.hard = _hard_state(log, heads, snap, is_suspect=is_suspect)
    numbers = [segment_number(file) for file in (*files, marked_newest) if file]
    return RecoveredDirectory(
        boot=_boot_from(log, snap, snap_epoch),
        log=log,
        segments=tuple((file, heads[file]) for file in log_files),
        stale=tuple(file for file in files if file not in log_files),
        highest_number=max(numbers, default=0),
        warnings=warnings,
        newest_marker=newest_marker,
    )


def _keep_intact_beginning(log: ReplayedLog, snap: SnapshotMeta) -> None:
    """Remove the first faulty entry after the snapshot, and all later entries."""
    faulty_indexes = _faulty_after(log, snap)
    if faulty_indexes:
        log.accept_loss_from(faulty_indexes[0])


def _require_no_damage(log: ReplayedLog, snap: SnapshotMeta, lost_writes: list[Damage]) -> None:
    """Raise ``CorruptData`` if the log has faulty entries or may have lost writes."""
    faulty_indexes = _faulty_after(log, snap)
    if faulty_indexes:
        first_faulty = faulty_indexes[0]
        raise _refusal(log.faulty[first_faulty], first_faulty)
    if lost_writes:
        raise _refusal(lost_writes[0], _last_index(log, snap) + 1)


def _faulty_after(log: ReplayedLog, snap: SnapshotMeta) -> list[Index]:
    """Return the sorted indexes of the faulty entries that the snapshot does not cover."""
    return sorted(index for index in log.faulty if index > snap.index)


def _boot_from(log: ReplayedLog, snap: SnapshotMeta, snap_epoch: Epoch | None) -> Boot:
    """Return the node's initial state. There must be no gap between ``snap`` and ``log``."""
    covered_by_snapshot = snap.index + 1 - log.first  # This is a number of entries.
    return Boot(
        hard=log.hard,
        snap=snap,
        entries=tuple(log.entries[covered_by_snapshot:]),
        faulty=tuple(_faulty_after(log, snap)),
        epoch=log.epoch,
        left=_pending_epoch(log, snap_epoch),
    )


def _last_index(log: ReplayedLog, snap: SnapshotMeta) -> Index:
    return max(log.last, snap.index)


def _hard_state(
    log: ReplayedLog, heads: dict[str, SegmentHead], snap: SnapshotMeta, *, is_suspect: bool
) -> HardState:
    """Return the ballots and the commit index with which the node starts."""
    # A node must never go back on a promise, so use the highest promised ballot from all segment
    # headers, including those of obsolete segments.
    promises = [head.hard.promised for head in heads.values()]
    commit = max(log.hard.commit, snap.index)
    return HardState(
        promised=max([log.hard.promised, *promises]),
        accepted=log.hard.accepted,
        commit=min(commit, _last_index(log, snap)),
        suspect=is_suspect,
    )


def _signs_of_lost_newest_segment(
    files: list[str], heads: dict[str, SegmentHead], marked_newest: str, snap: SnapshotMeta
) -> list[Damage]:
    """Return the damage if the newest segment is missing or unreadable.

    ``marked_newest`` is the name that the segment should have, or "" if there is no marker file.
    """
    if files and files[-1] not in heads:
        return [Damage(files[-1], 0, "Both copies of the segment header are unreadable")]
    if snap.index and not files:
        return [Damage(_ANY_SEGMENT, 0, f"There is a snapshot at {snap.index} but no log")]
    if marked_newest > max(files, default=""):  # The names sort in numeric order.
        return [Damage(marked_newest, 0, "The newest segment is missing")]
    return []


def _signs_of_lost_older_segments(
    log: ReplayedLog, log_files: list[str], snap: SnapshotMeta
) -> list[Damage]:
    """Return the damage if entries are missing between the snapshot and the start of the log."""
    if log.first <= snap.index + 1:
        return []
    what = f"Entries {snap.index + 1} to {log.first - 1} are in no snapshot and no segment"
    return [Damage(log_files[0], 0, what)]


def _signs_of_lost_writes(log: ReplayedLog, file: str, last: Index) -> list[Damage]:
    """Return the reasons to suspect data loss in a log that ends at index ``last``."""
    signs: list[Damage] = []
    if log.suspicion is not None:
        signs.append(log.suspicion)
    elif log.hard.suspect:
        signs.append(Damage(file, 0, "An earlier start found possible data loss"))

    if log.hard.commit > last:
        what = f"The log ends at {last}, but entry {log.hard.commit} was committed"
        signs.append(Damage(file, 0, what))
    return signs


def _pending_epoch(log: ReplayedLog, snap_epoch: Epoch | None) -> Epoch | None:
    """Return the newest recorded epoch if this node has not started it yet, or else None."""
    newest_number = log.epoch.number if log.epoch is not None else 0
    pending: Epoch | None = None
    for epoch in (log.announced_epoch, snap_epoch):
        if epoch is not None and epoch.number > newest_number:
            pending = epoch
            newest_number = epoch.number
    return pending


def _read_log(
    disk: Disk, heads: dict[str, SegmentHead], snap: SnapshotMeta, *, accept_data_loss: bool
) -> tuple[list[str], ReplayedLog]:
    """Replay the log. Return the names of its segment files, oldest first, and the result.

    If a segment is missing and ``accept_data_loss`` is True, the segments after the gap are
    ignored. They are dropped one at a time, newest first, until the log connects to the snapshot.
    """
    usable = dict(heads)
    while True:
        log_files = chain_of(usable) if usable else []
        log = replay(read_segments(disk, log_files, heads))
        connects_to_snapshot = log.first <= snap.index + 1
        if connects_to_snapshot or not accept_data_loss:
            return log_files, log
        del usable[log_files[-1]]


def _align_with_snapshot(
    log: ReplayedLog, snap: SnapshotMeta, file: str, *, has_peers: bool
) -> list[Damage]:
    """Discard the log's entries if they do not lead up to the snapshot.

    Return the mismatch if it indicates data loss.
    """
    if log.last < snap.index:
        what = f"The log ends at {log.last}, before the snapshot at {snap.index}"
    elif snap.index < log.first:
        return []  # The log starts after the snapshot, so there is no entry to compare.
    else:
        entry = log.entries[snap.index - log.first]
        if entry.ballot in (snap.ballot, NO_BALLOT):  # An unreadable entry has no ballot.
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
