"""The description of an epoch, and its encoding.

The members and the engine are changed by sealing the log (compare Stoppable Paxos, Lamport, Malkhi
and Zhou 2008; the StopSign of OmniPaxos, EuroSys 2023; the virtual log of Delos, OSDI 2020). Once a
Seal is committed at index s, no later entry of the old epoch is ever applied, and a new core
continues the log at s + 1.

An ``Epoch`` is only created from a committed Seal or when a cluster is bootstrapped. It is
therefore final, and any node may forward it at any time. Epochs with different lineages belong to
different histories and are never mixed.
"""

import msgspec

from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Nid


class Peer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's name and the address that other nodes use to connect to the node."""

    name: str
    address: str  # The address as `host:port`. In a single-node cluster, the address may be empty.
    key: bytes = b""  # The SHA-256 of the node's public key. Empty if the cluster has no secret.


class Proposed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of a Seal entry, which describes the next epoch."""

    number: int
    engine: str  # The consensus engine: `local`, `raft`, `paxos` or `etcd`.
    members: dict[Nid, Peer]

    # The node that starts as leader without an election, or 0 if the members must elect a leader.
    first_leader: Nid

    # Engine-specific settings, such as the etcd endpoints and key prefix.
    settings: dict[str, str] = {}


class Epoch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    # A random id that distinguishes this cluster's log from unrelated or diverged logs. A new id is
    # generated when an operator forces a new epoch after a loss of quorum.
    lineage: int

    number: int
    engine: str

    # The voting nodes (at least one). All other nodes replicate the log as learners.
    members: dict[Nid, Peer]

    first: Index  # The log index of the first entry in this epoch.
    first_leader: Nid = 0

    # The ballot of the previous epoch's last entry, or `NO_BALLOT` for the first epoch.
    seal_ballot: Ballot = NO_BALLOT

    # The members of the previous epoch. New members fetch the existing log from these nodes.
    sources: dict[Nid, Peer] = {}

    settings: dict[str, str] = {}

    @property
    def first_ballot(self) -> Ballot:
        """The ballot that every member implicitly promises when the epoch starts."""
        # A first leader starts as if it had won round 1. Round 0 has no leader.
        round_ = 1 if self.first_leader else 0
        return Ballot(self.number, round_, self.first_leader)


_encoder = msgspec.msgpack.Encoder()
_proposed_decoder = msgspec.msgpack.Decoder(Proposed)
_epoch_decoder = msgspec.msgpack.Decoder(Epoch)


def encode_proposed(proposed: Proposed) -> bytes:
    return _encoder.encode(proposed)


def decode_proposed(payload: bytes | memoryview) -> Proposed:
    return _proposed_decoder.decode(payload)


def encode_epoch(epoch: Epoch) -> bytes:
    return _encoder.encode(epoch)


def decode_epoch(payload: bytes | memoryview) -> Epoch:
    return _epoch_decoder.decode(payload)


def after(epoch: Epoch, seal: Index, ballot: Ballot, proposed: Proposed) -> Epoch:
    """Return the epoch that starts after the Seal entry at index ``seal`` is committed.

    ``ballot`` is the ballot of that entry, and ``proposed`` is its decoded payload.
    """
    assert proposed.number == epoch.number + 1, "A Seal entry must describe the next epoch."
    return Epoch(
        lineage=epoch.lineage,
        number=proposed.number,
        engine=proposed.engine,
        members=proposed.members,
        first=seal + 1,
        first_leader=proposed.first_leader,
        seal_ballot=ballot,
        sources=epoch.members,
        settings=proposed.settings,
    )
