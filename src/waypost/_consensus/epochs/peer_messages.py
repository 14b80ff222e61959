"""The log replication messages that nodes exchange.

* ``InEpoch`` wraps a Raft or Paxos message between two members of one epoch.
* ``EpochKnown`` announces the sender's newest epoch, and ``EpochRequest`` requests it.
* ``Fetch`` is a learner's request for committed entries. The response, ``Fetched``, is sent as soon
  as there are new entries.
* ``ReadIndexRequest`` is a learner's request for a read index, and ``IndexAt`` is the response.

Messages are encoded as positional MessagePack with integer tags, so new fields must be appended.
Because messages may be lost, duplicated or reordered, they only report facts that are durable and
remain true.
"""

import msgspec

from waypost._consensus.core.entry import Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.messages import CoreMessage

UNKNOWN_AGE: Ns = -1  # The `Fetched.age` of a sender that was never known to be up to date.


class InEpoch(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """An envelope for a Raft or Paxos message. The ballot in the message identifies the epoch."""

    lineage: int
    message: CoreMessage

    # The definition of the epoch, or None if the recipient is already active in this epoch. With
    # this field, a recipient that has not seen the epoch yet can join it and handle the message
    # without an extra round trip.
    epoch: Epoch | None = None


class EpochKnown(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """An announcement of the sender's newest epoch."""

    epoch: Epoch

    # True if the epoch has a committed entry. This implies that a quorum of the epoch's members has
    # all entries from earlier epochs.
    released: bool


class EpochRequest(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """A request for the recipient's newest epoch.

    ``number`` is the number of the sender's newest epoch, or 0 if the sender has no epoch yet.
    """

    lineage: int
    number: int


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A long-poll request for the committed entries after ``commit``."""

    lineage: int
    number: int  # The number of the sender's newest epoch.
    commit: Index
    sent: Ns  # The sender's timestamp, which the response echoes unchanged.

    # True if the sender may have been a voting member before. A former member is not allowed to
    # rejoin with the same node id.
    has_voted: bool

    # The epoch that the sender is waiting to start, if any. If the recipient is still in the
    # previous epoch, this field notifies it of the epoch change.
    epoch: Epoch | None = None


class Fetched(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The response to ``Fetch``, with the committed entries after index ``after``, if any."""

    lineage: int
    number: int  # The number of the sender's newest epoch.
    after: Index
    frames: tuple[bytes, ...]
    commit: Index  # The last index that the sender has delivered to its own state machine.
    leader: Nid
    echo: Ns  # The latest `Fetch.sent`, unchanged.
    age: Ns  # The maximum age of `commit` when this message was sent, or `UNKNOWN_AGE`.
    released: bool


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """A learner's request for a read index. Several reads may share one request."""

    lineage: int
    number: int  # The number of this request, which the response repeats.


class IndexAt(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The response to ``ReadIndexRequest``. An index of 0 means that the request was rejected."""

    lineage: int
    number: int
    index: Index


PeerMessage = InEpoch | EpochKnown | EpochRequest | Fetch | Fetched | ReadIndexRequest | IndexAt

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[PeerMessage] = msgspec.msgpack.Decoder(PeerMessage)


def encode_message(message: PeerMessage) -> bytes:
    return _encoder.encode(message)


def decode_message(data: bytes | memoryview) -> PeerMessage:
    """Decode a peer message. Raise ``msgspec.MsgspecError`` if the data is malformed."""
    return _decoder.decode(data)
