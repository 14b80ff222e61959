"""The etcd keys and values that store the log of one epoch.

All keys of an epoch share a prefix ``P``. It contains the cluster id, the lineage and a digest of
the previous Seal, so the keys never collide with those of another registry or of another history of
this one.

    P/init            the index s that precedes the log, and a digest of the state at s
    P/head            the ULID of the newest entry; the key's version counts the entries
    P/log/<ulid>      an entry: one byte for its kind, then its payload
    P/owner/<node>    the ULID of the node's newest entry; the version counts its entries
    P/seal            the payload of the Seal, after which no entry can be appended
    P/chunk/<ulid>/k  the state at s, in chunks
    P/snap/<ulid>/k   a snapshot of a later state, in chunks
    P/snaphead        the current snapshot and the last entry that it covers
    P/alive/<node>    a leased key for each live node, with its id, address and public key
    P/expirer         a leased key held by the node that expires the sessions of lost nodes
    P/stopped/<node>  a leased key of a stopped node that may just have confirmed a native lock

The index of an entry is ``s + version(P/head) - 1``. Creating the log writes the head once, which
corresponds to index s, and each entry writes it once more. Unlike etcd revisions, these indexes are
contiguous and continue from the previous epoch. They are the same on every node. The head is never
deleted while the epoch is in use.

``<root>/current`` identifies the newest epoch for nodes that are configured with only the prefix.
"""

import hashlib
import secrets
import time
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import V1, V2
from waypost._consensus.core.entry import Ballot
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._server.etcd_client.rpc import Event, KeyValue
from waypost.errors import CorruptData

# The size of the chunks in which the registry state is stored. Each chunk must fit within etcd's
# default request limit of 1.5 MiB.
CHUNK_BYTES: Final = 1_000_000

# The maximum payload size of a log entry. The limit leaves room for the rest of the transaction
# within etcd's default request limit of 1.5 MiB.
BATCH_BYTES_MAX: Final = 1_400_000

# The version of the layout. Version 1 belongs to builds that were never released.
FORMAT: Final = 2

EMPTY_LOG_VERSION: Final = 1  # The head key's version in a new log. Each entry adds 1.

# The only member of an epoch that was created for diskless nodes, because an epoch needs one.
NO_MEMBER: Final = Peer(name="", address="")

_CROCKFORD: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class Keys:
    def __init__(self, prefix: str) -> None:
        base = prefix.encode()
        self.prefix = prefix
        self.init = base + b"/init"
        self.head = base + b"/head"
        self.log = base + b"/log/"

        # The exclusive end of the log's key range. "0" is the character that follows "/", so this
        # key is above all keys under `log/`. The range from `head` to this key includes `init` and
        # all log entries, but no snapshot chunks.
        self.log_end = end_of(self.log)

        self.seal = base + b"/seal"
        self.chunk = base + b"/chunk/"
        self.snap = base + b"/snap/"
        self.snaphead = base + b"/snaphead"
        self.alive = base + b"/alive/"
        self.alive_end = end_of(self.alive)
        self.expirer = base + b"/expirer"
        self.stopped = base + b"/stopped/"
        self._owner = base + b"/owner/"

    def entry(self, ulid: bytes) -> bytes:
        return self.log + ulid

    def owner(self, node: str) -> bytes:
        """Return the key that records the latest write of a node."""
        return self._owner + node.encode()

    def living(self, node: str) -> bytes:
        return self.alive + node.encode()


def end_of(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of keys under a prefix that ends with a slash."""
    return prefix[:-1] + b"0"  # "0" follows "/" in ASCII.


def ballot_in(epoch: Epoch) -> Ballot:
    """Return the ballot of all entries of an etcd epoch, which has no elections."""
    return Ballot(epoch.number, round=1, node=0)


def current_key(root: str) -> bytes:
    return f"{root.rstrip('/')}/current".encode()


def keys_of(root: str, cluster: str, epoch: Epoch) -> Keys:
    # List the fields explicitly instead of encoding the structs. The digest is part of the key
    # prefix, so it must not change when a struct gains a field.
    members = {nid: (peer.name, peer.address, peer.key) for nid, peer in epoch.members.items()}
    proposed = (epoch.number, epoch.engine, members, epoch.first_leader, epoch.settings)
    payload = msgspec.msgpack.encode(proposed)
    seal = msgspec.msgpack.encode((epoch.first - 1, epoch.seal_ballot, payload))
    digest = hashlib.sha256(seal).hexdigest()[:16]
    return Keys(f"{root.rstrip('/')}/{cluster}/{epoch.lineage:016x}/{epoch.number}-{digest}")


class Current(msgspec.Struct, frozen=True):
    """The value of the etcd key ``<root>/current``, which identifies the newest epoch."""

    format: int
    cluster: str
    epoch: bytes

    # True once a node has created the epoch's log. A missing log has then been deleted.
    has_log: bool = False

    # The newest cluster version of the build that created the registry, until it has a log.
    initial_version: Annotated[int, since(V2)] = V1


class LiveNode(msgspec.Struct, frozen=True):
    """The value of an ``alive`` key, which lets the other nodes connect to a node."""

    nid: int
    address: str

    # The hash of the public key that the node presents to its peers, or b"" without a secret.
    key: bytes

    # The fingerprint of the secret with which the node joined, or "" without a secret.
    fingerprint: str = ""

    # True if the node is about to revoke its lease. etcd reports that like an expiry.
    is_stopping: bool = False


class Init(msgspec.Struct, frozen=True):
    """The value of the ``init`` key, which describes an epoch's initial registry state."""

    format: int
    previous_index: int = msgspec.field(name="s")  # The index of the last entry before this epoch.
    seal_ballot: Ballot
    digest: str  # The SHA-256 of the initial state, which results from all earlier entries.
    ulid: str  # The unique id of the upload. The keys of the state chunks contain it.
    chunks: int
    cluster_id: str  # The id of the etcd cluster. Nodes refuse a log with a different value.
    uploader: str
    chain: int = 0  # The header checksum of the entry at `previous_index`.

    # A Raft term that etcd has reached. A lower term later shows that etcd was restored.
    raft_term: int = 0

    # A number by which etcd's Raft index has exceeded its revision, or None if none is recorded.
    # This difference normally never decreases, so a smaller one shows that etcd was restored.
    raft_surplus: int | None = None

    # The cluster id that clients see since a restore was accepted, or "" if there was none.
    registry_id: str = ""

    # The fingerprint of the secret that the members with a disk had when the epoch began.
    fingerprint: str = ""


class SnapshotHead(msgspec.Struct, frozen=True):
    """The value of the ``snaphead`` key, which describes the current snapshot."""

    index: int
    version: int
    mod_revision: int
    ulid: str
    chunks: int
    digest: str
    bytes: int
    chain: int = 0  # The header checksum of the entry at `index`.


class LogEntry(msgspec.Struct, frozen=True, gc=False):
    """A log entry and its position in etcd."""

    version: int
    mod_revision: int
    ulid: bytes
    kind: int
    payload: bytes


def new_ulid() -> bytes:
    """Generate a ULID (github.com/ulid/spec) from a 48-bit timestamp and 80 random bits."""
    now_ms = time.time_ns() // 1_000_000
    value = (now_ms << 80) | secrets.randbits(80)
    # Write the value as 26 digits of 5 bits each, starting with the most significant digit.
    digits = [_CROCKFORD[(value >> shift) & 0b11111] for shift in range(125, -1, -5)]
    return "".join(digits).encode()


def encode_entry(kind: int, payload: bytes) -> bytes:
    return bytes((kind,)) + payload


def entries_in(keys: Keys, events: list[Event]) -> Iterable[LogEntry]:
    """Yield the log entries contained in a list of etcd watch events.

    An append writes the entry and the head key in one transaction, so the two events are paired by
    revision.
    """
    entries = {
        event.kv.mod_revision: event.kv
        for event in events
        if event.kv.key.startswith(keys.log) and not event.is_delete
    }

    for event in events:
        head = event.kv
        if head.key == keys.head and head.version > EMPTY_LOG_VERSION:
            entry = entries.get(head.mod_revision)
            if entry is None or entry.key != keys.entry(head.value):
                raise CorruptData(
                    f"The etcd key {keys.prefix}/head changed at revision {head.mod_revision} "
                    "without a log entry. Find and stop the other program that writes under this "
                    "prefix."
                )
            yield decode_entry(keys, entry, head.version)


def decode_entry(keys: Keys, kv: KeyValue, version: int) -> LogEntry:
    """Decode an entry. ``version`` is that of the head key after the entry was appended."""
    if not kv.value:
        raise CorruptData(
            f"The etcd key {kv.key.decode()} is empty. Another program must have written it."
        )
    ulid = kv.key[len(keys.log) :]
    return LogEntry(version, kv.mod_revision, ulid, kv.value[0], kv.value[1:])


def decoded[T](value: bytes, kind: type[T], key: bytes) -> T:
    """Decode a JSON value, raising ``CorruptData`` if it is malformed."""
    try:
        return msgspec.json.decode(value, type=kind)
    except UNDECODABLE as error:
        raise CorruptData(
            f"Cannot decode the etcd key {key.decode()} ({error}). It was written by another "
            "program or a newer version. Choose another prefix, or upgrade Waypost."
        ) from None
