"""Makes a new data directory from a snapshot file.

The result is a cluster of one node, with an id, a node id and a lineage of its own.  It continues
from the revision of the backup, and is never mistaken for the old cluster by a node, by the cache
of a client or by a log.  The directory has a temporary name until everything in it is durable.
"""

import os
import secrets
import shutil
from pathlib import Path

import msgspec

from waypost._consensus.core.contract import NO_BALLOT, HardState, SnapshotMeta, Write
from waypost._consensus.core.entry import KIND_BATCH, Ballot
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.storage.disk import RealDisk
from waypost._consensus.storage.read_only_disk import ReadOnlyDisk
from waypost._consensus.storage.snapshots import SnapshotStore, chunks_of, read_snapshot_info
from waypost._consensus.storage.wal import Wal
from waypost._protocol.member_names import validate_member_name
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.trust import Trust
from waypost._server.cluster.directory_identity import (
    DirectoryIdentity,
    generate_nid,
    write_identity,
)
from waypost._server.cluster.inspection import Contents, contents_of
from waypost._server.pki.cluster_secret import ClusterSecret, generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost.errors import Invalid


class Restored(msgspec.Struct, frozen=True, kw_only=True):
    """What a restore has made."""

    data_dir: str
    name: str
    cluster: str
    from_cluster: str
    contents: Contents
    identities: list[str] = []
    """Those whose tokens work again, even if they were revoked after the backup."""


def restore(
    source: Path, data_dir: Path, *, name: str, secret: str = "", revoke_all: bool = False
) -> Restored:
    """Make a data directory from a snapshot file; raises ``Invalid`` if it is not empty.

    ``secret`` is the cluster's.  A secured registry gets a new one without it.  With
    ``revoke_all`` no token works any more; the identities keep their grants and their instances.
    """
    validate_member_name(name)
    if data_dir.exists() and (not data_dir.is_dir() or any(data_dir.iterdir())):
        raise Invalid(
            f"data directory: {data_dir} is not empty: name a new one, so that nothing is lost",
            field="data directory",
        )
    if not source.is_file():
        raise Invalid(f"{source}: no such file: name one that 'snapshot save' made", field="file")
    disk = ReadOnlyDisk(source.parent)
    source_info = read_snapshot_info(disk, source.name)
    catalog = load(chunks_of(disk, source.name))
    _adopt_sessions(catalog, name)
    catalog.trust = Trust(is_secured=catalog.trust.is_secured)  # without old nodes and invites
    identities = catalog.identities
    if revoke_all:
        for identity in list(identities.by_name.values()):
            identities.put(msgspec.structs.replace(identity, credentials=()))
    making = data_dir.absolute().with_name(f".{data_dir.name}.restoring")
    if making.exists():
        shutil.rmtree(making)  # from a restore that was interrupted
    making.parent.mkdir(parents=True, exist_ok=True)
    cluster = secrets.token_hex(8)
    _fill(
        making,
        catalog,
        SnapshotMeta(source_info.snap.index, NO_BALLOT, KIND_BATCH, 0),
        cluster,
        name,
    )
    if catalog.mode != "open":
        secret = secret or generate_cluster_secret()
    if secret:
        NodeKeys(str(making), name).use(ClusterSecret(secret))
    making.rename(data_dir)
    _sync_directory(data_dir.absolute().parent)
    return Restored(
        data_dir=str(data_dir),
        name=name,
        cluster=cluster,
        from_cluster=f"{source_info.cluster:016x}",
        contents=contents_of(catalog),
        identities=sorted(set(identities.by_token_hash.values())),
    )


def _adopt_sessions(catalog: Catalog, name: str) -> None:
    """Assign every session to the new node, where each has a full lease to return."""
    for session in list(catalog.sessions):
        catalog.sessions.put(msgspec.structs.replace(session, node=name))


def _fill(path: Path, catalog: Catalog, snap: SnapshotMeta, cluster: str, name: str) -> None:
    number, nid = int(cluster, 16), generate_nid()
    epoch = Epoch(number, 1, "local", {nid: Peer(name, "")}, snap.index + 1, nid)
    disk = RealDisk(path)
    try:
        writer = SnapshotStore(disk, cluster=number, node=nid).begin(snap, epoch)
        for chunk in dump(catalog):
            writer.add(chunk)
        writer.finish()
        # There is no log yet; at any other start this would be a loss of data.
        wal, _ = Wal.open(disk, cluster=number, node=nid, snap=snap, accept_data_loss=True)
        wal.write(
            [Write(1, snap=snap, epoch=epoch, hard=HardState(Ballot(1, 0, 0), commit=snap.index))]
        )
        wal.close()
        write_identity(disk, DirectoryIdentity(cluster=cluster, node=name, nid=nid, epoch=epoch))
    finally:
        disk.shut()


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
