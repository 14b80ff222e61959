"""The routes: every operation of the JSON API, where it is served, and what it takes and answers.

Requests are routed by this table and ``/openapi.json`` is made from it, so neither can say what the
other does not.
"""

from typing import Final

from waypost._protocol.diagnostics import Overview, PastChanges
from waypost._protocol.durations import DURATION_CHARS_MAX, DURATION_PATTERN
from waypost._protocol.wire import NodeStatus
from waypost._server.api.rest import console_handlers as console
from waypost._server.api.rest import handlers
from waypost._server.api.rest.backup import CONTENT_TYPE as SNAPSHOT_TYPE
from waypost._server.api.rest.bodies import (
    Alive,
    Batch,
    BatchReport,
    CheckBody,
    CheckReport,
    ChecksResponse,
    CheckView,
    Done,
    DrainOrder,
    DrainReport,
    HealthReport,
    Ready,
    Registered,
    Registration,
    ServiceResponse,
    ServicesResponse,
)
from waypost._server.api.rest.call import Handler
from waypost._server.api.rest.metrics import CONTENT_TYPE
from waypost._server.api.rest.openapi import Operation, Parameter
from waypost._server.catalog.instances import INCARNATION_MAX
from waypost._server.registry.diagnostics.overview import ConsensusReport, Graph, SampledCalls

SERVICES_PATH: Final = "/api/v1/services"
_INSTANCE: Final = f"{SERVICES_PATH}/{{service}}/instances/{{id}}"
_CHECK: Final = f"{_INSTANCE}/checks/{{check}}"
_REVISION: Final = {"type": "integer", "minimum": 0, "maximum": 10**18 - 1}
_INCARNATION: Final = Parameter(
    "incarnation",
    "Only of this life of the instance.",
    {"type": "integer", "minimum": 0, "maximum": INCARNATION_MAX},
)

_CONDITIONS: Final = (
    Parameter("tag", "A tag that the instances have.", is_repeatable=True),
    Parameter("zone", "The zone that they are in."),
    Parameter("version", "The version that they run."),
    Parameter("meta.*", "The value that they have under a key of their meta data."),
)
_HEALTH: Final = Parameter(
    "health",
    "The health that they have.",
    {"type": "string", "enum": list(handlers.HEALTH_FILTERS)},
)
_SITE: Final = Parameter("site", "Only at this site, which may be another one.")
_LIMIT: Final = Parameter("limit", "About how many to list.", _REVISION)
_TIME_FORMAT: Final = "2h for so long ago, or a time of ISO 8601, by default in UTC."


def _read(
    path: str, handler: Handler, summary: str, response: object, *parameters: Parameter
) -> Operation:
    return Operation(
        method="GET",
        path=path,
        handler=handler,
        summary=summary,
        parameters=parameters,
        responses={200: response},
    )


_OF_THE_CONSOLE: Final = (
    _read("/", console.page, "The console, for people", "text/html; charset=utf-8"),
    _read("/console/{file}", console.console_file, "A file of the console", "text/*"),
    _read(
        "/api/v1/overview",
        console.overview,
        "The members, and the worst services",
        Overview,
        Parameter("name", "A part of a service's name."),
        _LIMIT,
        _HEALTH,
        *_CONDITIONS,
    ),
    _read(
        "/api/v1/history",
        console.history,
        "The changes of instances, the newest first",
        PastChanges,
        Parameter("service", "Only of this service."),
        Parameter("id", "Only of this instance."),
        Parameter("since", _TIME_FORMAT),
        Parameter("before", "Only before this revision.", _REVISION),
        _LIMIT,
    ),
    _read(
        "/api/v1/past/{service}",
        console.service_at,
        "The instances that a service had",
        console.PastInstances,
        Parameter("at", _TIME_FORMAT),
        _HEALTH,
        *_CONDITIONS,
    ),
    _read(
        "/api/v1/consensus", console.consensus, "The latest elections and writes", ConsensusReport
    ),
    _read("/api/v1/graph", console.graph, "Who watches whom", Graph),
    _read("/api/v1/calls/{service}", console.calls, "How consumers have chosen", SampledCalls),
    _read("/api/v1/identities", console.identities, "Who may do what", console.IdentitiesResponse),
    _read("/api/v1/audit", console.audit, "The end of the audit trail", console.AuditResponse),
    _read(
        "/api/v1/keys",
        console.list_keys,
        "List keys",
        console.KeysResponse,
        Parameter("prefix", "What they begin with."),
    ),
    Operation(
        method="POST",
        path="/api/v1/keys",
        handler=console.change_key,
        summary="Set or delete a key, unless it has changed",
        body=console.KeyBody,
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/weight",
        handler=console.set_weight,
        summary="Change the weight of an instance",
        body=console.WeightBody,
        responses={200: Done},
    ),
)
OPERATIONS: Final = (
    Operation(
        method="GET",
        path=SERVICES_PATH,
        handler=handlers.list_services,
        summary="List every service",
        parameters=(_SITE,),
        responses={200: ServicesResponse},
    ),
    Operation(
        method="GET",
        path=f"{SERVICES_PATH}/{{service}}",
        handler=handlers.resolve,
        summary="Resolve a service to its instances",
        parameters=(
            Parameter(
                "health",
                "What to resolve to: those that a consumer should use, all, or one health.",
                {"type": "string", "enum": list(handlers.HEALTH_FILTERS), "default": "resolvable"},
            ),
            _SITE,
            *_CONDITIONS,
            Parameter(
                "consistency",
                "How much the answer may lag: as this node has it, or not at all.",
                {"type": "string", "enum": list(handlers.CONSISTENCIES), "default": "default"},
            ),
            Parameter(
                "max_stale",
                "Refuse rather than answer from older data: 2s, 500ms or seconds.",
                {"type": "string", "pattern": DURATION_PATTERN, "maxLength": DURATION_CHARS_MAX},
            ),
        ),
        responses={200: ServiceResponse, 304: None},
    ),
    Operation(
        method="PUT",
        path=_INSTANCE,
        handler=handlers.register,
        summary="Register an instance, or refresh it",
        body=Registration,
        responses={200: Registered, 201: Registered},
    ),
    Operation(
        method="DELETE",
        path=_INSTANCE,
        handler=handlers.deregister,
        summary="Remove an instance",
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/renew",
        handler=handlers.renew,
        summary="Keep an instance's lease",
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/health",
        handler=handlers.set_health,
        summary="Say how an instance is",
        body=HealthReport,
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/drain",
        handler=handlers.drain,
        summary="Take an instance out of new picks, and wait until every watcher knows",
        body=DrainOrder,
        is_body_optional=True,
        responses={200: DrainReport},
    ),
    Operation(
        method="POST",
        path=f"{_INSTANCE}/undrain",
        handler=handlers.undrain,
        summary="Let a drained instance be chosen again",
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="GET",
        path=f"{_INSTANCE}/checks",
        handler=handlers.list_checks,
        summary="The checks of an instance",
        responses={200: ChecksResponse},
    ),
    Operation(
        method="PUT",
        path=_CHECK,
        handler=handlers.put_check,
        summary="Give an instance a health check, or replace one",
        parameters=(_INCARNATION,),
        body=CheckBody,
        responses={200: Done},
    ),
    Operation(
        method="GET",
        path=_CHECK,
        handler=handlers.show_check,
        summary="A check, and what was found last",
        responses={200: CheckView},
    ),
    Operation(
        method="DELETE",
        path=_CHECK,
        handler=handlers.drop_check,
        summary="Take a check away",
        parameters=(_INCARNATION,),
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path=f"{_CHECK}/report",
        handler=handlers.report_check,
        summary="Say what a check found",
        parameters=(_INCARNATION,),
        body=CheckReport,
        responses={200: Done},
    ),
    Operation(
        method="POST",
        path="/api/v1/batch",
        handler=handlers.batch,
        summary="Do many changes at once",
        body=Batch,
        responses={200: BatchReport},
    ),
    Operation(
        method="GET",
        path="/api/v1/watch",
        handler=handlers.watch,
        summary="Follow services as server-sent events",
        parameters=(
            Parameter("service", "A service to follow; none follows all.", is_repeatable=True),
            Parameter("since", "Tell what changed after this revision.", _REVISION),
        ),
        responses={200: "text/event-stream"},
    ),
    Operation(
        method="GET",
        path="/api/v1/status",
        handler=handlers.status,
        summary="How this node is",
        responses={200: NodeStatus},
    ),
    Operation(
        method="GET",
        path="/api/v1/snapshot",
        handler=handlers.snapshot,
        summary="Everything that the registry holds, as a file to restore from",
        parameters=(
            Parameter(
                "consistency",
                "Whether it has all that was acknowledged before, or what this node knows.",
                {"type": "string", "enum": list(handlers.CONSISTENCIES), "default": "default"},
            ),
        ),
        responses={200: SNAPSHOT_TYPE},
    ),
    Operation(
        method="GET",
        path="/healthz",
        handler=handlers.healthz,
        summary="Whether the process answers",
        responses={200: Alive},
    ),
    Operation(
        method="GET",
        path="/readyz",
        handler=handlers.readyz,
        summary="Whether the node takes writes",
        responses={200: Ready},
    ),
    Operation(
        method="GET",
        path="/metrics",
        handler=handlers.metrics,
        summary="What the node counts, for Prometheus",
        responses={200: CONTENT_TYPE},
    ),
    Operation(
        method="GET",
        path="/openapi.json",
        handler=handlers.openapi,
        summary="The description of this API",
        responses={200: "application/json"},
    ),
    *_OF_THE_CONSOLE,
)
