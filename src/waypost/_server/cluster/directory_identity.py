"""The identity file of a data directory, which stores the cluster id, node id and node name.

The file is written atomically, before any other data. Its last field is a checksum of the bytes
before that field. A file without a checksum is accepted, so that it can be recreated by hand.
"""

import re
import secrets
import zlib
from pathlib import Path
from typing import Final

import msgspec

from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import Disk, ReadOnlyDisk
from waypost._decoding import UNDECODABLE
from waypost.errors import CorruptData, unsupported_format

IDENTITY: Final = "identity.json"
FORMAT: Final = 3
"""The format of the directory. Lower numbers belong to builds that were never released."""
_CHECKSUM: Final = re.compile(rb',"checksum":(\d{1,10})}\Z')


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
    bootstraps_secured: bool = False
    """True if the node must not serve clients until the new registry has enabled authentication.

    The flag is set if this node created a secured registry, or joined it before that first step.
    """
    initial_version: int = 0
    """The first cluster version if this node created the cluster, and otherwise 0."""
    is_restored: bool = False
    """True if the directory was created from a backup."""
    fingerprint: str = ""
    """The fingerprint of the cluster secret at the last start, or empty if there was no secret."""
    claimed_by: str = ""
    """The host of another cluster that expects its own member at this address, or else empty.

    If it is set, the node refuses to start, because it would be a second registry.
    """


def generate_nid() -> int:
    """Generate a random, nonzero 32-bit node id."""
    return secrets.randbelow((1 << 32) - 1) + 1


def read_identity(disk: Disk, directory: str) -> DirectoryIdentity | None:
    """Read the identity file. Return None if it does not exist."""
    if IDENTITY not in disk.names():
        return None

    file = disk.open(IDENTITY)
    try:
        content = disk.read(file, 0, 1 << 20)
        checksum = _CHECKSUM.search(content)
        if checksum and int(checksum[1]) != zlib.crc32(content[: checksum.start()]):
            raise unreadable_identity(directory, "it does not match its checksum")
        identity = msgspec.json.decode(content, type=DirectoryIdentity)
        int(identity.cluster or "0", 16)  # Raises ValueError unless the id is hexadecimal.
    except (ValueError, *UNDECODABLE) as error:
        raise unreadable_identity(directory, str(error)) from None
    finally:
        disk.close(file)

    if identity.format != FORMAT:
        raise unsupported_format(f"The data directory {directory}", identity.format, FORMAT)
    return identity


def unreadable_identity(directory: str, why: str) -> CorruptData:
    """Build the error for an identity file that is missing or damaged."""
    return CorruptData(
        f"{directory}/{IDENTITY} cannot be used ({why}). Restore it from a backup, or recreate it "
        f'as {{"format": {FORMAT}, "cluster": "<16 hex digits>", "node": "<name>", "nid": '
        f"<number>}}. 'waypost snapshot inspect {directory} --json' shows the values for "
        "'cluster' and 'nid' in its fields 'cluster' and 'node'."
    )


def member_identity(directory: str) -> DirectoryIdentity | None:
    """Return the identity of a data directory, or None unless it already belongs to a cluster."""
    if not directory or not (Path(directory) / IDENTITY).exists():
        return None
    identity = read_identity(ReadOnlyDisk(Path(directory)), directory)
    return identity if identity is not None and identity.cluster else None


def write_identity(disk: Disk, identity: DirectoryIdentity) -> None:
    """Write the identity file atomically and sync it to disk."""
    temporary = f"{IDENTITY}.tmp"
    if temporary in disk.names():
        disk.unlink(temporary)  # Remove the temporary file left over from an interrupted write.

    file = disk.create(temporary, 0)
    fields = msgspec.json.encode(identity).removesuffix(b"}")
    try:
        disk.write(file, [fields, b',"checksum":%d}' % zlib.crc32(fields)], 0)
        disk.sync(file)
    finally:
        disk.close(file)

    disk.rename(temporary, IDENTITY)
    disk.sync_names()
