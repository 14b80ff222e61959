"""Recover a cluster that has permanently lost a majority of its members, or cannot apply an entry.

This is a last resort, and all nodes must be stopped first. Recovery selects the most up-to-date log
among the surviving data directories, comparing the epoch, the ballot of the last entry and the
length. That log contains every entry that any survivor knows to be committed. It is cut before
the first entry that cannot be applied.

A new epoch is then forced into the directories of the survivors that have exactly this log, and
they become its members. The epoch has a higher number than all earlier ones and a new lineage, so
messages and nodes from the old cluster are never accepted by the new one. It starts from a snapshot
of that log's state at an unused revision, because clients may have seen later entries.

Recovery can lose acknowledged writes that no survivor has, and can keep writes that were never
acknowledged. The survivors cannot detect either case, so an operator must make the decision.
"""

import secrets
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from waypost._consensus.core.contract import NO_BALLOT, HardState, SnapshotMeta, Write
from waypost._consensus.core.entry import KIND_BATCH, KIND_SEAL, Ballot, Entry, Index
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import ReadOnlyDisk, RealDisk
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._server.catalog.failed_entry import describe_loss
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.snapshots.restores import renumber, unused_revision
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.inspection import (
    Inspection,
    catalog_at,
    end_of_log,
    inspect_directory,
    is_alone,
)
from waypost.errors import CorruptData, Invalid

REPLACES_ETCD = "raft"  # The engine of a cluster that is recovered after losing etcd for good.


class Survivor(msgspec.Struct, frozen=True):
    """The data directory of a surviving node, and how the recovery affects that node."""

    path: Path
    findings: Inspection
    name: str
    is_taken: bool  # True if the node will be a member of the recovered cluster.
    why: str  # Why the node is excluded and how it can rejoin, or empty if it is included.
    dropped: int  # The number of entries in the node's log that the recovery discards.


class Recovery(msgspec.Struct, frozen=True):
    """A plan with the cluster's new membership and its directories. ``force`` carries it out."""

    survivors: list[Survivor]
    epoch: Epoch
    retained: Inspection  # The directory whose log is retained.
    last: Index  # The index of the last retained entry.
    known_committed: Index

    # False if the survivors form a majority and only need to be restarted. Always True for the etcd
    # engine, because the data directories do not show whether etcd is still available.
    is_needed: bool

    failure: list[str]  # Lines that describe any failed entry and the writes discarded with it.

    @property
    def members(self) -> list[str]:
        return [survivor.name for survivor in self.survivors if survivor.is_taken]


def plan(paths: Sequence[Path]) -> Recovery:
    """Inspect the data directories without modifying them, and return a recovery plan."""
    inspections = [inspect_directory(path) for path in paths]
    _require_same_cluster(inspections)
    best = max(inspections, key=_log_position)
    if best.directory.unreadable or best.directory.is_suspect or best.directory.contents is None:
        raise CorruptData(
            f"{best.directory.path} has the newest log, but part of it cannot be read "
            f"({'; '.join(best.directory.damage) or 'promises may be missing'}). Omit this "
            "directory to recover from an older log, or restore a backup."
        )

    current = best.boot.epoch
    if current is None:
        raise Invalid(
            f"The node in {best.directory.path} never started an epoch. Restore a backup instead.",
            field="data directory",
        )

    last = _last_retained(best)
    last_entry = _entry_at(best, last)
    survivors = [_survivor(inspection, best, last) for inspection in inspections]
    taken = {survivor.findings.node for survivor in survivors if survivor.is_taken}

    highest = max(inspection.directory.last for inspection in inspections)
    epoch = Epoch(
        lineage=secrets.randbits(63) | 1,  # A lineage is never 0.
        number=max(_newest_epoch_number(inspection) for inspection in inspections) + 1,
        engine=REPLACES_ETCD if current.engine == "etcd" else current.engine,
        members={nid: peer for nid, peer in current.members.items() if nid in taken},
        first=unused_revision(highest, time.time()) + 1,
        first_leader=0,  # No leader is appointed, so the members elect one.
        seal_ballot=best.boot.snap.ballot if last_entry is None else last_entry.ballot,
        sources={},
        settings={},
    )

    commits = [inspection.boot.hard.commit for inspection in inspections]
    # A single member is its own majority, so its whole log is committed.
    known_committed = last if is_alone(current) else min(max(commits), last)

    failure = _describe_failed_entry(best, last)
    surviving_members = sum(1 for inspection in inspections if inspection.node in current.members)
    has_majority = 2 * surviving_members > len(current.members)
    return Recovery(
        survivors=survivors,
        epoch=epoch,
        retained=best,
        last=last,
        known_committed=known_committed,
        is_needed=not has_majority or current.engine == "etcd" or bool(failure),
        failure=failure,
    )


def force(recovery: Recovery) -> None:
    """Carry out a recovery plan by writing the new epoch to each member's data directory.

    If that is interrupted, the recovery can be repeated.
    """
    epoch = recovery.epoch
    snap = SnapshotMeta(epoch.first - 1, epoch.seal_ballot, KIND_BATCH, chain=0)
    catalog = _retained_state(recovery)
    renumber(catalog, snap.index)
    # Each member starts with the epoch's lowest ballot.
    lowest = Ballot(epoch=epoch.number, round=0, node=0)
    hard = HardState(lowest, lowest, commit=snap.index)

    for survivor in recovery.survivors:
        if not survivor.is_taken:
            continue

        inspection = survivor.findings
        disk = RealDisk(survivor.path)
        try:
            snapshots = SnapshotStore(disk, cluster=inspection.cluster, node=inspection.node)
            newest = snapshots.newest()
            wal, _ = Wal.open(
                disk,
                cluster=inspection.cluster,
                node=inspection.node,
                snap=None if newest is None else newest.snap,
                snap_epoch=None if newest is None else newest.epoch,
                has_peers=True,
            )

            writer = snapshots.begin(snap, epoch)
            for chunk in dump(catalog):
                writer.add(chunk)
            writer.finish()
            wal.write([Write(seq=1, snap=snap, hard=hard, epoch=epoch)])
            wal.close()
        finally:
            disk.shut()


def _retained_state(recovery: Recovery) -> Catalog:
    directory = recovery.retained.directory
    boot = recovery.retained.boot
    intact = {each.index: each.file for each in directory.snapshots if not each.damage}
    disk = ReadOnlyDisk(Path(directory.path))
    return catalog_at(disk, intact.get(boot.snap.index, ""), boot, recovery.last)


def _describe_failed_entry(best: Inspection, last: Index) -> list[str]:
    """Describe the damage and the lost writes, if the entry after ``last`` cannot be applied."""
    if best.directory.failed_entry != last + 1:
        return []
    lost = [entry for entry in best.boot.entries if entry.index > last]
    payloads = (entry.payload for entry in lost if entry.kind == KIND_BATCH and entry.payload)
    return best.directory.damage + describe_loss(payloads)


def _require_same_cluster(inspections: Sequence[Inspection]) -> None:
    clusters = {inspection.directory.cluster for inspection in inspections}
    if len(clusters) > 1:
        raise Invalid(
            f"The data directories belong to {len(clusters)} different clusters "
            f"({', '.join(clusters)}). Pass only the directories of one cluster.",
            field="data directory",
        )

    if len({inspection.node for inspection in inspections}) < len(inspections):
        raise Invalid(
            "Two data directories belong to the same node, so one of them is a copy. Omit the "
            "copy.",
            field="data directory",
        )

    for inspection in inspections:
        directory = inspection.directory
        if directory.in_use_by:
            raise Invalid(
                f"{directory.path} is in use by process {directory.in_use_by}. Stop "
                "every node first.",
                field="data directory",
            )


def _log_position(inspection: Inspection) -> tuple[int, Ballot, Index]:
    """Return the epoch number and the end of the log, which sort the newest log last."""
    boot = inspection.boot
    number = 0 if boot.epoch is None else boot.epoch.number
    ballot, last = end_of_log(boot)
    return number, ballot, last


def _newest_epoch_number(inspection: Inspection) -> int:
    """Return the highest epoch number that a node has started or heard of, or 0."""
    started = inspection.boot.epoch
    announced = inspection.boot.left
    known = [epoch.number for epoch in (started, announced) if epoch is not None]
    return max(known, default=0)


def _last_retained(best: Inspection) -> Index:
    """Return the index of the last log entry that the recovery keeps.

    The log ends before a failed entry, or with a ``Seal`` entry that ends the current epoch.
    """
    epoch = best.boot.epoch
    assert epoch is not None
    for entry in best.boot.entries:
        if entry.index == best.directory.failed_entry:
            return entry.index - 1
        if entry.kind == KIND_SEAL and entry.ballot.epoch == epoch.number:
            return entry.index
    return best.directory.last


def _entry_at(inspection: Inspection, index: Index) -> Entry | None:
    """Return an entry, or None if it is in the snapshot or beyond the end of the log."""
    offset = index - inspection.boot.snap.index - 1
    return inspection.boot.entries[offset] if 0 <= offset < len(inspection.boot.entries) else None


def _fingerprint_at(inspection: Inspection, index: Index) -> tuple[Ballot, int] | None:
    """Return the ballot and cumulative checksum of the log at ``index``, or None if unknown.

    Two logs with the same result are equal up to that index.
    """
    if index == inspection.boot.snap.index:
        snap = inspection.boot.snap
        return (snap.ballot, snap.chain) if snap.ballot != NO_BALLOT else None
    entry = _entry_at(inspection, index)
    if entry is None or not entry.frame:
        return None
    return entry.ballot, entry.chain


def _survivor(inspection: Inspection, best: Inspection, last: Index) -> Survivor:
    """Decide whether a node becomes a member, if the log of ``best`` is kept up to ``last``."""
    epoch = best.boot.epoch
    assert epoch is not None
    peer = epoch.members.get(inspection.node)
    name = f"{inspection.node:08x}" if peer is None else peer.name
    dropped = max(inspection.directory.last - _last_common_index(inspection, best, last), 0)

    is_best = inspection is best
    has_retained_log = is_best or _fingerprint_at(inspection, last) == _fingerprint_at(best, last)

    why = ""
    if peer is None:
        why = "This node was not a voting member."
    elif inspection.directory.unreadable or inspection.directory.is_suspect:
        why = "Part of this directory cannot be read."
    elif not has_retained_log:
        why = f"This node does not have the log up to entry {last}."
    if why:
        why += " Empty the directory and start the node with --join."

    return Survivor(
        path=Path(inspection.directory.path),
        findings=inspection,
        name=name,
        is_taken=not why,
        why=why,
        dropped=dropped,
    )


def _last_common_index(inspection: Inspection, best: Inspection, last: Index) -> Index:
    """Return the index of the last entry that a log has in common with the best log."""
    for index in range(min(inspection.directory.last, last), inspection.boot.snap.index, -1):
        mine = _fingerprint_at(inspection, index)
        if mine is not None and mine == _fingerprint_at(best, index):
            return index
    return min(inspection.boot.snap.index, last)
