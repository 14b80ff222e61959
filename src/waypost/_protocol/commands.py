"""The commands that go through the log, and their outcomes.

The payload of a log entry is a ``LogBatch``: a time stamp of the leader, and the commands of many
connections.  The commands of one connection are one part, which is encoded once and passed on as
bytes.  The format is positional MessagePack (``array_like``, integer tags), so old logs stay
readable as long as fields are only appended.

Every command that can be decoded can be applied.  A refusal is an ``Outcome`` and never an
exception, which would stop the log.  Commands contain no clock and no randomness: a command that
depends on time uses the stamp of its batch, which is cluster time in milliseconds.
"""

from collections.abc import Callable, Sequence
from typing import Final, Literal

import msgspec

from waypost._protocol.health_checks import Check, CheckStatus, NodeEntry, NodeName
from waypost._protocol.identities import Grants, Quota
from waypost.model import Attachment, Health, Instance, InstanceId, ServiceName, SessionId


class Register(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Register an instance or replace it, and tie it to a session.

    With incarnation 0, it takes over the id from any present owner.  With the incarnation that it
    got earlier, it refreshes its own entry, and is refused as superseded if a newer one has the
    id.  Yields the incarnation.
    """

    instance: Instance
    session: SessionId = ""
    health: Health = "passing"
    why: str = ""


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Remove an instance, or only the given incarnation of it.  Yields 0."""

    service: ServiceName
    id: InstanceId
    incarnation: int = 0


class SetHealth(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Set the health of an instance; ``draining`` takes it out of new calls.  Yields 0."""

    service: ServiceName
    id: InstanceId
    health: Health
    why: str = ""
    incarnation: int = 0


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Open a session at a node, or move it there.  Yields the attachment, which fences older ones.

    The instances of the session are no longer suspect.
    """

    session: SessionId
    node: str
    ttl_ms: int
    grace_ms: int


class Detach(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """End a session cleanly and deregister its instances at once.  Yields 0."""

    session: SessionId


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Mark the instances of a session as suspect, because its connection was lost.

    Has no effect if the session has been attached again since.
    """

    session: SessionId
    attachment: Attachment


class Expire(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Evict the instances of a session whose lease has expired, within the eviction rate.

    Instances beyond the rate stay registered as suspects.  Has no effect if the session has been
    attached again since.
    """

    session: SessionId
    attachment: Attachment
    why: str = ""


class Sweep(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Evict suspects that have no session any more, as many as the eviction rates now allow."""


class PutKey(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Set a key if all given conditions hold.  Yields 1, or 0 if one does not hold.

    ``cas`` is the revision that the key must have; 0 means that it must not exist, and a negative
    number that any will do.  ``acquire`` names a lock session that takes the lock if it is free;
    ``release`` names the one that must hold it.
    """

    key: str
    value: bytes
    flags: int = 0
    cas: int = -1
    acquire: str = ""
    release: str = ""


class DropKey(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """Remove a key, or all keys with a prefix.  Yields 1, or 0 if ``cas`` is not its revision.

    Removing a key that does not exist succeeds.
    """

    key: str
    is_prefix: bool = False
    cas: int = -1


class OpenLockSession(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """Open a lock session.  Yields its revision.

    If it has a lease, it lives as long as the client session that ``session_of`` names, which must
    be open already.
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
    """End a lock session; its keys are released or deleted.  Yields 1, or 0 if it is unknown."""

    id: str


class ReadKey(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """In a transaction: read a key, which must exist, or all keys with a prefix."""

    key: str
    is_prefix: bool = False
    may_miss: bool = False


class CheckKey(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """In a transaction: require that a key has a revision or a lock session, or is absent."""

    key: str
    revision: int = -1
    holder: str | None = None


class OnNode(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """In a transaction: read a node, set its entry, or remove it and everything on it.

    ``cas`` works as for a key.  ``is_server`` marks a node of the registry itself, which exists
    even if it was never registered.
    """

    verb: Literal["get", "set", "delete"]
    entry: NodeEntry
    cas: int = -1
    is_server: bool = False


class OnService(msgspec.Struct, frozen=True, array_like=True, tag=41, gc=False):
    """In a transaction: read, set or remove the instance on a node that has one of these ids.

    It may be in any service.  ``set`` replaces it by ``instance`` and keeps the id that it has; a
    new one gets the id of ``instance``.
    """

    verb: Literal["get", "set", "delete"]
    node: NodeName
    ids: tuple[InstanceId, ...]
    instance: Instance | None = None
    cas: int = -1
    is_server: bool = False


class OnCheck(msgspec.Struct, frozen=True, array_like=True, tag=42, gc=False):
    """In a transaction: read, set or remove a check of a node or of an instance on it.

    ``set`` gives the check to the instance with one of these ids, or to the node if there are none.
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
"""One operation of a transaction."""


class Transact(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Carry out all operations or none.  Yields bytes: a ``transacting.Transacted``."""

    operations: list[Operation]


class FireEvent(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Publish a user event.  The latest ones are kept.  Yields the event's number."""

    id: str
    name: str
    payload: bytes = b""
    node: str = ""
    service: str = ""
    tag: str = ""


KeyCommand = PutKey | DropKey | OpenLockSession | CloseLockSession | FireEvent
"""Commands for keys, lock sessions and events.  Clients never send these with an origin."""


class PutCheck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Add or replace a check of an instance, or of a node if ``service`` is empty.  Yields 0.

    Without a status, a known check keeps its own and a new one starts as critical.
    """

    service: ServiceName
    id: InstanceId
    node: NodeName
    check: Check
    status: CheckStatus | Literal[""] = ""
    output: str = ""


class DropCheck(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Remove a check from an instance or a node.  Yields 0."""

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str


class ReportCheck(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Report the result of a check.  Yields 0; a report without news changes nothing."""

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str
    status: CheckStatus
    output: str = ""


class PutNode(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Register a node or replace its entry.  Yields 0."""

    entry: NodeEntry


class DropNode(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Remove a node and its checks; the instances on it stay.  Yields 0."""

    node: NodeName


class ReapCheck(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Deregister an instance because its check has been critical since ``since_ms``.

    Only the node that runs the check sends this.  Yields 1, or 0 if the check has changed since.
    """

    service: ServiceName
    id: InstanceId
    check_id: str
    since_ms: int


class RegisterChecked(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Register an instance together with its checks, so that it is never visible without them.

    These replace all its earlier checks.  A check whose target is unchanged keeps its result; a new
    one starts as critical.  Yields what ``Register`` yields.
    """

    register: Register
    checks: tuple[Check, ...]


class PutIdentity(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Add an identity, or replace its grants and all its proofs.  Yields 1, or 0 without news.

    One that exists with other grants or proofs is refused unless ``replaces``.
    """

    name: str
    grants: Grants
    sha256: bytes
    """The hash of its token; empty for ``anyone``, and to keep the tokens that it has."""
    lifetime_ms: int = 0
    """How long the token will do, from now on; 0 means for ever."""
    replaces: bool = False


class AddCredential(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Give an identity another token, and end its earlier ones after a while.  Yields 0."""

    name: str
    sha256: bytes
    others_live_ms: int


class RevokeIdentity(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Forget an identity, with its sessions, instances and locks.  Yields how many instances."""

    name: str
    has_operators: bool = False
    """Whether even the last admin may go, because the nodes have a secret."""


class ExpireCredentials(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """End the proofs whose time is over.  Yields how many those were."""


class SetAccess(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Enforce what identities may do, or let everybody do everything.  Yields 0."""

    is_enforced: bool
    is_first: bool = False
    """Whether this secures a new registry: the operators of its nodes are its first admins.  It has
    no effect once there was any identity."""
    has_operators: bool = False
    """Whether the registry can do without an admin, because its nodes have a secret."""


class Secure(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Let the nodes prove who they are, by the secret that all of them have staged.  Yields 0."""

    fingerprint: str


class Reopen(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Make a mixed registry open again: nodes without the secret may join.  Yields 0."""


class RotateSecret(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Replace the cluster's secret by one that these nodes have staged.  Yields 0.

    All other nodes are dismissed, and all invites end.
    """

    fingerprint: str
    previous: str
    node_keys: tuple[bytes, ...]
    epoch: int


class FinishRotation(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Serve no more clients that know only the previous fingerprint.  Yields 0."""


class PutInvite(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Let one machine become a node, with this name if there is one.  Yields 0."""

    sha256: bytes
    name: str
    lifetime_ms: int


class AdmitNode(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Record the key of a node that has proved the secret, or spends an invite.  Yields 0."""

    node_key: bytes
    name: str
    nid: int = 0
    """0 if the node has not drawn its id yet."""
    invite: bytes = b""


class DismissNode(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Refuse the key of a node for ever, because it was removed in this epoch.  Yields 0."""

    node_key: bytes
    name: str
    epoch: int


class ActFor(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """The first command of a write says for whom it is, and yields nothing.

    If the identity is gone or has changed since, all others of the write are refused with
    ``IDENTITY_CHANGED``.
    """

    name: str
    generation: int
    protocol: str = ""
    """The protocol that the write came by."""
    address: str = ""
    """The host that it came from."""
    quota: Quota | None = None
    """It comes from an option of the node that was asked, so the entry must tell the others."""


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
"""Commands that a client may send; the node that owns its session creates the others."""


IDENTITY_CHANGED: Final = "identity-changed"
"""The code of that refusal, which stays in the node: the door decides anew."""


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a command had no effect: the code of an error in ``waypost.errors``, and its message."""

    code: str
    message: str


Outcome = int | Refused | bytes
"""What a command yields, as its docstring says, or why it was refused."""


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The client and the number of a write, by which a repeated write is recognised.

    A client process draws a random id once.  It uses each number for one write only, in growing
    order.
    """

    client: str
    seq: int


Part = list[Command] | bytes | msgspec.Raw
"""The commands of one write, or their bytes if they have not been decoded."""


class LogBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of one log entry."""

    stamp_ms: int
    parts: Sequence[Part]
    origins: Sequence[Origin | None] = ()
    """One for each part, or empty if no part has one."""
    wall_ms: int = 0
    """The leader's wall clock, in Unix time, for people to read; 0 in entries of older versions.

    Cluster time is not for them: it stands still while nobody leads.
    """
    protocols: Sequence[str] = ()
    """The door that each part came by, or empty if none came by one."""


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
    """Build the payload of an entry from parts that are already encoded, each as an array."""
    rest: list[object] = [origins, wall_ms, protocols]
    while rest and not rest[-1]:
        rest.pop()
    head = _array_head(2 + len(rest)), _encoder.encode(stamp_ms), _array_head(len(parts))
    return b"".join((*head, *parts, *map(_encoder.encode, rest)))


def encode_part(commands: list[Command]) -> bytes:
    """Encode one part of a batch, as clients do."""
    return _encoder.encode(commands)


def commands_of(part: Part) -> list[Command]:
    """Decode one part of a batch, unless that has been done."""
    return part if isinstance(part, list) else _part_decoder.decode(part)


def decode_batch(payload: bytes | memoryview) -> LogBatch:
    """Read the payload of an entry that ``encode_batch`` built.  Its parts stay bytes."""
    return _batch_decoder.decode(payload)


def _array_head(count: int) -> bytes:
    """Return the header of a MessagePack array ("array format family" in the specification)."""

    if count < 16:
        return bytes((0x90 | count,))
    if count < 65_536:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")
