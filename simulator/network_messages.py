"""What the simulated network carries: messages of nodes, snapshots, and requests of clients."""

import msgspec

from simulator.checkers.operations import Instances
from simulator.plan import TaskKind
from waypost._consensus.core.contract import Index, Nid, Ns, Snap
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.epochs.peer_messages import PeerMessage


class MemberMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message about the log between two nodes."""

    source: Nid
    target: Nid
    """If its machine has become another node in the meantime, the message is dropped."""
    message: PeerMessage


class SentSnapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A whole snapshot."""

    source: Nid
    target: Nid
    snap: Snap
    data: bytes
    epoch: Epoch


class SnapshotReceipt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Confirms that a snapshot has arrived."""

    source: Nid
    target: Nid
    index: Index


class PeerFrame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A frame on a connection between nodes: it arrives in order, once, and at one process only."""

    source: Nid
    target: Nid
    life: int
    """The number of the process that it was sent to."""
    number: int
    """Its number among all frames of its sender."""
    kind: int
    body: bytes


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's request; repetitions differ only in ``attempt``."""

    client: int
    seq: int
    attempt: int
    kind: TaskKind
    part: bytes
    """For a write: its commands."""
    subject: str
    """The service or key that it is about."""
    seen: Index
    """For a read: the state must include this index."""
    stale: Ns
    """For a read: how old the state may be."""


class Reply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's answer to a client."""

    client: int
    seq: int
    attempt: int
    what: str
    """``done``; ``refused`` if it certainly had no effect; ``unknown``."""
    index: Index = 0
    result: str = ""
    """For a write, the outcomes of its commands; for the read of a key, its value."""
    instances: Instances = ()
    revision: int = 0
    """For the read of a key, its revision; 0 if it does not exist."""
    leader: Nid = 0
    """The node to ask instead."""
