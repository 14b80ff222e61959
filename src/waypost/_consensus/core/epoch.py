"""An epoch: a part of the log with fixed members and one protocol.

Members and engine are changed by sealing the log (compare Stoppable Paxos, Lamport, Malkhi and Zhou
2008; the StopSign of OmniPaxos, EuroSys 2023; the virtual log of Delos, OSDI 2020).  A Seal entry
names the next epoch.  Once it is committed at index s, nothing after s is ever applied in its own
epoch, and the next epoch continues at s + 1 with a new core.

An ``Epoch`` is a *fact*.  It is only created from a committed Seal, or as the first epoch of a
cluster.  So any node may pass it on at any time.  Epochs of another lineage belong to another
history and never mix with this one.
"""

import msgspec

from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Nid


class Peer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name of a node and the address of its native port, as the other nodes reach it."""

    name: str
    address: str
    """``host:port``; empty for a node that no other one needs to reach, in a cluster of one."""
    key: bytes = b""
    """The SHA-256 of the public key that the node proves itself with; empty if the cluster has no
    secret."""


class Proposed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of a Seal: the next epoch, without what follows from the position of the Seal."""

    number: int
    engine: str
    """``local``, ``raft``, ``paxos`` or ``etcd``."""
    members: dict[Nid, Peer]
    first_leader: Nid
    """The leader of ballot (number, 1, first_leader), without an election; 0 for none."""
    settings: dict[str, str] = {}
    """Settings of the engine, such as the endpoints and the prefix of an etcd."""


class Epoch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One epoch of the log."""

    lineage: int
    """The history that it belongs to: drawn with the cluster, and again if an epoch is forced."""
    number: int
    engine: str
    members: dict[Nid, Peer]
    """The nodes that vote; there is at least one.  All others follow as learners."""
    first: Index
    """The index of the epoch's first entry, right after the Seal before it."""
    first_leader: Nid = 0
    seal_ballot: Ballot = NO_BALLOT
    """The ballot of the Seal before it; ``NO_BALLOT`` in a first epoch."""
    sources: dict[Nid, Peer] = {}
    """The members of the epoch before, from which new members fetch the log."""
    settings: dict[str, str] = {}

    @property
    def first_ballot(self) -> Ballot:
        """The ballot that every member has promised from the start, to the first leader only."""
        leads = 1 if self.first_leader else 0
        return Ballot(self.number, leads, self.first_leader)


_encoder = msgspec.msgpack.Encoder()
_proposed_decoder = msgspec.msgpack.Decoder(Proposed)
_epoch_decoder = msgspec.msgpack.Decoder(Epoch)


def encode_proposed(proposed: Proposed) -> bytes:
    """Encode the payload of a Seal."""
    return _encoder.encode(proposed)


def decode_proposed(payload: bytes | memoryview) -> Proposed:
    """Decode the payload of a Seal."""
    return _proposed_decoder.decode(payload)


def encode_epoch(epoch: Epoch) -> bytes:
    """Encode an epoch."""
    return _encoder.encode(epoch)


def decode_epoch(payload: bytes | memoryview) -> Epoch:
    """Decode an epoch."""
    return _epoch_decoder.decode(payload)


def after(epoch: Epoch, seal: Index, ballot: Ballot, proposed: Proposed) -> Epoch:
    """Return the epoch that begins after the Seal ``proposed`` was committed at index ``seal``."""
    assert proposed.number == epoch.number + 1, "a Seal names the epoch after its own"
    return Epoch(
        epoch.lineage,
        proposed.number,
        proposed.engine,
        proposed.members,
        seal + 1,
        proposed.first_leader,
        ballot,
        epoch.members,
        proposed.settings,
    )
