"""The messages of the native protocol between clients and nodes.

Every message travels in a frame (``waypost._protocol.frames``): a kind, an id, and one MessagePack
value as its body.  An answer repeats the id of its request, and all events of a watch carry the
watch's id.  Structs are positional (``array_like``).  Fields are only ever appended, and a reader
ignores fields that it does not know, so old and new versions understand each other.

``docs/protocol.md`` describes the protocol for authors of clients in other languages.
"""

from typing import Final, Literal

import msgspec

from waypost._protocol.commands import ClientCommand, Outcome
from waypost._protocol.health_checks import CheckState
from waypost._protocol.identities import AuthMode, Grants
from waypost.model import (
    PLAIN_QUERY,
    Change,
    InstanceId,
    LoadReport,
    Query,
    Record,
    Revision,
    ServiceName,
    Source,
)

PROTOCOL_VERSION: Final = 1
WRITES_PER_CLIENT: Final = 16
"""The number of recent writes per client that the server deduplicates."""

# What a client asks.
HELLO: Final = 1
WRITE: Final = 2
ATTACH: Final = 3
DETACH: Final = 4
RESOLVE: Final = 5
LIST: Final = 6
WATCH: Final = 7
UNWATCH: Final = 8
SEEN: Final = 9
DRAIN: Final = 10
VERIFY: Final = 11
STATUS: Final = 12
CLUSTER: Final = 13
CHECKS: Final = 14
BACKUP: Final = 15
ACCESS: Final = 18
CERTIFICATE: Final = 19
AUDIT: Final = 20
"""Asks for the audit trail, from so many milliseconds ago on, or with -1 for its next piece."""
SIGHTINGS: Final = 21
"""The same for what this node alone has seen: log-ins, refusals and reads of keys."""
LOAD: Final = 22
INSPECT: Final = 23
CHOICE: Final = 24
"""Answers ``WHICH``, with the id of the watch."""

# Either side.
PING: Final = 16
PONG: Final = 17

# What a node answers and tells.
WELCOME: Final = 32
OUTCOMES: Final = 33
RESOLVED: Final = 34
SERVICES: Final = 35
SNAPSHOT: Final = 36
CHANGES: Final = 37
BOOKMARK: Final = 38
DRAINED: Final = 39
VERIFIED: Final = 40
STATE: Final = 41
GOING: Final = 42
FAULT: Final = 43
MOVED: Final = 44
MEMBERS: Final = 45
CHECKED: Final = 46
SUPERSEDED: Final = 47
PIECE: Final = 48
ALLOWED: Final = 49
PACE: Final = 50
"""Answers ``LOAD``: the milliseconds until the next report."""
WEIGHTS: Final = 51
WHICH: Final = 52
"""Asks a watch to tell of its next pick."""

REQUEST_BYTES_MAX: Final = 1 << 20
"""The largest frame that a node accepts from a client."""
RESPONSE_BYTES_MAX: Final = 64 << 20
"""The largest frame that a client accepts from a node."""
RECORDS_PER_SNAPSHOT_MAX: Final = 1_000
CHECKS_PER_RESPONSE_MAX: Final = 1_000
COMMANDS_PER_WRITE_MAX: Final = 4096
WATCHES_PER_CONNECTION_MAX: Final = 10_000
SESSION_CHARS_MAX: Final = 64
CLIENT_CHARS_MAX: Final = 64
DRAIN_MS_MAX: Final = 600_000
PING_MS: Final = 1_000
"""How often a client sends something to its node, at least."""
DEADLINE_MS: Final = 5_000
"""A side that has heard nothing for this long gives up the connection."""

Consistency = Literal["default", "linearizable"]


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The first frame of a client.  The answer is ``Welcome``, or ``Fault`` and a close."""

    version: int
    agent: str = ""
    """The name of the client program, shown by ``waypost status``."""
    client: str = ""
    """A random id of the client process, the same on all its connections.  Together with the id of
    a WRITE it identifies that write, so that a repeated write takes effect once."""
    token: str = ""
    """Proves for whom the connection is; empty if it is for nobody in particular."""


class Welcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The node's answer to ``Hello``."""

    version: int
    node: str
    cluster: str
    """Identifies the data set.  Cached revisions of another one mean nothing here."""
    revision: Revision
    ping_ms: int
    """How often each side sends something, at least."""
    deadline_ms: int
    """A side that has heard nothing for this long closes the connection."""
    members: tuple[str, ...] = ()
    """The native addresses of all nodes of this registry; empty if there is only one node."""
    leader: str = ""
    """The name of the leader, as far as this node knows; empty if there is none."""
    token_left_ms: int = 0
    """How long the token of this connection still works; 0 if it does not end."""
    sites: tuple[str, ...] = ()
    """The names of this site and of those that the node watches; empty if it watches none."""


class AttachSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Open a session on this connection, or move it here.  The answer is ``Attached``."""

    session: str
    ttl_ms: int
    """The lease: how long the session may be silent."""
    grace_ms: int
    """The grace period: how long the session outlives a connection that was lost."""


class Outcomes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a write or a detach: one outcome for each command, in order.

    An outcome is the number that the command yields, or why it was refused.
    """

    revision: Revision
    outcomes: list[Outcome]


class Holding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance that a session keeps registered or, in SUPERSEDED, one that it has lost."""

    service: ServiceName
    id: InstanceId
    incarnation: int


class Attached(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to an attach: ``Outcomes``, and the instances of the session."""

    revision: Revision
    outcomes: list[Outcome]
    holds: list[Holding] | None = None
    """As of ``revision`` or later; None if the node does not say."""


class Resolve(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask for the instances of a service.  The answer is ``Resolved``."""

    service: ServiceName
    query: Query = PLAIN_QUERY
    consistency: Consistency = "default"
    max_stale_ms: int = -1
    """Refuse with ``too-stale`` rather than answer from older data; -1 sets no limit."""
    min_revision: Revision = 0
    """The latest revision that this client has seen: the answer must not be older."""


class Resolved(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to ``Resolve``, and how fresh it is."""

    revision: Revision
    age_ms: int
    source: Source
    known: bool
    """False if the service has no registered instance at all."""
    records: list[Record]


class Services(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to ``LIST``: every service, by name."""

    revision: Revision
    age_ms: int
    source: Source
    services: list["ServiceSummary"]


class Checked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The answer to ``CHECKS``: the checks of a service's instances and of their nodes."""

    revision: Revision
    checks: list[CheckState]
    """The worst first, at most ``CHECKS_PER_RESPONSE_MAX``."""
    count: int
    """How many checks there are in all."""


class ServiceSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A service in a few numbers."""

    service: ServiceName
    instances: int
    pickable: int
    revision: Revision
    """The revision of its latest change."""
    name: str = ""
    """The name that its oldest instance was registered with, if it differs from ``service``."""
    since_ms: int = 0
    """Cluster time, in milliseconds, since which no instance has changed its health."""

    @property
    def shown_service(self) -> str:
        """The service's name as it was registered."""
        return self.name or self.service


class Watch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask for the changes of a service or, with an empty name, of all services.

    With ``since`` at 0, a ``Snapshot`` comes first.  Otherwise the changes after that revision come
    first, or a ``Snapshot`` if the registry no longer has them all.
    """

    service: ServiceName
    since: Revision = 0
    weights: bool = False
    """Whether to send ``WEIGHTS``, too."""
    consumer: str = ""
    """What the program is called, if it watches in order to call.  It is then sent ``WHICH``."""
    partial: bool = False
    """Whether a watch of all services leaves out those that it may not see, instead of failing."""
    holds_other_sites: bool = False
    """Whether the client holds instances of other sites, of which ``since`` says nothing."""


class Inspect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask what people want to know.  The answer is a ``PIECE`` of JSON."""

    what: Literal["history", "at", "overview", "services"]
    service: ServiceName = ""
    id: InstanceId = ""
    time_ms: int = 0
    """Unix time: since when for ``history``, and the moment for ``at``."""
    before: Revision = 0
    limit: int = 20
    site: str = ""
    """Whose ``services``."""


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All instances that are watched, as of one revision.  It replaces what the client knew."""

    revision: Revision
    records: list[Record]
    more: bool = False
    """Whether more parts of this snapshot follow; only all parts together are complete."""


class Changes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes up to and including this revision, in order."""

    revision: Revision
    changes: list[Change]


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Take an instance out of new calls; answered once every watcher has confirmed that."""

    service: ServiceName
    id: InstanceId
    deadline_ms: int = 10_000
    incarnation: int = 0
    """Drain only this incarnation; 0 means any."""


class Drained(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a drain: with 0 ``unseen``, no watching client picks the instance any more."""

    revision: Revision
    watchers: int
    unseen: int
    """Watchers that had not confirmed by the deadline."""


class Verify(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask the node to try a connection to the advertised address of an instance."""

    service: ServiceName
    id: InstanceId


class Verified(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Whether the node could reach the address and, if not, what to do."""

    reachable: bool
    why: str
    seen_as: str
    """The address of the client's connection, as the node sees it."""


class SiteStatus(msgspec.Struct, frozen=True, gc=False):
    """Another site, as one node knows it."""

    site: str
    address: str
    up: bool
    """Whether the link works.  If not, ``unready_reason`` says why, and the last known state is served."""
    revision: Revision
    """In that site's own log."""
    age_ms: int | None
    """How old the copy may be; None if the site has not been reached since this node started."""
    services: int
    instances: int
    unready_reason: str = msgspec.field(name="trouble")


class NodeStatus(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The state of a node: the answer to ``STATUS``, and the body of ``/api/v1/status``."""

    node: str
    version: str
    cluster: str
    engine: str
    role: str
    leader: str
    epoch: int
    revision: Revision
    durable: bool
    writable: bool
    uptime_s: float
    services: int
    instances: int
    sessions: int
    connections: int
    watchers: int
    members: list[str]
    data_dir: str = ""
    released: bool = True
    """Whether a majority of the members has everything from before their epoch."""
    age_ms: int = 0
    """How much older than the leader's state this node's state may be."""
    unready_reason: str = msgspec.field(default="", name="trouble")
    """Why the node takes no writes now, as a sentence; empty while it does."""
    warnings: list[str] = []
    """What somebody should do soon, such as replacing a certificate that ends."""
    mode: AuthMode = "open"
    wall_ms: int = 0
    """The node's clock, in Unix time."""
    https_port: int = 0
    http_port: int = 0
    has_users_certificate: bool = False
    """Whether HTTPS shows the certificate of ``--tls-cert``."""
    without_token: list[str] = []
    """What clients without a token may do in an enforced registry."""
    build: str = ""
    """``compiled`` if the node uses the compiled part, and ``python`` if it does not."""
    site: str = ""
    """The name of this site, if it watches others."""
    sites: list[SiteStatus] = []


ClusterOperation = Literal["status", "add", "remove", "replace", "transfer", "switch"]


class ClusterRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask about the members or change them.  ``ClusterState`` answers once the change is done."""

    operation: ClusterOperation
    name: str = ""
    """The node to add, remove or replace, or the one that shall lead."""
    other: str = ""
    """The node that replaces it."""
    engine: str = ""
    """The engine to switch to."""
    settings: dict[str, str] = {}
    """Settings of that engine."""


class MemberView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One node of the cluster, as seen by the node that answers."""

    name: str
    nid: int
    """The node id, which was drawn at random with the data directory."""
    address: str
    role: str
    """``leader``, ``follower``, ``learner``, or ``away`` if it does not answer."""
    votes: bool
    held: int
    """The log index up to which it is known to have the log; only a leader knows it of others."""
    last_contact_ms: int
    """How long ago the answering node last heard from it; 0 for itself, -1 for never."""
    admitted_by: str = ""
    """``secret`` or ``invite``; empty in a cluster whose nodes prove nothing."""


class ClusterState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The members and their progress: the answer to ``ClusterRequest``."""

    node: str
    """The node that answers."""
    cluster: str
    engine: str
    epoch: int
    released: bool
    leader: str
    """The name of the leader; empty if none is known."""
    last: int
    """The index of the last log entry."""
    commit: int
    members: list[MemberView]
    unready_reason: str = ""
    """Why the answering node takes no writes now, as a sentence; empty while it does."""


AccessOperation = Literal[
    "list",
    "allow",
    "rotate",
    "revoke",
    "secure",
    "enforce",
    "open",
    "invite",
    "rotate-secret",
    "finish-rotation",
]
"""``open`` goes back one step: from enforced to mixed, and from there to open."""


class AccessRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ask who may do what, or change it.  ``AccessState`` answers, as it is after the change."""

    operation: AccessOperation
    name: str = ""
    """The identity; with ``list``, an empty name stands for all."""
    grants: Grants = Grants()
    sha256: bytes = b""
    """The hash of a new token.  The token itself stays with whoever drew it."""
    ms: int = 0
    """With ``allow``, how long the token lives, or 0 for ever; with ``rotate``, the older ones."""
    replaces: bool = False
    """Whether ``allow`` may change an identity that exists."""
    anyway: bool = False
    """Whether ``secure`` and ``enforce`` may lock clients out."""
    secret: str = ""
    """With ``rotate-secret``, the new one; if it is empty, the node draws one."""
    without: tuple[str, ...] = ()
    """With ``rotate-secret``, the members that shall not get it."""
    learners: tuple[str, ...] = ()
    """With ``rotate-secret``, the learners that shall.  Any holder of the old secret can be one."""
    sends_secret: bool = True
    """Whether ``secure`` may send the secret in clear to nodes that do not have it."""


class IdentityView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An identity, without what proves it."""

    name: str
    grants: Grants
    tokens: int
    ends_in_ms: int
    """How long its last token will do; -1 for ever."""
    instances: int
    """How many instances belong to it."""


class AccessState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who may do what: the answer to ``AccessRequest``."""

    is_enforced: bool
    identities: list[IdentityView]
    outcome: int = 0
    """With ``allow``, 1 if anything changed; with ``revoke``, how many instances were removed."""
    fingerprint: str = ""
    """The registry's, for connection strings; empty if its nodes have no secret to prove it by."""
    mode: AuthMode = "open"
    sent_to: list[str] = []
    """The nodes to which this request has sent the cluster's secret."""
    addresses: tuple[str, ...] = ()
    """Where other machines reach the nodes."""


class Fault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a request failed: the code of an error in ``waypost.errors``, and its message."""

    code: str
    message: str
    field: str = ""
    retry_after: float = 0.0


def resolved_head(revision: Revision, age_ms: int, source: Source) -> bytes:
    """The first fields of an encoded ``Resolved``."""
    return b"\x95" + encode(revision) + encode(age_ms) + encode(source)


def without_empty_end(value: Change | Welcome) -> tuple[object, ...]:
    """The fields of a struct, without the last ones if they say nothing.

    Those came with tokens and sites, and clients from before them may count the fields.
    """
    fields = msgspec.structs.astuple(value)
    if isinstance(value, Welcome) and not value.sites:
        fields = fields[:-1]
    return fields if fields[-1] else fields[:-1]


encode = msgspec.msgpack.Encoder().encode
decode_hello = msgspec.msgpack.Decoder(Hello).decode
decode_welcome = msgspec.msgpack.Decoder(Welcome).decode
decode_write = msgspec.msgpack.Decoder(list[ClientCommand]).decode
decode_attach = msgspec.msgpack.Decoder(AttachSession).decode
decode_text = msgspec.msgpack.Decoder(str).decode
decode_bytes = msgspec.msgpack.Decoder(bytes).decode
decode_number = msgspec.msgpack.Decoder(int).decode
decode_outcomes = msgspec.msgpack.Decoder(Outcomes).decode
decode_attached = msgspec.msgpack.Decoder(Attached).decode
decode_holding = msgspec.msgpack.Decoder(Holding).decode
decode_resolve = msgspec.msgpack.Decoder(Resolve).decode
decode_resolved = msgspec.msgpack.Decoder(Resolved).decode
decode_services = msgspec.msgpack.Decoder(Services).decode
decode_checked = msgspec.msgpack.Decoder(Checked).decode
decode_watch = msgspec.msgpack.Decoder(Watch).decode
decode_snapshot = msgspec.msgpack.Decoder(Snapshot).decode
decode_changes = msgspec.msgpack.Decoder(Changes).decode
decode_drain = msgspec.msgpack.Decoder(Drain).decode
decode_drained = msgspec.msgpack.Decoder(Drained).decode
decode_verify = msgspec.msgpack.Decoder(Verify).decode
decode_verified = msgspec.msgpack.Decoder(Verified).decode
decode_status = msgspec.msgpack.Decoder(NodeStatus).decode
decode_cluster_request = msgspec.msgpack.Decoder(ClusterRequest).decode
decode_cluster_state = msgspec.msgpack.Decoder(ClusterState).decode
decode_access_request = msgspec.msgpack.Decoder(AccessRequest).decode
decode_access_state = msgspec.msgpack.Decoder(AccessState).decode
decode_fault = msgspec.msgpack.Decoder(Fault).decode
decode_load = msgspec.msgpack.Decoder(LoadReport).decode
decode_weights = msgspec.msgpack.Decoder(dict[InstanceId, float]).decode
decode_inspect = msgspec.msgpack.Decoder(Inspect).decode
