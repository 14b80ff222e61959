"""Response types for the diagnostic requests of the command line and the console."""

from typing import Final, Literal

import msgspec

from waypost._base.protocol.access.mutual_tls import Protection
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.json_views import InstanceView
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.wire import NodeStatus
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.reports.traffic import Level, TrafficSource
from waypost._base.protocol.routing.rollouts import VersionShare
from waypost._base.protocol.routing.rules import RoutingRule, Split, SplitEvent
from waypost.model import ChangeKind, Health, InstanceId, Record, Revision

# The maximum number of changes in one history response. The limit keeps responses small.
LIMIT_MAX: Final = 1_000

InstanceEvent = Literal[Health, "suspect", "removed", "lost"]


class Difference(msgspec.Struct, frozen=True, gc=False):
    """A field of an instance that a change has given another value."""

    field: str
    """The name of the field, such as ``version``, ``meta.color`` or ``ports.admin``.

    The value of ``health`` is ``suspect`` while the registry has no contact with the instance.
    """
    old: str
    """The earlier value as text, or "" if there was none."""
    new: str
    """The new value as text, or "" if there is none."""


class PastChange(msgspec.Struct, frozen=True):
    """A change to an instance, as recorded in the history."""

    revision: Revision
    """The revision of the change."""
    time_ms: int
    """The time of the change, as Unix time in milliseconds."""
    kind: ChangeKind
    """Whether the instance was added (``up``), changed or removed (``down``)."""
    protocol: str
    """The protocol over which the change was made.

    Empty for internal changes, such as a lease expiry.
    """
    by: str
    """The name of the identity that made the change.

    This field and ``address`` are filled in only for clients with the ``operate`` permission for
    the service.
    """
    address: str
    """The address of the client that made the change."""
    instance: InstanceView
    """The state of the instance after the change. ``instance.why`` is the reason for the change."""
    event: InstanceEvent
    """The instance's health after the change, or one of the following.

    ``suspect``: the registry has lost contact with the instance. ``removed``: the instance has
    stopped as planned, or an operator has removed it. ``lost``: the instance has failed.
    """
    differences: list[Difference] | None = None
    """What a change of the kind ``changed`` has changed.

    It is null for the other kinds, and if the history no longer has the instance's earlier state.
    """


class PastSplit(msgspec.Struct, frozen=True):
    """A change to a service's split. The first five fields are those of ``PastChange``."""

    revision: Revision
    """The revision of the change."""
    time_ms: int
    """The time of the change, as Unix time in milliseconds."""
    protocol: str
    """Empty if the registry itself advanced or rolled back a rollout."""
    by: str
    """The name of the identity that made the change."""
    address: str
    """The address of the client that made the change."""
    split: Split
    """The split after the change. It has no shares if it was removed.

    Its rollout never has the plan's URLs. The names of the rollout's witnesses, whose traffic
    reports judge it, are included only for the clients that may see ``by``.
    """
    event: SplitEvent
    """The state of the rollout, or one of the following.

    ``split``: the split or the rejected versions have changed without a rollout. ``waiting``: a
    rollout has started, but its version has not registered.
    """
    why: str
    """A description of the rollout's step and state, or "" if an operator set the shares."""


class PastCallSettings(msgspec.Struct, frozen=True):
    """A change to a service's call settings."""

    revision: Revision
    """The revision of the change."""
    time_ms: int
    """The time of the change, as Unix time in milliseconds."""
    protocol: str
    """The protocol over which the change was made."""
    by: str
    """The name of the identity that made the change."""
    address: str
    """The address of the client that made the change."""
    service: str
    """The name of the service."""
    calls: CallSettings
    """The settings after the change. They are empty if they were removed."""


PastEvent = PastChange | PastSplit | PastCallSettings


class PastChanges(msgspec.Struct, frozen=True):
    """One page of changes, ordered from newest to oldest."""

    changes: list[PastChange]
    """The changes to instances."""
    before: Revision = 0
    """The cursor for requesting the next page of older changes, or 0 on the last page."""
    is_complete: bool = True
    """False if part of the requested time range has already been dropped from the history."""
    splits: list[PastSplit] = []
    """The changes to splits in the same range of revisions as ``changes``."""
    call_settings: list[PastCallSettings] = []
    """The changes to call settings in the same range of revisions."""


class PastService(msgspec.Struct, frozen=True):
    """The instances that a service had at a point in the past."""

    records: list[Record]
    # The instances whose history no longer reaches back to the requested time. For each of them,
    # `records` contains the oldest state that is still in the history.
    uncertain: list[InstanceId]
    # The service's rule at that time, or None if it had none or the history no longer shows it.
    rule: RoutingRule | None = None


class TrafficFigures(msgspec.Struct, frozen=True, gc=False):
    """The attempts of about the last 30 seconds, and the calls that found no instance.

    An attempt that both a consumer and a provider report counts once.
    """

    rate: float
    """The number of attempts per second."""
    error_rate: float | None
    """The share of the attempts that failed, from 0 to 1, or None if it is not known.

    TCP connections hide their calls, so they have a rate only if some connections have failed.
    """
    p50_ms: float | None
    """The median latency of the attempts that did not fail, or None if no source has timed any."""
    p99_ms: float | None
    requests: int
    errors: int
    overdue: int
    """The attempts that had no response after 5 seconds. The other figures omit open attempts."""
    statuses: dict[str, int]
    """The errors and then the client errors by status, each with the most frequent first.

    A status is an HTTP status, a gRPC code, or one of ``no_instance``, ``connect``, ``reset``,
    ``timeout``, ``canceled``, ``exception`` and ``unknown``.
    """
    sources: list[TrafficSource]
    """The kinds of programs that have reported. Calls that none of them sees are missing."""
    unaccounted: float | None
    """The share of the providers' requests that no consumer accounts for, from 0 to 1.

    The value is None if no provider reports, so that an unknown number of calls may be missing.
    """
    error_level: Level
    """``normal``, ``impaired`` or ``failing``, by the number and the share of the errors."""
    hang_level: Level | None
    """The level of the overdue attempts, or None if there are none or the p99 exceeds 5 s."""

    @property
    def main_error(self) -> str:
        """The most frequent status of the errors, or "" if there are none."""
        return next(iter(self.statuses), "") if self.errors else ""


class TrafficSummary(TrafficFigures, frozen=True, gc=False):
    """The current traffic of a service."""

    sparkline: list[float | None]
    """The rate in steps of 10 seconds during the last 5 minutes, with None for no reports."""
    is_partial: bool
    """Whether the node or a source has dropped some data to stay within its limits."""


class TrafficSeries(msgspec.Struct, frozen=True, gc=False):
    """The traffic over time. A value is None if there were no reports for its time."""

    rate: list[float | None]
    error_rate: list[float | None]
    p50_ms: list[float | None]
    p99_ms: list[float | None]


class TrafficList(msgspec.Struct, frozen=True):
    """The current traffic of the services that have reports."""

    is_partial: bool
    """Whether the node has dropped services to stay within its memory limits."""
    services: dict[str, TrafficSummary]


class VersionTraffic(msgspec.Struct, frozen=True):
    """The traffic of one version of a service."""

    version: str
    current: TrafficFigures | None
    """The current traffic, or None if the version only had traffic earlier."""
    series: TrafficSeries


class InstanceTraffic(msgspec.Struct, frozen=True):
    """The current traffic of one instance."""

    id: InstanceId
    version: str
    current: TrafficFigures


Witness = Literal["provider", "callers"]


class LastCall(msgspec.Struct, frozen=True, gc=False):
    """The last call to one instance, and whether the instance is known to get no calls now."""

    id: InstanceId
    time_ms: int | None
    """The Unix time at which the call was reported, which is up to 5 seconds after it ended.

    The value is None if no call has been reported since the node started.
    """
    idle_by: Witness | None
    """Who shows that the instance gets no calls, or None if it gets some or nobody can tell.

    Its ``provider`` sees all calls. The ``callers`` that report see only their own.
    """


class ConsumerTraffic(msgspec.Struct, frozen=True):
    """The current traffic from one consumer."""

    consumer: str
    current: TrafficFigures


class FailingRoute(msgspec.Struct, frozen=True, kw_only=True):
    """The failed attempts of one route on one version, until 15 minutes pass without any."""

    service: str
    route: str
    """A gRPC method, or an HTTP method and a path with ``*`` for each id. It is untrusted text.

    The entry with "" counts the failures of all other routes, and those without a known route.
    """
    version: str
    failures: int
    statuses: dict[str, int]
    """The failures by status, the most frequent first."""
    instances: list[InstanceId]
    """Up to three instances on which the route has failed."""
    has_more_instances: bool
    first_ms: int
    """The Unix time at which the first of these failures was reported."""
    last_ms: int
    is_remainder: bool = False
    """Whether the entry sums up routes for which the list has no room. ``route`` matches them."""
    is_gone: bool = False
    """Whether the version has no instance. It is listed only to explain why it was rejected."""
    more: int = 0
    """The number of the service's entries that a list for several services omits."""


class ServiceTraffic(msgspec.Struct, frozen=True):
    """The current traffic of a service, and its traffic during the last hour."""

    is_partial: bool
    """Whether the node or a source has dropped some data to stay within its limits."""
    current: TrafficSummary | None
    """The current traffic, or None if the service is not measured."""
    since_ms: int
    """The Unix time at which the node started. It knows nothing about earlier traffic."""
    start_ms: int
    """The Unix time at which the first step of every series begins."""
    step_ms: int
    series: TrafficSeries
    """The traffic of all versions together."""
    versions: list[VersionTraffic]
    instances: list[InstanceTraffic]
    consumers: list[ConsumerTraffic] | None
    """The traffic by consumer, or None if the client may not see the service's consumers."""
    providers: TrafficFigures | None = None
    """The current traffic exactly as the providers report it, or None if they report none."""
    routes: list[FailingRoute] | None = None
    """The routes that fail most, or None if the client may not see them."""
    last_calls: list[LastCall] = []
    """The registered instances that have had a reported call, or are known to get none."""


class VersionCalls(msgspec.Struct, frozen=True):
    """The attempts on one version's instances in the reports that arrived at about one time."""

    version: str
    age_s: int  # The whole seconds since the first of the counted reports.
    calls: int
    failed: int  # The attempts that got a server error or no response.


class RecentCalls(msgspec.Struct, frozen=True):
    """The latest attempts on a service's registered instances.

    Unlike ``TrafficFigures``, which are complete but up to 17 s late, they include every report
    that has arrived.
    """

    # Whether reports keep arriving. TCP connections do not count, as they hide their calls.
    is_called: bool

    versions: list[VersionCalls]


ServiceState = Literal["healthy", "registered", "degraded", "down", "absent"]
MissingCause = Literal["declared", "crashed", "called"]
Cause = Literal[MissingCause, "unreachable", "rejecting", "failing", "instance", "impaired"]


class ServiceHealth(msgspec.Struct, frozen=True, gc=False):
    """The state and the instance counts of a service. All counts may be zero."""

    service: str
    instances: int
    pickable: int
    by_health: dict[str, int]
    """The number of instances in each health state, with ``suspect`` as an additional state."""
    traffic: TrafficSummary | None = None
    """The current traffic, or None if the service is not measured."""
    state: ServiceState = "registered"
    """``down`` without a usable instance, and ``degraded`` with a faulty one or too few.

    A service is also ``degraded`` if its calls fail. Otherwise, it is ``healthy`` if a check or a
    reported response shows that it works, and else ``registered``. It is ``absent`` if it has no
    instances and needs none.
    """
    why: str = ""
    """A sentence that explains the state, or "" if the service is healthy."""
    cause: Cause | None = None
    """Why a service without instances is down, or why usable ones serve calls badly, or None.

    With ``instance``, only some instances fail their calls. With ``impaired``, some are much
    slower, or a part of the calls fails.
    """
    min_instances: int | None = None
    """The declared minimum of usable instances, or None if the service is not declared."""
    versions: dict[str, int] = {}
    """The number of instances of each of the five most common versions."""
    unmeasured: tuple[str, ...] = ()
    """Those of the versions that a rollout has accepted without measuring them."""
    faulty: tuple[InstanceId, ...] = ()
    """The ids of the instances that ``why`` names. A crashed one is no longer registered."""
    rejected: int = 0
    """The number of usable instances of rejected versions. They do not count toward the minimum."""
    zero_weight: int = 0
    """The number of instances that get no calls because their weight is 0."""
    is_paused: bool = False
    """Whether the service is deployed with ``replicas = 0``."""

    @property
    def is_below_minimum(self) -> bool:
        return self.pickable - self.rejected < (self.min_instances or 0)


class ServiceDetails(msgspec.Struct, frozen=True):
    """The state of one service, with its declaration and its problems."""

    health: ServiceHealth
    declared: DeclaredService | None
    """The declaration without the URLs of its rollout plan, or None if there is none."""
    crashed_id: InstanceId
    """The last instance if it has crashed, or "". Deregistering it dismisses the crash."""
    called_by: str
    """An identity that calls the service although it has no instances, or "" if none is shown."""
    problems: list[NodeProblem]
    may_inspect: bool
    """Whether the client may see who calls the service, and who has changed it."""
    versions: list[VersionShare]
    """The running versions, each with its share of the calls."""
    mtls: Protection | None = None
    """The state of mutual TLS, or None if the service does not use it."""


class Failure(msgspec.Struct, frozen=True, gc=False):
    """The reason why an instance is unhealthy."""

    id: InstanceId
    """The id of the instance."""
    why: str
    """The reason for the instance's health."""
    output: str
    """The start of the worst check's output, or "" if no check fails or its output is hidden."""


class MemberHealth(msgspec.Struct, frozen=True):
    """The health of one cluster node."""

    name: str
    role: str
    """The node's role, such as ``leader``, ``follower``, ``candidate`` or ``learner``.

    With the etcd engine, the role can also be ``member``. A node that is not responding has the
    role ``away``.
    """
    votes: bool
    round: int = 0
    lag: int | None = None
    """The number of committed entries that the node has not stored yet, or None if unknown."""
    unready_reason: str = ""


class Overview(msgspec.Struct, frozen=True):
    """A summary of the current health of the registry and its services.

    The request can filter the services, for example by name or namespace. Those that pass are the
    matching services. The request's offset and limit select the ones that are listed.
    """

    status: NodeStatus
    members: list[MemberHealth]
    """The cluster's nodes. This list is filled in only for admins."""
    quorum: int
    """The number of nodes required for a quorum, or 0 if the registry stores its log in etcd."""
    down: int
    """The number of matching services that have no instance available to receive traffic."""
    degraded: int
    matching: int
    services: list[ServiceHealth]
    """The listed services, least healthy first."""
    failures: dict[str, Failure] = {}
    """The least healthy instance of each listed service that has an unhealthy one."""
    splits: dict[str, Split] = {}
    """The split and the latest rollout of each listed service that has either."""
    with_bad_calls: int | None = None
    """The number of matching services whose attempts are impaired, failing or all rejected.

    The value is None if no matching service has reports.
    """
    without_reports: int = 0
    """The number of matching services about whose calls nothing is known."""
    namespaces: list[str] = []
    """The first 1,000 namespaces with a service, worker, job or key, whether it matches or not.

    The list includes ``/`` if one of them has no namespace. It is empty if the limit is 0.
    """
    routes: list[FailingRoute] = []
    """The routes that fail most now, among the namespace's services that the client may operate."""


class NotifyTest(msgspec.Struct, frozen=True):
    """The result of one node's test notification."""

    node: str
    result: Literal["delivered", "failed", "off", "unknown"]
    """``off`` without ``--notify-url-file``, or ``unknown`` if the node could not be asked."""
    why: str = ""


class BackupSchedule(msgspec.Struct, frozen=True):
    """The state of a node's scheduled backups."""

    every_s: float
    age_s: float | None
    """The age of the latest verified backup, or None if there is none yet."""
