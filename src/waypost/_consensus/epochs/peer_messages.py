"""The messages about the log between nodes: those of the cores, and those between epochs.

    InEpoch      a message between the cores of two members of one epoch
    EpochKnown   the newest epoch that the sender knows; true no matter which node sends it
    AskEpoch     a request for ``EpochKnown``
    Fetch        a request for committed entries, from a node without a core
    Fetched      the answer, at once or as soon as there are new entries
    AskIndex     a request for a read index, from a node without a core
    IndexAt      the answer

The format is positional MessagePack with integer tags, and fields are only ever appended.  Messages
may be lost, duplicated and reordered.  Therefore a message only says what is durable and stays
true.
"""

import msgspec

from waypost._consensus.core.entry import Index, Nid, Ns
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.messages import CoreMessage


class InEpoch(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A core's message.  Its ballot contains the number of the epoch."""

    lineage: int
    message: CoreMessage
    epoch: Epoch | None = None
    """The epoch itself, until the receiver has sent something in it.  A node that does not know the
    epoch yet can then start it and handle the message in one step."""


class EpochKnown(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The newest epoch that the sender knows."""

    epoch: Epoch
    released: bool
    """Whether an entry of it is committed, so that a majority has everything before it."""


class AskEpoch(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Ask for ``EpochKnown``.  The sender knows the epoch ``number``, or none if that is 0."""

    lineage: int
    number: int


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Ask for the entries committed after ``commit``, now and as they come."""

    lineage: int
    number: int
    """The number of the newest epoch that the sender knows."""
    commit: Index
    sent: Ns
    """The sender's clock.  The answer repeats it, and only the sender interprets it."""
    has_voted: bool
    """Whether the sender may have been a member: then it cannot become one again under this id."""
    epoch: Epoch | None = None
    """The epoch that the sender cannot start yet.  A member of the old epoch learns from it that
    the Seal was committed."""


class Fetched(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The entries committed after ``after``; empty if there are no new ones."""

    lineage: int
    number: int
    after: Index
    frames: tuple[bytes, ...]
    commit: Index
    """How far the sender has passed the log to its own state machine."""
    leader: Nid
    echo: Ns
    """``Fetch.sent`` of the sender's latest request: the answer is no older than that."""
    age: Ns
    """How old ``commit`` may have been when this was sent, by the sender's clock; -1 if unknown."""
    released: bool


class AskIndex(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Ask the leader for a read index.  Many reads may share one request."""

    lineage: int
    number: int


class IndexAt(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """The answer to ``AskIndex``; index 0 means that it was refused."""

    lineage: int
    number: int
    index: Index


PeerMessage = InEpoch | EpochKnown | AskEpoch | Fetch | Fetched | AskIndex | IndexAt

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[PeerMessage] = msgspec.msgpack.Decoder(PeerMessage)


def encode_message(message: PeerMessage) -> bytes:
    """Encode a message."""
    return _encoder.encode(message)


def decode_message(data: bytes | memoryview) -> PeerMessage:
    """Decode a message; raises ``msgspec.MsgspecError`` if it is not one."""
    return _decoder.decode(data)
