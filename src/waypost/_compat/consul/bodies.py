"""Parse the service and check definitions in Consul request bodies.

JSON is decoded as leniently as in Consul: field names may use any case or snake_case, and null
means that a field is absent. Each body is described by a *form*, a msgspec struct whose field names
are *folded* (lowercase, without underscores). ``ALIASES`` lists alternative names. Unknown fields
are ignored, and values of the wrong type are rejected.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, TypeVar, cast, get_args, get_origin

import msgspec
from msgspec import structs

from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.names import (
    Extras,
    Int,
    ServiceAddress,
    with_extras,
    without_extras,
)
from waypost._compat.facts import from_addresses, own_weights, with_facts
from waypost._protocol.durations import format_duration, parse_go_duration
from waypost._protocol.field_limits import validate_json_size
from waypost._protocol.health_checks import (
    FRAMING,
    INTERVAL_MS_DEFAULT,
    TIMEOUT_MS_DEFAULT,
    Check,
    CheckKind,
    CheckStatus,
    NodeName,
    validate_check,
)
from waypost._server.registry.namespaces import full_name
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance, ServiceName, validate_instance, validate_service
from waypost.model._limits import (
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    DEREGISTER_AFTER_MS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    ITEMS_MAX,
)

_T = TypeVar("_T")
UINT64_MAX: Final = 2**64 - 1
"""The largest value of Consul's indexes and flags, which are unsigned 64-bit integers."""
ALIASES: Final = {"args": "scriptargs"}
_Fold = Callable[[Any], Any]
"""A function that folds the field names in a JSON value and drops its nulls."""
_Layout = tuple[list[str], list[tuple[str, _Fold]]]
"""How to fold the JSON objects that have a certain list of names.

The first list has the folded name for each of those names. The second has the fields whose values
must be folded too, each with its function.
"""
Span = str | int | float
"""A duration in JSON, which is a Go duration string or a number of nanoseconds."""
REAP_MS_MIN: Final = 60_000
"""The lower bound for ``DeregisterCriticalServiceAfter``, which is one minute in Consul."""
_SCRIPT_TIMEOUT_MS: Final = 30_000
"""Consul's default timeout for script checks."""
_PROBED_KINDS: Final = ("script", "http", "tcp", "grpc")
_SPANS: Final = ("TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter")
_TEXTS: Final = (
    "HTTP", "Method", "Body", "TLSServerName", "TCP", "UDP", "GRPC", "H2PING", "OSService",
    "DockerContainerID", "Shell", "AliasNode", "AliasService",
)  # fmt: skip
_FLAGS: Final = ("TLSSkipVerify", "DisableRedirects", "TCPUseTLS", "GRPCUseTLS", "H2PingUseTLS")
_DEFINED: Final[dict[str, Any]] = {
    **dict.fromkeys((*_TEXTS, *_SPANS), str),
    **dict.fromkeys(_FLAGS, bool),
    "Header": dict[str, list[str]],
    "ScriptArgs": list[str],
    "OutputMaxSize": Int,
}
"""The type of each field in a check's ``Definition``."""
_EXTERNAL: Final[dict[str, Any]] = {
    **dict.fromkeys(("Type", "Interval", "Timeout"), str),
    "ExposedPort": Int,
    "Definition": dict[str, Any],
}
"""The type of each field that ``reported_check`` stores in ``Check.external``."""
_STATUSES: Final[dict[str, CheckStatus]] = {
    "passing": "passing",
    "warning": "warning",
    "critical": "critical",
}
_UNSPECIFIED_ADDRESSES: Final = ("0.0.0.0", "::", "[::]")
_KINDS: Final = ("", "typical")
"""The values of ``Kind`` for an ordinary service. The other kinds belong to the service mesh."""
_LAYOUTS_MAX: Final = 64
"""The number of lists of field names that are cached per form. Each client library sends a few."""
_LAYOUT_CHARS_MAX: Final = 1_024
"""The length of the ``repr`` of a cached list, which also limits the number of its names.

The largest form needs about 600.
"""


def decode(content: bytes, form: type[_T], prefix: str = "Request decode failed") -> _T:
    """Decode a JSON body into ``form``, or raise a 400 error that starts with ``prefix``."""
    if not content.strip():
        raise ConsulError(400, f"{prefix}: EOF")
    validate_json_size(content)

    try:
        raw = msgspec.json.decode(content)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConsulError(400, f"{prefix}: {error}") from None

    try:
        return msgspec.convert(_folder_of(cast("Any", form))(raw), form)
    except msgspec.ValidationError as error:
        raise ConsulError(400, f"{prefix}: json: {error}") from None


# The functions below use ``Any`` for JSON values, because the structure of a value is only known at
# run time.
# The result is cached, because inspecting the types takes about 100 times longer than converting a
# body.
@cache
def _folder_of(form: Any) -> _Fold:
    """Return a function that normalizes a JSON value so that it can be converted to ``form``.

    The function lowercases field names, removes their underscores, and drops null values.
    """
    if get_origin(form) is list:
        (item_type,) = get_args(form)
        return partial(_folded_list, _folder_of(item_type))
    if get_origin(form) is dict:
        _, value_type = get_args(form)
        return partial(_folded_dict, _folder_of(value_type))

    # The form may be a struct, or a union such as ``CheckForm | None``.
    for member in (form, *get_args(form)):
        if _is_struct(member):
            return _StructFolder(member).fold
    return _identity


def _folder_of_field(field: structs.FieldInfo) -> _Fold:
    """Return the function for a field, which also limits a list or map of nested values.

    Each of those values takes microseconds to process, and a body may have 50,000 of them.
    """
    fold = _folder_of(field.type)
    is_collection = get_origin(field.type) in (list, dict)
    if not is_collection or _folder_of(get_args(field.type)[-1]) is _identity:
        return fold

    def limited(raw: Any) -> Any:
        if raw.__class__ in (list, dict) and len(raw) > ITEMS_MAX:
            raise ConsulError(
                400,
                f"The field {field.name} has {len(raw)} entries, but the limit is {ITEMS_MAX}. "
                "Shorten it.",
            )
        return fold(raw)

    return limited


def _identity(raw: Any) -> Any:
    return raw


def _folded_list(fold: _Fold, raw: Any) -> Any:
    if raw.__class__ is not list or (fold is _identity and None not in raw):
        return raw
    return [fold(item) for item in raw if item is not None]


def _folded_dict(fold: _Fold, raw: Any) -> Any:
    if raw.__class__ is not dict or (fold is _identity and None not in raw.values()):
        return raw
    return {name: fold(value) for name, value in raw.items() if value is not None}


class _StructFolder:
    """Folds the field names of the JSON objects for one form."""

    def __init__(self, struct: Any) -> None:
        self._folders = {field.name: _folder_of_field(field) for field in structs.fields(struct)}
        self._fields = {name: name for name in self._folders}
        """The field that each folded name or alias sets."""
        self._fields |= {alias: name for alias, name in ALIASES.items() if name in self._folders}
        self._layouts: dict[tuple[str, ...], _Layout] = {}

    def fold(self, raw: Any) -> Any:
        if raw.__class__ is not dict:
            return raw
        if None in raw.values():
            raw = {name: value for name, value in raw.items() if value is not None}

        names, nested = self._layouts.get(tuple(raw)) or self._layout(tuple(raw))
        folded = dict(zip(names, raw.values(), strict=False))
        for name, fold in nested:
            folded[name] = fold(folded[name])
        return folded

    def _layout(self, written: tuple[str, ...]) -> _Layout:
        """Build a layout, and cache it if it is small. Unknown names set the unused field ""."""
        names = [self._fields.get(name.lower().replace("_", ""), "") for name in written]
        used = {*names}
        nested = [
            (name, fold)
            for name, fold in self._folders.items()
            if fold is not _identity and name in used
        ]

        if len(repr(written)) <= _LAYOUT_CHARS_MAX:
            if len(self._layouts) >= _LAYOUTS_MAX:
                self._layouts.clear()
            self._layouts[written] = names, nested
        return names, nested


def _is_struct(form: Any) -> bool:
    return isinstance(form, type) and issubclass(form, msgspec.Struct)


# Checks


class CheckForm(msgspec.Struct):
    """A check definition as sent by a client.

    In Consul, the check's type depends on which field is set: ``TTL``, ``HTTP``, ``TCP``, ``GRPC``,
    ``Args`` or ``AliasService``. A catalog check needs none of them, because its status only
    changes when a client reports it. Types that Waypost cannot run (UDP, H2PING, Docker and node
    aliases) are rejected instead of being treated as passing.
    """

    id: str = ""
    checkid: str = ""
    name: str = ""
    notes: str = ""
    status: str = ""
    serviceid: str = ""
    ttl: Span = ""
    http: str = ""
    tcp: str = ""
    grpc: str = ""
    grpcusetls: bool = False
    tcpusetls: bool = False
    udp: str = ""
    h2ping: str = ""
    osservice: str = ""
    scriptargs: list[str] = []
    script: str = ""
    dockercontainerid: str = ""
    aliasservice: str = ""
    aliasnode: str = ""
    interval: Span = ""
    timeout: Span = ""
    method: str = ""
    header: dict[str, list[str]] = {}
    body: str = ""
    tlsskipverify: bool = False
    tlsservername: str = ""
    disableredirects: bool = False
    successbeforepassing: int = 0
    failuresbeforecritical: int = 0
    failuresbeforewarning: int = 0
    deregistercriticalserviceafter: Span = ""
    output: str = ""
    type: str = ""
    exposedport: Int = 0
    definition: dict[str, Any] = {}
    """The probe that an external monitor, such as Consul ESM, should run.

    This field is only used for checks that are registered through the catalog endpoints.
    """

    @property
    def check_id(self) -> str:
        """The id of a check that is registered apart from its service."""
        return self.checkid or self.id or self.name

    @property
    def is_empty(self) -> bool:
        """True if no field is set. Some clients send an empty check to mean "no check"."""
        # A duration of zero counts as not set.
        spans = [name.lower() for name in _SPANS]
        no_time = {name: "" for name in spans if getattr(self, name) in (0, "0", "0s")}
        return msgspec.structs.replace(self, **no_time) == CheckForm()


def read_status(text: str, otherwise: CheckStatus) -> CheckStatus:
    """Parse a check status, or return ``otherwise`` if the text is empty."""
    if not text:
        return otherwise
    if text not in _STATUSES:
        raise ConsulError(400, "Bad check status")
    return _STATUSES[text]


def read_check(
    form: CheckForm, check_id: str, name: str, alias: str = "", scripts_on: NodeName = ""
) -> Check:
    """Build a check from the definition that a client sent.

    If the check's target is invalid, this also changes ``form`` to a critical status with the error
    as its output.

    For an alias check, ``alias`` is the instance whose health the check mirrors. ``scripts_on`` is
    the node that may run this client's script checks. If ``scripts_on`` is empty, script checks are
    rejected.
    """
    try:
        check = _check_of(form, check_id, name, alias, scripts_on)
    except ValueError as error:
        raise ConsulError(400, f"Invalid check: {error}") from None

    try:
        validate_check(check, scripts_on)
    except Invalid as error:
        if error.field != "check.target":
            raise ConsulError(400, f"Invalid check: {error.message}") from None

        # As in Consul, a bad target does not fail the registration. The check becomes critical and
        # shows the error as its output.
        form.status = "critical"
        form.output = error.message
        form.type = check.kind
        form.definition = definition_of(check)
        failing = reported_check(form, check_id)
        return structs.replace(failing, deregister_after_ms=check.deregister_after_ms)
    return check


def _check_of(form: CheckForm, check_id: str, name: str, alias: str, scripts_on: NodeName) -> Check:
    """Convert a definition without validating the result. Raise ``ValueError`` for a duration."""
    reap_ms = min(_ms(form.deregistercriticalserviceafter), DEREGISTER_AFTER_MS_MAX)
    interval_ms = _ms(form.interval)
    ttl_ms = _ms(form.ttl)
    if interval_ms > 0 and ttl_ms > 0:
        raise ConsulError(400, "Invalid check: Interval and TTL cannot both be specified")

    kind, target = _kind_and_target(form, alias, is_ttl=ttl_ms > 0)
    if kind in _PROBED_KINDS and interval_ms <= 0:
        raise ConsulError(
            400, "Invalid check: Interval must be > 0 for Script, HTTP, TCP and GRPC checks"
        )

    # Drop framing headers such as Content-Length. Consul's agent does not use the client's values
    # for them either.
    headers = {
        key: ", ".join(values) for key, values in form.header.items() if key.lower() not in FRAMING
    }
    return Check(
        id=check_id,
        name=name,
        kind=kind,
        target=target,
        interval_ms=_bounded(interval_ms or INTERVAL_MS_DEFAULT, INTERVAL_MS_MIN, INTERVAL_MS_MAX),
        timeout_ms=_timeout_ms(_ms(form.timeout), kind, interval_ms),
        ttl_ms=_bounded(ttl_ms, CHECK_TTL_MS_MIN, CHECK_TTL_MS_MAX),
        method=form.method.upper() or "GET",
        headers=headers,
        body=form.body,
        tls_skip_verify=form.tlsskipverify,
        up_after=_threshold(form.successbeforepassing),
        down_after=_threshold(form.failuresbeforecritical),
        deregister_after_ms=max(reap_ms, REAP_MS_MIN) if reap_ms > 0 else 0,
        notes=form.notes,
        tls=form.grpcusetls or form.tcpusetls,
        args=tuple(form.scriptargs) if kind == "script" else (),
        runs_on=scripts_on if kind == "script" else "",
        follow_redirects=not form.disableredirects,
        tls_server_name=form.tlsservername,
    )


def reported_check(form: CheckForm, check_id: str) -> Check:
    """Build a check whose status is reported by clients instead of probed by the registry.

    The definition is only stored so that it can be returned to clients.
    """
    fields = {
        "Type": form.type,
        "Interval": form.interval,
        "Timeout": form.timeout,
        "ExposedPort": form.exposedport,
        "Definition": _normalized_definition(form.definition),
    }
    fields = {name: value for name, value in fields.items() if value}

    return Check(
        id=check_id,
        name=form.name or check_id,
        kind="manual",
        notes=form.notes,
        external=msgspec.json.encode(fields).decode() if fields else "",
    )


def _normalized_definition(definition: dict[str, Any]) -> dict[str, Any]:
    """Normalize a check definition's field names and durations to Consul's spelling."""
    names = {name.lower(): name for name in _DEFINED}
    normalized = {names.get(name.lower(), name): value for name, value in definition.items()}

    for name in _SPANS:
        if isinstance(normalized.get(name), Span):
            try:
                normalized[name] = format_duration(read_ns(normalized[name]))
            except ValueError as error:
                raise ConsulError(400, f"Request decode failed: {error}") from None
    return normalized


def external_of(check: Check) -> dict[str, Any]:
    """Return the definition that ``reported_check`` stored in a check, or an empty dict.

    Native clients can store any text there. Unknown and malformed fields are omitted, because they
    could impersonate another check or make a client reject the whole response.
    """
    if not check.external:
        return {}

    try:
        fields = _well_typed(msgspec.json.decode(check.external, type=dict[str, Any]), _EXTERNAL)
    except (msgspec.DecodeError, RecursionError):
        return {}

    if "Definition" in fields:
        fields["Definition"] = _well_typed(fields["Definition"], _DEFINED)
    return fields


def _well_typed(fields: dict[str, Any], types: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that are listed in ``types`` and have a valid value."""
    valid: dict[str, Any] = {}
    for name, value in fields.items():
        with suppress(KeyError, ValueError, msgspec.ValidationError):
            converted = msgspec.convert(value, types[name])
            if name in _SPANS:
                parse_go_duration(converted)
            valid[name] = converted
    return valid


def _kind_and_target(form: CheckForm, alias: str, *, is_ttl: bool) -> tuple[CheckKind, str]:
    for name, value in (
        ("UDP", form.udp),
        ("H2PING", form.h2ping),
        ("OSService", form.osservice),
        ("DockerContainerID", form.dockercontainerid),
        ("Script", form.script),
    ):
        if value:
            raise ConsulError(
                400, f"Invalid check: {name} is not supported. Use TTL, HTTP, TCP, GRPC or Args."
            )

    if form.aliasnode and not form.aliasservice:
        raise ConsulError(
            400, "Invalid check: AliasNode is not supported on its own. Set AliasService."
        )

    if is_ttl:
        return "ttl", ""
    if form.scriptargs:
        return "script", ""
    if form.http:
        return "http", form.http
    if form.tcp:
        return "tcp", form.tcp
    if form.grpc:
        return "grpc", form.grpc
    if form.aliasservice:
        return "alias", alias
    raise ConsulError(400, "Invalid check: TTL must be > 0 for TTL checks")


def _ms(span: Span) -> int:
    """Convert a JSON duration to milliseconds, rounding up."""
    return -(-read_ns(span) // 1_000_000)


def _bounded(ms: int, least_ms: int, most_ms: int) -> int:
    return min(max(ms, least_ms), most_ms)


def _timeout_ms(given_ms: int, kind: CheckKind, interval_ms: int) -> int:
    """Return the check's timeout in milliseconds, applying Consul's defaults if none is given.

    A result of 0 selects Waypost's default timeout, which is capped at the check interval. Consul
    does not cap its default timeout, so a check with a short interval gets an explicit timeout.
    """
    if given_ms > 0:
        return min(given_ms, INTERVAL_MS_MAX)
    if kind == "script":
        return _SCRIPT_TIMEOUT_MS
    has_short_interval = kind in _PROBED_KINDS and interval_ms < TIMEOUT_MS_DEFAULT
    return TIMEOUT_MS_DEFAULT if has_short_interval else 0


def _threshold(count: int) -> int:
    """Convert Consul's threshold for consecutive probe results to the Waypost equivalent.

    Waypost runs the second probe early, without waiting for the full interval. A threshold above 1
    is therefore increased by one, so that the status changes after about the same time as in
    Consul.
    """
    return min(count + 1, IN_A_ROW_MAX) if count > 1 else 1


def interval_of(check: Check) -> str:
    """Format a check's interval as Consul does."""
    return _shown(check.interval_ms) if check.kind in _PROBED_KINDS else ""


def timeout_of(check: Check) -> str:
    """Format a check's timeout as Consul does."""
    return _shown(check.timeout_ms) if check.timeout_ms else ""


def definition_of(check: Check) -> dict[str, Any]:
    """Return a check's ``Definition`` object in Consul's format."""
    definition: dict[str, Any] = {}
    match check.kind:
        case "http":
            definition["HTTP"] = check.target
            if check.method != "GET":
                definition["Method"] = check.method
            if check.headers:
                definition["Header"] = {key: [value] for key, value in check.headers.items()}
            if check.body:
                definition["Body"] = check.body
        case "tcp":
            definition["TCP"] = check.target
        case "grpc":
            definition["GRPC"] = check.target
            if check.tls:
                definition["GRPCUseTLS"] = True
        case "alias":
            definition["AliasService"] = check.target.rpartition("/")[2]
        case "ttl":
            definition["TTL"] = _shown(check.ttl_ms)
        case "manual" | "script":
            pass  # Consul's Definition object has no field for a script's command.

    if check.tls_skip_verify:
        definition["TLSSkipVerify"] = True
    if check.kind in _PROBED_KINDS:
        definition["Interval"] = _shown(check.interval_ms)
        if check.timeout_ms:
            definition["Timeout"] = _shown(check.timeout_ms)
    if check.deregister_after_ms:
        definition["DeregisterCriticalServiceAfter"] = _shown(check.deregister_after_ms)
    return definition


def read_ns(value: str | int | float | None) -> int:
    """Convert a JSON duration (a Go duration string, a number or null) to nanoseconds."""
    if value is None or value == "":
        return 0
    return parse_go_duration(value) if isinstance(value, str) else int(value)


def _shown(ms: int) -> str:
    return format_duration(ms * 1_000_000)


# Services


class AddressForm(msgspec.Struct):
    """One of a service's tagged addresses."""

    address: str = ""
    port: Int = 0


class PortForm(msgspec.Struct):
    """A named port of a service. Consul added named ports in version 1.22."""

    name: str = ""
    port: int = 0
    default: bool = False


class LocalityForm(msgspec.Struct):
    """The region and zone of a service. Consul added these fields in version 1.17."""

    region: str = ""
    zone: str = ""


_NO_LOCALITY: Final = LocalityForm()


class ConnectForm(msgspec.Struct):
    """The service mesh (Consul Connect) settings in a service definition."""

    native: bool = False
    sidecarservice: Any = None


class WeightsForm(msgspec.Struct):
    """A service's load balancing weight in each health state."""

    passing: Int = 1
    warning: Int = 0


class ServiceForm(msgspec.Struct):
    """A service definition as sent by a client. Field names are lowercase without underscores."""

    id: str = ""
    name: str = ""
    service: str = ""
    """The service name in ``catalog/register`` requests, which don't use the ``name`` field."""
    kind: str = ""
    tags: list[str] = []
    address: str = ""
    taggedaddresses: dict[str, AddressForm] = {}
    meta: dict[str, str] = {}
    port: int = 0
    ports: list[PortForm] = []
    locality: LocalityForm | None = None
    socketpath: str = ""
    weights: WeightsForm | None = None
    enabletagoverride: bool = False
    check: CheckForm | None = None
    checks: list[CheckForm] = []
    proxy: Any = None
    connect: ConnectForm | None = None

    @property
    def service_name(self) -> str:
        return self.name or self.service

    @property
    def service_id(self) -> str:
        return self.id or self.service_name


class WantedService(msgspec.Struct, frozen=True):
    """A service definition that has been validated, except for checks that require the catalog."""

    name: str
    """The full service name, in the letter case of the client."""
    service: ServiceName
    service_id: str
    form: ServiceForm

    @property
    def port(self) -> int:
        """The service's port, or its default port if it has several."""
        return next((port.port for port in self.form.ports if port.default), self.form.port)

    def instance(self, instance_id: str, node: str, node_address: str) -> Instance:
        """Build the instance to register, or raise ``ConsulError`` if a field is invalid."""
        form = self.form
        port = self.port if self.form.ports else self.form.port
        weights = form.weights
        locality = form.locality or _NO_LOCALITY
        # The service id needs to be stored only if it cannot be derived from the instance id.
        is_derived = instance_id in (self.service_id, f"{self.service_id}@{node}")
        ports, tagged = _ports_and_addresses(form)

        extras = Extras(
            id="" if is_derived else self.service_id,
            address=form.address if form.address == node_address else "",
            no_port=not port,
            warning=1 if weights is None else weights.warning,
            enable_tag_override=form.enabletagoverride,
            kind=form.kind,
            tagged=tagged,
            region=locality.region,
            socket_path=form.socketpath,
        )

        instance = Instance(
            service=self.name,
            id=instance_id,
            host=(form.address or node_address).strip("[]"),
            port=port or NO_PORT,
            weight=None if weights is None else float(weights.passing),
            zone=locality.zone,
            tags=tuple(form.tags),
            meta=with_extras(without_extras(form.meta), extras),
            ports=ports,
            node=node,
        )

        try:
            return validate_instance(with_facts(instance))
        except Invalid as error:
            raise ConsulError(400, f"Invalid service: {error.message}") from None


def _ports_and_addresses(form: ServiceForm) -> tuple[dict[str, int], dict[str, ServiceAddress]]:
    """Return a service's named ports, including those of its URLs, and its tagged addresses."""
    ports = {port.name: port.port for port in form.ports}
    if not form.taggedaddresses:
        return ports, {}

    sent = {name: (tagged.address, tagged.port) for name, tagged in form.taggedaddresses.items()}
    own, url_ports = from_addresses(sent, form.meta)
    addresses = {name: ServiceAddress(address, port) for name, (address, port) in own.items()}
    return url_ports | ports, addresses


def wanted_in_catalog(form: ServiceForm, namespace: str) -> WantedService:
    """Validate a service definition for the catalog or a transaction, and drop invalid weights.

    The default weight of 1 then applies, as in Consul's catalog. This is needed because Consul's Go
    client sends weights of 0 when the application has not set any.
    """
    if not form.service_name:
        raise ConsulError(
            400, "Must provide service name (Service.Service) when service ID is provided"
        )
    form = _with_own_weights(form)
    return wanted(
        form if _has_valid_weights(form) else structs.replace(form, weights=None), namespace
    )


def _with_own_weights(form: ServiceForm) -> ServiceForm:
    """Restore the instance's own weights if the client has copied the form from a lookup."""
    if form.weights is None:
        return form
    own = own_weights(form.weights.passing, form.meta)
    if len(own) != 2:  # The metadata does not record both a passing and a warning weight.
        return form

    own_passing, own_warning = own
    # The field cannot hold a fractional weight. Keep the listed weight in that case, from which
    # ``with_facts`` restores the fraction later.
    passing = int(own_passing) if own_passing.is_integer() else max(form.weights.passing, 1)
    return msgspec.structs.replace(form, weights=WeightsForm(passing, int(own_warning)))


def _has_valid_weights(form: ServiceForm) -> bool:
    return form.weights is None or (form.weights.passing >= 1 and form.weights.warning >= 0)


def wanted(form: ServiceForm, namespace: str = "") -> WantedService:
    """Validate a service definition, raising the same errors as Consul where possible."""
    form = _with_own_weights(form)
    name = form.service_name
    if not name:
        raise ConsulError(400, "Missing service name")
    if form.address in _UNSPECIFIED_ADDRESSES:
        raise ConsulError(400, "Invalid service address")
    if form.kind not in _KINDS or ((form.proxy or form.connect) and _is_in_mesh(form)):
        raise ConsulError(
            400,
            "Invalid service: Waypost has no service mesh. Proxies, gateways and "
            "sidecars cannot be registered.",
        )

    if not _has_valid_weights(form):
        raise ConsulError(
            400, "Invalid Weights: Passing must be at least 1, and Warning must be at least 0."
        )
    if not 0 <= form.port <= 65_535:
        raise ConsulError(400, f"Invalid service: Port {form.port} is not between 0 and 65535.")
    if form.ports:
        _check_ports(form)

    try:
        name = full_name(name, namespace)
        service = validate_service(name)
    except Invalid as error:
        raise ConsulError(400, f"Invalid service: {error.message}") from None
    return WantedService(name, service, form.service_id, form)


def _is_in_mesh(form: ServiceForm) -> bool:
    connect = form.connect or ConnectForm()
    return _has_value(form.proxy) or connect.native or connect.sidecarservice is not None


def _has_value(value: object) -> bool:
    """Return True if a JSON value contains anything other than empty values.

    Consul returns an empty ``Proxy`` object with every service, and clients may send it back.
    """
    if isinstance(value, dict):
        return any(map(_has_value, cast("dict[str, object]", value).values()))
    if isinstance(value, list):
        return any(map(_has_value, cast("list[object]", value)))
    return bool(value)


def _check_ports(form: ServiceForm) -> None:
    valid_names = {port.name for port in form.ports if port.name.strip() and port.port > 0}
    defaults = [port for port in form.ports if port.default]
    has_main_port = bool(defaults or form.port)
    if len(valid_names) < len(form.ports) or len(defaults) > 1 or not has_main_port:
        raise ConsulError(
            400,
            "Invalid service: Each entry in Ports needs a unique Name and a Port, and one entry "
            "must be marked as Default.",
        )


def inline_checks(service_id: str, service: ServiceForm) -> list[tuple[str, CheckForm]]:
    """Return the id and the definition of each check in a service's registration."""
    if not (service.check or service.checks):
        return []

    forms = [form for form in (service.check, *service.checks) if form and not form.is_empty]
    checks: list[tuple[str, CheckForm]] = []
    for number, form in enumerate(forms, start=1):
        suffix = f":{number}" if len(forms) > 1 else ""
        check_id = form.checkid or form.id or f"service:{service_id}{suffix}"
        checks.append((check_id, form))
    return checks
