"""The messages that nodes exchange on the native port, except for the consensus messages.

The kind of the first frame distinguishes a member (``PEER_HELLO``), a node that is still looking
for its cluster (``BOOTSTRAP``) and a client (``wire.HELLO``). Each member connects to every other
member and sends only on its outgoing connection, so each pair of members has one connection per
direction. The accepting side sends nothing after its welcome.

The format is positional MessagePack, and fields are only ever appended.
"""

from functools import partial
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Origin, Outcome
from waypost._base.protocol.versions import Build
from waypost.errors import Invalid, repr_without

# The version of the peer protocol, which is the first field of each handshake message. Version 1
# belongs to builds that were never released, and is rejected. Higher versions are accepted, because
# only a later release can know whether it is compatible with this one.
PEER_VERSION: Final = 2

# The maximum size of a frame sent between cluster members. The limit leaves room for the largest
# possible log entry and the message that contains it.
PEER_BYTES_MAX: Final = 96 << 20

# Handshake frames
PEER_HELLO: Final = 64
PEER_WELCOME: Final = 65
BOOTSTRAP: Final = 66
BOOTSTRAP_RESPONSE: Final = 67
INVITED: Final = 68
ADMITTED: Final = 69
CLAIM: Final = 70

# Frames between members
PEER_PING: Final = 72
MEMBER: Final = 73  # Carries one message of the consensus protocol.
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

# Reports a node's number of clients. A node sends it every second while it accepts new clients, and
# sends nil once it has moved its clients before a planned stop.
CLIENTS: Final = 85


class PeerHello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The handshake message that identifies a node to a peer.

    The connecting node sends this message in a ``PEER_HELLO`` frame. The accepting node replies
    with the same message type in a ``PEER_WELCOME`` frame.
    """

    version: int
    cluster: str
    # A random id that distinguishes this cluster's log from unrelated or diverged ones.
    lineage: int
    nid: int  # The sender's node id.
    name: str

    # A random number that each process generates at startup. Peers use the number to detect two
    # processes with the same node id.
    nonce: int

    address: str  # The `host:port` at which peers can reach the sender's native port.
    build: Build
    # The node id of the intended recipient, by which the receiver detects connections meant for a
    # node that previously had the same address.
    wants: int = 0
    # The SHA-256 hash of the sender's public key. The receiver ignores the transmitted value, and
    # computes the hash from the key in the TLS handshake instead.
    key: bytes = b""

    # False if the sender has no copy of the log, and only follows the log in etcd.
    has_disk: bool = True


class BootstrapRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for cluster information, sent by a node that has not joined a cluster yet."""

    version: int
    nid: int
    name: str
    address: str

    # The node names from the sender's `--cluster` option. The list is empty if the sender is
    # joining an existing cluster.
    names: list[str]

    # True if the sender already has a cluster, and only wants to know who is at this address.
    has_cluster: bool = False


class BootstrapResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``BootstrapRequest``. It identifies the responding node and its cluster."""

    version: int
    nid: int
    name: str
    cluster: str = ""  # The cluster id, or "" if the node has no cluster yet.

    # The node's latest configuration, as an encoded `Epoch`. It may be empty even if `cluster` is
    # set.
    epoch: bytes = b""

    # Whether a majority of the members has stored all entries of the previous epochs.
    released: bool = False

    # The address of each node, by node id. The addresses are sent separately because the
    # configuration of a single-node cluster may not include an address.
    addresses: dict[int, str] = {}

    # The highest cluster version that the node supports. Only a node without a cluster sets it.
    max_cluster_version: int = 0

    # True if the cluster must enable authentication, and the node has not seen that happen yet.
    # Until authentication is enabled, the log looks like that of an open registry. A node without a
    # cluster reports whether its own options require authentication.
    bootstraps_secured: bool = False


class Invited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to join the cluster using an invite code.

    The joining node sends this request over TLS, after verifying the cluster's fingerprint.
    """

    invite: str
    name: str
    request: bytes  # A certificate signing request, which proves that the sender owns its key.

    __repr__ = repr_without("invite")


class Admitted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Invited``, which contains the cluster secret."""

    secret: str
    previous: str = ""  # The previous cluster secret during a rotation, and otherwise "".

    __repr__ = repr_without("secret")


class Claim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A notice that the sender's cluster expects one of its members at the receiver's address.

    The notice has no response. It may be sent in plaintext, so it contains nothing secret.
    """

    cluster: str
    name: str  # The name of the expected member.


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Encoded writes that a follower forwards to the leader."""

    request_id: int
    parts: list[bytes]

    # The client that sent each write in `parts`. The list is empty if no write has a client.
    origins: list[Origin | None]

    # The API protocol through which each write in `parts` arrived. The list is empty if the server
    # itself generated all of the writes.
    protocols: list[str] = []


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leader's confirmation that forwarded writes were committed.

    The follower waits until it has applied the entry at ``index`` before it responds to its
    clients.
    """

    request_id: int
    index: int
    outcomes: list[list[Outcome]]
    # The revision of each write, if at least one was a duplicate of an earlier request. Otherwise
    # the list is empty, and the revision of every write is `index`.
    revisions: list[int] = []


class ForwardFailed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leader's error response to forwarded writes.

    The error code ``timed-out`` means that the writes may still be committed.
    """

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
    """The message that starts a snapshot transfer to a peer.

    The message contains the snapshot's log position and the latest cluster configuration (epoch).
    """

    stream: int  # The id of the transfer, which all of its messages repeat.
    index: int  # The index of the last log entry that the snapshot includes.

    # The term of the leader that wrote the entry at `index`, as (epoch, round, node id).
    ballot: tuple[int, int, int]

    kind: int  # The type of the entry at `index`, which shows whether that entry ended its epoch.
    chain: int  # The header checksum of the entry at `index`.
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
    digest: bytes  # The SHA-256 hash of the entire snapshot.


class StreamDone(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports whether the receiver verified and stored the snapshot."""

    stream: int
    ok: bool
    why: str = ""


class _Handshake(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The start of a handshake message, which is the same in every version."""

    version: int


def _decode_handshake[Message](kind: type[Message], body: bytes) -> Message:
    """Decode a handshake message, or raise ``Invalid`` if its version is not supported."""
    version = msgspec.msgpack.decode(body, type=_Handshake).version
    if version < PEER_VERSION:
        raise Invalid(
            f"A node of an earlier, unreleased build (peer protocol {version}) cannot be in a "
            f"cluster with this release (peer protocol {PEER_VERSION}). Run this release on every "
            "node, with new data directories (see docs/how-to/cluster.md).",
            field="version",
        )
    return msgspec.msgpack.decode(body, type=kind)


encode = msgspec.msgpack.Encoder().encode
decode_peer_hello = partial(_decode_handshake, PeerHello)
decode_bootstrap_request = partial(_decode_handshake, BootstrapRequest)
decode_bootstrap_response = partial(_decode_handshake, BootstrapResponse)
decode_invited = msgspec.msgpack.Decoder(Invited).decode
decode_admitted = msgspec.msgpack.Decoder(Admitted).decode
decode_claim = msgspec.msgpack.Decoder(Claim).decode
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
decode_clients = msgspec.msgpack.Decoder[int | None](int | None).decode
decode_stream_done = msgspec.msgpack.Decoder(StreamDone).decode
