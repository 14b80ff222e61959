"""The messages that nodes exchange on the native port, except for the consensus messages.

The kind of the first frame distinguishes a member (``PEER_HELLO``), a node that is still looking
for its cluster (``BOOTSTRAP``) and a client (``wire.HELLO``). Each member connects to every other
member and sends only on its outgoing connection, so each pair of members has one connection per
direction. The accepting side sends nothing after its welcome.

The format is positional MessagePack, and fields are only ever appended.
"""

from typing import Final

import msgspec

from waypost._protocol.commands import Origin, Outcome

PEER_VERSION: Final = 1
PEER_BYTES_MAX: Final = 96 << 20
"""The largest frame between members. It fits the largest log entry plus its envelope."""

# Handshake frames
PEER_HELLO: Final = 64
PEER_WELCOME: Final = 65
BOOTSTRAP: Final = 66
BOOTSTRAP_RESPONSE: Final = 67
INVITED: Final = 68
ADMITTED: Final = 69

# Frames between members
PEER_PING: Final = 72
MEMBER: Final = 73
FORWARD: Final = 74
FORWARDED: Final = 75
FORWARD_FAILED: Final = 76
CALL: Final = 77
CALL_RESPONSE: Final = 78
CALL_FAULT: Final = 79
STREAM_BEGIN: Final = 80
STREAM_WANT: Final = 81
STREAM_CHUNK: Final = 82
STREAM_END: Final = 83
STREAM_DONE: Final = 84
CLIENTS: Final = 85
"""The frame type that reports a node's number of clients.

A node sends this frame every second while it accepts new clients.
"""


class PeerHello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handshake message that identifies a node.

    The connecting node sends it in a ``PEER_HELLO`` frame, and the accepting node replies with its
    own in a ``PEER_WELCOME`` frame.
    """

    version: int
    cluster: str
    lineage: int
    nid: int
    name: str
    nonce: int
    """A random number per process, used to detect two processes with the same node id."""
    address: str
    """The ``host:port`` at which peers can reach the sender's native port."""
    wants: int = 0
    """The node id of the intended recipient, used to detect that another node now has its address.
    """
    key: bytes = b""
    """The SHA-256 hash of the sender's public key.

    The receiver does not trust this value, and replaces it with the hash of the key from the TLS
    handshake.
    """


class BootstrapRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for cluster information, sent by a node that has not joined a cluster yet."""

    version: int
    nid: int
    name: str
    address: str
    names: list[str]
    """The node names in the sender's ``--cluster`` option, or empty if it is joining a cluster."""


class BootstrapResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``BootstrapRequest``, which describes the node and its cluster, if any."""

    version: int
    nid: int
    name: str
    cluster: str = ""
    """The cluster id, or "" if the node has no cluster yet."""
    epoch: bytes = b""
    """The node's latest cluster configuration (epoch), encoded.

    It may be empty even if ``cluster`` is set.
    """
    released: bool = False
    addresses: dict[int, str] = {}
    """The node addresses by id, sent separately because a single-node configuration has none."""


class Invited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to join the cluster with an invite.

    The joining node sends it over TLS, after verifying the cluster's fingerprint.
    """

    invite: str
    name: str
    request: bytes
    """A certificate signing request, which proves that the sender owns its key."""


class Admitted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Invited``, which contains the cluster secret."""

    secret: str
    previous: str = ""
    """The previous secret while a rotation is in progress."""


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Encoded writes that a follower forwards to the leader."""

    request_id: int
    parts: list[bytes]
    origins: list[Origin | None]
    """The client origin of each write in ``parts``, or an empty list if none has an origin."""
    protocols: list[str] = []
    """The client protocol of each write in ``parts``, or an empty list if all are internal."""


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Confirms that forwarded writes were committed.

    The follower responds to its clients after it has applied ``index`` locally.
    """

    request_id: int
    index: int
    outcomes: list[list[Outcome]]
    revisions: list[int] = []
    """The revision of each write, included only if at least one write was a duplicate.

    If the list is empty, every write has the revision ``index``.
    """


class ForwardFailed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports that forwarded writes failed. The code ``timed-out`` means an unknown outcome."""

    request_id: int
    code: str
    message: str


class PeerCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A remote procedure call. ``waypost._server.cluster.peer_calls`` defines the methods."""

    request_id: int
    method: str
    body: bytes = b""


class CallResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The successful response to a ``PeerCall``."""

    request_id: int
    body: bytes = b""


class CallFault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The error response to a ``PeerCall``."""

    request_id: int
    code: str
    message: str
    field: str = ""


class StreamBegin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Starts a snapshot transfer to a peer.

    It contains the snapshot's log position and the latest cluster configuration (epoch).
    """

    stream: int
    index: int
    ballot: tuple[int, int, int]
    kind: int
    chain: int
    epoch: bytes


class StreamWant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Acknowledges all snapshot bytes before ``offset`` and requests the rest."""

    stream: int
    offset: int


class StreamChunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One chunk of a snapshot transfer."""

    stream: int
    offset: int
    crc: int
    data: bytes


class StreamEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Marks the end of a snapshot transfer."""

    stream: int
    size: int
    digest: bytes
    """The SHA-256 hash of the entire snapshot."""


class StreamDone(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports whether the receiver verified and stored the snapshot."""

    stream: int
    ok: bool
    why: str = ""


encode = msgspec.msgpack.Encoder().encode
decode_peer_hello = msgspec.msgpack.Decoder(PeerHello).decode
decode_bootstrap_request = msgspec.msgpack.Decoder(BootstrapRequest).decode
decode_bootstrap_response = msgspec.msgpack.Decoder(BootstrapResponse).decode
decode_invited = msgspec.msgpack.Decoder(Invited).decode
decode_admitted = msgspec.msgpack.Decoder(Admitted).decode
decode_forward = msgspec.msgpack.Decoder(Forward).decode
decode_forwarded = msgspec.msgpack.Decoder(Forwarded).decode
decode_forward_failed = msgspec.msgpack.Decoder(ForwardFailed).decode
decode_call = msgspec.msgpack.Decoder(PeerCall).decode
decode_call_response = msgspec.msgpack.Decoder(CallResponse).decode
decode_call_fault = msgspec.msgpack.Decoder(CallFault).decode
decode_stream_begin = msgspec.msgpack.Decoder(StreamBegin).decode
decode_stream_want = msgspec.msgpack.Decoder(StreamWant).decode
decode_stream_chunk = msgspec.msgpack.Decoder(StreamChunk).decode
decode_stream_end = msgspec.msgpack.Decoder(StreamEnd).decode
decode_clients = msgspec.msgpack.Decoder(int).decode
decode_stream_done = msgspec.msgpack.Decoder(StreamDone).decode
