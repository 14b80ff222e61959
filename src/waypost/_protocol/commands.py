"""The commands that are replicated through the log, and their outcomes.

The payload of a log entry is a ``LogBatch``, which contains the leader's timestamp and the writes
of many connections. The commands of one write form a *part*, which is encoded once and then passed
along as bytes. The format is positional MessagePack (``array_like``, with integer tags), so old
logs remain readable as long as fields are only appended.

Every command that can be decoded can also be applied. A refusal is returned as an ``Outcome`` and
never raised, because an exception would halt the log. Commands never read a clock or generate
random numbers. A command that depends on time uses the timestamp of its batch, which is cluster
time in milliseconds.
"""

from collections.abc import Callable, Sequence
from typing import Final, Literal

import msgspec

from waypost._protocol.health_checks import Check, CheckStatus, NodeEntry, NodeName
from waypost._protocol.identities import Grants, Quota
from waypost.model import Attachment, Health, Instance, InstanceId, ServiceName, SessionId


class Register(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Register or replace an instance, and bind it to a session.

    The incarnation number distinguishes successive registrations of the same instance id. If it is
    0, the command replaces any existing registration of the id. Otherwise, the command refreshes
    the registration with that number, and is rejected if a newer registration has replaced it. The
    outcome is the incarnation number.
    """

    instance: Instance
    session: SessionId = ""
    health: Health = "passing"
    why: str = ""


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Remove an instance, optionally only if its incarnation matches. The outcome is 0."""

    service: ServiceName
    id: InstanceId
    incarnation: int = 0


class SetHealth(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Set the health of an instance. The outcome is 0.

    An instance that is set to ``draining`` receives no new calls.
    """

    service: ServiceName
    id: InstanceId
    health: Health
    why: str = ""
    incarnation: int = 0


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Open a session on a node, or move an existing session to that node.

    The session's instances are no longer marked as suspect. The outcome is a new attachment number.
    Later commands that carry an older attachment number are ignored.
    """

    session: SessionId
    node: str
    ttl_ms: int
    grace_ms: int


class Detach(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Close a session and deregister its instances immediately. The outcome is 0."""

    session: SessionId


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Mark a session's instances as suspect because its connection was lost.

    The command has no effect if the session has reattached in the meantime.
    """

    session: SessionId
    attachment: Attachment


class Expire(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Evict the instances of a session whose lease has expired, subject to the eviction rate limit.

    Instances that exceed the rate limit stay registered and are marked as suspect. The command has
    no effect if the client has reattached the session in the meantime.
    """

    session: SessionId
    attachment: Attachment
    why: str = ""


class Sweep(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Evict suspect instances whose sessions have expired, up to the eviction rate limit."""


class PutKey(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Set a key if all conditions hold. The outcome is 1 on success and 0 otherwise.

    ``cas`` is the revision that the key must have. A value of 0 requires that the key does not
    exist, and a negative value disables the check. ``acquire`` is the lock session that takes the
    lock if it is free. ``release`` is the lock session that must currently hold the lock.
    """

    key: str
    value: bytes
    flags: int = 0
    cas: int = -1
    acquire: str = ""
    release: str = ""


class DropKey(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """Delete a key, or all keys with a prefix.

    The outcome is 1, or 0 if ``cas`` does not match the key's revision. Deleting a key that does
    not exist succeeds.
    """

    key: str
    is_prefix: bool = False
    cas: int = -1


class OpenLockSession(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """Open a lock session. The outcome is its revision.

    A lock session with a TTL lives as long as the client session returned by ``session_of``, which
    must already be open.
    """

    id: str
    name: str
    node: str
    ttl_ms: int
    behavior: Literal["release", "delete"]
    lock_delay_ms: int
    node_checks: tuple[str, ...] = ()
    service_checks: tuple[str, ...] = ()


class CloseLockSession(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    """Close a lock session and release or delete its keys.

    The outcome is 1, or 0 if the lock session does not exist.
    """

    id: str


class ReadKey(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """A transaction operation that reads one key, or all keys with a prefix.

    A single key must exist unless ``may_miss`` is set.
    """

    key: str
    is_prefix: bool = False
    may_miss: bool = False


class CheckKey(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """A transaction operation that checks a key's revision, its lock holder or its absence."""

    key: str
    revision: int = -1
    holder: str | None = None


class OnNode(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """A transaction operation that reads, sets or deletes a node.

    Deleting a node also deletes its instances and checks. ``cas`` works as in ``PutKey``.
    ``is_server`` marks one of the registry's own nodes, which exists even if it was never
    registered.
    """

    verb: Literal["get", "set", "delete"]
    entry: NodeEntry
    cas: int = -1
    is_server: bool = False


class OnService(msgspec.Struct, frozen=True, array_like=True, tag=41, gc=False):
    """A transaction operation that reads, sets or deletes an instance on a node.

    The instance must have one of ``ids`` and may belong to any service. ``set`` replaces it with
    ``instance`` but keeps its current id. A new instance gets the id of ``instance``.
    """

    verb: Literal["get", "set", "delete"]
    node: NodeName
    ids: tuple[InstanceId, ...]
    instance: Instance | None = None
    cas: int = -1
    is_server: bool = False


class OnCheck(msgspec.Struct, frozen=True, array_like=True, tag=42, gc=False):
    """A transaction operation that reads, sets or deletes a check of a node or of its instances.

    ``set`` assigns the check to the instance that has one of ``ids``, or to the node if ``ids`` is
    empty.
    """

    verb: Literal["get", "set", "delete"]
    node: NodeName
    check: Check
    ids: tuple[InstanceId, ...] = ()
    status: CheckStatus = "critical"
    output: str = ""
    cas: int = -1
    is_server: bool = False


KeyOperation = PutKey | DropKey | ReadKey | CheckKey
Operation = KeyOperation | OnNode | OnService | OnCheck
"""A single operation in a transaction."""


class Transact(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Apply all operations atomically. The outcome is an encoded ``transactions.Transacted``."""

    operations: list[Operation]


class FireEvent(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Publish a user event. The outcome is the event's sequence number.

    The catalog retains only the most recent events.
    """

    id: str
    name: str
    payload: bytes = b""
    node: str = ""
    service: str = ""
    tag: str = ""


KeyCommand = PutKey | DropKey | OpenLockSession | CloseLockSession | FireEvent
"""The commands for keys, lock sessions and events.

They are never sent with an ``Origin``, so they are not deduplicated.
"""


class PutCheck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Add or replace a check of an instance, or of a node if ``service`` is empty.

    If ``status`` is empty, an existing check keeps its status and a new check starts as critical.
    The outcome is 0.
    """

    service: ServiceName
    id: InstanceId
    node: NodeName
    check: Check
    status: CheckStatus | Literal[""] = ""
    output: str = ""


class DropCheck(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Remove a check from an instance or a node. The outcome is 0."""

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str


class ReportCheck(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Record the result of a check. The outcome is 0.

    A report with the same status and output as before changes nothing.
    """

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str
    status: CheckStatus
    output: str = ""


class PutNode(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Register a node or replace its entry. The outcome is 0."""

    entry: NodeEntry


class DropNode(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Remove a node and its checks, but keep its instances. The outcome is 0."""

    node: NodeName


class ReapCheck(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Deregister an instance because its check has been critical since ``since_ms``.

    Only the node that runs the check sends this command. The outcome is 1, or 0 if the check's
    status has changed in the meantime.
    """

    service: ServiceName
    id: InstanceId
    check_id: str
    since_ms: int


class RegisterChecked(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Register an instance and its checks atomically, so that it is never visible without them.

    The given checks replace all previous checks. A check whose target is unchanged keeps its
    result, and a new check starts as critical. The outcome is the same as for ``Register``.
    """

    register: Register
    checks: tuple[Check, ...]


class PutIdentity(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Create an identity, or replace its grants and credentials.

    If the identity exists with different grants or credentials, the command is refused unless
    ``replaces`` is set. The outcome is 1, or 0 if nothing changed.
    """

    name: str
    grants: Grants
    sha256: bytes
    """The SHA-256 hash of the token.

    It is empty if the identity has no token (such as ``anyone``), or if the existing tokens should
    be kept.
    """
    lifetime_ms: int = 0
    """How long the token remains valid, starting now. 0 means that it never expires."""
    replaces: bool = False


class AddCredential(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Add a token to an identity, and expire its older tokens after a delay. The outcome is 0."""

    name: str
    sha256: bytes
    others_live_ms: int


class RevokeIdentity(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Delete an identity along with its sessions, instances and locks.

    The outcome is the number of instances removed.
    """

    name: str
    has_operators: bool = False
    """True if the nodes have a cluster secret.

    The secret also grants admin access, so the last admin identity can then be revoked safely.
    """


class ExpireCredentials(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """Delete expired credentials. The outcome is the number of credentials deleted."""


class SetAccess(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Turn the enforcement of grants on or off. The outcome is 0."""

    is_enforced: bool
    is_first: bool = False
    """True if this command enables authentication on a new registry, which initially has no admins
    other than the node operators.

    Such a command has no effect if an identity has ever been created.
    """
    has_operators: bool = False
    """True if the nodes have a cluster secret.

    The secret grants admin access, so no admin identity needs to exist.
    """


class Secure(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Require nodes to authenticate each other with the cluster secret. The outcome is 0.

    Every node must have stored the secret before this command is proposed.
    """

    fingerprint: str


class Reopen(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Change the authentication mode from "mixed" back to "open". The outcome is 0.

    In open mode, nodes can join without the cluster secret.
    """


class RotateSecret(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Replace the cluster secret with a new one. The outcome is 0.

    The nodes in ``node_keys`` must already have stored the new secret. All other nodes lose access
    to the cluster, and all pending invites are canceled.
    """

    fingerprint: str
    previous: str
    node_keys: tuple[bytes, ...]
    epoch: int


class FinishRotation(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Complete a rotation of the cluster secret. The outcome is 0.

    Afterwards, clients can no longer connect with the fingerprint of the previous secret.
    """


class PutInvite(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Create an invite that lets one machine join as a node. The outcome is 0.

    If ``name`` is not empty, the new node must use that name.
    """

    sha256: bytes
    name: str
    lifetime_ms: int


class AdmitNode(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Record the key of a node that joined with the secret or an invite. The outcome is 0."""

    node_key: bytes
    name: str
    nid: int = 0
    """The node id, or 0 if the node has not generated it yet."""
    invite: bytes = b""


class DismissNode(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Permanently reject the key of a node that was removed in ``epoch``. The outcome is 0."""

    node_key: bytes
    name: str
    epoch: int


class ActFor(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """Name the identity on whose behalf a write is made.

    This must be the first command of the write, and it has no outcome. If the identity was revoked
    or changed in the meantime, the remaining commands are refused with ``IDENTITY_CHANGED``.
    """

    name: str
    generation: int
    protocol: str = ""
    """The protocol over which the write arrived."""
    address: str = ""
    """The host that sent the write."""
    quota: Quota | None = None
    """The quota configured on the node that received the write.

    It is stored in the log entry so that every node enforces the same quota when applying the
    write.
    """


IdentityCommand = PutIdentity | AddCredential | RevokeIdentity | ExpireCredentials | SetAccess
TrustCommand = Secure | Reopen | RotateSecret | FinishRotation | PutInvite | AdmitNode | DismissNode
CheckCommand = PutCheck | DropCheck | ReportCheck | PutNode | DropNode
Command = (
    Register
    | Deregister
    | SetHealth
    | Attach
    | Detach
    | Suspect
    | Expire
    | Sweep
    | RegisterChecked
    | CheckCommand
    | ReapCheck
    | KeyCommand
    | Transact
    | IdentityCommand
    | TrustCommand
    | ActFor
)
ClientCommand = Register | Deregister | SetHealth | RegisterChecked | CheckCommand
"""The commands that a client may send. All other commands are created by nodes."""


IDENTITY_CHANGED: Final = "identity-changed"
"""The error code for a write whose identity was changed or revoked before the write was applied.

Clients never see this code, because the node handles it by checking the client's permissions again.
"""


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome of a rejected command: an error code from ``waypost.errors`` and a message."""

    code: str
    message: str


Outcome = int | Refused | bytes
"""The result of a command, as described in its docstring, or the reason for its refusal."""


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The client id and sequence number of a write, used to detect duplicates.

    Each client process generates a random id once, and increments the sequence number for every new
    write.
    """

    client: str
    seq: int


Part = list[Command] | bytes | msgspec.Raw
"""The commands of one write, either decoded or still encoded."""


class LogBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of one log entry."""

    stamp_ms: int
    parts: Sequence[Part]
    origins: Sequence[Origin | None] = ()
    """The client id and sequence number of each write in ``parts``.

    Empty if none of the writes has them.
    """
    wall_ms: int = 0
    """The leader's wall clock in Unix time, or 0 in entries written by older versions.

    This is the time shown to users. Cluster time is unsuitable for display, because it pauses while
    there is no leader.
    """
    protocols: Sequence[str] = ()
    """The protocol over which each write in ``parts`` arrived.

    Empty if all of the writes are internal.
    """


class _ReadBatch(LogBatch, frozen=True, array_like=True, gc=False):
    parts: list[msgspec.Raw]


_batch_decoder = msgspec.msgpack.Decoder(_ReadBatch)
_part_decoder = msgspec.msgpack.Decoder(list[Command])
_encoder = msgspec.msgpack.Encoder()
decode_command: Callable[[bytes], Command] = msgspec.msgpack.Decoder(Command).decode


def encode_batch(
    stamp_ms: int,
    parts: Sequence[bytes],
    origins: Sequence[Origin | None] = (),
    wall_ms: int = 0,
    protocols: Sequence[str] = (),
) -> bytes:
    """Build the payload of a log entry.

    Each item in ``parts`` is the encoded command list of one write.
    """
    rest: list[object] = [origins, wall_ms, protocols]
    while rest and not rest[-1]:
        rest.pop()
    head = _array_head(2 + len(rest)), _encoder.encode(stamp_ms), _array_head(len(parts))
    return b"".join((*head, *parts, *map(_encoder.encode, rest)))


def encode_part(commands: list[Command]) -> bytes:
    """Encode the commands of one write in the same format that clients use."""
    return _encoder.encode(commands)


def commands_of(part: Part) -> list[Command]:
    """Return the commands of one write, decoding them if they are still encoded."""
    return part if isinstance(part, list) else _part_decoder.decode(part)


def decode_batch(payload: bytes | memoryview) -> LogBatch:
    """Decode a payload built by ``encode_batch``, but leave the commands of each write encoded."""
    return _batch_decoder.decode(payload)


def _array_head(count: int) -> bytes:
    """Return the header of a MessagePack array ("array format family" in the specification)."""

    if count < 16:
        return bytes((0x90 | count,))
    if count < 65_536:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")
