"""The messages of the native protocol between clients and nodes.

Every message is sent in a frame (see ``frames``) that has a kind, an id and one
MessagePack value as its body. A response carries the id of its request, and all events of a watch
carry the id of the watch. Structs are encoded by position (``array_like``). Fields are only ever
appended, and readers ignore unknown fields, so old and new versions are compatible.

This module has all frame kinds, and the messages for connecting, reading and watching. Consumers
need no others, so those are in ``provider_wire``, ``admin_wire``, ``agent_wire`` or the module of
their feature.

No request has a kind from 64 to 95, because nodes use those among themselves. ``CALLS`` can still
be 64, because it is sent only to clients.

Many requests have no response kind of their own. They are answered with a ``PIECE`` frame, whose
body depends on the request.

``design/protocol.md`` describes the protocol for authors of clients in other languages.
"""

from typing import Annotated, Final, Literal

import msgspec

from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.calls.service_hosts import DEFAULT_SITE
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.versions import Build
from waypost.errors import repr_without
from waypost.model import (
    PLAIN_QUERY,
    Change,
    InstanceId,
    Query,
    Record,
    Revision,
    ServiceName,
    Source,
)

PROTOCOL_VERSION: Final = 1

# The number of recent writes per client that the server remembers in order to detect duplicates.
# The limit bounds the server's memory use per client. A client must not retry an older write,
# because the server could no longer recognize it as a duplicate.
WRITES_PER_CLIENT: Final = 16

# How long a client may resend a write. The registry deduplicates it for at least twice as long.
# Five minutes outlast any failover, and keep the registry's memory for short-lived clients small.
RESEND_MAX_S: Final = 300

# Frames sent by clients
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

# Requests the audit log. The body is the maximum age of the entries in milliseconds, or -1 to fetch
# the next chunk.
AUDIT: Final = 20

# Requests this node's access log, which records logins, denied requests and key reads. The body is
# as in `AUDIT`.
ACCESS_LOG: Final = 21

LOAD: Final = 22
INSPECT: Final = 23

# Responds to `WHICH` with the instance that the client's load balancer picked. The frame id is the
# watch id.
CHOICE: Final = 24

# Renews an agent's session, on a connection that nothing else uses. The body is `AgentReport`, and
# the response is `AgentState`.
AGENT_REPORT: Final = 26

AGENT_DNS: Final = 27  # Carries a DNS query from an agent. The response is `AgentReply`.

# An agent sends this instead of `HELLO` to switch the connection to HTTP/1.1. The body is
# `AgentTunnel`. The agent sends its first HTTP request after the response.
AGENT_TUNNEL: Final = 28

# Exchanges the JWT in the body for a token. It may precede `HELLO`. The response is a `PIECE` with
# a `LoginToken`.
LOGIN: Final = 29

# Reports a consumer's attempts, if `Welcome.traffic_ms` is set. The body is a `TrafficReport` (see
# `traffic`), and the response is a `PACE`.
TRAFFIC: Final = 30

# Controls a rollout. The body is a `RolloutRequest`, and the response is a `PIECE` with the
# `RolloutStatus`.
ROLLOUT: Final = 31

# Reports a gateway's attempts by address. The body is an `AttemptReport` (see `attempts`), and the
# response is a `PIECE` with a `ReportReceipt`.
ATTEMPTS: Final = 55

AGENT_RESULTS: Final = 61  # Reports the results of an agent's checks (see `AgentResults`).
AGENT_ENTRIES: Final = 62  # Requests the `AgentEntries` of the machine whose name is the body.
AGENT_ACCOUNT: Final = 63  # Requests the account of a client's token (see `AgentAccount`).

# Compares, applies or exports a configuration (see `configuration`). The body is a
# `ConfigurationRequest`, and the response is a `PIECE` with the result.
CONFIGURE: Final = 59

# Requests an instance's readiness. The body is a `ReadyRequest`, and the response is a `PIECE` with
# the `ReadyStatus`.
READY: Final = 96

# Requests a certificate for mutual TLS between services. The body is a `SignRequest`, and the
# response is a `PIECE` with the `Signed` certificate.
SIGN: Final = 97

# Polls for the callers that an inbound proxy may admit. The body is an `InboundReport`, and the
# response is a `PIECE` with an `Admission` or nil.
ADMISSION: Final = 98

# Shows or changes whether a service enforces mutual TLS. The body is a `ProtectionRequest`, and the
# response is a `PIECE` with the `Protection`.
PROTECTION: Final = 99

# Reads or writes the record of a deployed application, for an admin. The body is a source or a
# `PutApplication`. The response is a `PIECE` with the `ApplicationState`, or with nil after a
# write.
APPLICATION: Final = 100

# Asks whether a deployed program must stop, and needs no `HELLO`. The body is a `StandingRequest`,
# and the response is a `PIECE` with the `Standing`.
STANDING: Final = 101

# Acquires, renews or releases a lock. The body is a `LockRequest` (see `locks`), and the response
# is a `PIECE` with the `LockState`.
LOCK: Final = 103

# Reads keys. The body is a `KeyRead` (see `keys`), and the response is a `PIECE` with the keys.
READ_KEYS: Final = 104

# Sets or deletes keys. The body is a list of `KeyWrite`. In all else, it is like `WRITE`.
WRITE_KEYS: Final = 105

# Watches the keys under the full prefix in the body, until `UNWATCH`. Its events are `KEY_CHANGES`.
WATCH_KEYS: Final = 106

# Asks whether the cluster has lost contact with the node whose name is the body. The response is a
# `PIECE` with a bool.
CONTACT: Final = 108

# Frames sent by either side
PING: Final = 16
PONG: Final = 17

# Frames sent by nodes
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

# Acknowledges `LOAD` or `TRAFFIC`. The body is the number of milliseconds until the client should
# send its next report of that kind.
PACE: Final = 50

WEIGHTS: Final = 51
WHICH: Final = 52  # Requests a report of the client's next load-balancing pick.

# Carries a watched service's `RoutingRule`, or nil for no rule. It takes effect together with the
# watch's next snapshot, changes or bookmark.
RULE: Final = 53

# Requests a `SEEN` frame, because a drain is waiting. The body is a revision, which the client
# returns once it has applied the watch's earlier events.
CONFIRM: Final = 57

NODES: Final = 58  # Replaces the addresses in `Welcome.members`.

# Carries routing rules by service name, in a watch of all services. They belong to the services in
# the watch's next snapshot or changes. Such a service has no rule if no frame names it. A nil rule
# was removed.
RULES: Final = 60

# Carries a watched service's `CallSettings`. A new watch starts without settings, and a resumed one
# keeps those of the client. They take effect together with the watch's next event, like a rule.
CALLS: Final = 64

LEADING: Final = 102  # Reports a new value of `Welcome.is_leading`.
PROMPT: Final = 109  # Reports a new value of `Welcome.is_prompt`.

KEY_CHANGES: Final = 107  # Carries a `KeyChanges`, in a watch of keys.

# The largest frame that a client accepts. One frame must be able to hold all instances of a large
# service.
RESPONSE_BYTES_MAX: Final = 64 << 20

# The maximum number of records per snapshot frame. Larger snapshots are split into several frames,
# so that each frame can be decoded quickly.
RECORDS_PER_SNAPSHOT_MAX: Final = 1_000

# The maximum number of health checks in one response. The limit keeps the response small.
CHECKS_PER_RESPONSE_MAX: Final = 1_000

# The maximum number of long-running requests in progress per connection. Each of these requests
# runs in its own task, so the limit bounds the memory that one client can use.
TASKS_MAX: Final = 256

# The maximum number of watches per connection. The limit prevents a single client from exhausting
# the node's memory.
WATCHES_PER_CONNECTION_MAX: Final = 10_000

# The keep-alive interval. A client that expects a response pings after this much silence.
PING_MS: Final = 1_000

# The number of ping intervals per lease. With three, one late ping does not end a session.
PINGS_PER_LEASE: Final = 3

# How long either side waits for an expected frame before disconnecting. It spans several ping
# intervals, so that a single late ping does not close the connection.
DEADLINE_MS: Final = 5_000

Consistency = Literal["default", "linearizable"]
"""Whether a read may use local data, or must include every acknowledged write."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The first frame that a client sends.

    The node responds with ``Welcome``, or sends ``Fault`` and closes the connection.
    """

    version: int
    agent: str = ""  # The name and release of the client library. Nodes do not use it yet.
    # A random id that a client process uses on all of its connections. Together with the id of a
    # WRITE frame, it identifies a write, so that a retried write is applied only once.
    client: str = ""
    token: str = ""  # The token that authenticates the connection, or "" for an anonymous client.
    traffic: bool = False  # Whether the client understands `Welcome.traffic_ms`.

    __repr__ = repr_without("token")


class Welcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The node's response to ``Hello``."""

    version: int
    node: str
    cluster: str  # The cluster id. Revision numbers from different clusters cannot be compared.
    revision: Revision
    ping_ms: int  # The idle time after which a client that expects a response sends a ping.

    # How long either side waits for an expected frame before it closes the connection.
    deadline_ms: int

    # The native addresses of the members and the usable learners. Empty for a single node.
    members: tuple[str, ...] = ()
    leader: str = ""  # The name of the last known leader, or "" if there is none.
    token_left_ms: int = 0  # The time until the connection's token expires, or 0 if it never does.
    # The names of the local site and of all remote sites that this node watches. Empty if there are
    # no remote sites.
    sites: tuple[str, ...] = ()
    stale_ms: int = 0  # The age of the node's data if the node has no quorum, and otherwise 0.
    # The host at which other machines reach the node, if the client connects over loopback.
    public_host: str = ""
    traffic_ms: int = 0  # The interval between traffic reports, or 0 if the node accepts none.
    namespace: str = ""  # The default namespace of the connection's identity, or "" if it has none.
    has_namespaces: bool = False  # Whether any identity or trust rule has a default namespace.
    site: str = DEFAULT_SITE  # The name of the local site.
    # Whether the node is prompt and leads. A node of 1.2.0 reports only this.
    is_leading: bool = False
    has_keys: bool = False  # Whether the node understands the requests about keys and locks.
    knows_contact: bool = False  # Whether to send `CONTACT`. A crowded node says no.
    # Whether the node has peers, is not crowded and has not stalled lately. It should be quick.
    is_prompt: bool = False


class LoginToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``LOGIN`` frame."""

    token: str
    left_ms: int  # The time until the token expires.
    identity: str

    __repr__ = repr_without("token")


class Holding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to an instance that is registered under a session.

    In a SUPERSEDED frame, this struct identifies the instance that another session has taken over.
    """

    service: ServiceName
    id: InstanceId
    incarnation: int


class Resolve(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the instances of a service. The response is ``Resolved``."""

    service: ServiceName
    query: Query = PLAIN_QUERY
    consistency: Consistency = "default"
    # The maximum acceptable age of the data, or -1 for no limit. If the node's data is older, the
    # request fails with a `too-stale` error.
    max_stale_ms: int = -1
    # The latest revision that the client has seen. The response must be at least this recent.
    min_revision: Revision = 0
    # The age of the client's cached instances from each remote site.
    site_ages_ms: dict[str, int] | None = None


class Resolved(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Resolve``, including the revision and age of the data."""

    revision: Revision
    age_ms: int
    source: Source
    known: bool  # False if the service has no registered instances, regardless of the query.
    records: list[Record]


class Services(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``LIST`` frame, with all services sorted by name."""

    revision: Revision
    age_ms: int
    source: Source
    services: list[ServiceSummary]


class ServiceSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The instance counts and latest revision of a service."""

    service: ServiceName
    instances: int
    """The number of registered instances."""
    pickable: int
    """The number of instances that consumers may pick."""
    revision: Revision
    """The revision at which the service last changed."""
    name: str = ""
    """The service name as it was spelled when the oldest instance was registered.

    The value is empty if that spelling equals the normalized name in ``service``.
    """
    since_ms: int = 0
    """The cluster time of the most recent health change among the instances."""

    @property
    def shown_service(self) -> str:
        """The service name, spelled as it was registered."""
        return self.name or self.service


class Watch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to stream the changes of one service, or of all services if the name is empty.

    If ``since`` is 0, the stream starts with a ``Snapshot``. Otherwise, the stream starts with the
    changes after that revision. If the node no longer has all of those changes, it sends a
    ``Snapshot`` instead.
    """

    service: ServiceName
    since: Revision = 0

    # Whether the node should also send load balancing weights, in `WEIGHTS` frames.
    weights: bool = False

    # The name of the client program, if it sends requests to the watched service. The node may then
    # send `WHICH` frames to sample the client's load balancing decisions.
    consumer: str = ""
    # Whether a watch on all services skips the services that the client may not access. If False,
    # such a watch fails unless the client may access every service of its namespace.
    partial: bool = False
    # Whether the client has cached instances from remote sites. The node needs this to resume a
    # watch, because the `since` revision covers only the instances of the local site.
    holds_other_sites: bool = False
    # The age of the client's cached instances from each remote site.
    site_ages_ms: dict[str, int] | None = None
    # How long ago the client last knew that its copy was current, or 0 if that is unknown. The node
    # uses this to detect a `since` revision from a part of the log that has been lost.
    since_age_ms: int = 0

    # Whether the node should also send routing rules, in `RULE` or `RULES` frames.
    rule: bool = False


class Inspect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for diagnostic data. The response is a ``PIECE`` frame that contains JSON."""

    what: Literal[
        "history",
        "services",
        "keys",
        "key_list",
        "overrides",
        "splits",
        "rollouts",
        "traffic",
        "calls",
        "routes",
        "whoami",
        "states",
        "service",
        "bundle",
        "programs",
        "applications",
        "search",
        "notify_test",
    ]
    service: ServiceName = ""
    id: InstanceId = ""
    time_ms: int = 0  # The start of a `history` request's time range, in Unix milliseconds.
    before: Revision = 0
    limit: int = 20
    site: str = ""  # The site whose services a `services` request lists.
    prefix: str = ""  # The full prefix of the keys that `keys` or `key_list` returns.
    min_revision: Revision = 0  # For `splits`, the latest revision that the client has seen.

    # The namespace to which a `search`, or a `history` of all services, is limited, if any.
    namespace: str = ""

    text: str = ""  # The text that a `search` request looks for.


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All watched instances at one revision. A snapshot replaces the client's cached state."""

    revision: Revision
    records: list[Record]

    # True if more frames follow. The snapshot is complete only after the last frame.
    more: bool = False


class Changes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes up to and including ``revision``, in order."""

    revision: Revision
    changes: list[Change]


class SiteStatus(msgspec.Struct, frozen=True, gc=False):
    """The state of this node's connection to a remote site."""

    site: str
    """The name of the remote site."""
    address: str
    """The address of the remote site."""
    up: bool
    """Whether the node is connected to the remote site.

    While the connection is down, the node serves the site's last known instances, and
    ``unready_reason`` explains why the connection failed.
    """
    revision: Revision
    """The revision of the locally cached data.

    This is a revision number of the remote site, not of the local site.
    """
    age_ms: int | None
    """The maximum age of the data that this node has cached for the remote site.

    The value is None if this node has not connected to the site since startup.
    """
    services: int
    """The number of services in the local copy."""
    instances: int
    """The number of instances in the local copy."""
    unready_reason: str
    """The reason why the connection is down, or "" if it is up."""


class NodeStatus(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The status of a node."""

    node: str
    """The name of the node."""
    version: str
    """The version of the node's software."""
    cluster: str
    """The id of the cluster."""
    engine: str
    """The engine that stores the log."""
    role: str
    """The node's role in the cluster, such as ``leader`` or ``follower``."""
    leader: str
    """The name of the leader, or "" if the node knows none."""
    epoch: int
    """A number that increases when the members or the engine change."""
    revision: Revision
    """The latest revision that the node has applied."""
    durable: bool
    """Whether the data survives a restart."""
    writable: bool
    """Whether the node accepts writes."""
    uptime_s: float
    """The time since the node started, in seconds."""
    services: int
    """The number of services with at least one instance.

    For an identity in a namespace, only the services that it may see are counted.
    """
    instances: int
    """The number of instances of those services."""
    sessions: int
    """The number of sessions that this node owns."""
    connections: int
    """The number of open native connections."""
    watchers: int
    """The number of open watches."""
    members: list[str]
    """The names of the cluster's members."""
    cluster_version: int
    """The cluster version."""
    problems: list[NodeProblem]
    """The node's current problems, the most severe first."""
    data_dir: str = ""
    """The data directory, or "" if the node has none."""
    released: bool = True
    """Whether a quorum of members has stored all log entries from before the last reconfiguration.
    """
    age_ms: int = 0
    """An upper bound on how far this node's state lags behind the leader's state, in milliseconds.
    """
    unready_reason: str = ""
    """A sentence that explains why the node rejects writes, or "" if it accepts them."""
    mode: AuthMode = "open"
    """The registry's authentication mode."""
    wall_ms: int = 0
    """The node's wall clock, as Unix time."""
    https_port: int = 0
    """The node's HTTPS port, or 0 if it has none."""
    http_port: int = 0
    """The node's HTTP port, or 0 if it has none."""
    has_users_certificate: bool = False
    """Whether HTTPS uses the certificate from ``--tls-cert``."""
    without_token: list[str] = []
    """Descriptions of the permissions that clients without a token have in enforced mode."""
    site: str = ""
    """The name of the local site, or "" if the node does not watch any remote sites."""
    sites: list[SiteStatus] = []
    """The state of the link to each remote site."""
    builds: dict[str, Build] = {}
    """The build of this node and of each node that it is in contact with, by name."""


REPLACED: Final = "replaced"  # The `field` of a `Fault` for a token that a rotation has ended.


class Fault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error response, with an error code from ``waypost.errors`` and a message."""

    code: str
    message: str
    field: str = ""
    retry_after: float = 0.0


def resolved_head(revision: Revision, age_ms: int, source: Source) -> bytes:
    """Encode the array header and the first three fields of a ``Resolved`` message."""
    array_of_five = b"\x95"
    return array_of_five + encode(revision) + encode(age_ms) + encode(source)


encode = msgspec.msgpack.Encoder().encode
decode_hello = msgspec.msgpack.Decoder(Hello).decode
decode_welcome = msgspec.msgpack.Decoder(Welcome).decode
decode_login_token = msgspec.msgpack.Decoder(LoginToken).decode
decode_flag = msgspec.msgpack.Decoder(bool).decode
decode_text = msgspec.msgpack.Decoder(str).decode
decode_nodes = msgspec.msgpack.Decoder(tuple[str, ...]).decode
decode_bytes = msgspec.msgpack.Decoder(bytes).decode
decode_number = msgspec.msgpack.Decoder(int).decode
# A ``SEEN`` frame has a revision, alone or together with counts of the client's connections.
decode_seen = msgspec.msgpack.Decoder(
    int | tuple[int, dict[str, Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]]]
).decode
decode_holding = msgspec.msgpack.Decoder(Holding).decode
decode_resolve = msgspec.msgpack.Decoder(Resolve).decode
decode_resolved = msgspec.msgpack.Decoder(Resolved).decode
decode_services = msgspec.msgpack.Decoder(Services).decode
decode_watch = msgspec.msgpack.Decoder(Watch).decode
decode_snapshot = msgspec.msgpack.Decoder(Snapshot).decode
decode_changes = msgspec.msgpack.Decoder(Changes).decode
decode_status = msgspec.msgpack.Decoder(NodeStatus).decode
decode_fault = msgspec.msgpack.Decoder(Fault).decode
decode_weights = msgspec.msgpack.Decoder(dict[InstanceId, float]).decode
decode_rule = msgspec.msgpack.Decoder(RoutingRule | None).decode
decode_calls = msgspec.msgpack.Decoder(CallSettings).decode
decode_rules = msgspec.msgpack.Decoder(dict[ServiceName, RoutingRule | None]).decode
decode_inspect = msgspec.msgpack.Decoder(Inspect).decode
