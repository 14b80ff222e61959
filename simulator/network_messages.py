"""The peer messages, snapshots and client requests that the simulated network carries."""

import msgspec

from simulator.checkers.operations import Instances
from simulator.plan import TaskKind
from waypost._consensus.core.contract import Index, Nid, Ns, SnapshotMeta
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.epochs.peer_messages import PeerMessage


class MemberMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A log replication message between two nodes."""

    source: Nid
    target: Nid
    """The recipient. The message is dropped if its machine now runs a different node."""
    message: PeerMessage


class SentSnapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A complete snapshot in transit between two nodes."""

    source: Nid
    target: Nid
    snap: SnapshotMeta
    data: bytes
    epoch: Epoch


class SnapshotReceipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Confirms that a snapshot has arrived."""

    source: Nid
    target: Nid
    index: Index


class PeerFrame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A frame on a peer connection. It arrives in order, at most once, and at one process."""

    source: Nid
    target: Nid
    incarnation: int
    """The incarnation of the process that the frame was sent to."""
    number: int
    """The sender's sequence number for this frame."""
    kind: int
    body: bytes


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client request. Retries differ only in ``attempt``."""

    client: int
    seq: int
    attempt: int
    kind: TaskKind
    part: bytes
    """The encoded commands of a write."""
    subject: str
    """The service or key that the request accesses."""
    seen: Index
    """The minimum log index that a read must observe."""
    stale: Ns
    """The maximum staleness that a read allows."""


class Reply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's response to a client."""

    client: int
    seq: int
    attempt: int
    outcome: str
    """The outcome: ``done``, ``refused`` (definitely no effect) or ``unknown``."""
    index: Index = 0
    result: str = ""
    """The command outcomes of a write, or the value of a key read."""
    instances: Instances = ()
    revision: int = 0
    """The revision of the key that was read, or 0 if the key does not exist."""
    leader: Nid = 0
    """The node on which to retry."""
