"""The bodies: what goes over HTTP as JSON, taken and answered.

Bodies refuse fields that they do not know: a typo must not be silent.  What a field may hold is
checked by ``waypost.model``, whose words are better than a schema's; the limits that stand here in
``extra_json_schema`` are told to readers of ``/openapi.json`` and decide nothing.
"""

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Annotated, Any, Final, Literal, TypeVar, cast

import msgspec
from msgspec import UNSET, Meta, UnsetType, inspect

from waypost._protocol.agents.descriptions import as_meta
from waypost._protocol.health_checks import (
    BODY_CHARS_MAX,
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    CHECKS_PER_OWNER_MAX,
    DEREGISTER_AFTER_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_DEFAULT,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    TARGET_CHARS_MAX,
    Check,
    CheckKind,
    CheckState,
    CheckStatus,
    OpenKind,
    validate_checks,
)
from waypost._protocol.json_views import InstanceView
from waypost._server.api.http_server.requests import listed
from waypost._server.api.rest.errors import Problem
from waypost._server.catalog.instances import INCARNATION_MAX
from waypost.errors import Invalid, did_you_mean, none_of
from waypost.model import (
    HOST_CHARS_MAX,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    TEXT_CHARS_MAX,
    TTL_MS_DEFAULT,
    TTL_MS_MAX,
    TTL_MS_MIN,
    WEIGHT_MAX,
    WHY_CHARS_MAX,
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

CHECK_ID_PATTERN: Final = "^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$"
_HEADER_NAME: Final = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}$"
_HEADER_VALUE: Final = rf"^[ -~]{{0,{HEADER_CHARS_MAX}}}$"
_InARow = Meta(extra_json_schema={"minimum": 1, "maximum": IN_A_ROW_MAX})
_STRUCT = TypeVar("_STRUCT", bound=msgspec.Struct)
_MISSING = re.compile(r"Object missing required field `(.*)`")
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_WRONG_VALUE = re.compile(r"Invalid (?:enum )?value '(.*)'", re.DOTALL)
_PLACES: Final = re.compile(r"\[(\d+)\]|([^.\[\]]+)")
BATCH_ITEMS_MAX: Final = 1000
DRAIN_S_DEFAULT: Final = 10.0
DRAIN_S_MAX: Final = 300.0
_PRINTABLE: Final = r"[^\x00-\x1f\x7f-\xa0]"
_CONTROLS: Final = r"\x00-\x1f\x7f-\x9f\u2028\u2029\ufffd"
SERVICE_SCHEMA: Final[Mapping[str, Any]] = {
    "type": "string",
    "pattern": f"^[^{_CONTROLS}]*[^ {_CONTROLS}][^{_CONTROLS}]*$",
}
ID_SCHEMA: Final[Mapping[str, Any]] = {
    "type": "string",
    "pattern": "^[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}$",
}


def _documented(description: str, **schema: Any) -> Meta:
    return Meta(description=description, extra_json_schema=schema or None)


Host = Annotated[
    str,
    _documented(
        "What consumers connect to: a host name or an IP address.",
        anyOf=[{"pattern": f"^[A-Za-z0-9._%-]{{1,{HOST_CHARS_MAX}}}$"}, {"format": "ipv6"}],
    ),
]
Port = Annotated[int, _documented("What the service listens on.", minimum=1, maximum=65_535)]
Weight = Annotated[
    Annotated[float, Meta(extra_json_schema={"minimum": 0, "maximum": WEIGHT_MAX})] | None,
    _documented("Share of the traffic relative to its siblings; 0 drains it, null is unknown."),
]
Text = Annotated[str, Meta(extra_json_schema={"pattern": f"^{_PRINTABLE}{{0,{TEXT_CHARS_MAX}}}$"})]
Key = Annotated[str, Meta(extra_json_schema={"pattern": f"^{_PRINTABLE}{{1,{TEXT_CHARS_MAX}}}$"})]
Tags = Annotated[tuple[str, ...], _documented("What queries filter by.")]
Pairs = Annotated[
    dict[Key, Annotated[str, Meta(extra_json_schema={"maxLength": META_VALUE_CHARS_MAX})]],
    _documented("Whatever else consumers should know.", maxProperties=META_PAIRS_MAX),
]
Ports = Annotated[
    dict[
        Annotated[str, Meta(extra_json_schema={"minLength": 1})],
        Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": 65_535})],
    ],
    _documented("Further ports by name."),
]
Ttl = Annotated[
    float,
    _documented(
        f"Seconds that it outlives its last renewal, {TTL_MS_MIN / 1000:g} or more; 0 for ever.",
        anyOf=[
            {"const": 0},
            {"type": "number", "minimum": TTL_MS_MIN / 1000, "maximum": TTL_MS_MAX / 1000},
        ],
    ),
]
Incarnation = Annotated[
    int,
    _documented(
        "Which life of this id is meant; 0 for whichever it is.",
        minimum=0,
        maximum=INCARNATION_MAX,
    ),
]
Why = Annotated[str, _documented("The reason, for people.", maxLength=WHY_CHARS_MAX)]
Seconds = Annotated[
    float, _documented("How long to wait at most, in seconds.", minimum=0, maximum=DRAIN_S_MAX)
]
Service = Annotated[str, Meta(extra_json_schema=dict(SERVICE_SCHEMA))]
Id = Annotated[str, Meta(extra_json_schema=dict(ID_SCHEMA))]


# Health checks


def _seconds(description: str, least_ms: int, most_ms: int, *, or_none: bool = False) -> Meta:
    span = {"type": "number", "minimum": least_ms / 1000, "maximum": most_ms / 1000}
    return _documented(description, **({"anyOf": [{"const": 0}, span]} if or_none else span))


class _Looked(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What is looked at, and how."""

    kind: OpenKind
    target: Annotated[
        str,
        _documented(
            "A URL; host:port; host:port/service for gRPC; service/instance for an alias; nothing "
            "for ttl and manual.",
            maxLength=TARGET_CHARS_MAX,
        ),
    ] = ""
    interval: Annotated[
        float, _seconds("Seconds between probes.", INTERVAL_MS_MIN, INTERVAL_MS_MAX)
    ] = INTERVAL_MS_DEFAULT / 1000
    timeout: Annotated[
        float,
        _seconds("Seconds that a probe may take; 0 for 10.", 1, INTERVAL_MS_MAX, or_none=True),
    ] = 0.0
    ttl: Annotated[
        float,
        _seconds("Seconds that a report counts.", CHECK_TTL_MS_MIN, CHECK_TTL_MS_MAX, or_none=True),
    ] = 0.0
    method: Annotated[str, Meta(extra_json_schema={"pattern": "^[A-Z]{1,16}$"})] = "GET"
    headers: Annotated[
        dict[
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_NAME})],
            Annotated[str, Meta(extra_json_schema={"pattern": _HEADER_VALUE})],
        ],
        Meta(extra_json_schema={"maxProperties": HEADERS_MAX}),
    ] = {}
    body: Annotated[str, Meta(extra_json_schema={"maxLength": BODY_CHARS_MAX})] = ""
    tls: bool = False
    tls_skip_verify: bool = False
    follow_redirects: bool = True
    up_after: Annotated[int, _InARow] = 2
    down_after: Annotated[int, _InARow] = 2
    deregister_after: Annotated[
        float,
        _seconds(
            "Seconds of being critical after which the instance is deregistered; 0 for never.",
            1_000,
            DEREGISTER_AFTER_MS_MAX,
            or_none=True,
        ),
    ] = 0.0
    name: str = ""
    notes: str = ""

    def check(self, check_id: str) -> Check:
        """Build the check that it describes."""
        return Check(
            check_id,
            self.name,
            self.kind,
            self.target,
            _ms(self.interval),
            _ms(self.timeout),
            _ms(self.ttl),
            self.method,
            self.headers,
            self.body,
            self.tls_skip_verify,
            self.up_after,
            self.down_after,
            _ms(self.deregister_after),
            self.notes,
            self.tls,
            follow_redirects=self.follow_redirects,
        )


class CheckBody(_Looked, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What is looked at, and how."""

    status: Annotated[
        Literal["", "passing", "warning", "critical"],
        _documented(
            "What a new check is taken to be until something is found; a known one keeps its own."
        ),
    ] = ""


class OwnCheck(_Looked, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A check that an instance brings with its registration."""

    id: Annotated[
        str, _documented("Its name among the checks of the instance.", pattern=CHECK_ID_PATTERN)
    ]

    def own(self) -> Check:
        """Build the check that it describes, or raise ``Invalid``."""
        validate_instance_id(self.id)
        return self.check(self.id)


class CheckReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What was found."""

    status: CheckStatus
    output: Annotated[str, _documented("In words, for people; cut at 4 KiB.")] = ""


class CheckView(msgspec.Struct, frozen=True, kw_only=True):
    """A check, and what was found last."""

    id: str
    kind: CheckKind
    target: str
    args: tuple[str, ...]
    """Of a script."""
    runs_on: str
    """The node that runs a script."""
    interval: float
    timeout: float
    ttl: float
    method: str
    headers: dict[str, str]
    body: str
    tls: bool
    tls_skip_verify: bool
    follow_redirects: bool
    up_after: int
    down_after: int
    deregister_after: float
    name: str
    notes: str
    status: CheckStatus
    output: str
    since_ms: int
    revision: Revision


class ChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The checks of an instance, by id."""

    revision: Revision
    checks: list[CheckView]


def check_view(state: CheckState) -> CheckView:
    """Make its JSON form."""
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
    """Whole milliseconds, and never what is out of bounds within them."""
    exact = round(min(max(seconds, -1.0), 1e12) * 1000, 6)
    whole = math.floor(exact) if exact < 1e6 else math.ceil(exact)
    return whole or (-1 if seconds else 0)


# What is taken


class Registration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a provider says of an instance."""

    host: Host
    port: Port
    weight: Weight = None
    zone: Text = ""
    version: Text = ""
    tags: Tags = ()
    meta: Pairs = {}
    ports: Ports = {}
    ttl: Ttl = TTL_MS_DEFAULT / 1000
    health: Health = "passing"
    why: Why = ""
    incarnation: Incarnation = 0
    node: Annotated[Text, _documented("The machine or agent that it runs on.")] = ""
    checks: Annotated[
        tuple[OwnCheck, ...] | None,
        _documented(
            "All checks of its own; null, or none said, leaves those that it has.",
            maxItems=CHECKS_PER_OWNER_MAX,
        ),
    ] = None
    mcp: Annotated[
        dict[str, Any] | None,
        _documented("An MCP server's server.json; see docs/apis/agents.md."),
    ] = None
    a2a: Annotated[dict[str, Any] | None, _documented("An agent's card.")] = None

    def own_checks(self) -> tuple[Check, ...] | None:
        """Build the checks that it describes, or raise ``Invalid``."""
        if self.checks is None:
            return None
        own = tuple(check.own() for check in self.checks)
        validate_checks(own)
        return own

    @property
    def ttl_ms(self) -> int:
        """The lease, in milliseconds; 0 for none."""
        return round(self.ttl * 1000)

    def instance(self, service: str, instance_id: str) -> Instance:
        """Build the instance that it describes, or raise ``Invalid``."""
        instance = Instance(
            service,
            instance_id,
            self.host,
            self.port,
            self.weight,
            self.zone,
            self.version,
            self.tags,
            self.meta | as_meta(self.mcp, self.a2a),
            self.ports,
            self.incarnation,
            self.node,
        )
        instance = validate_instance(instance)
        check_incarnation(self.incarnation)
        validate_ttl(self.ttl * 1000)
        validate_why(self.why)
        return instance


class HealthReport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How an instance is."""

    health: Health
    why: Why = ""
    incarnation: Incarnation = 0

    def check(self) -> None:
        """Raise ``Invalid`` unless it is within limits."""
        validate_why(self.why)
        check_incarnation(self.incarnation)


class DrainOrder(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How long a drain may take, and which life of the instance is meant."""

    deadline: Seconds = DRAIN_S_DEFAULT
    incarnation: Incarnation = 0

    @property
    def deadline_ms(self) -> int:
        """The same in milliseconds; raises ``Invalid`` beyond the limits."""
        if not 0 <= self.deadline <= DRAIN_S_MAX:
            raise Invalid(
                f"deadline: {self.deadline:g} s is outside 0 to {DRAIN_S_MAX:g} s: drain again if "
                "watchers remain that have not seen it",
                field="deadline",
            )
        return round(self.deadline * 1000)


class RegisterItem(
    Registration,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="op",
    tag="register",
):
    """One registration of a batch."""

    service: Service
    id: Id

    def check(self) -> None:
        """Raise ``Invalid`` unless it is within limits."""
        self.instance(self.service, self.id)
        self.own_checks()


class _ItemOf(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    service: Service
    id: Id
    incarnation: Incarnation = 0

    def check(self) -> None:
        """Raise ``Invalid`` unless it is within limits."""
        validate_service(self.service)
        validate_instance_id(self.id)
        check_incarnation(self.incarnation)


class RenewItem(
    _ItemOf, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="renew"
):
    """One renewal of a batch."""


class DeregisterItem(
    _ItemOf, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="deregister"
):
    """One removal of a batch."""


class SetHealthItem(
    _ItemOf, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op", tag="set_health"
):
    """One change of health of a batch."""

    health: Health
    why: Why = ""

    def check(self) -> None:
        """Raise ``Invalid`` unless it is within limits."""
        super().check()
        validate_why(self.why)


BatchItem = RegisterItem | RenewItem | DeregisterItem | SetHealthItem


class Batch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Many changes at once; a refused one does not undo the others."""

    items: Annotated[list[BatchItem], Meta(extra_json_schema={"maxItems": BATCH_ITEMS_MAX})]

    def check(self) -> None:
        """Raise ``Invalid``, naming the item, unless all are within limits."""
        if len(self.items) > BATCH_ITEMS_MAX:
            raise Invalid(
                f"items: {len(self.items)} given, at most {BATCH_ITEMS_MAX}: send several batches",
                field="items",
            )
        for position, item in enumerate(self.items):
            try:
                item.check()
            except Invalid as error:
                at = f"items[{position}]."
                raise Invalid(at + error.message, field=at + error.field) from None


# What is answered


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The answer to a registration."""

    revision: Revision
    incarnation: int
    ttl: float
    warnings: tuple[str, ...]


class Done(msgspec.Struct, frozen=True, gc=False):
    """The answer to a change: from which revision on it is seen."""

    revision: Revision


class DrainReport(msgspec.Struct, frozen=True, gc=False):
    """How a drain went: with ``unseen`` at 0 nobody who watches picks the instance any more.

    Those who poll or cache, as Consul's and Eureka's clients do, are not counted.
    """

    revision: Revision
    watchers: int
    unseen: int


class BatchResult(msgspec.Struct, frozen=True, gc=False):
    """What became of one item of a batch: done at a revision, or a problem."""

    status: int
    revision: Revision | UnsetType = UNSET
    incarnation: int | UnsetType = UNSET
    error: Problem | UnsetType = UNSET


class BatchReport(msgspec.Struct, frozen=True, gc=False):
    """What became of a batch, item by item."""

    revision: Revision
    results: list[BatchResult]


class ServiceView(msgspec.Struct, frozen=True, gc=False):
    """One service, in numbers."""

    service: ServiceName
    instances: int
    pickable: int
    revision: Revision
    since_ms: int
    """Since when each of its instances is as healthy as it is."""


class ServicesResponse(msgspec.Struct, frozen=True, gc=False):
    """Every service, and how fresh that is."""

    revision: Revision
    age_ms: int
    source: Source
    services: list[ServiceView]


class ServiceResponse(msgspec.Struct, frozen=True, gc=False):
    """The instances of a service, and how fresh that is."""

    service: ServiceName
    revision: Revision
    age_ms: int
    source: Source
    instances: list[InstanceView]


class ChangeEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The data of a ``change`` event."""

    revision: Revision
    kind: ChangeKind
    at_ms: int
    instance: InstanceView
    by: str = ""


class Alive(msgspec.Struct, frozen=True, gc=False):
    """The process answers."""

    status: Literal["alive"] = "alive"


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The node takes writes."""

    status: Literal["ready"] = "ready"


def check_incarnation(incarnation: int) -> None:
    """Raise ``Invalid`` unless it may be an incarnation."""
    if not 0 <= incarnation <= INCARNATION_MAX:
        raise Invalid(
            f"incarnation: {incarnation} is outside 0 to {INCARNATION_MAX}: give the one that the "
            "registration yielded, or leave it out",
            field="incarnation",
        )


# From the bytes of a body to its struct, or to an error that names the field


def decode(body: bytes, kind: type[_STRUCT]) -> _STRUCT:
    """Read a body as ``kind``; raises ``Invalid`` naming the field that is wrong."""
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _named(str(error), body, kind) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Invalid(f"body: not JSON: {error}", field="body") from None
    except RecursionError:
        raise Invalid("body: nested too deeply for anything that is taken", field="body") from None


def _named(message: str, body: bytes, kind: type[msgspec.Struct]) -> Invalid:
    text, _, path = message.partition(" - at `$")
    path = path.rstrip("`").lstrip(".")
    if (match := _MISSING.fullmatch(text)) is not None:
        field = f"{path}.{match[1]}".lstrip(".")
        return Invalid(f"{field}: is required", field=field)
    if (match := _UNKNOWN.fullmatch(text)) is not None:
        field = f"{path}.{match[1][:80]}".lstrip(".")
        known = _names(_types_at(path, body, kind))
        hint = did_you_mean(match[1], known)
        return Invalid(
            f"{field}: is not a field here; known are: {listed(known)}{hint}", field=field
        )
    field = path or "body"
    if (match := _WRONG_VALUE.fullmatch(text)) is not None:
        allowed = _describe_types(_types_at(path, body, kind))
        return Invalid(f"{field}: {none_of(match[1], allowed)}", field=field)
    return Invalid(f"{field}: {text[0].lower()}{text[1:]}", field=field)


def _types_at(path: str, body: bytes, kind: type[msgspec.Struct]) -> list[inspect.Type]:
    """What may stand at a path; of structs with tags the one that the body names, if it does."""
    value: Any = msgspec.json.decode(body)
    types = [inspect.type_info(kind)]
    for index, name in _PLACES.findall(path):
        types = [inner for each in types for inner in _inside(each, name)]
        with suppress(LookupError, TypeError):  # the key may be there twice
            value = value[int(index) if index else name]
        types = [each for each in types if _is_meant(each, value)] or types
    return types


def _inside(kind: inspect.Type, name: str) -> Iterator[inspect.Type]:
    """What a field, or without a name an item, may be."""
    match kind:
        case inspect.StructType(tag_field=tag_field, tag=tag) if name and name == tag_field:
            yield inspect.LiteralType((tag,))
        case inspect.StructType(fields=fields):
            yield from (
                one for field in fields if field.encode_name == name for one in _each(field.type)
            )
        case inspect.ListType(item_type=item) | inspect.VarTupleType(item_type=item):
            yield from _each(item)
        case _:
            pass  # nothing is inside


def _each(kind: inspect.Type) -> Iterator[inspect.Type]:
    match kind:
        case inspect.UnionType(types=types):
            for one in types:
                yield from _each(one)
        case inspect.Metadata(type=inner):
            yield from _each(inner)
        case _:
            yield kind


def _is_meant(kind: inspect.Type, value: object) -> bool:
    return (
        isinstance(kind, inspect.StructType)
        and isinstance(value, dict)
        and (
            kind.tag_field is None
            or cast("dict[str, object]", value).get(kind.tag_field) == kind.tag
        )
    )


def _names(types: list[inspect.Type]) -> list[str]:
    """The fields of structs."""
    structs = [each for each in types if isinstance(each, inspect.StructType)]
    tags = {each.tag_field: None for each in structs if each.tag_field}
    return [*tags, *(field.encode_name for each in structs for field in each.fields)]


def _describe_types(types: list[inspect.Type]) -> list[str]:
    """The values of literals."""
    return [
        str(word) for each in types if isinstance(each, inspect.LiteralType) for word in each.values
    ]
