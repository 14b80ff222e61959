"""The commands that are replicated through the log, and their outcomes.

The payload of a log entry is a ``LogBatch``, which contains the leader's timestamp and the writes
of many connections. The commands of one write form one of its ``parts``, which is encoded once and
then passed along as bytes.

The format is positional MessagePack (``array_like``, with integer tags), so old logs remain
readable as long as fields are only appended. A new command or field must declare its cluster
version (see ``versioned``).

Every command that can be decoded can also be applied. A refusal is returned as an ``Outcome`` and
never raised, because an exception would halt the log. Commands never read a clock or generate
random numbers. A command that depends on time uses the timestamp of its batch, which is cluster
time in milliseconds.

The commands for lock sessions implement Consul's sessions, which hold locks on keys. In the
commands for checks and transactions, a node is a machine on which instances run. Elsewhere, it is a
server of the registry. A field named ``cas`` (compare and set) makes a command depend on the
revision of the value that it changes.
"""

from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Final, Literal, get_args

import msgspec

from waypost._base.protocol.access.claims import Claims
from waypost._base.protocol.access.identities import Grants, Quota
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.generated_ids import is_generated
from waypost._base.protocol.health_checks import Check, CheckStatus, NodeEntry, NodeName
from waypost._base.protocol.native.applications import ApplicationRecord, Departure
from waypost._base.protocol.native.declarations import (
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryKey,
    EntryKind,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import NEWEST, V4
from waypost.model import (
    Attachment,
    Cause,
    Health,
    Instance,
    InstanceId,
    Revision,
    ServiceName,
    SessionId,
)

# Instances and services


class Register(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Register or replace an instance, and bind it to a session.

    The incarnation number distinguishes successive registrations of the same instance id. If the
    number is 0, the command replaces any existing registration of the id. Otherwise, the command
    refreshes the registration with that number, and is rejected if a newer registration exists. The
    command returns the incarnation number.
    """

    instance: Instance
    session: SessionId = ""
    health: Health = "passing"
    why: str = ""
    cause: Cause = ""


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Remove an instance. The command returns 0.

    If ``incarnation`` is nonzero, the instance is removed only if it has that incarnation number.
    If ``crash`` is set, the provider did not stop on purpose, and the text says how it ended.
    """

    service: ServiceName
    id: InstanceId
    incarnation: int = 0
    crash: str = ""


class SetHealth(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Set the health of an instance. The command returns 0.

    Clients stop sending new requests to an instance whose health is ``draining``.
    """

    service: ServiceName
    id: InstanceId
    health: Health
    why: str = ""
    incarnation: int = 0
    cause: Cause = ""


class OperatorValues(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The values that an operator has set for an instance. None keeps the provider's value."""

    weight: float | None = None
    enabled: bool | None = None
    meta: dict[str, str] = {}  # The pairs that are added to the provider's metadata.
    why: str = ""  # The reason why `enabled` is False. It is set and reset together with `enabled`.

    # Whether Eureka clients see the maintenance as DOWN instead of OUT_OF_SERVICE.
    is_down: bool = False

    # Whether the values are kept longer after the instance is gone, to survive a reboot.
    is_lasting: bool = False

    # Whether the drain comes from `DrainHost`. Only the catalog sets this field.
    is_inherited: bool = False


OverrideField = Literal["weight", "enabled", "meta"]
"""A value of an instance that an operator can override."""


class Override(msgspec.Struct, frozen=True, array_like=True, tag=48, gc=False):
    """Set an operator's values, which outlive the instance's registration. The command returns 0.

    The fields in ``reset`` are removed first, and ``values`` are then added to those that remain.
    """

    service: ServiceName
    id: InstanceId
    values: OperatorValues
    reset: tuple[OverrideField, ...] = ()


class DrainHost(msgspec.Struct, frozen=True, array_like=True, tag=77, gc=False):
    """Set whether new instances at a host start drained. The command returns 0.

    The setting covers one service, one namespace or, if both are empty, all services. It does not
    change the instances that are already registered.
    """

    host: str
    namespace: str = ""
    service: ServiceName = ""
    why: str = ""
    is_drained: bool = True


class SetRouting(msgspec.Struct, frozen=True, array_like=True, tag=49, gc=False):
    """Change a service's routing rule.

    With ``cas``, the command replaces the whole rule if the stored one has that revision. A value
    of 0 requires that no rule exists.

    Without ``cas``, it sets only the rule's split, or removes the split if ``rule`` is None. This
    form is rejected during a rollout.

    The command returns 1, or 0 if there was nothing to remove.
    """

    service: ServiceName
    rule: RoutingRule | None
    cas: Revision | None = None


class SetMutualTls(msgspec.Struct, frozen=True, array_like=True, tag=72, gc=False):
    """Start or end the enforcement of mutual TLS. The command returns 1, or 0 for no change."""

    service: ServiceName
    is_enforced: bool


class RecordRun(msgspec.Struct, frozen=True, array_like=True, tag=73, gc=False):
    """Record that a process of a declared worker or job runs or has ended. The command returns 0.

    With a session, the process runs for as long as that session exists. Without one, it has ended.
    """

    service: ServiceName  # The name of the worker or the job.
    id: InstanceId
    host: str
    version: str = ""
    session: SessionId = ""
    exit_code: int | None = None
    failure: str = ""  # How the process failed, such as "exited with code 3", or "" if it did not.
    # The time until a scheduled job's next run is due by its machine's clock, or None if none is.
    # A start counts to the first time after the start, and an end to the first time after the end.
    due_in_ms: int | None = None


# Sessions


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Open a session on a node, or move an existing session to that node.

    This clears the suspect flag on the session's instances. The command returns a new attachment
    number, and the registry then ignores commands that carry an older attachment number.
    """

    session: SessionId
    node: str
    ttl_ms: int
    grace_ms: int


class Detach(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Close a session and deregister its instances immediately. The command returns 0."""

    session: SessionId


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Make a session and its instances suspect, because its client was silent for ``silent_ms``.

    The command has no effect if the session has reattached in the meantime.
    """

    session: SessionId
    attachment: Attachment
    silent_ms: int = 0


class Expire(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """End a session whose provider is dead or that has no instances, and remove its instances.

    The command has no effect if the session has reattached in the meantime.
    """

    session: SessionId
    attachment: Attachment
    why: str = ""


class Sweep(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Remove instances with which the registry has lost contact, and return their number.

    Each eviction is ``(service, instance id, revision, reason)``. An instance stays if its record
    has changed since that revision.
    """

    evictions: tuple[tuple[ServiceName, InstanceId, Revision, str], ...] = ()


# Keys, locks, transactions and events


class PutKey(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Set a key if all conditions hold. The command returns 1 on success and 0 otherwise.

    ``cas`` is the revision that the key must have. A value of 0 requires that the key does not
    exist, and a negative value disables the check. ``acquire`` is the lock session that takes the
    key's lock if the key is unlocked. ``release`` is the lock session that must currently hold the
    lock.

    A write that ``is_value_only`` ignores the key's lock. It keeps the flags, and for ``cas``, a
    key that is only a lock does not exist.
    """

    key: str
    value: bytes
    flags: int = 0
    cas: int = -1
    acquire: str = ""
    release: str = ""
    is_value_only: Annotated[bool, since(V4)] = False


class DropKey(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """Delete a key, or all keys with a prefix.

    The command returns 1, or 0 if ``cas`` does not match the key's revision. Deleting a key that
    does not exist succeeds.

    A deletion that ``is_value_only`` applies to one key, and keeps that key's lock. Its ``cas``
    works like that of a ``PutKey``, so it also fails if the key is missing.
    """

    key: str
    is_prefix: bool = False
    cas: int = -1
    is_value_only: Annotated[bool, since(V4)] = False


class OpenLockSession(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """Open a lock session. The command returns the revision of the new lock session.

    A lock session with a TTL is tied to a client session (see ``session_of``) and ends when that
    client session ends. The client session must already be open.

    With a ``key``, the session is a native one, which joins the queue for that key's lock. The
    command may then be repeated, and gives a free lock to the first session in the queue.
    """

    id: str
    name: str
    node: str
    ttl_ms: int
    behavior: Literal["release", "delete"]
    lock_delay_ms: int
    node_checks: tuple[str, ...] = ()
    service_checks: tuple[str, ...] = ()
    key: Annotated[str, since(V4)] = ""


class CloseLockSession(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    """Close a lock session, and unlock or delete the keys that it has locked.

    The command returns 1, or 0 if the lock session does not exist. A native session has two special
    reasons: "released" skips the lock delay, and "disconnected" closes only a session that waits.
    """

    id: str
    reason: Annotated[Literal["", "released", "disconnected"], since(V4)] = ""


class ReadKey(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    """A transaction operation that reads one key, or all keys with a prefix.

    A single key must exist unless ``may_miss`` is set.
    """

    key: str
    is_prefix: bool = False
    may_miss: bool = False


class CheckKey(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    """A transaction operation that checks a condition on a key.

    The key must have the revision ``revision`` unless that is negative, and must be locked by the
    lock session ``holder`` unless that is None. If neither is given, the key must not exist.
    """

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

    The operation applies to the instance whose id is in ``ids``, regardless of its service. If that
    instance exists, ``set`` replaces it with ``instance`` and preserves the existing id. Otherwise,
    ``set`` registers ``instance`` as a new instance.
    """

    verb: Literal["get", "set", "delete"]
    node: NodeName
    ids: tuple[InstanceId, ...]
    instance: Instance | None = None
    cas: int = -1
    is_server: bool = False


class OnCheck(msgspec.Struct, frozen=True, array_like=True, tag=42, gc=False):
    """A transaction operation that reads, sets or deletes a health check.

    ``set`` attaches the check to the instance whose id is in ``ids``. If ``ids`` is empty, the
    check is attached to the node itself.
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


class Transact(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    """Apply all operations atomically. The command returns an encoded ``Transacted`` result."""

    operations: list[Operation]


class FireEvent(msgspec.Struct, frozen=True, array_like=True, tag=39, gc=False):
    """Publish a user event. The command returns the event's sequence number.

    The catalog retains only the most recent events.
    """

    id: str
    name: str
    payload: bytes = b""
    node: str = ""
    service: str = ""
    tag: str = ""


# The commands for keys, lock sessions and events. They are sent without a client id and sequence
# number (`Origin`), so the registry does not detect duplicates.
KeyCommand = PutKey | DropKey | OpenLockSession | CloseLockSession | FireEvent


# Health checks, and the machines that they run on


class PutCheck(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Add or replace a health check. The command returns 0.

    The check belongs to an instance, or to a node if ``service`` is empty. If ``status`` is empty,
    an existing check keeps its status and a new check starts as critical.
    """

    service: ServiceName
    id: InstanceId
    node: NodeName
    check: Check
    status: CheckStatus | Literal[""] = ""
    output: str = ""


class DropCheck(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Remove a health check from an instance or a node. The command returns 0."""

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str


class ReportCheck(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Record the result of a health check. The command returns 0.

    The command has no effect if the check already has this status and output.
    """

    service: ServiceName
    id: InstanceId
    node: NodeName
    check_id: str
    status: CheckStatus
    output: str = ""

    # Whether the check is critical only because nothing has arrived from its target.
    is_silent: bool = False

    # Whether the check has passed before, and is critical only because its probes time out.
    has_timed_out: bool = False
    # Whether the target itself gave the result. A critical one sets `CheckState.has_failed`.
    is_answered: bool = False


class PutNode(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Register a node, or replace the node's existing entry. The command returns 0."""

    entry: NodeEntry


class DropNode(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Remove a node and its health checks. The command returns 0.

    The instances on the node stay registered.
    """

    node: NodeName


class RemoveMachine(msgspec.Struct, frozen=True, array_like=True, tag=70, gc=False):
    """Deregister an agent's node, and the instances on it that have no session.

    The command returns the number of instances that remain. It must be repeated until that is 0.
    """

    node: NodeName

    # The revision that the agent's session must still have, or -1 for no condition.
    revision: int = -1

    host: str = ""  # If set, only the instances at this host are deregistered, and the node stays.


class ReapCheck(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Deregister an instance because its check has been critical since ``since_ms``.

    Only the node that runs the check sends this command. The command returns 1, or 0 if the check's
    status has changed in the meantime.
    """

    service: ServiceName
    id: InstanceId
    check_id: str
    since_ms: int


class RegisterChecked(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Register an instance together with its health checks in one atomic step.

    Clients therefore never see the instance without its checks. The given checks replace all
    previous checks. A check whose target is unchanged keeps its result, and a new check starts as
    critical. Like ``Register``, the command returns the incarnation number.
    """

    register: Register
    checks: tuple[Check, ...]


# Identities, tokens and logins


class PutIdentity(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """Create an identity, or replace its grants and credentials.

    If the identity exists with different grants or credentials, the command is rejected unless
    ``replaces`` is set. The command returns 1, or 0 if nothing changed.
    """

    name: str
    grants: Grants

    # The SHA-256 hash of the identity's new token. The value is empty if the identity has no token
    # (such as `anyone`), or if the identity should keep its existing tokens.
    sha256: bytes

    # The lifetime of the new or latest token. With 0, a new token never expires, and the existing
    # tokens keep their expiry.
    lifetime_ms: int = 0

    replaces: bool = False
    # If set, the command is rejected unless an existing identity still has these grants.
    previous: Grants | None = None


class AddCredential(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Add a token to an identity. The command returns 0.

    The token gets the identity's lifetime. The older tokens expire after ``others_live_ms``
    milliseconds, except for those that belong to a holder (see ``ObtainToken``).

    If ``others_live_ms`` is 0, the holders' tokens end too. So do the tokens of other identities
    that this identity has obtained with its grant ``deploy``.
    """

    name: str
    sha256: bytes
    others_live_ms: int


class ObtainToken(msgspec.Struct, frozen=True, array_like=True, tag=74, gc=False):
    """Give a holder a new token for the identity ``name``. The command returns 0.

    The new token replaces the holder's previous one, and gets the identity's lifetime. Only an
    admin may name another holder than itself.
    """

    name: str
    sha256: bytes
    holder: str


class RevokeIdentity(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Delete an identity along with its sessions, instances and locks.

    The command returns the number of removed instances.
    """

    name: str
    # True if the nodes have a cluster secret. Operators can use it for admin access, so revoking
    # the last admin identity does not lock them out.
    has_operators: bool = False


class ExpireCredentials(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """Mark the tokens whose time is up as expired, and delete those that expired long ago.

    The command returns the number of tokens that it has marked.
    """


class LogOut(msgspec.Struct, frozen=True, array_like=True, tag=56, gc=False):
    """End a console session of the identity ``name`` before it expires. The command returns 0."""

    name: str
    ends_ms: int  # The Unix time at which the session expires.
    nonce: int


class PutTrustRule(msgspec.Struct, frozen=True, array_like=True, tag=57, gc=False):
    """Add or change a trust rule. The command returns 1, or 0 if the same rule exists."""

    trust_rule: TrustRule
    replaces: bool = False


class DropTrustRule(msgspec.Struct, frozen=True, array_like=True, tag=58, gc=False):
    """Remove a trust rule and revoke its identities. The command returns 0."""

    name: str


class PurgeRevoked(msgspec.Struct, frozen=True, array_like=True, tag=68, gc=False):
    """Continue to remove the resources of identities whose trust rule no longer accepts them.

    Each command does only a part of the work. The command returns 0.
    """


class LogIn(msgspec.Struct, frozen=True, array_like=True, tag=59, gc=False):
    """Store the token of a workload whose JWT a node has verified. The command returns 0."""

    name: str  # The workload's identity, such as "orders@ci".
    subject: str  # The claim `sub` of the JWT.

    # The rule that accepted the JWT. The command is rejected if the rule has changed since.
    rule: TrustRule

    grants: Grants
    sha256: bytes
    until_ms: int
    address: str
    claims: Claims = {}
    is_shared: bool = True  # Whether other processes of the workload may receive the same token.
    # New entries for `TrustRule.precedents`, which keep older rules from taking such logins.
    precedents: tuple[str, ...] = ()


class EndLogin(msgspec.Struct, frozen=True, array_like=True, tag=60, gc=False):
    """Make a token that a ``LogIn`` stored expire. The command returns 0."""

    name: str
    sha256: bytes


class SetAccess(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Enable or disable permission checks for clients. The command returns 0."""

    is_enforced: bool
    # True for the initial setup of authentication on a new registry. Such a command is ignored if
    # any identity has ever been created.
    is_first: bool = False
    # True if the nodes have a cluster secret. Operators can use it for admin access, so permissions
    # can be enforced even if no admin identity exists.
    has_operators: bool = False


# The cluster's secret, members and version


class Secure(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Require nodes to authenticate each other with the cluster secret. The command returns 0.

    Every node must have stored the secret before this command is proposed.
    """

    fingerprint: str


class Reopen(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Change the authentication mode from "mixed" back to "open". The command returns 0.

    In open mode, nodes can join without the cluster secret.
    """


class RotateSecret(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Replace the cluster secret. The command returns 0.

    The nodes in ``node_keys`` must already have stored the new secret. All other nodes lose access
    to the cluster, and all pending invites are canceled.
    """

    fingerprint: str  # The fingerprint of the new secret.
    previous: str  # The fingerprint of the secret that is replaced.
    node_keys: tuple[bytes, ...]
    epoch: int  # The log epoch to record for the nodes that lose access, as in `DismissNode`.


class FinishRotation(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Complete a rotation of the cluster secret. The command returns 0.

    Afterward, clients can no longer connect with a fingerprint that was derived from the previous
    secret.
    """


class PutInvite(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Create an invite that lets one machine join the cluster. The command returns 0.

    If ``name`` is not empty, the new node must use that name.
    """

    sha256: bytes
    name: str
    lifetime_ms: int


class AdmitNode(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Record the key of a node that has joined the cluster. The command returns 0."""

    node_key: bytes
    name: str
    nid: int = 0  # The node id, or 0 if the node has not generated it yet.
    invite: bytes = b""


class DismissNode(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Permanently revoke the key of a node that was removed from the cluster.

    ``epoch`` is the log epoch in which the node was removed. The command returns 0.
    """

    node_key: bytes
    name: str
    epoch: int


class MarkRestored(msgspec.Struct, frozen=True, array_like=True, tag=63, gc=False):
    """Record that the registry was restored from a backup, and may have lost later writes.

    The instances become unconfirmed, because they may no longer exist, and the rollouts pause.
    ``cluster`` is the id that the restore gave the registry. The command applies once for each id.
    """

    cluster: str


class RaiseVersion(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Raise the cluster version, unless it is already higher. The command returns the new version.

    A node cannot decode a version that it does not support. The node then stops, instead of
    applying later entries by outdated rules.
    """

    version: int

    def __post_init__(self) -> None:
        if self.version > NEWEST:
            raise ValueError(f"This build does not support cluster version {self.version}")


class ActFor(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """Specify the identity on whose behalf a write is made.

    This must be the first command of the write, and it returns no result. If the identity was
    revoked or changed after the write was authorized, the remaining commands are rejected with
    ``IDENTITY_CHANGED``.
    """

    name: str
    generation: int
    protocol: str = ""  # The protocol over which the write arrived.
    address: str = ""  # The host that sent the write.
    # The quota of the node that received the write. It is stored in the log entry, so that all
    # nodes enforce the same limits when they apply the write.
    quota: Quota | None = None


IdentityCommand = (
    PutIdentity
    | AddCredential
    | ObtainToken
    | RevokeIdentity
    | ExpireCredentials
    | SetAccess
    | PutTrustRule
    | DropTrustRule
    | PurgeRevoked
    | LogIn
    | EndLogin
)
TrustCommand = Secure | Reopen | RotateSecret | FinishRotation | PutInvite | AdmitNode | DismissNode
CheckCommand = PutCheck | DropCheck | ReportCheck | PutNode | DropNode


# Configurations and deployed applications


class Apply(msgspec.Struct, frozen=True, array_like=True, tag=71, gc=False):
    """Store all entries of a configuration or none. The command returns the number of changes.

    The entries are the items of ``services``, ``workers``, ``jobs``, ``identities`` and ``trust``.
    The names of these fields are the values of ``EntryKind``.
    """

    # The name of the configuration. Each stored entry records the source that it belongs to.
    source: str

    services: dict[ServiceName, DeclaredService] = {}
    prunes: bool = False  # Whether to delete the source's earlier entries that the command omits.
    identities: dict[str, Grants] = {}
    trust: dict[str, TrustRule] = {}
    # The default namespace that the client has added to the names. It limits the pruning.
    namespace: str = ""

    # Whether to adopt existing entries that belong to another source, or to no source.
    takes_over: bool = False

    workers: dict[ServiceName, DeclaredWorker] = {}
    jobs: dict[ServiceName, DeclaredJob] = {}

    @property
    def count(self) -> int:
        """The number of entries."""
        return sum(len(getattr(self, kind)) for kind in get_args(EntryKind))

    def entries(self) -> dict[EntryKey, Entry]:
        """Return the entries of all kinds."""
        kinds: tuple[EntryKind, ...] = get_args(EntryKind)
        entries: dict[EntryKey, Entry] = {}
        for kind in kinds:
            for name, entry in getattr(self, kind).items():
                entries[kind, name] = entry
        return entries

    def with_entries(self, entries: dict[EntryKey, Entry]) -> Apply:
        """Return the command with other entries."""
        tables: dict[str, Any] = {kind: {} for kind in get_args(EntryKind)}
        for (kind, name), entry in entries.items():
            tables[kind][name] = entry
        return msgspec.structs.replace(self, **tables)


class PutApplication(msgspec.Struct, frozen=True, array_like=True, tag=75, gc=False):
    """Store the record of an application, unless another deploy has begun.

    The command returns 0 if it has changed nothing but the record's serial number, and otherwise 1.
    """

    record: ApplicationRecord
    after: int  # The number of the latest deploy that the writer knew when it began.
    # The programs whose tokens and instances on a machine end with this write.
    departures: tuple[Departure, ...] = ()


class MarkMissed(msgspec.Struct, frozen=True, array_like=True, tag=80, gc=False):
    """Record that a job's scheduled run has not started on a machine.

    The command returns 1, or 0 if the run is already marked or the due time has changed.
    """

    SINCE_VERSION: ClassVar[int] = V4

    source: str
    program: str
    machine: str
    due_ms: int  # The stored cluster time that the node has judged.


# Groups of commands


class AllOrNothing(msgspec.Struct, frozen=True, array_like=True, tag=79, gc=False):
    """Apply the next ``count`` commands of the write only if none of them is refused.

    The command returns 0. Otherwise, it and the whole group return the first refusal. A ``Removal``
    does not fail its group, because its own refusal means that its target is already gone.
    """

    SINCE_VERSION: ClassVar[int] = V4

    count: int


Removal = Deregister | DropCheck | DropNode

# The commands that may be in the group of an `AllOrNothing`.
GroupedCommand = Attach | Register | RegisterChecked | SetHealth | PutCheck | PutNode | Removal

# The commands with a `service` field that any client may send through `ClientCore.write`.
ServiceCommand = Deregister | SetHealth | Override | SetRouting

Command = (
    Register
    | ServiceCommand
    | DrainHost
    | Attach
    | Detach
    | Suspect
    | Expire
    | Sweep
    | RegisterChecked
    | CheckCommand
    | ReapCheck
    | RemoveMachine
    | KeyCommand
    | Transact
    | IdentityCommand
    | LogOut
    | TrustCommand
    | RaiseVersion
    | MarkRestored
    | Apply
    | PutApplication
    | SetMutualTls
    | RecordRun
    | MarkMissed
    | AllOrNothing
    | ActFor
)
# The commands that a client may send. All other commands are created by nodes.
ClientCommand = Register | RegisterChecked | ServiceCommand | DrainHost | CheckCommand | RecordRun

# The commands that nodes write without an identity, even while authentication is enforced.
InternalCommand = (
    Suspect
    | Expire
    | Sweep
    | ReapCheck
    | RemoveMachine
    | ReportCheck
    | LogIn
    | PurgeRevoked
    | ExpireCredentials
    | RaiseVersion
    | MarkRestored
    | MarkMissed
    | SetRouting
)


# The outcome and the origin of a write

# The error code for a write whose identity was changed or revoked before the write was applied.
# Clients never see it, because the node then checks the client's permissions again.
IDENTITY_CHANGED: Final = "identity-changed"


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcome of a rejected command: an error code from ``waypost.errors`` and a message."""

    code: str
    message: str


# The result of a command, or a `Refused` value if the command was rejected. The docstring of each
# command describes its result.
Outcome = int | Refused | bytes


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The client id and sequence number of a write, used to detect duplicates.

    Each client process generates a random id once, and increments the sequence number for every new
    write.
    """

    client: str
    seq: int


# The encoding of log entries


class LogBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The payload of one log entry."""

    stamp_ms: int
    parts: Sequence[list[Command]]  # The commands of each write.
    # The client id and sequence number of each write in `parts`. Empty if no write has a client id.
    origins: Sequence[Origin | None] = ()
    # The leader's wall-clock time in Unix milliseconds, or 0 if it is unknown. Users see this time
    # instead of `stamp_ms`, because cluster time ignores corrections of the wall clock.
    wall_ms: int = 0
    # The protocol over which each write in `parts` arrived. Empty if the registry generated all of
    # the writes itself.
    protocols: Sequence[str] = ()


# The commands that can cost more than 1. See `cost_of`.
_COSTLY_COMMANDS: Final = frozenset((RegisterChecked, Apply, PutCheck, Override))

# The cost of an `Override` for an id that Waypost has generated. Such an id can have variants with
# a suffix (see `secondary_id`), which get the override too. Finding them takes a search of the
# whole service.
_SEARCH_COST: Final = 256

decode_batch: Final = msgspec.msgpack.Decoder(LogBatch).decode
decode_part: Final = msgspec.msgpack.Decoder(list[Command]).decode
_encoder = msgspec.msgpack.Encoder()


def encode_batch(
    stamp_ms: int,
    parts: Sequence[bytes],
    origins: Sequence[Origin | None] = (),
    wall_ms: int = 0,
    protocols: Sequence[str] = (),
) -> bytes:
    """Build the payload of a log entry from ``parts``, the encoded commands of each write."""
    optional_fields: list[object] = [origins, wall_ms, protocols]
    while optional_fields and not optional_fields[-1]:  # Trailing defaults need no encoding.
        optional_fields.pop()

    # The parts are already encoded, so this function assembles the ``LogBatch`` itself.
    required_field_count = 2  # These are `stamp_ms` and `parts`.
    batch_head = _array_head(required_field_count + len(optional_fields))
    stamp = _encoder.encode(stamp_ms)
    parts_head = _array_head(len(parts))
    return b"".join((batch_head, stamp, parts_head, *parts, *map(_encoder.encode, optional_fields)))


def encode_part(commands: list[Command]) -> bytes:
    """Encode the commands of one write in the same format that clients use."""
    return _encoder.encode(commands)


def cost_of(command: Command) -> int:
    """Return how much a command counts toward ``COMMANDS_PER_WRITE_MAX``."""
    if type(command) not in _COSTLY_COMMANDS:
        return 1
    if type(command) is Override:
        return _SEARCH_COST if is_generated(command.id) else 1
    if type(command) is RegisterChecked:
        return 1 + len(command.checks)
    if type(command) is Apply:
        return 1 + command.count
    return 2  # A ``PutCheck`` counts as a command with one check.


def all_or_nothing(commands: list[Command]) -> list[Command]:
    """Return a write that applies all of the commands or none."""
    cannot_fail_partly = len(commands) == 1 or all(
        isinstance(command, Removal) for command in commands
    )
    return commands if cannot_fail_partly else [AllOrNothing(len(commands)), *commands]


def _array_head(count: int) -> bytes:
    """Return the header of a MessagePack array ("array format family" in the specification)."""
    if count < 16:
        return bytes((0x90 | count,))  # fixarray
    if count < 65_536:
        return b"\xdc" + count.to_bytes(2, "big")  # array 16
    return b"\xdd" + count.to_bytes(4, "big")  # array 32
