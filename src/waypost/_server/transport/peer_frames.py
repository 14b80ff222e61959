"""The messages between nodes on the native port, except those about the log.

The kind of the first frame distinguishes a member (``PEER_HELLO``), a node that is still looking
for its cluster (``BOOTSTRAP``) and a client (``waypost.wire.HELLO``).  Each member connects to
every other one and sends only on the connection that it has opened.  So a pair of members has two
connections, one for each direction.  The accepting side sends nothing after its welcome.

The format is positional MessagePack, and fields are only ever appended.
"""

from typing import Final

import msgspec

from waypost._protocol.commands import Origin, Outcome

PEER_VERSION: Final = 1
PEER_BYTES_MAX: Final = 96 << 20
"""The largest frame between members: one entry with the largest payload, and its envelope."""

# The first frames of a connection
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
"""The number of clients of a node that accepts more of them, sent every second."""


class PeerHello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Introduces the node that connects and, in the welcome, the one that accepts."""

    version: int
    cluster: str
    lineage: int
    nid: int
    name: str
    nonce: int
    """A random number of this process.  The same nid with another nonce is a second process."""
    address: str
    """Where the peers reach its native port, as ``host:port``."""
    wants: int = 0
    """The node that it wants to reach: another one may have that address now."""
    key: bytes = b""
    """The SHA-256 of its public key.  A receiver sets it to what the connection has proved."""


class BootstrapRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Sent by a node without a cluster, to ask another one what it knows."""

    version: int
    nid: int
    name: str
    address: str
    names: list[str]
    """The names in its ``--cluster`` option; empty if it only wants to join."""


class BootstrapResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The responding node, and its cluster if it has one."""

    version: int
    nid: int
    name: str
    cluster: str = ""
    """Empty if the node has no cluster yet."""
    epoch: bytes = b""
    """The newest epoch that it knows.  Empty, with a cluster, if it does not know one yet."""
    released: bool = False
    addresses: dict[int, str] = {}
    """The addresses of nodes by id: a node that was alone has no address in its epoch."""


class Invited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Sent by a machine with an invite, by TLS, to a node that has proved the fingerprint."""

    invite: str
    name: str
    request: bytes
    """Shows its key, and proves that it owns it."""


class Admitted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to ``Invited``."""

    secret: str
    previous: str = ""
    """The secret before a rotation that is not finished yet."""


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Writes that a follower received, as their doors encoded them."""

    request_id: int
    parts: list[bytes]
    origins: list[Origin | None]
    """Parallel to ``parts``; empty if no part has one."""
    protocols: list[str] = []
    """The door that each part came by; empty if none came by one."""


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The writes were committed.  The follower answers once it has applied ``index`` itself."""

    request_id: int
    index: int
    outcomes: list[list[Outcome]]
    revisions: list[int] = []
    """Parallel to ``outcomes`` if a write had been applied earlier; otherwise all are ``index``."""


class ForwardFailed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The writes were refused, or their outcome is unknown (``timed-out``)."""

    request_id: int
    code: str
    message: str


class PeerCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request with one answer; ``waypost._server.cluster.peer_calls`` has the verbs."""

    request_id: int
    method: str
    body: bytes = b""


class CallResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to a ``PeerCall``."""

    request_id: int
    body: bytes = b""


class CallFault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a ``PeerCall`` failed: the code and the message of an error."""

    request_id: int
    code: str
    message: str
    field: str = ""


class StreamBegin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Offers a snapshot, with its identity and the newest epoch."""

    stream: int
    index: int
    ballot: tuple[int, int, int]
    kind: int
    chain: int
    epoch: bytes


class StreamWant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The receiver has everything below ``offset``.  This also acknowledges each chunk."""

    stream: int
    offset: int


class StreamChunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part of the snapshot's content."""

    stream: int
    offset: int
    crc: int
    data: bytes


class StreamEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of the snapshot."""

    stream: int
    size: int
    digest: bytes
    """The SHA-256 of all bytes."""


class StreamDone(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The receiver has verified and stored the snapshot, or refuses it."""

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
