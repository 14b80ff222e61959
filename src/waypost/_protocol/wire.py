"""The messages of the native protocol between clients and nodes.

Every message is sent in a frame (``waypost._protocol.frames``) that has a kind, an id and one
MessagePack value as its body. A response carries the id of its request, and all events of a watch
carry the id of the watch. Structs are encoded by position (``array_like``). Fields are only ever
appended, and readers ignore unknown fields, so old and new versions are compatible.

``design/protocol.md`` describes the protocol for authors of clients in other languages.
"""

from typing import Final, Literal

import msgspec

from waypost._protocol.commands import ClientCommand, Outcome, ReportCheck
from waypost._protocol.configuration import ConfigurationRequest, ConfigurationResult
from waypost._protocol.health_checks import CheckState, NodeName
from waypost._protocol.identities import AuthMode, Grants
from waypost._protocol.problems import NodeProblem
from waypost._protocol.readiness import ReadyRequest, ReadyStatus
from waypost._protocol.rollouts import RolloutRequest, RolloutStatus
from waypost._protocol.routing import RoutingRule
from waypost._protocol.service_hosts import DEFAULT_SITE
from waypost._protocol.trust_rules import TrustRule
from waypost._protocol.versions import Build
from waypost.errors import repr_without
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
"""The number of recent writes per client that the server remembers in order to detect duplicates.

The limit bounds the server's memory use per client. A client must not retry an older write, because
the server could no longer recognize it as a duplicate.
"""
RESEND_MAX_S: Final = 300
"""How long a client may resend a write. The registry deduplicates it for at least twice as long.

Five minutes outlast any failover, and keep the registry's memory for short-lived clients small.
"""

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
AUDIT: Final = 20
"""The frame kind that requests the audit log.

The body is the maximum age of the entries in milliseconds, or -1 to fetch the next chunk.
"""
ACCESS_LOG: Final = 21
"""The frame kind that requests this node's access log, which records logins, denied requests and
key reads.

The body has the same format as in an ``AUDIT`` frame.
"""
LOAD: Final = 22
INSPECT: Final = 23
CHOICE: Final = 24
"""The frame kind with which a client reports the instance that its load balancer picked.

The client sends this frame in response to a ``WHICH`` frame, and uses the watch id as the frame id.
"""
AGENT_REPORT: Final = 26
"""The frame kind with which an agent renews its session. Nothing else uses that connection.

The body is ``AgentReport``, and the response is ``AgentState``.
"""
AGENT_DNS: Final = 27
"""The frame kind with which an agent forwards a DNS query. The response is ``AgentReply``."""
AGENT_TUNNEL: Final = 28
"""The frame kind that an agent sends instead of ``HELLO`` to switch the connection to HTTP/1.1.

The body is ``AgentTunnel``. The agent sends its first HTTP request after the response.
"""
LOGIN: Final = 29
"""The frame kind that exchanges a JWT for a token. It may precede ``HELLO``.

The body is the JWT, and the response is a ``PIECE`` frame with a ``LoginToken``.
"""
TRAFFIC: Final = 30
"""The frame kind with which a consumer reports its attempts, if ``Welcome.traffic_ms`` is set.

The body is a ``TrafficReport`` (see ``traffic``), and the response is a ``PACE`` frame.
"""
ROLLOUT: Final = 31
"""The frame kind that controls a rollout. The body is ``RolloutRequest``.

The response is a ``PIECE`` frame with the ``RolloutStatus``.
"""
OVERDUE: Final = 54
"""The frame kind with which a consumer reports an instance that has not responded in time.

The body is ``Overdue`` (see ``traffic``). The response is a ``PIECE`` frame with the number of
recent reports about each instance of the service.
"""
ATTEMPTS: Final = 55
"""The frame kind with which a gateway reports its attempts by address.

The body is an ``AttemptReport`` (see ``attempts``), and the response is a ``PIECE`` frame with a
``ReportReceipt``.
"""
AGENT_RESULTS: Final = 61
"""The frame kind with which an agent reports the results of checks (see ``AgentResults``)."""
AGENT_ENTRIES: Final = 62
"""The frame kind that requests the ``AgentEntries`` of the machine whose name is the body."""
AGENT_ACCOUNT: Final = 63
"""The frame kind that requests the account of a client's token (see ``AgentAccount``)."""
CONFIGURE: Final = 59
"""The frame kind that compares, applies or exports a configuration (see ``configuration``).

The body is a ``ConfigurationRequest``. The response is a ``PIECE`` frame with the result.
"""
READY: Final = 96
"""The frame kind that requests an instance's readiness. The kinds from 64 to 95 are for peers.

The body is a ``ReadyRequest``. The response is a ``PIECE`` frame with the ``ReadyStatus``.
"""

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
PACE: Final = 50
"""The frame kind with which a node acknowledges a ``LOAD`` or ``TRAFFIC`` frame.

The body is the number of milliseconds until the client should send its next report of that kind.
"""
WEIGHTS: Final = 51
WHICH: Final = 52
"""The frame kind with which a node requests a report of the client's next load-balancing pick."""
RULE: Final = 53
"""The frame kind with which a node sends a watched service's ``RoutingRule``, or nil for no rule.

The rule takes effect together with the watch's next snapshot, changes or bookmark.
"""
LANES: Final = 56
"""The frame kind with which a node sends the lanes of a watched service.

A watch starts without lanes. They take effect together with the watch's next event, like a rule.
"""
CONFIRM: Final = 57
"""The frame kind with which a node requests a ``SEEN`` frame, because a drain is waiting.

The body is a revision. The client returns it once it has applied the watch's earlier events.
"""
NODES: Final = 58
"""The frame kind with which a node replaces the addresses in ``Welcome.members``."""
RULES: Final = 60
"""The frame kind that carries routing rules by service name, in a watch of all services.

The rules belong to the services in the watch's next snapshot or changes. Such a service has no rule
if no frame names it. A nil rule was removed.
"""

RESPONSE_BYTES_MAX: Final = 64 << 20
"""The largest frame that a client accepts.

One frame must be able to hold all instances of a large service.
"""
RECORDS_PER_SNAPSHOT_MAX: Final = 1_000
"""The maximum number of records per snapshot frame.

Larger snapshots are split into several frames, so that each frame can be decoded quickly.
"""
CHECKS_PER_RESPONSE_MAX: Final = 1_000
"""The maximum number of health checks in one response. The limit keeps the response small."""
WATCHES_PER_CONNECTION_MAX: Final = 10_000
"""The maximum number of watches per connection.

The limit prevents a single client from exhausting the node's memory.
"""
PING_MS: Final = 1_000
"""The keep-alive interval. A client that expects a response pings after this much silence."""
PINGS_PER_LEASE: Final = 3
"""The number of ping intervals per lease. With three, one late ping does not end a session."""
DEADLINE_MS: Final = 5_000
"""How long either side waits for an expected frame before disconnecting.

The timeout spans several ping intervals, so a single late ping does not close the connection.
"""

Consistency = Literal["default", "linearizable"]
"""Whether a read may use local data, or must include every acknowledged write."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The first frame that a client sends.

    The node responds with ``Welcome``, or sends ``Fault`` and closes the connection.
    """

    version: int
    agent: str = ""
    """The name of the client program, shown by ``waypost status``."""
    client: str = ""
    """A random id that a client process uses on all of its connections.

    The client id and the id of a WRITE frame together identify a write, so that a retried write is
    applied only once.
    """
    token: str = ""
    """The token that authenticates the connection, or "" for an anonymous client."""
    traffic: bool = False
    """Whether the client understands ``Welcome.traffic_ms``."""

    __repr__ = repr_without("token")


class Welcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The node's response to ``Hello``."""

    version: int
    node: str
    cluster: str
    """The cluster id. Revision numbers from different clusters cannot be compared."""
    revision: Revision
    ping_ms: int
    """The idle time after which a client that expects a response sends a ping."""
    deadline_ms: int
    """How long either side waits for an expected frame before it closes the connection."""
    members: tuple[str, ...] = ()
    """The native addresses of the members and the usable learners. Empty for a single node."""
    leader: str = ""
    """The name of the last known leader, or "" if there is none."""
    token_left_ms: int = 0
    """The time until the connection's token expires, or 0 if it never expires."""
    sites: tuple[str, ...] = ()
    """The names of the local site and of all remote sites that this node watches.

    Empty if there are no remote sites.
    """
    stale_ms: int = 0
    """The age of the node's data if the node has no quorum, and otherwise 0."""
    public_host: str = ""
    """The host at which other machines reach the node, if the client connects over loopback."""
    traffic_ms: int = 0
    """The interval between traffic reports, or 0 if the node does not accept them."""
    namespace: str = ""
    """The default namespace of the connection's identity, or "" if it has none."""
    has_namespaces: bool = False
    """Whether any identity or trust rule has a default namespace."""
    site: str = DEFAULT_SITE
    """The name of the local site."""


class LoginToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``LOGIN`` frame."""

    token: str
    left_ms: int
    """The time until the token expires."""
    identity: str

    __repr__ = repr_without("token")


class AttachSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to open a session, or move it to this connection. The response is ``Attached``."""

    session: str
    ttl_ms: int
    """The session's TTL. The session expires if the client sends no frames for this long."""
    grace_ms: int
    """The grace period, which is how long the session survives after its connection is lost."""


class AgentReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that opens or renews the session of an agent. No client can make it large."""

    name: NodeName
    address: str
    """The host at which other machines reach the agent's machine."""
    is_first: bool = True
    """True until a report on this connection has succeeded."""
    has_unsent_failures: bool = False
    """True if an expired session must stay expired, because the catalog lacks a failed probe."""
    has_lost_checks: bool = False
    """True if the agent has long been unable to list its checks or to send their results."""
    key: bytes = b""
    """The secret that the agent stores, from which its id is derived."""
    run: str = ""
    """A random value that differs for each process of the agent."""
    accepted_by: str = ""
    """The id of the latest registry that has accepted a report from this process."""
    is_leaving: bool = False
    """True to remove the machine instead, which is forced if there is no ``run``."""
    failed_checks: list[bytes] | None = None
    """With ``has_lost_checks``, the ``check_hash`` of some failed checks, or None for all."""
    is_stopping: bool = False
    """True to record a clean stop instead, after which the session's expiry is not an error."""


class AgentResults(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A batch of results that differ from the states in the catalog."""

    sender: AgentReport
    results: list[ReportCheck]


class AgentAccount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the name of a token's identity. The response is "" for an unknown token."""

    name: NodeName
    token_hash: bytes
    jwt: str = ""
    """The JWT of a login, whose identity is requested instead."""

    __repr__ = repr_without("jwt")


class AgentEntries(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The instances and checks that the catalog lists on an agent's machine.

    The ids in ``instances`` and ``ttls_ms``, and the outputs in ``probed``, are ``abbreviated``.
    """

    instances: list[InstanceId]
    ttls_ms: dict[str, int]
    """The TTL of every check by id, which is 0 for the other kinds of check."""
    probed: dict[str, list[CheckState]]
    """The checks that the agent must run, by the account of their owner."""
    session: str = ""
    """The value of ``AgentState.session`` at the end of the listing."""


class AgentState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AgentReport``."""

    session: str
    """An id that changes if the registry may have lost the agent's registrations."""
    version: bytes
    """A value that changes whenever the machine's ``AgentEntries`` may have changed."""
    changes: bytes
    """The summary of the node's changes (see ``change_counters``)."""
    namespace: str = ""
    """The default namespace of the agent's identity."""


class AgentQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A DNS query that an agent has received."""

    name: NodeName
    query: bytes
    over_tcp: bool
    digest: bytes = b""
    """The digest of the agent's copy of the answer."""
    may_forward: bool = True
    """False if the node must not wait for an upstream server."""
    namespace: str = ""
    """The agent's namespace, or "" for that of its identity."""


class AgentReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AgentQuery``."""

    reply: bytes
    revision: Revision = 0
    digest: bytes = b""
    """The digest of the complete answer, or b"" if the reply is an error or was forwarded."""
    copy: bytes = b""
    """The complete answer, or b"" if the agent has it or no CNAME target could be resolved."""
    owner: str = ""
    """With ``copy`` or ``needs_upstream``, the identity that has registered the service, or ""."""
    needs_upstream: bool = False
    """True if there is no reply, because the query must be repeated with ``may_forward``."""


class AgentTunnel(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name, address and token of an agent that opens a connection for another API."""

    name: NodeName
    address: str
    token: str
    api: Literal["http", "xds"] = "http"
    namespace: str = ""
    """The agent's namespace, or "" for that of its identity."""
    default_hash: bytes = b""
    """The hash of the agent's default token, whose namespace ranks below the agent's."""

    __repr__ = repr_without("token")


class Outcomes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a WRITE or DETACH frame, with one outcome per command in request order.

    Each outcome is either the command's result or the reason why the command was rejected.
    """

    revision: Revision
    outcomes: list[Outcome]


class Holding(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reference to an instance that is registered under a session.

    In a SUPERSEDED frame, this struct identifies the instance that another session has taken over.
    """

    service: ServiceName
    id: InstanceId
    incarnation: int


class Attached(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to an ATTACH frame.

    The response has the same fields as ``Outcomes``, plus a list of the session's instances.
    """

    revision: Revision
    outcomes: list[Outcome]
    holds: list[Holding] | None = None
    """The instances that are registered under the session, or None if the node did not send them.

    The list is at least as recent as ``revision``.
    """
    can_verify: bool = True
    """False if the node would refuse a VERIFY request now, because it has started too many."""


class Resolve(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the instances of a service. The response is ``Resolved``."""

    service: ServiceName
    query: Query = PLAIN_QUERY
    consistency: Consistency = "default"
    max_stale_ms: int = -1
    """The maximum acceptable age of the data, or -1 for no limit.

    If the node's data is older, the request fails with a ``too-stale`` error.
    """
    min_revision: Revision = 0
    """The latest revision that the client has seen. The response must be at least this recent."""
    site_ages_ms: dict[str, int] | None = None
    """The age of the client's cached instances from each remote site."""


class Resolved(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Resolve``, including the revision and age of the data."""

    revision: Revision
    age_ms: int
    source: Source
    known: bool
    """False if the service has no registered instances, regardless of the query."""
    records: list[Record]


class Services(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to a ``LIST`` frame, with all services sorted by name."""

    revision: Revision
    age_ms: int
    source: Source
    services: list["ServiceSummary"]


class Checked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The health checks of a service's instances, and of the nodes that they run on."""

    revision: Revision
    checks: list[CheckState]
    """Up to 1,000 checks, least healthy first."""
    count: int
    """The total number of checks, including any that were omitted."""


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
    weights: bool = False
    """Whether the node should also send load balancing weights, in ``WEIGHTS`` frames."""
    consumer: str = ""
    """The name of the client program, if it sends requests to the watched service.

    If this is set, the node may send ``WHICH`` frames to sample the client's load balancing
    decisions.
    """
    partial: bool = False
    """Whether a watch on all services skips the services that the client may not access.

    If False, such a watch fails unless the client may access every service of its namespace.
    """
    holds_other_sites: bool = False
    """Whether the client has cached instances from remote sites.

    The node needs this flag when it resumes a watch, because the ``since`` revision covers only the
    instances of the local site.
    """
    site_ages_ms: dict[str, int] | None = None
    """The age of the client's cached instances from each remote site."""
    since_age_ms: int = 0
    """How long ago the client last knew that its copy was current, or 0 if that is unknown.

    The node uses this to detect a ``since`` revision from a part of the log that has been lost.
    """
    rule: bool = False
    """Whether the node should also send routing rules, in ``RULE`` or ``RULES`` frames."""


class Inspect(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for diagnostic data. The response is a ``PIECE`` frame that contains JSON."""

    what: Literal[
        "history",
        "at",
        "overview",
        "services",
        "keys",
        "overrides",
        "splits",
        "rollouts",
        "traffic",
        "whoami",
        "expected",
        "lanes",
        "service",
    ]
    service: ServiceName = ""
    id: InstanceId = ""
    time_ms: int = 0
    """A Unix time in milliseconds.

    For a ``history`` request, this is the start of the time range. For an ``at`` request, this is
    the time at which to look up the service's instances.
    """
    before: Revision = 0
    limit: int = 20
    site: str = ""
    """The site whose services are listed by a ``services`` request."""
    prefix: str = ""
    """The prefix of the keys that a ``keys`` request returns."""
    min_revision: Revision = 0
    """The latest revision that the client has seen, for a ``splits`` request."""
    namespace: str = ""
    """The only namespace for an ``overview`` or ``history`` of all services, or "" for all."""


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All watched instances at one revision. A snapshot replaces the client's cached state."""

    revision: Revision
    records: list[Record]
    more: bool = False
    """True if more frames follow. The snapshot is complete only after the last frame."""


class Changes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes up to and including ``revision``, in order."""

    revision: Revision
    changes: list[Change]


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to stop routing new calls to an instance.

    The node responds once all watching clients have acknowledged the drain, or when the deadline
    passes.
    """

    service: ServiceName
    id: InstanceId
    deadline_ms: int = 10_000
    incarnation: int = 0
    """The incarnation number that the instance must have, or 0 to skip this check."""
    is_stopping: bool = False
    """True to skip the wait if no other instance can take the calls, which fail until a restart."""


class Drained(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a drain.

    If ``unseen`` is 0 and ``unreached`` is empty, all watching clients have stopped routing new
    calls to the instance.
    """

    revision: Revision
    """The revision at which the instance began to drain."""
    watchers: int
    """The number of clients that watch the service."""
    unseen: int
    """The number of watching clients that did not acknowledge the drain before the deadline."""
    unreached: tuple[str, ...]
    """The names of the nodes that could not be asked. Their watchers, if any, are not counted."""
    is_last: bool = False
    """True if no watcher was asked, because the service's last usable instance is stopping."""


class Verify(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request for the node to test a connection to an instance's advertised address."""

    service: ServiceName
    id: InstanceId


class Verified(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``Verify``. If the address is unreachable, ``why`` suggests a fix."""

    reachable: bool
    why: str
    seen_as: str
    """The client's address as seen by the node."""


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
    """The number of services with at least one instance."""
    instances: int
    """The number of registered instances."""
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


ClusterOperation = Literal["status", "add", "remove", "replace", "transfer", "switch", "upgrade"]


class ClusterRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to inspect or change the cluster membership.

    The node responds with ``ClusterState`` after the change has completed.
    """

    operation: ClusterOperation
    name: str = ""
    """The node to add, remove or replace, or to transfer leadership to."""
    other: str = ""
    """The replacement node for a ``replace`` operation."""
    engine: str = ""
    """The engine to switch to."""
    settings: dict[str, str] = {}
    """The settings for the new engine."""


UNREACHABLE: Final = -2
"""The ``last_contact_ms`` of a member that reaches the responding node, but not the reverse."""


class MemberView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cluster node, as seen by the responding node."""

    name: str
    nid: int
    """The node id, which is generated randomly when the data directory is created."""
    address: str
    role: str
    """The node's role, which is ``leader``, ``follower`` or ``learner``.

    A node that is not responding has the role ``away``.
    """
    votes: bool
    held: int
    """The index of the last log entry that the node is known to have stored.

    Only the leader tracks this index for other nodes.
    """
    last_contact_ms: int
    """The number of milliseconds since this member last communicated with the responding node.

    The value is 0 if this member is the responding node, and -1 if the two nodes have never
    communicated. On the etcd engine, it is -2 if only the member can connect to the other node.
    """
    admitted_by: str = ""
    """The credential with which the node joined, either ``secret`` or ``invite``.

    The value is empty if the cluster does not authenticate its nodes.
    """


class ClusterState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``ClusterRequest``, with the members and their replication progress."""

    node: str
    """The name of the responding node."""
    cluster: str
    engine: str
    epoch: int
    released: bool
    leader: str
    """The name of the leader, or "" if no leader is known."""
    last: int
    """The index of the last log entry."""
    commit: int
    members: list[MemberView]
    unready_reason: str = ""
    """A sentence that explains why the responding node rejects writes, or "" if it accepts them."""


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
    "trust",
    "distrust",
]
"""The access control operations.

``open`` lowers the authentication mode by one level, from enforced to mixed or from mixed to open.
"""


class AccessRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to inspect or change access control.

    The node responds with the ``AccessState`` after the change.
    """

    operation: AccessOperation
    name: str = ""
    """The identity name. For ``list``, an empty name selects all identities."""
    grants: Grants = Grants()
    sha256: bytes = b""
    """The hash of a new token. The token itself never leaves the client that generated it."""
    ms: int = 0
    """A token lifetime in milliseconds.

    For the ``allow`` operation, this is the lifetime of the new token, and 0 means no expiry. For
    the ``rotate`` operation, this is how long the older tokens remain valid.
    """
    replaces: bool = False
    """Whether the ``allow`` or ``trust`` operation may overwrite an identity or a rule."""
    anyway: bool = False
    """Whether to proceed with ``secure`` or ``enforce`` even if some clients would lose access."""
    secret: str = ""
    """The new secret for ``rotate-secret``. If empty, the node generates one."""
    without: tuple[str, ...] = ()
    """The nodes that must not receive the new secret during a ``rotate-secret`` operation."""
    learners: tuple[str, ...] = ()
    """The learners (non-voting nodes) that receive the new secret during ``rotate-secret``.

    Learners must be listed explicitly, because an attacker with the old secret could have joined as
    a learner.
    """
    sends_secret: bool = True
    """Whether the ``secure`` operation may send the cluster secret in plaintext to nodes that do
    not have it yet.
    """
    rule: TrustRule | None = None
    """The rule that the ``trust`` operation adds."""

    __repr__ = repr_without("secret")


class IdentityView(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A summary of an identity that omits its credentials."""

    name: str
    grants: Grants
    tokens: int
    ends_in_ms: int
    """The time until the identity's last token expires, 0 without a token, or -1 for never."""
    instances: int
    """The number of instances that the identity owns."""
    is_expired: bool = False
    """Whether the identity lacks a token because its last one has recently expired."""


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The counts of everything that ended because a trust rule was changed or removed."""

    identities: int = 0
    tokens: int = 0
    instances: int = 0
    lock_sessions: int = 0


class AccessState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The response to ``AccessRequest``, with the identities and their grants."""

    is_enforced: bool
    identities: list[IdentityView]
    outcome: int = 0
    """The result of the operation.

    The ``allow`` operation returns 1 if the identity was created or changed. The ``revoke``
    operation returns the number of removed instances.
    """
    fingerprint: str = ""
    """The registry fingerprint for connection strings, or "" if the cluster has no secret."""
    mode: AuthMode = "open"
    sent_to: list[str] = []
    """The nodes that received the cluster secret as a result of this request."""
    addresses: tuple[str, ...] = ()
    """The addresses at which other machines can reach the nodes."""
    rules: list[TrustRule] = []
    """The trust rules, oldest first."""
    keys_failure: str = ""
    """For ``trust``, the reason why the node cannot load the issuer's keys, or "" if it can."""
    ended: Ended = Ended()


class Fault(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error response, with an error code from ``waypost.errors`` and a message."""

    code: str
    message: str
    field: str = ""
    retry_after: float = 0.0


def resolved_head(revision: Revision, age_ms: int, source: Source) -> bytes:
    """Encode the array header and the first three fields of a ``Resolved`` message."""
    return b"\x95" + encode(revision) + encode(age_ms) + encode(source)


encode = msgspec.msgpack.Encoder().encode
decode_hello = msgspec.msgpack.Decoder(Hello).decode
decode_welcome = msgspec.msgpack.Decoder(Welcome).decode
decode_login_token = msgspec.msgpack.Decoder(LoginToken).decode
decode_write = msgspec.msgpack.Decoder(list[ClientCommand]).decode
decode_attach = msgspec.msgpack.Decoder(AttachSession).decode
decode_text = msgspec.msgpack.Decoder(str).decode
decode_nodes = msgspec.msgpack.Decoder(tuple[str, ...]).decode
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
decode_rule = msgspec.msgpack.Decoder(RoutingRule | None).decode
decode_lanes = msgspec.msgpack.Decoder(tuple[str, ...]).decode
decode_rules = msgspec.msgpack.Decoder(dict[ServiceName, RoutingRule | None]).decode
decode_ready = msgspec.msgpack.Decoder(ReadyRequest).decode
decode_ready_status = msgspec.msgpack.Decoder(ReadyStatus).decode
decode_rollout = msgspec.msgpack.Decoder(RolloutRequest).decode
decode_rollout_status = msgspec.msgpack.Decoder(RolloutStatus).decode
decode_configuration_request = msgspec.msgpack.Decoder(ConfigurationRequest).decode
decode_configuration_result = msgspec.msgpack.Decoder(ConfigurationResult).decode
decode_inspect = msgspec.msgpack.Decoder(Inspect).decode
decode_agent_report = msgspec.msgpack.Decoder(AgentReport).decode
decode_agent_results = msgspec.msgpack.Decoder(AgentResults).decode
decode_agent_account = msgspec.msgpack.Decoder(AgentAccount).decode
decode_agent_entries = msgspec.msgpack.Decoder(AgentEntries).decode
decode_agent_state = msgspec.msgpack.Decoder(AgentState).decode
decode_agent_reply = msgspec.msgpack.Decoder(AgentReply).decode
decode_agent_query = msgspec.msgpack.Decoder(AgentQuery).decode
decode_agent_tunnel = msgspec.msgpack.Decoder(AgentTunnel).decode
