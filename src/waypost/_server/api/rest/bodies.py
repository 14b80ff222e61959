"""The JSON request and response bodies of the REST API.

Request bodies reject unknown fields, so that typos are reported. Values are validated by
``waypost.model``, which gives better error messages than a schema would. The limits in
``extra_json_schema`` only document those rules in ``/openapi.json`` and are not enforced here.
"""

import math
import re
from collections.abc import Mapping
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec import UNSET, Meta, UnsetType

from waypost._protocol.field_limits import validate_json_size
from waypost._protocol.health_checks import (
    INTERVAL_MS_DEFAULT,
    Check,
    CheckKind,
    CheckState,
    CheckStatus,
    OpenKind,
    validate_check_count,
    validate_checks,
)
from waypost._protocol.json_views import InstanceView
from waypost._protocol.overrides import REASON_CHARS_MAX
from waypost._server.api.http_server.requests import listed
from waypost._server.api.rest.errors import Problem
from waypost._server.catalog.instances import INCARNATION_MAX
from waypost._server.runtime.chunking import Steps
from waypost.errors import Invalid, did_you_mean, none_of
from waypost.model import (
    TTL_MS_DEFAULT,
    ChangeKind,
    Health,
    Instance,
    Revision,
    ServiceName,
    Source,
    validate_instance,
    validate_instance_id,
    validate_service,
    validate_ttl,
    validate_why,
)
from waypost.model._limits import (
    BODY_CHARS_MAX,
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    CHECKS_PER_OWNER_MAX,
    DEREGISTER_AFTER_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    HOST_CHARS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    SERVICE_PATTERN,
    TARGET_CHARS_MAX,
    TEXT_PATTERN,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WEIGHT_MAX,
    WHY_CHARS_MAX,
)

CHECK_ID_PATTERN: Final = "^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$"
_HEADER_NAME: Final = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}$"
_HEADER_VALUE: Final = rf"^[ -~]{{0,{HEADER_CHARS_MAX}}}$"
_InARow = Meta(extra_json_schema={"minimum": 1, "maximum": IN_A_ROW_MAX})
_STRUCT = TypeVar("_STRUCT", bound=msgspec.Struct)
# The messages of msgspec that ``_field_error`` rewords.
_MISSING = re.compile(r"Object missing required field `(.*)`")
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_WRONG_VALUE = re.compile(r"Invalid (?:enum )?value '(.*)'", re.DOTALL)
BATCH_ITEMS_MAX: Final = 1000
"""The maximum number of items per batch.

Each item needs a task until it has been applied, so the limit bounds the memory of a request.
"""
DRAIN_S_DEFAULT: Final = 10.0
"""The default time that a drain waits for watchers to acknowledge the change.

Kubernetes gives a pod 30 s to terminate by default, so this value leaves most of that time for the
shutdown itself.
"""
DRAIN_S_MAX: Final = 300.0
"""The longest drain deadline that a client may request.

The request stays open during the drain, so the deadline needs an upper bound.
"""
SERVICE_SCHEMA: Final[Mapping[str, Any]] = {"type": "string", "pattern": SERVICE_PATTERN}
ID_SCHEMA: Final[Mapping[str, Any]] = {
    "type": "string",
    "pattern": "^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$",
}


def _documented(description: str, **schema: Any) -> Meta:
    return Meta(description=description, extra_json_schema=schema or None)


Host = Annotated[
    str,
    _documented(
        "The host name or IP address that consumers connect to.",
        anyOf=[{"pattern": f"^[A-Za-z0-9._%-]{{1,{HOST_CHARS_MAX}}}$"}, {"format": "ipv6"}],
    ),
]
Port = Annotated[
    int, _documented("The port that the instance listens on.", minimum=1, maximum=65_535)
]
Weight = Annotated[
    Annotated[float, Meta(extra_json_schema={"minimum": 0, "maximum": WEIGHT_MAX})] | None,
    _documented(
        "The share of traffic relative to the other instances. Use 0 for no traffic, or null "
        "for the default of 1."
    ),
]
Text = Annotated[str, Meta(extra_json_schema={"pattern": TEXT_PATTERN})]
Key = Annotated[str, Meta(extra_json_schema={"pattern": TEXT_PATTERN, "minLength": 1})]
Tags = Annotated[tuple[str, ...], _documented("Labels that queries can filter by.")]
Pairs = Annotated[
    dict[Key, Annotated[str, Meta(extra_json_schema={"maxLength": META_VALUE_CHARS_MAX})]],
    _documented("Arbitrary key-value metadata for consumers.", maxProperties=META_PAIRS_MAX),
]
Ports = Annotated[
    dict[
        Annotated[str, Meta(extra_json_schema={"minLength": 1})],
        Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": 65_535})],
    ],
    _documented("Additional ports, keyed by name."),
]
Ttl = Annotated[
    float,
    _documented(
        "The number of seconds after the last renewal at which the instance expires. Use at "
        f"least {TTL_MS_MIN / 1000:g}, or 0 to never expire.",
        anyOf=[
            {"const": 0},
            {"type": "number", "minimum": TTL_MS_MIN / 1000, "maximum": TTL_MS_MAX / 1000},
        ],
    ),
]
Incarnation = Annotated[
    int,
    _documented(
        "The incarnation of the instance that the request applies to, or 0 for any.",
        minimum=0,
        maximum=INCARNATION_MAX,
    ),
]
Why = Annotated[
    str, _documented("A human-readable reason for the health state.", maxLength=WHY_CHARS_MAX)
]
Seconds = Annotated[
    float, _documented("The maximum time to wait, in seconds.", minimum=0, maximum=DRAIN_S_MAX)
]
Service = Annotated[str, Meta(extra_json_schema=dict(SERVICE_SCHEMA))]
Id = Annotated[str, Meta(extra_json_schema=dict(ID_SCHEMA))]


# Health checks


def _seconds(description: str, least_ms: int, most_ms: int, *, allows_zero: bool = False) -> Meta:
    """Document a duration in seconds, whose limits are given in milliseconds."""
    span = {"type": "number", "minimum": least_ms / 1000, "maximum": most_ms / 1000}
    if allows_zero:
        return _documented(description, anyOf=[{"const": 0}, span])
    return _documented(description, **span)


class _CheckDefinition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The definition of a health check."""

    kind: OpenKind
    """The kind of check."""
    target: Annotated[
        str,
        _documented(
            "The target of the check: a URL for HTTP, host:port for TCP, host:port/service for "
            "gRPC, or service/instance for an alias. Leave it empty for ttl and manual checks.",
            maxLength=TARGET_CHARS_MAX,
        ),
    ] = ""
    interval: Annotated[
        float, _seconds("The time between probes, in seconds.", INTERVAL_MS_MIN, INTERVAL_MS_MAX)
    ] = INTERVAL_MS_DEFAULT / 1000
    timeout: Annotated[
        float,
        _seconds(
            "The probe timeout in seconds, or 0 for the default of 10 seconds.",
            1,
            INTERVAL_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    ttl: Annotated[
        float,
        _seconds(
            "How long a reported result stays valid, in seconds.",
            CHECK_TTL_MS_MIN,
            CHECK_TTL_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    method: Annotated[str, Meta(extra_json_schema={"pattern": "^[A-Z]{1,16}$"})] = "GET"
    """The method of an HTTP check."""
    headers: Annotated[
        dict[
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_NAME})],
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_VALUE})],
        ],
        Meta(extra_json_schema={"maxProperties": HEADERS_MAX}),
    ] = {}
    """The request headers of an HTTP check."""
    body: Annotated[str, Meta(extra_json_schema={"maxLength": BODY_CHARS_MAX})] = ""
    """The request body of an HTTP check."""
    tls: bool = False
    """Whether a TCP or gRPC check uses TLS."""
    tls_skip_verify: bool = False
    """Whether to accept any certificate."""
    follow_redirects: bool = True
    """Whether an HTTP check follows redirects."""
    up_after: Annotated[int, _InARow] = 2
    """The number of consecutive successes after which the check passes."""
    down_after: Annotated[int, _InARow] = 2
    """The number of consecutive failures after which the check is critical."""
    deregister_after: Annotated[
        float,
        _seconds(
            "Deregister the instance after the check has been critical for this many seconds. "
            "Use 0 to never deregister it.",
            1_000,
            DEREGISTER_AFTER_MS_MAX,
            allows_zero=True,
        ),
    ] = 0.0
    name: str = ""
    """A human-readable name."""
    notes: str = ""
    """A human-readable description."""

    def check(self, check_id: str) -> Check:
        """Convert this definition to a ``Check``. Raise ``Invalid`` if a field has no effect."""
        for field, kinds in _KINDS_BY_FIELD.items():
            if self.kind not in kinds and getattr(self, field) != getattr(_DEFAULT_CHECK, field):
                raise Invalid(
                    f"The field {field!r} has no effect on a check of the kind {self.kind!r}. "
                    "Remove the field.",
                    field=f"check.{field}",
                )

        return Check(
            id=check_id,
            name=self.name,
            kind=self.kind,
            target=self.target,
            interval_ms=_ms(self.interval),
            timeout_ms=_ms(self.timeout),
            ttl_ms=_ms(self.ttl),
            method=self.method,
            headers=self.headers,
            body=self.body,
            tls_skip_verify=self.tls_skip_verify,
            up_after=self.up_after,
            down_after=self.down_after,
            deregister_after_ms=_ms(self.deregister_after),
            notes=self.notes,
            tls=self.tls,
            follow_redirects=self.follow_redirects,
        )


_DEFAULT_CHECK: Final = _CheckDefinition(kind="manual")
_KINDS_BY_FIELD: Final = {
    **dict.fromkeys(("method", "headers", "body", "follow_redirects"), ("http",)),
    **dict.fromkeys(("timeout", "tls_skip_verify"), ("http", "tcp", "grpc")),
    "interval": ("http", "tcp", "grpc", "alias"),
    "tls": ("tcp", "grpc"),
    "ttl": ("ttl",),
}
"""The kinds of check that use each field, for the fields that not all kinds use."""


class CheckBody(_CheckDefinition, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The definition of a health check."""

    status: Annotated[
        Literal["", "passing", "warning", "critical"],
        _documented(
            "The initial status of a new check, until its first result. An existing check keeps "
            "its current status."
        ),
    ] = ""


class OwnCheck(_CheckDefinition, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A health check that is included in a registration."""

    id: Annotated[
        str,
        _documented(
            "The check id, which must be unique within the instance.", pattern=CHECK_ID_PATTERN
        ),
    ]

    def own(self) -> Check:
        """Convert this definition to a ``Check``. Raise ``Invalid`` if the id is malformed."""
        validate_instance_id(self.id)
        return self.check(self.id)


class CheckReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The reported result of a health check."""

    status: CheckStatus
    """The result."""
    output: Annotated[str, _documented("Human-readable output, truncated to 4 KiB.")] = ""


class CheckView(msgspec.Struct, frozen=True, kw_only=True):
    """A health check and its latest result."""

    id: str
    """The check id, which is unique within the instance."""
    kind: CheckKind
    """The kind of check."""
    target: str
    """The URL, address or instance that is checked."""
    args: tuple[str, ...]
    """The command line of a script check."""
    runs_on: str
    """The node that runs a script check."""
    interval: float
    """The time between probes, in seconds."""
    timeout: float
    """The probe timeout in seconds, or 0 for the default."""
    ttl: float
    """How long a reported result stays valid, in seconds."""
    method: str
    """The method of an HTTP check."""
    headers: dict[str, str]
    """The request headers of an HTTP check."""
    body: str
    """The request body of an HTTP check."""
    tls: bool
    """Whether a TCP or gRPC check uses TLS."""
    tls_skip_verify: bool
    """Whether the check accepts any certificate."""
    follow_redirects: bool
    """Whether an HTTP check follows redirects."""
    up_after: int
    """The number of consecutive successes after which the check passes."""
    down_after: int
    """The number of consecutive failures after which the check is critical."""
    deregister_after: float
    """How long the check may be critical before the instance is deregistered, or 0 for no limit."""
    name: str
    """A human-readable name."""
    notes: str
    """A human-readable description."""
    status: CheckStatus
    """The latest result."""
    output: str
    """The human-readable output of the check."""
    since_ms: int
    """The time at which the status last changed, as Unix time in milliseconds."""
    revision: Revision
    """The revision of the check's last change."""


class ChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The health checks of an instance, sorted by id."""

    revision: Revision
    """The latest change that the response includes."""
    checks: list[CheckView]
    """The checks and their latest results."""


def check_view(state: CheckState) -> CheckView:
    """Convert a check's state to its JSON representation."""
    check = state.check
    return CheckView(
        id=check.id,
        kind=check.kind,
        target=check.target,
        args=check.args,
        runs_on=check.runs_on,
        interval=check.interval_ms / 1000,
        timeout=check.probe_timeout_ms / 1000,
        ttl=check.ttl_ms / 1000,
        method=check.method,
        headers=check.headers,
        body=check.body,
        tls=check.tls,
        tls_skip_verify=check.tls_skip_verify,
        follow_redirects=check.follow_redirects,
        up_after=check.up_after,
        down_after=check.down_after,
        deregister_after=check.deregister_after_ms / 1000,
        name=check.name,
        notes=check.notes,
        status=state.status,
        output=state.output,
        since_ms=state.since_ms,
        revision=state.revision,
    )


def _ms(seconds: float) -> int:
    """Convert seconds to milliseconds.

    The result is rounded so that an out-of-range value stays out of range and fails validation.
    """
    # Both bounds are outside every valid range, and make an infinite value safe to round.
    finite = min(max(seconds, -1.0), 1e12)
    exact = round(finite * 1000, 6)  # Remove the error of the floating-point multiplication.

    # Round small values down, so that a value just below a minimum stays below it. Round large
    # values up, so that a value just above a maximum stays above it.
    whole = math.floor(exact) if exact < 1e6 else math.ceil(exact)
    if whole == 0 and seconds != 0:
        return -1  # Zero would be valid, because it means "none".
    return whole


# Request bodies


class Registration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The description of an instance to register."""

    host: Host
    port: Port
    weight: Weight = None
    zone: Text = ""
    """The zone that the instance runs in. Consumers prefer their own zone."""
    version: Text = ""
    """The version of the instance's software, which splits and rollouts refer to."""
    tags: Tags = ()
    meta: Pairs = {}
    ports: Ports = {}
    ttl: Ttl = TTL_MS_DEFAULT / 1000
    health: Health = "passing"
    """The initial health state."""
    why: Why = ""
    incarnation: Incarnation = 0
    node: Annotated[Text, _documented("The machine or agent that the instance runs on.")] = ""
    checks: Annotated[
        tuple[OwnCheck, ...] | None,
        _documented(
            "The complete list of the instance's health checks. If null or omitted, the existing "
            "checks are kept.",
            maxItems=CHECKS_PER_OWNER_MAX,
        ),
    ] = None

    def own_checks(self) -> tuple[Check, ...] | None:
        """Return the validated checks, or None if the registration does not specify any."""
        if self.checks is None:
            return None
        validate_check_count(len(self.checks))
        own = tuple(check.own() for check in self.checks)
        validate_checks(own)
        return own

    @property
    def ttl_ms(self) -> int:
        """The lease duration in milliseconds, or 0 if the instance never expires."""
        return round(self.ttl * 1000)

    def instance(self, service: str, instance_id: str) -> Instance:
        """Convert the registration to an ``Instance``, which the registry still has to validate.

        Args:
            service: The service name, which is not part of the registration body.
            instance_id: The instance id, which is not part of the registration body.

        Raises:
            Invalid: A field that only this API has is invalid.
        """
        instance = Instance(
            service=service,
            id=instance_id,
            host=self.host,
            port=self.port,
            weight=self.weight,
            zone=self.zone,
            version=self.version,
            tags=self.tags,
            meta=self.meta,
            ports=self.ports,
            incarnation=self.incarnation,
            node=self.node,
        )
        check_incarnation(self.incarnation)
        validate_ttl(self.ttl * 1000)
        return instance


class HealthReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A new health state for an instance."""

    health: Health
    """The new health state."""
    why: Why = ""
    incarnation: Incarnation = 0

    def check(self) -> None:
        """Raise ``Invalid`` if a field is invalid."""
        validate_why(self.why)
        check_incarnation(self.incarnation)


class _DrainDeadline(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    deadline: Seconds = DRAIN_S_DEFAULT

    @property
    def deadline_ms(self) -> int:
        """The deadline in milliseconds. Raises ``Invalid`` if it is out of range."""
        if not 0 <= self.deadline <= DRAIN_S_MAX:
            raise Invalid(
                f"The deadline is {self.deadline:g} s, but must be between 0 and {DRAIN_S_MAX:g} "
                "s. To wait longer, repeat the drain request.",
                field="deadline",
            )
        return round(self.deadline * 1000)


class DrainOrder(_DrainDeadline, frozen=True, kw_only=True):
    """The options of a provider that drains its own instance."""

    incarnation: Incarnation = 0


class OperatorDrain(_DrainDeadline, frozen=True, kw_only=True):
    """The options of an operator who takes an instance out of service."""

    why: Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": REASON_CHARS_MAX})] = ""
    """The reason to show to other operators."""


class RegisterItem(
    Registration,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="op",
    tag="register",
):
    """A batch item that registers an instance."""

    service: Service
    """The name of the service."""
    id: Id
    """The id of the instance, which is unique within the service."""

    def check(self) -> None:
        """Raise ``Invalid`` if a field is invalid."""
        validate_instance(self.instance(self.service, self.id))
        validate_why(self.why)
        self.own_checks()


class _InstanceItem(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    service: Service
    """The name of the service."""
    id: Id
    """The id of the instance, which is unique within the service."""
    incarnation: Incarnation = 0

    def check(self) -> None:
        """Raise ``Invalid`` if a field is invalid."""
        validate_service(self.service)
        validate_instance_id(self.id)
        check_incarnation(self.incarnation)


class RenewItem(
    _InstanceItem,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="op",
    tag="renew",
):
    """A batch item that renews an instance's lease."""


class DeregisterItem(
    _InstanceItem,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="op",
    tag="deregister",
):
    """A batch item that deregisters an instance."""


class SetHealthItem(
    _InstanceItem,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="op",
    tag="set_health",
):
    """A batch item that sets an instance's health."""

    health: Health
    """The new health of the instance."""
    why: Why = ""

    def check(self) -> None:
        """Raise ``Invalid`` if a field is invalid."""
        super().check()
        validate_why(self.why)


BatchItem = RegisterItem | RenewItem | DeregisterItem | SetHealthItem


class Batch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Several changes in one request. A rejected item does not roll back the others."""

    items: Annotated[list[BatchItem], Meta(extra_json_schema={"maxItems": BATCH_ITEMS_MAX})]
    """Up to 1,000 changes."""

    def check(self) -> Steps[None]:
        """Raise ``Invalid`` if the batch is too large or an item is invalid."""
        if len(self.items) > BATCH_ITEMS_MAX:
            raise Invalid(
                f"The batch has {len(self.items)} items, but the limit is {BATCH_ITEMS_MAX}. "
                "Split it into several batches.",
                field="items",
            )

        for position, item in enumerate(self.items):
            yield
            try:
                item.check()
            except Invalid as error:
                raise Invalid(
                    f"The batch item at index {position} is invalid. {error.message}",
                    field=f"items[{position}].{error.field}",
                ) from None


# Response bodies


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The response to a registration."""

    revision: Revision
    """The first revision that includes the change."""
    incarnation: int
    """The number that distinguishes this process from others that register the same id."""
    ttl: float
    """The duration of the lease, in seconds."""
    warnings: tuple[str, ...]
    """Likely mistakes, such as an unreachable address. They do not prevent the registration."""


class Renewed(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The response to a renewal. ``warnings`` is omitted if there are none."""

    revision: Revision
    """The revision at which the lease was renewed."""
    warnings: tuple[str, ...] = ()
    """Likely mistakes in the registration."""


class Done(msgspec.Struct, frozen=True, gc=False):
    """The response to a write, with the revision at which the write is visible."""

    revision: Revision
    """The first revision that includes the change."""


class DrainReport(msgspec.Struct, frozen=True, gc=False):
    """The result of a drain.

    If ``unseen`` is 0 and ``unreached`` is empty, every native, Nacos and xDS watcher has confirmed
    the drain. An event stream is treated as confirmed once the node has sent it the change.
    Clients that poll or cache, such as Consul and Eureka clients, are not counted. Neither is a
    native or HTTP watcher that had lost its connection before the drain, or closes it meanwhile.
    """

    revision: Revision
    """The first revision that includes the change."""
    watchers: int
    """The number of native, HTTP, Nacos and xDS watchers of the service."""
    unseen: int
    """The number of those watchers that have not confirmed the drain."""
    unreached: list[str]
    """The names of the nodes that could not be asked. Their watchers, if any, are not counted."""
    connections: int
    """The TCP connections, WebSockets and streams that Waypost's own callers have open."""


class BatchResult(msgspec.Struct, frozen=True, gc=False):
    """The result of one batch item, with either a revision or an error."""

    status: int
    """The HTTP status of the item."""
    revision: Revision | UnsetType = UNSET
    """The first revision that includes the change."""
    incarnation: int | UnsetType = UNSET
    """The incarnation of the instance, if the item registered one."""
    error: Problem | UnsetType = UNSET
    """The reason why the item was rejected."""


class BatchReport(msgspec.Struct, frozen=True, gc=False):
    """The results of a batch, in the order of its items."""

    revision: Revision
    """A revision that includes all accepted items."""
    results: list[BatchResult]
    """The result of each item."""


class ServiceView(msgspec.Struct, frozen=True, gc=False):
    """A summary of one service."""

    service: ServiceName
    """The name of the service."""
    instances: int
    """The number of registered instances."""
    pickable: int
    """The number of instances that consumers may pick."""
    revision: Revision
    """The revision of the service's last change."""
    since_ms: int
    """The time of the last health change among the service's instances."""


class ServicesResponse(msgspec.Struct, frozen=True, gc=False):
    """All services, with the revision, age and source of the data."""

    revision: Revision
    """The latest change that the response includes."""
    age_ms: int
    """The maximum time by which the data lags behind the leader, in milliseconds."""
    source: Source
    """The origin of the data."""
    services: list[ServiceView]
    """The services that the client may resolve."""


class ServiceResponse(msgspec.Struct, frozen=True, gc=False):
    """The instances of a service, with the revision, age and source of the data."""

    service: ServiceName
    """The name of the service."""
    revision: Revision
    """The latest change that the response includes."""
    age_ms: int
    """The maximum time by which the data lags behind the leader, in milliseconds."""
    source: Source
    """The origin of the data."""
    instances: list[InstanceView]
    """The instances that match the query."""


class ChangeEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The payload of a ``change`` event."""

    revision: Revision
    """The revision of the change."""
    kind: ChangeKind
    """Whether the instance was added (``up``), changed or removed (``down``)."""
    at_ms: int
    """The cluster time of the change, as Unix time in milliseconds, or 0 if it is unknown."""
    instance: InstanceView
    """The instance after the change, or its last state if ``kind`` is ``down``."""
    by: str = ""
    """The identity that made the change, if the client may see it."""


class Alive(msgspec.Struct, frozen=True, gc=False):
    """The response to a successful liveness check."""

    status: Literal["alive"] = "alive"


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The response to a successful readiness check."""

    status: Literal["ready"] = "ready"


def check_incarnation(incarnation: int) -> None:
    """Raise ``Invalid`` if the incarnation is out of range."""
    if not 0 <= incarnation <= INCARNATION_MAX:
        raise Invalid(
            f"The incarnation is {incarnation}, but must be between 0 and {INCARNATION_MAX}. Use "
            "the value that the registration returned, or omit it.",
            field="incarnation",
        )


# Decoding


def decode(body: bytes, kind: type[_STRUCT]) -> _STRUCT:
    """Decode a JSON body as ``kind``. Raise ``Invalid`` with the offending field on failure."""
    validate_json_size(body)
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _field_error(str(error), kind) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Invalid(f"The request body is not valid JSON. {error}.", field="body") from None
    except RecursionError:
        raise Invalid("The request body is nested too deeply.", field="body") from None


def _field_error(message: str, kind: type[msgspec.Struct]) -> Invalid:
    """Reword a msgspec error, such as "Expected `int`, got `str` - at `$.port`"."""
    text, _, path = message.partition(" - at `$")
    path = path.rstrip("`").lstrip(".")

    if (match := _MISSING.fullmatch(text)) is not None:
        field = f"{path}.{match[1]}".lstrip(".")
        return Invalid(f"The field {field!r} is required.", field=field)

    if (match := _UNKNOWN.fullmatch(text)) is not None:
        field = f"{path}.{match[1][:80]}".lstrip(".")
        known: tuple[str, ...] = getattr(_type_at(path, kind), "__struct_fields__", ())
        if not known:
            return Invalid(f"Unknown field {field!r}. See /openapi.json.", field=field)
        hint = did_you_mean(match[1], known)
        return Invalid(
            f"Unknown field {field!r}. The valid fields are: {listed(known)}.{hint}", field=field
        )

    field = path or "body"
    if (match := _WRONG_VALUE.fullmatch(text)) is not None:
        allowed = get_args(_type_at(path, kind))
        if allowed:
            why = none_of(match[1], sorted(allowed))
            return Invalid(f"The field {field!r} is invalid. {why}", field=field)
    return Invalid(f"The field {field!r} is invalid. {text}.", field=field)


def _type_at(path: str, kind: Any) -> Any:
    """Return the type at a JSON path, or None inside a batch, whose items have several types."""
    for name in re.findall(r"[a-z]\w*", path):
        if kind is Batch or name not in getattr(kind, "__struct_fields__", ()):
            return None
        kind = get_type_hints(kind)[name]
        while get_origin(kind) not in (None, Literal):  # Unwrap unions and collections.
            inner = [argument for argument in get_args(kind) if argument not in (type(None), ...)]
            kind = inner[-1]  # For a dict, this is the type of the values.
    return kind
