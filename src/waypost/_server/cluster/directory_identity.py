"""The identity file of a data directory: its cluster, its node and the node's name.

It is written before anything else, either whole or not at all.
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
    """16 hexadecimal digits; empty until the node has found its cluster."""
    node: str
    nid: int
    """Drawn at random for each new directory, so a node whose disk was wiped is a new node."""
    epoch: Epoch | None = None
    """The epoch that the node was told of when it found its cluster: the first one, or a newer
    one."""
    addresses: dict[int, str] = {}
    """The addresses of the nodes at that time, by node id; an epoch of a single node has none."""
    has_peers: bool = False
    """Whether other members can repair damage here."""
    bootstraps_secured: bool = msgspec.field(default=False, name="founds_secured")
    """Whether this node has founded a registry that is secured by the first entry of its log."""


def generate_nid() -> int:
    """Draw the node id of a new directory: a random number of 32 bits, but not 0."""
    return secrets.randbelow((1 << 32) - 1) + 1


def read_identity(disk: Disk, directory: str) -> DirectoryIdentity | None:
    """Read the identity file; None in an empty directory."""
    if IDENTITY not in disk.names():
        return None
    file = disk.open(IDENTITY)
    try:
        identity = msgspec.json.decode(disk.read(file, 0, 1 << 20), type=DirectoryIdentity)
        int(identity.cluster or "0", 16)
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(
            f"{directory}/{IDENTITY} cannot be read ({error}): restore it from a backup, or write "
            f'{{"format": {FORMAT}, "cluster": "<16 hex digits>", "node": "<name>", "nid": '
            "<number>}, with the cluster and, as nid, the node that 'waypost snapshot inspect "
            f"{directory} --json' tells"
        ) from None
    finally:
        disk.close(file)
    if identity.format != FORMAT:
        raise CorruptData(
            f"{directory} was written in format {identity.format}, and this version of Waypost "
            f"reads format {FORMAT}: upgrade Waypost, or start the version that wrote it"
        )
    return identity


def has_cluster(directory: str) -> bool:
    """Whether the node of a data directory has founded or found its cluster."""
    if not (Path(directory) / IDENTITY).exists():
        return False
    identity = read_identity(ReadOnlyDisk(Path(directory)), directory)
    return identity is not None and bool(identity.cluster)


def write_identity(disk: Disk, identity: DirectoryIdentity) -> None:
    """Write the identity file; it is durable when this returns."""
    temporary = f"{IDENTITY}.tmp"
    if temporary in disk.names():
        disk.unlink(temporary)  # from a start that was interrupted
    file = disk.create(temporary, 0)
    disk.write(file, [msgspec.json.encode(identity)], 0)
    disk.sync(file)
    disk.close(file)
    disk.rename(temporary, IDENTITY)
    disk.sync_names()
