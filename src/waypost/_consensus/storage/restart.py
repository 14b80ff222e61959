"""Read a node's data directory at startup and decide whether the node can run on it.

``recovery`` interprets the log's segment files. This module combines the result with the snapshot
and the operator's options into a ``Boot``, which is the state from which the node starts.

There are two kinds of damage. *Faulty* entries are known to exist but cannot be read. A *doubt* is
a finding which suggests that other acknowledged writes were lost. The node reacts as follows:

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
from waypost._consensus.storage.heads import SegmentHead
from waypost._consensus.storage.recovery import chain_of, replay
from waypost._consensus.storage.replay import Damage, ReplayedLog
from waypost._consensus.storage.segment_files import (
    NEWEST,
    list_segments,
    read_heads,
    read_segments,
    segment_number,
)
from waypost.errors import CorruptData

FLAG = "--accept-data-loss"
_ANY_SEGMENT = "wal-*.log"
"""The file name that is reported for damage that lies in no particular segment."""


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
    """The name of the empty file that names the newest segment, or "" if there is none."""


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
    files, marker = list_segments(disk)
    # The name that the newest segment should have, or "" if no marker file records it.
    expected = f"{marker.removeprefix(NEWEST)}.log" if marker else ""
    heads = read_heads(disk, files, cluster, node)
    chain, log = _read_log(disk, heads, snap, accept_data_loss=accept_data_loss)

    doubts = _signs_of_lost_newest_segment(files, heads, expected, snap)
    if log.first > snap.index + 1:
        what = f"Entries {snap.index + 1} to {log.first - 1} are in no snapshot and no segment"
        doubts.append(Damage(chain[0], 0, what))
    if doubts and not accept_data_loss:
        raise _refusal(doubts[0], snap.index + 1)  # Peers cannot repair this kind of damage.

    newest = chain[-1] if chain else _ANY_SEGMENT
    doubts += _align_with_snapshot(log, snap, newest, has_peers=has_peers)
    doubts += _signs_of_lost_writes(log, newest, _last_index(log, snap))
    notes = tuple(str(damage) for damage in (*log.notes, *doubts))

    # Faulty entries matter only if the snapshot does not cover them.
    faulty = sorted(index for index in log.faulty if index > snap.index)
    if accept_data_loss:
        if faulty:
            log.cut(faulty[0])
        doubts = []
        faulty = []
    elif not has_peers and faulty:
        raise _refusal(log.faulty[faulty[0]], faulty[0])
    elif not has_peers and doubts:
        raise _refusal(doubts[0], _last_index(log, snap) + 1)

    log.hard = _hard_state(log, heads, snap, is_suspect=bool(doubts))
    entries = tuple(log.entries[snap.index + 1 - log.first :])
    numbers = [segment_number(file) for file in (*files, expected) if file]
    boot = Boot(
        hard=log.hard,
        snap=snap,
        entries=entries,
        faulty=tuple(faulty),
        epoch=log.epoch,
        left=_unstarted_epoch(log, snap_epoch),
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


def _last_index(log: ReplayedLog, snap: SnapshotMeta) -> Index:
    """Return the last index that the log or the snapshot covers."""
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
    files: list[str], heads: dict[str, SegmentHead], expected: str, snap: SnapshotMeta
) -> list[Damage]:
    """Return a doubt if the newest segment, whose name should be ``expected``, is unusable."""
    if files and files[-1] not in heads:
        return [Damage(files[-1], 0, "Both copies of the segment header are unreadable")]
    if snap.index and not files:
        return [Damage(_ANY_SEGMENT, 0, f"There is a snapshot at {snap.index} but no log")]
    if expected > max(files, default=""):  # The names sort in numeric order.
        return [Damage(expected, 0, "The newest segment is missing")]
    return []


def _signs_of_lost_writes(log: ReplayedLog, file: str, last: Index) -> list[Damage]:
    """Return the reasons to suspect data loss in a log that ends at index ``last``."""
    doubts: list[Damage] = []
    if log.suspicion is not None:
        doubts.append(log.suspicion)
    elif log.hard.suspect:
        doubts.append(Damage(file, 0, "An earlier start found possible data loss"))

    if log.hard.commit > last:
        what = f"The log ends at {last}, but entry {log.hard.commit} was committed"
        doubts.append(Damage(file, 0, what))
    return doubts


def _unstarted_epoch(log: ReplayedLog, snap_epoch: Epoch | None) -> Epoch | None:
    """Return the newest recorded epoch if this node has not started it yet, or else None."""
    number = log.epoch.number if log.epoch is not None else 0
    left: Epoch | None = None
    for epoch in (log.left, snap_epoch):
        if epoch is not None and epoch.number > number:
            left = epoch
            number = epoch.number
    return left


def _read_log(
    disk: Disk, heads: dict[str, SegmentHead], snap: SnapshotMeta, *, accept_data_loss: bool
) -> tuple[list[str], ReplayedLog]:
    """Replay the log. Return the names of its segment files, oldest first, and the result.

    If a segment is missing and ``accept_data_loss`` is True, the segments after the gap are
    ignored. They are dropped one at a time, newest first, until the log connects to the snapshot.
    """
    usable = dict(heads)
    while True:
        chain = chain_of(usable) if usable else []
        log = replay(read_segments(disk, chain, heads))
        connects_to_snapshot = log.first <= snap.index + 1
        if connects_to_snapshot or not accept_data_loss:
            return chain, log
        del usable[chain[-1]]


def _align_with_snapshot(
    log: ReplayedLog, snap: SnapshotMeta, file: str, *, has_peers: bool
) -> list[Damage]:
    """Discard the log's entries if they do not lead up to the snapshot.

    Return the mismatch as a doubt if it indicates data loss.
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
