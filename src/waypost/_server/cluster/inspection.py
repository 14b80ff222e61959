"""Inspect a snapshot file or a data directory without modifying it.

A directory is read in the same order as at startup: the newest intact snapshot, then the log.
Damage is reported but not repaired. ``contents`` describes the registry at the last entry known to
be committed. A node with peers may have later entries, and only its cluster can decide whether
those are committed.
"""

import fnmatch
from pathlib import Path
from typing import NamedTuple

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.native.commands import decode_batch
from waypost._base.protocol.versions import V1
from waypost._consensus.core.contract import NO_SNAPSHOT, Boot
from waypost._consensus.core.entry import KIND_BATCH, Ballot, Index
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import ReadOnlyDisk
from waypost._consensus.storage.records import BODY_START, SegmentHead, decode_head, require_format
from waypost._consensus.storage.restart import recover_directory
from waypost._consensus.storage.snapshots import SnapshotInfo, chunks_of, read_snapshot_info
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.failed_entry import FailedEntry
from waypost._server.catalog.snapshot_format import digest, load
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.errors import unapplied
from waypost.errors import CorruptData, Invalid, WaypostError


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of the registry's state at one revision."""

    revision: Index
    services: int
    instances: int
    sessions: int
    checks: int
    nodes: int
    keys: int
    digest: str  # A hash of the complete state. It must be equal on all nodes at the same revision.


class EpochReport(msgspec.Struct, frozen=True, kw_only=True):
    lineage: str
    number: int
    engine: str
    members: dict[str, str]  # The address of each member, by name.
    first: Index


class SnapshotFile(msgspec.Struct, frozen=True, kw_only=True):
    file: str
    bytes: int
    cluster: str
    index: Index
    epoch: EpochReport | None
    sha256: str
    damage: str  # A description of the damage, or empty if the file is intact.


class DirectoryContents(msgspec.Struct, frozen=True, kw_only=True):
    path: str
    cluster: str
    node: int

    # The process that is using the directory, or empty if there is none. The report on a directory
    # that is in use may be inconsistent.
    in_use_by: str

    epoch: EpochReport | None
    left: EpochReport | None  # A newer epoch that a peer announced, but this node has not started.
    snapshots: list[SnapshotFile]
    segments: int
    log_bytes: int
    first: Index  # The index of the first log entry after the snapshot.
    last: Index
    last_ballot: str
    commit: Index  # The highest index that is known to be committed.
    unreadable: list[Index]

    # True if the log is damaged and may be missing acknowledged writes or election votes.
    is_suspect: bool

    damage: list[str]
    contents: Contents | None  # The state as of the last entry that is known to be committed.

    # The state including the entries that are not known to be committed. None if there are no such
    # entries, or if they cannot be read.
    whole: Contents | None

    # The first entry that cannot be applied, or 0. `contents` is then the state before it.
    failed_entry: Index = 0


class Inspection(msgspec.Struct, frozen=True):
    """A report on a data directory, together with the data that was read from the directory."""

    directory: DirectoryContents
    boot: Boot
    cluster: int
    node: int


def inspect_snapshot(path: Path) -> tuple[SnapshotFile, Contents | None]:
    """Return a snapshot file's metadata and contents. The contents are None if it is damaged."""
    disk = ReadOnlyDisk(path.parent)
    report, info = _examine_snapshot(disk, path.name)
    if info is None:
        return report, None
    return report, contents_of(load(chunks_of(disk, path.name)))


def inspect_directory(path: Path) -> Inspection:
    """Read the snapshots and the log of a data directory, and replay the log to report on it."""
    disk = ReadOnlyDisk(path)
    files = disk.names()
    logs = fnmatch.filter(files, "wal-*.log")
    snaps = fnmatch.filter(files, "snap-*.snap")
    if not logs and not snaps:
        raise Invalid(
            f"{path} contains neither a log nor a snapshot. Pass the --data-dir of a node.",
            field="data directory",
        )

    head = _newest_head(disk, logs)
    reports, snapshot_file, newest = _examine_snapshots(disk, snaps)
    cluster, node = _cluster_and_node_ids(head, newest)
    damage = [report.damage for report in reports if report.damage]
    boot, notes = _read_log(disk, cluster, node, newest)
    log_bytes = sum(map(disk.bytes_of, logs))

    contents = None
    whole = None
    failed_entry = 0
    try:
        contents, whole = _committed_and_whole_contents(disk, boot, snapshot_file)
    except FailedEntry as error:
        notes.append(error.message)
        failed_entry = error.index
        contents = contents_of(catalog_at(disk, snapshot_file, boot, failed_entry - 1))
    except WaypostError as error:
        notes.append(error.message)

    last_ballot, last = end_of_log(boot)
    directory = DirectoryContents(
        path=str(path),
        cluster=f"{cluster:016x}",
        node=node,
        in_use_by=disk.holder(),
        epoch=_epoch_report(boot.epoch),
        left=_epoch_report(boot.left),
        snapshots=reports,
        segments=len(logs),
        log_bytes=log_bytes,
        first=boot.snap.index + 1,
        last=last,
        last_ballot=ballot_text(last_ballot),
        commit=boot.hard.commit,
        unreadable=list(boot.faulty),
        is_suspect=boot.suspect,
        damage=[*damage, *notes],
        contents=contents,
        whole=whole,
        failed_entry=failed_entry,
    )
    return Inspection(directory, boot, cluster, node)


def end_of_log(boot: Boot) -> tuple[Ballot, Index]:
    """Return the ballot and the index of the last entry, which may be in the snapshot."""
    last = boot.entries[-1] if boot.entries else boot.snap
    return last.ballot, last.index


def is_alone(epoch: Epoch | None) -> bool:
    """Return True if the node has no peers, in which case its whole log is committed."""
    return epoch is None or len(epoch.members) == 1


def ballot_text(ballot: Ballot) -> str:
    return f"{ballot.epoch}.{ballot.round}.{ballot.node:x}"


def catalog_at(disk: ReadOnlyDisk, file: str, boot: Boot, upto: Index) -> Catalog:
    """Build a catalog from an optional snapshot file and the log entries up to ``upto``."""
    unreadable = next((index for index in boot.faulty if index <= upto), None)
    if unreadable is not None:
        raise CorruptData(f"Entry {unreadable} cannot be read, so the state after it is unknown.")

    catalog = load(chunks_of(disk, file)) if file else Catalog(version=V1)
    for entry in boot.entries:
        if entry.index > upto:
            break
        if entry.kind == KIND_BATCH and len(entry.payload):
            try:
                apply_entry(catalog, entry.index, decode_batch(entry.payload))
            except UNDECODABLE as error:
                raise unapplied(entry.index - 1, error) from None
    return catalog


def _committed_and_whole_contents(
    disk: ReadOnlyDisk, boot: Boot, file: str
) -> tuple[Contents, Contents | None]:
    """Summarize the state at the last committed entry, and at the end of the log if it is later."""
    _, last = end_of_log(boot)
    committed = last if is_alone(boot.epoch) else boot.hard.commit
    contents = contents_of(catalog_at(disk, file, boot, committed))
    if committed >= last:
        return contents, None
    return contents, contents_of(catalog_at(disk, file, boot, last))


def _read_log(
    disk: ReadOnlyDisk, cluster: int, node: int, newest: SnapshotInfo | None
) -> tuple[Boot, list[str]]:
    """Read the log as a starting node would, and return the result with notes on any damage."""
    snap = NO_SNAPSHOT if newest is None else newest.snap
    epoch = None if newest is None else newest.epoch

    try:
        recovered = recover_directory(
            disk,
            cluster=cluster,
            node=node,
            snap=snap,
            snap_epoch=epoch,
            has_peers=True,  # Without peers, damage would be raised instead of listed.
            accept_data_loss=False,
        )
    except CorruptData as error:
        # Without a log, the snapshot's epoch counts as known but not started, which is ``left``.
        return Boot(snap=snap, left=epoch), [error.message]
    return recovered.boot, list(recovered.warnings)


def _newest_head(disk: ReadOnlyDisk, logs: list[str]) -> SegmentHead | None:
    """Return the header of the newest log file that has a readable one."""
    for name in reversed(logs):
        file = disk.open(name)
        try:
            data = disk.read(file, 0, BODY_START)
        finally:
            disk.close(file)
        require_format(name, data)
        head = decode_head(data)
        if head is not None:
            return head
    return None


def _cluster_and_node_ids(head: SegmentHead | None, newest: SnapshotInfo | None) -> tuple[int, int]:
    """Return the ids of the cluster and the node that wrote the files, or zeros if unknown."""
    if head is not None:
        return head.cluster, head.node
    return (0, 0) if newest is None else (newest.cluster, newest.node)


class _Snapshots(NamedTuple):
    reports: list[SnapshotFile]
    newest_file: str  # The name of the newest intact file, or "" if there is none.
    newest: SnapshotInfo | None


def _examine_snapshots(disk: ReadOnlyDisk, names: list[str]) -> _Snapshots:
    """Return the reports, newest first, and the name and metadata of the newest intact file."""
    examined = [_examine_snapshot(disk, name) for name in sorted(names, reverse=True)]
    reports = [report for report, _ in examined]
    for report, info in examined:
        if info is not None:
            return _Snapshots(reports, report.file, info)
    return _Snapshots(reports, newest_file="", newest=None)


def _examine_snapshot(disk: ReadOnlyDisk, name: str) -> tuple[SnapshotFile, SnapshotInfo | None]:
    """Return the report on a snapshot file, and its metadata unless the file is damaged."""
    size = disk.bytes_of(name)
    try:
        info = read_snapshot_info(disk, name)
    except CorruptData as error:
        damaged = SnapshotFile(
            file=name, bytes=size, cluster="", index=0, epoch=None, sha256="", damage=error.message
        )
        return damaged, None

    report = SnapshotFile(
        file=name,
        bytes=size,
        cluster=f"{info.cluster:016x}",
        index=info.snap.index,
        epoch=_epoch_report(info.epoch),
        sha256=info.sha256,
        damage="",
    )
    return report, info


def contents_of(catalog: Catalog) -> Contents:
    return Contents(
        revision=catalog.revision,
        services=len(catalog.services),
        instances=catalog.services.instance_count,
        sessions=len(catalog.sessions),
        checks=catalog.checks.count,
        nodes=len(catalog.nodes.entries),
        keys=len(catalog.keys),
        digest=digest(catalog).hex(),
    )


def _epoch_report(epoch: Epoch | None) -> EpochReport | None:
    if epoch is None:
        return None
    members = {peer.name or f"{nid:x}": peer.address for nid, peer in epoch.members.items()}
    return EpochReport(
        lineage=f"{epoch.lineage:016x}",
        number=epoch.number,
        engine=epoch.engine,
        members=members,
        first=epoch.first,
    )
