"""The identity file of a data directory, which stores the cluster id, node id and node name.

The file is written atomically, before any other data.
"""

import secrets
from pathlib import Path
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import Disk
from waypost._consensus.storage.read_only_disk import ReadOnlyDisk
from waypost.errors import CorruptData

IDENTITY: Final = "identity.json"
FORMAT: Final = 2


class DirectoryIdentity(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT
    cluster: str
    """The cluster id as 16 hexadecimal digits, or empty until the node has found its cluster."""
    node: str
    nid: int
    """The node id, which is generated randomly for each new data directory.

    A node whose data directory was wiped is therefore treated as a new node.
    """
    epoch: Epoch | None = None
    """The epoch (cluster configuration) at the time when this node joined or bootstrapped."""
    addresses: dict[int, str] = {}
    """The address of each node by node id, at the time when this node joined the cluster.

    The addresses are stored separately from ``epoch``, because the epoch of a single-node cluster
    contains no address.
    """
    has_peers: bool = False
    """Whether the node has peers. If so, a damaged log can be repaired from the peers' logs."""
    bootstraps_secured: bool = msgspec.field(default=False, name="founds_secured")
    """True if this node created a registry whose first log entry must enable authentication."""
    initial_version: int = 0
    """The first cluster version if this node created the cluster, and otherwise 0."""


def generate_nid() -> int:
    """Generate a random, nonzero 32-bit node id."""
    return secrets.randbelow((1 << 32) - 1) + 1


def read_identity(disk: Disk, directory: str) -> DirectoryIdentity | None:
    """Read the identity file. Return None if it does not exist."""
    if IDENTITY not in disk.names():
        return None
    file = disk.open(IDENTITY)
    try:
        identity = msgspec.json.decode(disk.read(file, 0, 1 << 20), type=DirectoryIdentity)
        int(identity.cluster or "0", 16)
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(
            f"{directory}/{IDENTITY} cannot be read ({error}). Restore it from a backup, or "
            f'recreate it as {{"format": {FORMAT}, "cluster": "<16 hex digits>", "node": '
            f'"<name>", "nid": <number>}}. \'waypost snapshot inspect {directory} --json\' '
            "shows the cluster, and shows the nid as 'node'."
        ) from None
    finally:
        disk.close(file)
    if identity.format != FORMAT:
        raise CorruptData(
            f"{directory} uses format {identity.format}, but this version of Waypost reads format "
            f"{FORMAT}. Upgrade Waypost, or run the version that wrote the directory."
        )
    return identity


def has_cluster(directory: str) -> bool:
    """Return True if a data directory already belongs to a cluster."""
    if not (Path(directory) / IDENTITY).exists():
        return False
    identity = read_identity(ReadOnlyDisk(Path(directory)), directory)
    return identity is not None and bool(identity.cluster)


def write_identity(disk: Disk, identity: DirectoryIdentity) -> None:
    """Write the identity file atomically and sync it to disk."""
    temporary = f"{IDENTITY}.tmp"
    if temporary in disk.names():
        disk.unlink(temporary)  # Remove the temporary file left over from an interrupted write.
    file = disk.create(temporary, 0)
    disk.write(file, [msgspec.json.encode(identity)], 0)
    disk.sync(file)
    disk.close(file)
    disk.rename(temporary, IDENTITY)
    disk.sync_names()
