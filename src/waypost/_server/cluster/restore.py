"""Create a new data directory from a snapshot file.

The result is a single-node cluster that continues from an unused revision. The cluster id, node id
and lineage are all new, so other nodes and clients cannot mistake the restored cluster for the old
one. The directory has a temporary name until all of its contents are durable.
"""

import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import msgspec

from waypost._base.os.files import create_directory, sync_to_disk
from waypost._base.protocol.member_names import validate_member_name
from waypost._base.protocol.native.applications import APPLICATIONS_MAX, ApplicationRecord
from waypost._base.protocol.versioned import as_of
from waypost._consensus.core.contract import NO_BALLOT, HardState, SnapshotMeta, Write
from waypost._consensus.core.entry import KIND_BATCH, Ballot
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.storage.disk import ReadOnlyDisk, RealDisk
from waypost._consensus.storage.snapshots import SnapshotStore, chunks_of, read_snapshot_info
from waypost._consensus.storage.wal import Wal
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.snapshots.restores import renumber, unused_revision
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost._server.catalog.tables.trust import Trust
from waypost._server.cluster.data_directory import (
    DirectoryIdentity,
    check_not_nested,
    generate_nid,
    write_identity,
)
from waypost._server.cluster.inspection import Contents, contents_of
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost.errors import Invalid

_NewerRecords = Callable[[Mapping[str, ApplicationRecord]], Iterable[ApplicationRecord]]


class Restored(msgspec.Struct, frozen=True, kw_only=True):
    data_dir: str
    name: str
    cluster: str
    from_cluster: str
    contents: Contents

    # The identities whose tokens the restore has made valid, even if they were revoked after the
    # backup was taken.
    identities: list[str] = []

    # Whether the restore generated a cluster secret, which changes the registry's fingerprint.
    has_new_secret: bool = False

    fingerprint: str = ""  # The fingerprint of the restored registry, or "" if it has no secret.

    # The fingerprint in the backup. A cluster that still has its first secret stores none.
    saved_fingerprint: str = ""

    # The applications of whose deploys this machine knew more than the backup.
    updated_applications: list[str] = []


def restore(
    snapshot: Path,
    data_dir: Path,
    *,
    name: str,
    secret: str = "",
    revoke_all: bool = False,
    newer_records: _NewerRecords = lambda _: (),
) -> Restored:
    """Create a data directory for the node ``name`` from a snapshot file.

    Args:
        secret: The cluster secret. If it is empty, a secured registry gets a new secret.
        revoke_all: Whether to revoke all tokens. Identities keep their grants and instances.
        newer_records: Receives the backup's records of deployed applications by source, and
            returns the records that replace or complete them.

    Raises:
        Invalid: The name is malformed, the file does not exist, or the directory is not empty, is
            a mount point or is inside another data directory.
        CorruptData: The snapshot file is damaged.
    """
    validate_member_name(name)
    _validate_paths(snapshot, data_dir)

    disk = ReadOnlyDisk(snapshot.parent)
    saved_info = read_snapshot_info(disk, snapshot.name)
    catalog = load(chunks_of(disk, snapshot.name))
    _adopt_sessions(catalog, name)
    updated_applications = _update_applications(catalog, newer_records)

    saved_fingerprint = catalog.trust.fingerprint
    # Discard the node keys and invites of the old cluster.
    catalog.trust = Trust(is_secured=catalog.trust.is_secured)

    identities = catalog.identities
    if revoke_all:
        for rule in identities.rules:
            catalog.declarations.sources.pop(("trust", rule), None)
        identities.rules.clear()
        for identity in list(identities.by_name.values()):
            identities.put(msgspec.structs.replace(identity, credentials=(), expired=()))

    staging = data_dir.absolute().with_name(f".{data_dir.name}.restoring")
    if staging.exists():
        shutil.rmtree(staging)  # Remove the leftovers of an interrupted restore.
    create_directory(staging.parent, 0o777)

    cluster = secrets.token_hex(8)
    renumber(catalog, unused_revision(saved_info.snap.index, time.time()))
    snap = SnapshotMeta(catalog.revision, NO_BALLOT, KIND_BATCH, chain=0)
    _fill(staging, catalog, snap, cluster, name)

    has_new_secret = catalog.mode != "open" and not secret
    if has_new_secret:
        secret = generate_cluster_secret()
    if secret:
        NodeKeys(str(staging), name).use(ClusterSecret(secret))

    if data_dir.exists():
        data_dir.rmdir()  # Windows does not replace a directory, even an empty one.
    staging.rename(data_dir)
    sync_to_disk(data_dir.absolute().parent)

    return Restored(
        data_dir=str(data_dir),
        name=name,
        cluster=cluster,
        from_cluster=f"{saved_info.cluster:016x}",
        contents=contents_of(catalog),
        identities=sorted(set(identities.by_token_hash.values())),
        has_new_secret=has_new_secret,
        fingerprint=ClusterSecret(secret).fingerprint if secret else "",
        saved_fingerprint=saved_fingerprint,
        updated_applications=updated_applications,
    )


def _validate_paths(snapshot: Path, data_dir: Path) -> None:
    if data_dir.exists() and (not data_dir.is_dir() or any(data_dir.iterdir())):
        raise Invalid(
            f"The data directory {data_dir} is not empty. Choose a new directory so that no data "
            "is overwritten.",
            field="data directory",
        )
    check_not_nested(data_dir)
    if os.path.ismount(data_dir):
        raise Invalid(
            f"The data directory {data_dir} is a mount point, so it cannot be replaced atomically. "
            f"Restore to {data_dir / 'data'}, and start the node with that --data-dir.",
            field="data directory",
        )
    if not snapshot.is_file():
        raise Invalid(
            f"The file {snapshot} does not exist. Pass a file created by 'waypost snapshot save'.",
            field="file",
        )


def _adopt_sessions(catalog: Catalog, name: str) -> None:
    """Assign all sessions to the restored node.

    When the node starts, it restarts the lease of each session, so clients have time to reconnect.
    """
    for session in list(catalog.sessions):
        catalog.sessions.put(msgspec.structs.replace(session, node=name))


def _update_applications(catalog: Catalog, newer_records: _NewerRecords) -> list[str]:
    """Store the newer records, so that a machine that returns learns of the later deploys."""
    saved = {source: stored.record for source, stored in catalog.applications.items()}

    updated = list[str]()
    for newer in newer_records(saved):
        record = as_of(newer, catalog.version)
        has_place = record.source in saved or len(catalog.applications) < APPLICATIONS_MAX
        if has_place and record != saved.get(record.source):
            catalog.applications[record.source] = StoredApplication(record, catalog.now_ms)
            updated.append(record.source)
    return sorted(updated)


def _fill(path: Path, catalog: Catalog, snap: SnapshotMeta, cluster: str, name: str) -> None:
    """Write the snapshot, an empty log and the identity file of a single-node cluster."""
    cluster_id = int(cluster, 16)
    nid = generate_nid()
    epoch = Epoch(
        lineage=cluster_id,
        number=1,
        engine="local",
        members={nid: Peer(name, address="")},
        first=snap.index + 1,
        first_leader=nid,
    )

    disk = RealDisk(path)
    try:
        writer = SnapshotStore(disk, cluster=cluster_id, node=nid).begin(snap, epoch)
        for chunk in dump(catalog):
            writer.add(chunk)
        writer.finish()

        # The directory has a snapshot but no log yet. Wal.open would treat the missing log as data
        # loss, so accept_data_loss must be set.
        wal, _ = Wal.open(disk, cluster=cluster_id, node=nid, snap=snap, accept_data_loss=True)
        hard = HardState(Ballot(epoch=1, round=0, node=0), commit=snap.index)
        wal.write([Write(1, snap=snap, epoch=epoch, hard=hard)])
        wal.close()

        identity = DirectoryIdentity(
            cluster=cluster, node=name, nid=nid, epoch=epoch, is_restored=True
        )
        write_identity(disk, identity)
    finally:
        disk.shut()
