"""The route table of the REST API.

The router, ``/openapi.json`` and ``docs/reference/http.md`` are built from this table, so they
cannot disagree.
"""

from typing import Final

from waypost._base.protocol.durations import DURATION_CHARS_MAX, DURATION_PATTERN
from waypost._base.protocol.native.diagnostics import (
    Overview,
    PastChanges,
    ServiceTraffic,
    TrafficList,
)
from waypost._base.protocol.native.placements import ApplicationList
from waypost._base.protocol.native.programs import ProgramList
from waypost._base.protocol.native.search import SearchResults
from waypost._base.protocol.native.wire import NodeStatus
from waypost._base.protocol.overrides import OverrideList
from waypost._base.protocol.reports.attempts import AttemptReport, ReportReceipt
from waypost._base.protocol.routing.fallbacks import Fallback
from waypost._base.protocol.routing.readiness import READY_PREFIX, ReadyStatus
from waypost._base.protocol.routing.rollouts import RolloutList, RolloutStatus
from waypost._base.protocol.routing.rules import Split, SplitList
from waypost._server.api.rest import console_handlers, handlers, keys, login, traefik, traffic
from waypost._server.api.rest.bodies import (
    Alive,
    Batch,
    BatchReport,
    Done,
    DrainOrder,
    DrainReport,
    HealthReport,
    OperatorDrain,
    Ready,
    Registered,
    Registration,
    Renewed,
    ServiceResponse,
    ServicesResponse,
)
from waypost._server.api.rest.call import Handler
from waypost._server.api.rest.check_bodies import CheckBody, CheckReport, ChecksResponse, CheckView
from waypost._server.api.rest.field_types import SERVICE_SCHEMA
from waypost._server.api.rest.metrics import CONTENT_TYPE
from waypost._server.api.rest.openapi import Access, Operation, Parameter
from waypost._server.api.rest.streams import SNAPSHOT_TYPE
from waypost._server.catalog.instances.registrations import INCARNATION_MAX
from waypost._server.features.diagnostics.dependencies import Graph, SampledCalls
from waypost._server.features.diagnostics.history import Releases
from waypost._server.features.diagnostics.operations import ClusterReport, ConsensusReport
from waypost._server.features.diagnostics.service_list import ORDERS
from waypost.model._names import NAMESPACE_PATTERN

SERVICES_PATH: Final = "/api/v1/services"
_INSTANCE: Final = f"{SERVICES_PATH}/{{service}}/instances/{{id}}"
_SPLIT: Final = "/api/v1/splits/{service}"
_CHECK: Final = f"{_INSTANCE}/checks/{{check}}"
_ROLLOUT: Final = "/api/v1/rollouts/{service}"
_WHOLE_NUMBER: Final = {"type": "integer", "minimum": 0, "maximum": 10**18 - 1}
_INCARNATION: Final = Parameter(
    "incarnation",
    "Only apply the request to this incarnation of the instance.",
    {"type": "integer", "minimum": 0, "maximum": INCARNATION_MAX},
)

_CONDITIONS: Final = (
    Parameter("tag", "Only include instances with this tag.", is_repeatable=True),
    Parameter("zone", "Only include instances in this zone."),
    Parameter("version", "Only include instances with this version."),
    Parameter("meta.*", "Only include instances whose metadata has this value for the key."),
)
_HEALTH: Final = Parameter(
    "health",
    "Only include instances in this health state.",
    {"type": "string", "enum": list(handlers.HEALTH_FILTERS)},
)
_SITE: Final = Parameter("site", "Only include results from this site, which may be a remote site.")
_LIMIT: Final = Parameter("limit", "The approximate maximum number of results.", _WHOLE_NUMBER)
_KEY_NAMESPACE: Final = Parameter(
    "namespace",
    "The namespace of the keys, or `/` for none. The default is that of the token.",
    {"type": "string", "pattern": NAMESPACE_PATTERN},
)
_SERVICE_OR_EMPTY: Final = {"anyOf": [SERVICE_SCHEMA, {"const": ""}]}
_NAMESPACE_OR_ALL: Final = {"anyOf": [_KEY_NAMESPACE.schema, {"const": "*"}]}
_IN_NAMESPACE: Final = Parameter(
    "namespace", "Only include the services of this namespace, or with `/` those that have none."
)
_OFFSET: Final = Parameter("offset", "The number of results to skip.", _WHOLE_NUMBER)
_CHECK_DETAILS: Final = (
    "Without `register` or `operate`, the fields that may contain passwords are empty. "
    "A viewer sees the target and the output, with `***` for the URL's password and query."
)
_TIME_FORMAT: Final = (
    "An ISO 8601 time (UTC by default), or a duration such as 2h for two hours ago."
)


def _read(
    path: str,
    handler: Handler,
    summary: str,
    access: Access,
    response: object,
    *parameters: Parameter,
    description: str = "",
) -> Operation:
    """Describe a GET operation. ``response`` is a struct type or a content type."""
    return Operation(
        method="GET",
        path=path,
        handler=handler,
        summary=summary,
        access=access,
        description=description,
        parameters=parameters,
        responses={200: response},
    )


_CONSOLE_OPERATIONS: Final = (
    _read(
        "/", console_handlers.page, "Get the web console", Access.PUBLIC, "text/html; charset=utf-8"
    ),
    _read(
        "/console/{file}",
        console_handlers.console_file,
        "Get a static file of the web console",
        Access.PUBLIC,
        "text/*",
    ),
    _read(
        "/api/v1/session",
        login.get_session,
        "Get the client's identity",
        Access.PUBLIC,
        login.SessionView,
    ),
    Operation(
        method="POST",
        path="/api/v1/session",
        handler=login.log_in,
        summary="Exchange a token for the console's session cookie",
        access=Access.TOKEN,
        description="Send a random value in `X-Waypost-Console`. The cookie needs the same value.",
        body=login.LoginBody,
        responses={200: login.SessionView},
    ),
    Operation(
        method="DELETE",
        path="/api/v1/session",
        handler=login.log_out,
        summary="End the console's session on every node",
        access=Access.TOKEN,
        responses={200: Done},
    ),
    _read(
        "/api/v1/overview",
        console_handlers.overview,
        "Get the cluster members and the least healthy services",
        Access.FILTERED,
        Overview,
        Parameter("name", "Only include services whose name contains this text."),
        _IN_NAMESPACE,
        Parameter(
            "order",
            "The order of the services.",
            {"type": "string", "enum": list(ORDERS), "default": "health"},
        ),
        _LIMIT,
        _OFFSET,
        _HEALTH,
        *_CONDITIONS,
        description="The name, tags, zone and metadata match in any case.",
    ),
    _read(
        "/api/v1/search",
        console_handlers.find,
        "Search the services, instances and keys",
        Access.FILTERED,
        SearchResults,
        Parameter("text", "The text to find, in any case. An empty text matches everything."),
        Parameter(
            "namespace",
            "Only search this namespace, or with `/` the names without one. `*` searches all.",
            _NAMESPACE_OR_ALL,
        ),
        Parameter(
            "limit",
            "The number of matches of each kind to return: 50 by default, and at most 1,000.",
            _WHOLE_NUMBER,
        ),
        Parameter("offset", "The number of matches of each kind to skip.", _WHOLE_NUMBER),
        description="The search covers the names of services and keys, and the ids, addresses "
        "(`HOST:PORT`) and tags of this site's instances. It never reads the values of keys.",
    ),
    _read(
        "/api/v1/programs",
        console_handlers.programs,
        "List the declared workers and jobs, those with a problem first",
        Access.FILTERED,
        ProgramList,
        Parameter(
            "name",
            "Only include this worker or job, with all of its recorded runs.",
            _SERVICE_OR_EMPTY,
        ),
        _IN_NAMESPACE,
    ),
    _read(
        "/api/v1/applications",
        console_handlers.applications,
        "List what each deployed application should run on each machine, and what it runs",
        Access.VIEWER,
        ApplicationList,
        Parameter(
            "namespace",
            "Only include applications with a program in this namespace, or with `/` in none.",
        ),
    ),
    _read(
        "/api/v1/history",
        console_handlers.history,
        "List the changes to instances and splits, newest first",
        Access.FILTERED,
        PastChanges,
        Parameter("service", "Only include changes to this service."),
        Parameter("id", "Only include changes to this instance."),
        Parameter("in_service", "Only include services whose name contains this, in any case."),
        Parameter("in_id", "Only include instances whose id contains this, in any case."),
        _IN_NAMESPACE,
        Parameter("since", _TIME_FORMAT),
        Parameter("before", "Only include changes before this revision.", _WHOLE_NUMBER),
        _LIMIT,
        description="To get the next page, pass the `before` value from the response.",
    ),
    _read(
        "/api/v1/past/{service}",
        console_handlers.service_at,
        "Get the instances of a service at a past time",
        Access.RESOLVE,
        console_handlers.PastInstances,
        Parameter("at", _TIME_FORMAT),
        _HEALTH,
        *_CONDITIONS,
    ),
    _read(
        "/api/v1/releases/{service}",
        console_handlers.releases,
        "Get the deployments and splits of a service during the last hour",
        Access.RESOLVE,
        Releases,
    ),
    _read(
        "/api/v1/cluster",
        console_handlers.cluster,
        "Get the disks, backups and problems of every node, and the agents",
        Access.VIEW_CLUSTER,
        ClusterReport,
        _LIMIT,
        _OFFSET,
    ),
    _read(
        "/api/v1/consensus",
        console_handlers.consensus,
        "Get recent elections and writes",
        Access.VIEW_CLUSTER,
        ConsensusReport,
    ),
    _read(
        "/api/v1/graph",
        console_handlers.graph,
        "Get the service dependency graph",
        Access.FILTERED,
        Graph,
        _IN_NAMESPACE,
    ),
    _read(
        "/api/v1/traffic",
        console_handlers.traffic,
        "Get the current traffic of services",
        Access.FILTERED,
        TrafficList,
        _IN_NAMESPACE,
    ),
    _read(
        "/api/v1/traffic/{service}",
        console_handlers.service_traffic,
        "Get the traffic of a service during the last hour",
        Access.RESOLVE,
        ServiceTraffic,
    ),
    _read(
        "/api/v1/calls/{service}",
        console_handlers.calls,
        "Get samples of consumers' load balancing decisions",
        Access.INSPECT,
        SampledCalls,
        description=(
            "The first request starts the sampling, so results appear from the second request on."
        ),
    ),
    _read(
        "/api/v1/identities",
        console_handlers.identities,
        "List identities and their grants",
        Access.VIEWER,
        console_handlers.IdentitiesResponse,
    ),
    _read(
        "/api/v1/audit",
        console_handlers.audit,
        "Get the latest audit log entries",
        Access.VIEWER,
        console_handlers.AuditResponse,
        _LIMIT,
        Parameter(
            "offset",
            "The number of entries to skip.",
            {**_WHOLE_NUMBER, "maximum": console_handlers.AUDIT_OFFSET_MAX},
        ),
    ),
    _read(
        "/api/v1/keys",
        keys.list_keys,
        "List keys",
        Access.FILTERED,
        keys.KeysResponse,
        Parameter("prefix", "Only include keys with this prefix."),
        Parameter(
            "after",
            "Only include keys that sort after this key. For all namespaces, write it as "
            "`NAMESPACE/KEY`, or as `/KEY` if it has no namespace.",
        ),
        Parameter("key", "Return only this key of one namespace, with its whole value."),
        Parameter(
            "namespace",
            "The namespace of the keys, `/` for none or `*` for all. The default is that of the "
            "token.",
            _NAMESPACE_OR_ALL,
        ),
        _LIMIT,
    ),
    Operation(
        method="POST",
        path="/api/v1/keys",
        handler=keys.change_key,
        summary="Set or delete a key if its revision matches",
        access=Access.KEYS,
        parameters=(_KEY_NAMESPACE,),
        body=keys.KeyBody,
        responses={200: Done},
    ),
)
_OVERRIDE_OPERATIONS: Final = (
    Operation(
        method="POST",
        path=f"{_INSTANCE}/weight",
        handler=traffic.set_weight,
        summary="Set the weight of an instance",
        access=Access.CHANGE,
        body=traffic.WeightBody,
        responses={200: Done},
    ),
    _read(
        "/api/v1/overrides",
        traffic.list_overrides,
        "List the values that operators have set for instances",
        Access.FILTERED,
        OverrideList,
        Parameter(
            "service",
            "Only include the instances of this service. If empty, include all services.",
            _SERVICE_OR_EMPTY,
        ),
    ),
    Operation(
        method="PUT",
        path=f"{_INSTANCE}/override",
        handler=traffic.put_override,
        summary="Replace an operator's weight and metadata for an instance",
        access=Access.CHANGE,
        description=(
            "Omitted fields return to the provider's values. Setting `meta` needs the "
            "grant `register`."
        ),
        body=traffic.OverrideBody,
        responses={200: Done},
    ),
    Operation(
        method="DELETE",
        path=f"{_INSTANCE}/override",
        handler=traffic.drop_override,
        summary="Remove an operator's values for an instance",
        access=Access.CHANGE,
        responses={200: Done},
    ),
)
_ROLLOUT_OPERATIONS: Final = (
    _read(
        "/api/v1/rollouts",
        traffic.list_rollouts,
        "List the latest rollout of each service",
        Access.FILTERED,
        RolloutList,
    ),
    _read(
        _ROLLOUT,
        traffic.get_rollout,
        "Get the latest rollout of a service",
        Access.RESOLVE,
        RolloutStatus,
    ),
    Operation(
        method="PUT",
        path=_ROLLOUT,
        handler=traffic.start_rollout,
        summary="Start a rollout",
        access=Access.OPERATE,
        body=traffic.RolloutBody,
        responses={200: RolloutStatus},
    ),
    Operation(
        method="POST",
        path=_ROLLOUT,
        handler=traffic.control_rollout,
        summary="Pause, resume, abort or promote a rollout",
        access=Access.OPERATE,
        body=traffic.ActionBody,
        responses={200: RolloutStatus},
    ),
    _read(
        READY_PREFIX + "{service}",
        traffic.get_readiness,
        "Check that an instance is healthy and its version is accepted",
        Access.RESOLVE,
        ReadyStatus,
        Parameter("version", "Only consider instances with this version."),
        Parameter("instance", "Only consider instances with this id, host or `host:port`."),
        description=(
            "Pass one or both parameters. Until the instance is ready, the status is 503 "
            "with the reason. Agents also serve this path, without a cache."
        ),
    ),
)
_SERVICE_OPERATIONS: Final = (
    _read(
        SERVICES_PATH,
        handlers.list_services,
        "List all services",
        Access.FILTERED,
        ServicesResponse,
        _SITE,
    ),
    Operation(
        method="GET",
        path=f"{SERVICES_PATH}/{{service}}",
        handler=handlers.resolve,
        summary="Resolve a service to its instances",
        access=Access.RESOLVE,
        description=(
            "By default, the response contains the `passing` and `warning` instances "
            "that are not suspect, or the suspect ones if there are no others. Under a "
            "split, this applies to each version with a share. A "
            "service without any instance gives `unknown-service`, but filters that "
            "match nothing give an empty list. Send the `ETag` in `If-None-Match` to "
            "receive 304 until the instances change."
        ),
        parameters=(
            Parameter(
                "health",
                "The health state to match. 'resolvable' returns the instances that consumers "
                "should use, and 'any' returns all instances.",
                {"type": "string", "enum": list(handlers.HEALTH_FILTERS), "default": "resolvable"},
            ),
            _SITE,
            *_CONDITIONS,
            Parameter(
                "consistency",
                "'default' reads this node's local data. 'linearizable' includes every write "
                "acknowledged before the request.",
                {"type": "string", "enum": list(handlers.CONSISTENCIES), "default": "default"},
            ),
            Parameter(
                "max_stale",
                "Fail if the data is older than this duration, such as 2s, 500ms or a number of "
                "seconds.",
                {"type": "string", "pattern": DURATION_PATTERN, "maxLength": DURATION_CHARS_MAX},
            ),
        ),
        responses={200: ServiceResponse, 304: None},
    ),
    Operation(
        method="PUT",
        path=_INSTANCE,
        handler=handlers.register,
        summary="Register or update an instance",
        access=Access.REGISTER,
        description=(
            "Registering an existing id replaces its data and renews its lease. If the request "
            "has no `incarnation` and the host or port differs, the instance gets a new "
            "incarnation, and loses its checks and its drain state. A request with an older "
            "`incarnation` fails, and one with a newer `incarnation` takes over the id. The node "
            "tests a new address in the background, and reports a failure once in the `warnings` "
            "of a later registration or renewal."
        ),
        body=Registration,
        responses={200: Registered, 201: Registered},
    ),
    Operation(
        method="DELETE",
        path=_INSTANCE,
        handler=handlers.deregister,
        summary="Deregister an instance",
        access=Access.CHANGE,
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/renew",
        handler=handlers.renew,
        summary="Renew the lease of an instance",
        access=Access.REGISTER,
        description=(
            "Renew three times per `ttl`. After 404, register again. 409 means that "
            "another process has taken over the id, or that a native connection keeps "
            "the instance alive."
        ),
        parameters=(_INCARNATION,),
        responses={200: Renewed},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/health",
        handler=handlers.set_health,
        summary="Set the health of an instance",
        access=Access.CHANGE,
        body=HealthReport,
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/drain",
        handler=handlers.drain_to_stop,
        summary="Drain a provider's own instance before it stops",
        description="The drain ends when the instance is removed, or reports another health.",
        access=Access.CHANGE,
        body=DrainOrder,
        is_body_optional=True,
        responses={200: DrainReport},
    ),
    _read(
        f"{_INSTANCE}/drain",
        handlers.preview_drain,
        "Find out where the calls would go if an instance were drained",
        Access.RESOLVE,
        Fallback,
        description="The `kind` is empty for an instance that is unknown or already out of use.",
    ),
    Operation(
        method="PUT",
        path=f"{_INSTANCE}/drain",
        handler=handlers.drain,
        summary="Take an instance out of service and wait for its watchers",
        access=Access.CHANGE,
        description=(
            "The instance stays drained when it restarts, until the drain is undone or the "
            "instance has not been registered for 24 hours."
        ),
        body=OperatorDrain,
        is_body_optional=True,
        responses={200: DrainReport},
    ),
    Operation(
        method="DELETE",
        path=f"{_INSTANCE}/drain",
        handler=traffic.undo_drain,
        summary="Undo an operator's drain",
        access=Access.CHANGE,
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path="/api/v1/batch",
        handler=handlers.batch,
        summary="Apply a batch of changes",
        access=Access.PER_ITEM,
        description=(
            "The items are applied in order, and each succeeds or fails by itself. If "
            "any item is malformed, the whole batch is rejected. The addresses in a "
            "batch are not tested."
        ),
        body=Batch,
        responses={200: BatchReport},
    ),
    _read(
        "/api/v1/watch",
        handlers.watch,
        "Watch services as server-sent events",
        Access.RESOLVE,
        "text/event-stream",
        Parameter(
            "service",
            "A service to watch. Omit it to watch all services that the token may resolve.",
            is_repeatable=True,
        ),
        Parameter("since", "Send the changes after this revision.", _WHOLE_NUMBER),
        description=(
            "The stream starts with a `snapshot` event, which has the `revision` and "
            "all `instances` regardless of health. Each `change` event is a "
            "ChangeEvent. Every instance has a `role`, and a new role is also a change. "
            "A `bookmark` event has only the `revision`. A bookmark can arrive "
            "at any time, and arrives about every ten seconds on an idle stream. "
            "To resume, send the last event id in `since` or `Last-Event-ID`. "
            "The node then sends the missed changes, or a snapshot if it has discarded "
            "them. A stream of several services also gets a snapshot if the token's grants have "
            "changed. A slow reader receives the latest state instead of every change, and "
            "is disconnected if it reads nothing for 30 seconds."
        ),
    ),
)
_CHECK_OPERATIONS: Final = (
    _read(
        f"{_INSTANCE}/checks",
        handlers.list_checks,
        "List the health checks of an instance",
        Access.RESOLVE,
        ChecksResponse,
        description=_CHECK_DETAILS,
    ),
    Operation(
        method="PUT",
        path=_CHECK,
        handler=handlers.put_check,
        summary="Add or replace a health check",
        access=Access.CHANGE,
        parameters=(_INCARNATION,),
        body=CheckBody,
        responses={200: Done},
    ),
    _read(
        _CHECK,
        handlers.show_check,
        "Get a health check and its latest result",
        Access.RESOLVE,
        CheckView,
        description=_CHECK_DETAILS,
    ),
    Operation(
        method="DELETE",
        path=_CHECK,
        handler=handlers.drop_check,
        summary="Remove a health check",
        access=Access.CHANGE,
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_CHECK}/report",
        handler=handlers.report_check,
        summary="Report the result of a health check",
        access=Access.CHANGE,
        parameters=(_INCARNATION,),
        body=CheckReport,
        responses={200: Done},
    ),
)
_SPLIT_OPERATIONS: Final = (
    _read(
        "/api/v1/splits", traffic.list_splits, "List the traffic splits", Access.FILTERED, SplitList
    ),
    _read(_SPLIT, traffic.get_split, "Get the traffic split of a service", Access.RESOLVE, Split),
    Operation(
        method="PUT",
        path=_SPLIT,
        handler=traffic.put_split,
        summary="Split the traffic of a service between its versions",
        access=Access.OPERATE,
        body=traffic.SplitBody,
        responses={200: Done},
    ),
    Operation(
        method="DELETE",
        path=_SPLIT,
        handler=traffic.remove_split,
        summary="Remove the traffic split of a service",
        access=Access.OPERATE,
        responses={200: Done},
    ),
)
_GATEWAY_OPERATIONS: Final = (
    _read(
        "/api/v1/traefik",
        traefik.traefik_configuration,
        "Get the configuration for Traefik's HTTP provider",
        Access.RESOLVE,
        "application/json",
        Parameter(
            "service",
            "A service to include. At least one is required.",
            {"type": "string", "pattern": f"^{traefik.NAME.pattern}$"},
            is_repeatable=True,
            is_required=True,
        ),
        description="The weights of the servers follow the split. An agent also serves this path.",
    ),
    Operation(
        method="POST",
        path="/api/v1/reports",
        handler=traffic.report_attempts,
        summary="Report the requests that a gateway or another program has sent",
        access=Access.CALL,
        description=(
            "Send a report after each `interval_ms`. Do not repeat a report that fails, because "
            "it may have been counted. After a `403`, the permitted services have been counted. "
            "An agent also serves this path."
        ),
        body=AttemptReport,
        responses={200: ReportReceipt},
    ),
)
_NODE_OPERATIONS: Final = (
    _read(
        "/api/v1/status", handlers.status, "Get the status of this node", Access.TOKEN, NodeStatus
    ),
    _read(
        "/api/v1/snapshot",
        handlers.snapshot,
        "Download a backup of the registry",
        Access.ADMIN,
        SNAPSHOT_TYPE,
        Parameter(
            "consistency",
            "'default' backs up this node's local data. 'linearizable' includes every write "
            "acknowledged before the request.",
            {"type": "string", "enum": list(handlers.CONSISTENCIES), "default": "default"},
        ),
        description=(
            "Restore the file with `waypost snapshot restore`. Without a quorum, only "
            "`consistency=default` works."
        ),
    ),
    _read(
        "/healthz",
        handlers.healthz,
        "Check that the process is alive",
        Access.PUBLIC,
        Alive,
        description="If the node does not respond, restart it.",
    ),
    _read(
        "/readyz",
        handlers.readyz,
        "Check that the node accepts writes",
        Access.PUBLIC,
        Ready,
        description=(
            "The status is 503 unless the cluster has a leader, and the node has a "
            "working disk and has caught up with the log. A secured registry responds "
            "to this check and to `/healthz` with one word of plain text."
        ),
    ),
    _read("/metrics", handlers.metrics, "Get Prometheus metrics", Access.FILTERED, CONTENT_TYPE),
    _read(
        "/openapi.json",
        handlers.openapi,
        "Get the OpenAPI document",
        Access.TOKEN,
        "application/json",
    ),
)

# The operations under each heading of the reference.
SECTIONS: Final = {
    "Services and instances": _SERVICE_OPERATIONS,
    "Health checks": _CHECK_OPERATIONS,
    "Overrides": _OVERRIDE_OPERATIONS,
    "Split": _SPLIT_OPERATIONS,
    "Rollout": _ROLLOUT_OPERATIONS,
    "Gateways": _GATEWAY_OPERATIONS,
    "Node": _NODE_OPERATIONS,
    "History and the console": _CONSOLE_OPERATIONS,
}

OPERATIONS: Final = tuple(operation for section in SECTIONS.values() for operation in section)

# The handlers that accept the console's session cookie. `put_override` is left out on purpose. It
# sets metadata, which can publish an instance under any name, and the console does not need it.
CONSOLE_HANDLERS: Final = {
    *(operation.handler for operation in _CONSOLE_OPERATIONS),
    *(operation.handler for operation in _ROLLOUT_OPERATIONS),
    *(operation.handler for operation in _SPLIT_OPERATIONS),
    handlers.status,
    handlers.list_services,
    handlers.resolve,
    handlers.list_checks,
    handlers.preview_drain,
    handlers.drain,
    handlers.deregister,
    traffic.undo_drain,
    traffic.set_weight,
    traffic.list_overrides,
}
