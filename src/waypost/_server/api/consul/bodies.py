"""The bodies: services and checks as Consul's clients send them, and what Waypost makes of them.

JSON is read as Go would: names in any case, snake case too, null for "not given".  A body's form is
a msgspec struct whose fields are the folded names (lower case, no underscores); ``ALIASES`` holds
the few further names.  Unknown fields are ignored, wrong types refused.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, TypeVar, cast, get_args, get_origin

import msgspec
from msgspec import structs

from waypost._protocol.durations import format_duration, parse_go_duration
from waypost._protocol.health_checks import (
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    DEREGISTER_AFTER_MS_MAX,
    FRAMING,
    IN_A_ROW_MAX,
    INTERVAL_MS_DEFAULT,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    TIMEOUT_MS_DEFAULT,
    Check,
    CheckKind,
    CheckStatus,
    NodeName,
    validate_check,
)
from waypost._server.api.consul.errors import ConsulError
from waypost._server.api.consul.names import Extras, ServiceAddress, with_extras, without_extras
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance, ServiceName, validate_instance, validate_service

_T = TypeVar("_T")
UINT64_MAX: Final = 2**64 - 1
ALIASES: Final = {"args": "scriptargs"}
Span = str | int | float
REAP_MS_MIN: Final = 60_000
_SCRIPT_TIMEOUT_MS: Final = 30_000
_AT_INTERVALS: Final = ("script", "http", "tcp", "grpc")
_DEFINED: Final = (
    "HTTP", "Header", "Method", "Body", "TLSServerName", "TLSSkipVerify", "DisableRedirects", "TCP",
    "TCPUseTLS", "UDP", "GRPC", "GRPCUseTLS", "H2PING", "H2PingUseTLS", "OSService", "TTL",
    "Interval", "Timeout", "DeregisterCriticalServiceAfter", "OutputMaxSize", "ScriptArgs",
    "DockerContainerID", "Shell", "AliasNode", "AliasService",
)  # fmt: skip
_SPANS: Final = ("TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter")
_STATUSES: Final[dict[str, CheckStatus]] = {
    "passing": "passing",
    "warning": "warning",
    "critical": "critical",
}
_NOWHERE: Final = ("0.0.0.0", "::", "[::]")
_KINDS: Final = ("", "typical")


def decode(content: bytes, form: type[_T]) -> _T:
    """Read a body; nothing at all is an empty object."""
    if not content.strip():
        raise ConsulError(400, "Request decode failed: EOF")
    try:
        raw = msgspec.json.decode(content)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None
    try:
        return msgspec.convert(_folder_of(cast("Any", form))(raw), form)
    except msgspec.ValidationError as error:
        raise ConsulError(400, f"Request decode failed: json: {error}") from None


# Every ``Any`` here is a value of JSON, of which the forms say more than a type checker knows.
@cache  # to read the types of a form takes a hundred times as long as to fold a body
def _folder_of(form: Any) -> Callable[[Any], Any]:
    """What gives a value the names that the structs of ``form`` have, and drops its nulls."""
    if get_origin(form) is list:
        return partial(_folded_list, _folder_of(get_args(form)[0]))
    if get_origin(form) is dict:
        return partial(_folded_dict, _folder_of(get_args(form)[1]))
    struct: Any = next((each for each in (form, *get_args(form)) if _is_struct(each)), None)
    if struct is None:
        return _as_it_is
    fields = {each.name: (each.name, _folder_of(each.type)) for each in structs.fields(struct)}
    fields |= {alias: fields[name] for alias, name in ALIASES.items() if name in fields}
    return partial(_folded_struct, fields)


def _as_it_is(raw: Any) -> Any:
    return raw


def _folded_list(fold: Callable[[Any], Any], raw: Any) -> Any:
    if raw.__class__ is not list or (fold is _as_it_is and None not in raw):
        return raw
    return [fold(each) for each in raw if each is not None]


def _folded_dict(fold: Callable[[Any], Any], raw: Any) -> Any:
    if raw.__class__ is not dict or (fold is _as_it_is and None not in raw.values()):
        return raw
    return {name: fold(value) for name, value in raw.items() if value is not None}


def _folded_struct(fields: dict[str, tuple[str, Callable[[Any], Any]]], raw: Any) -> Any:
    if raw.__class__ is not dict:
        return raw
    found: dict[str, Any] = {}
    for written, value in raw.items():
        field = fields.get(written.lower().replace("_", ""))
        if field is not None and value is not None:
            name, fold = field
            found[name] = value if fold is _as_it_is else fold(value)
    return found


def _is_struct(form: Any) -> bool:
    return isinstance(form, type) and issubclass(form, msgspec.Struct)


# Checks


class CheckForm(msgspec.Struct):
    """A check as a client registers it.

    Consul says what a check is by which of its fields is given: ``TTL``, ``HTTP``, ``TCP``,
    ``GRPC``, ``Args``, ``AliasService``.  A check with none of them is one that only reports
    change.  What cannot be watched for (UDP, H2PING, Docker, aliases of nodes) is refused, and
    never taken for passing.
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
    args: list[str] = []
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
    exposedport: int = 0
    definition: dict[str, Any] = {}
    """In the catalog: what an external monitor should probe (Consul's ESM)."""

    @property
    def is_empty(self) -> bool:
        """Whether it says nothing, as some clients send for "no check"."""
        spans = [name.lower() for name in _SPANS]
        no_time = {name: "" for name in spans if getattr(self, name) in (0, "0", "0s")}
        return msgspec.structs.replace(self, **no_time) == CheckForm()


def read_status(text: str, otherwise: CheckStatus) -> CheckStatus:
    """Read a status; an empty one is ``otherwise``."""
    if not text:
        return otherwise
    if text not in _STATUSES:
        raise ConsulError(400, "Bad check status")
    return _STATUSES[text]


def read_check(
    form: CheckForm, check_id: str, name: str, alias: str = "", scripts_on: NodeName = ""
) -> Check:
    """Make a check; ``alias`` names the instance whose health an alias check repeats.

    A script is refused unless ``scripts_on`` names the node that runs it for the caller.
    """
    try:
        reap_ms = min(_ms(form.deregistercriticalserviceafter), DEREGISTER_AFTER_MS_MAX)
        interval_ms, ttl_ms = _ms(form.interval), _ms(form.ttl)
        if interval_ms > 0 and ttl_ms > 0:
            raise ConsulError(400, "Invalid check: Interval and TTL cannot both be specified")
        kind, target = _kind_and_target(form, alias, is_ttl=ttl_ms > 0)
        if kind in _AT_INTERVALS and interval_ms <= 0:
            raise ConsulError(
                400, "Invalid check: Interval must be > 0 for Script, HTTP, TCP and GRPC checks"
            )
        check = Check(
            id=check_id,
            name=name,
            kind=kind,
            target=target,
            interval_ms=_bounded(
                interval_ms or INTERVAL_MS_DEFAULT, INTERVAL_MS_MIN, INTERVAL_MS_MAX
            ),
            timeout_ms=_timeout_ms(_ms(form.timeout), kind, interval_ms),
            ttl_ms=_bounded(ttl_ms, CHECK_TTL_MS_MIN, CHECK_TTL_MS_MAX),
            method=form.method.upper() or "GET",
            headers={
                key: ", ".join(values)
                for key, values in form.header.items()
                if key.lower() not in FRAMING  # Consul's agent sets these itself, too
            },
            body=form.body,
            tls_skip_verify=form.tlsskipverify,
            up_after=_in_a_row(form.successbeforepassing),
            down_after=_in_a_row(form.failuresbeforecritical),
            deregister_after_ms=max(reap_ms, REAP_MS_MIN) if reap_ms > 0 else 0,
            notes=form.notes,
            tls=form.grpcusetls or form.tcpusetls,
            args=tuple(form.args or form.scriptargs) if kind == "script" else (),
            runs_on=scripts_on if kind == "script" else "",
            follow_redirects=not form.disableredirects,
            tls_server_name=form.tlsservername,
        )
    except ValueError as error:
        raise ConsulError(400, f"Invalid check: {error}") from None
    try:
        validate_check(check, scripts_on)
    except Invalid as error:
        if error.field != "check.target":
            raise ConsulError(400, f"Invalid check: {error.message}") from None
        # As in Consul, its service is registered all the same, and the check shows what is wrong.
        form.status, form.output, form.type = "critical", error.message, kind
        form.definition = definition_of(check)
        hopeless = reported_check(form, check_id)
        return structs.replace(hopeless, deregister_after_ms=check.deregister_after_ms)
    return check


def reported_check(form: CheckForm, check_id: str) -> Check:
    """Make a check of the catalog: it is not probed here, and its definition is kept as given."""
    fields = {
        "Type": form.type,
        "Interval": form.interval,
        "Timeout": form.timeout,
        "ExposedPort": form.exposedport,
        "Definition": _written(form.definition),
    }
    fields = {name: value for name, value in fields.items() if value}
    return Check(
        id=check_id,
        name=form.name or check_id,
        kind="manual",
        notes=form.notes,
        external=msgspec.json.encode(fields).decode() if fields else "",
    )


def _written(definition: dict[str, Any]) -> dict[str, Any]:
    """A definition with names and times as Consul writes them, however they were given."""
    names = {name.lower(): name for name in _DEFINED}
    found = {names.get(name.lower(), name): value for name, value in definition.items()}
    for name in _SPANS:
        if isinstance(found.get(name), Span):
            try:
                found[name] = format_duration(read_ns(found[name]))
            except ValueError as error:
                raise ConsulError(400, f"Request decode failed: {error}") from None
    return found


def external_of(check: Check) -> dict[str, Any]:
    """The definition that a check of the catalog came with."""
    return msgspec.json.decode(check.external) if check.external else {}


def _kind_and_target(form: CheckForm, alias: str, *, is_ttl: bool) -> tuple[CheckKind, str]:
    for name, given in (
        ("UDP", form.udp),
        ("H2PING", form.h2ping),
        ("OSService", form.osservice),
        ("DockerContainerID", form.dockercontainerid),
        ("Script (use Args)", form.script),
    ):
        if given:
            raise ConsulError(
                400, f"Invalid check: {name} is not supported: use TTL, HTTP, TCP or GRPC"
            )
    if form.aliasnode and not form.aliasservice:
        raise ConsulError(400, "Invalid check: AliasNode is not supported: alias a service")
    if is_ttl:
        return "ttl", ""
    if form.args or form.scriptargs:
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
    """Whole milliseconds, rounded up."""
    return -(-read_ns(span) // 1_000_000)


def _bounded(ms: int, least_ms: int, most_ms: int) -> int:
    return min(max(ms, least_ms), most_ms)


def _timeout_ms(given_ms: int, kind: CheckKind, interval_ms: int) -> int:
    """Consul's timeout, which may exceed the interval; 0 where Waypost's default is the same."""
    if given_ms > 0:
        return min(given_ms, INTERVAL_MS_MAX)
    if kind == "script":
        return _SCRIPT_TIMEOUT_MS
    return TIMEOUT_MS_DEFAULT if kind in _AT_INTERVALS and interval_ms < TIMEOUT_MS_DEFAULT else 0


def _in_a_row(count: int) -> int:
    """Consul's count of probes; one more here, where the second probe comes early."""
    return min(count + 1, IN_A_ROW_MAX) if count > 1 else 1


def interval_of(check: Check) -> str:
    """The interval of a check, as Consul shows it."""
    return _shown(check.interval_ms) if check.kind in _AT_INTERVALS else ""


def timeout_of(check: Check) -> str:
    """The timeout of a check, as Consul shows it."""
    return _shown(check.timeout_ms) if check.timeout_ms else ""


def definition_of(check: Check) -> dict[str, Any]:
    """The definition of a check in Consul's fields."""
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
            pass  # Consul's definition has no field for what a script runs
    if check.tls_skip_verify:
        definition["TLSSkipVerify"] = True
    if check.kind in _AT_INTERVALS:
        definition["Interval"] = _shown(check.interval_ms)
        if check.timeout_ms:
            definition["Timeout"] = _shown(check.timeout_ms)
    if check.deregister_after_ms:
        definition["DeregisterCriticalServiceAfter"] = _shown(check.deregister_after_ms)
    return definition


def read_ns(value: str | int | float | None) -> int:
    """Return the nanoseconds in a JSON duration: Go's text, a number, or nothing for zero."""
    if value is None or value == "":
        return 0
    return parse_go_duration(value) if isinstance(value, str) else int(value)


def _shown(ms: int) -> str:
    return format_duration(ms * 1_000_000)


# Services


class AddressForm(msgspec.Struct):
    """An address of a service."""

    address: str = ""
    port: int = 0


class PortForm(msgspec.Struct):
    """One of the named ports that a service has since Consul 1.22."""

    name: str = ""
    port: int = 0
    default: bool = False


class LocalityForm(msgspec.Struct):
    """Where a service runs, as Consul says it since 1.17."""

    region: str = ""
    zone: str = ""


class ConnectForm(msgspec.Struct):
    """The part of a service in a service mesh."""

    native: bool = False
    sidecarservice: Any = None


class WeightsForm(msgspec.Struct):
    """The weights of a service, by its state."""

    passing: int = 1
    warning: int = 0


class ServiceForm(msgspec.Struct):
    """A service as a client registers it; the names are folded (see ``bodies``)."""

    id: str = ""
    name: str = ""
    service: str = ""
    """The name of the service in ``catalog/register``."""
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


class WantedService(msgspec.Struct, frozen=True):
    """A service to register, its form checked as far as that needs no registry."""

    name: str
    """The name of the service, as given."""
    service: ServiceName
    service_id: str
    form: ServiceForm

    @property
    def port(self) -> int:
        """The port that it listens on: of several, the default one."""
        if not self.form.ports:
            return self.form.port
        return next((each.port for each in self.form.ports if each.default), self.form.port)

    def instance(self, instance_id: str, node: str, node_address: str) -> Instance:
        """Make the instance; raises ``ConsulError`` if a field is out of bounds."""
        form = self.form
        weights, locality = form.weights, form.locality or LocalityForm()
        port = self.port
        extras = Extras(
            id=""
            if instance_id in (self.service_id, f"{self.service_id}@{node}")
            else self.service_id,
            address=form.address if form.address == node_address else "",
            no_port=not port,
            warning=1 if weights is None else weights.warning,
            enable_tag_override=form.enabletagoverride,
            kind=form.kind,
            tagged={
                name: ServiceAddress(each.address, each.port)
                for name, each in form.taggedaddresses.items()
            },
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
            ports={each.name: each.port for each in form.ports},
            node=node,
        )
        try:
            return validate_instance(instance)
        except Invalid as error:
            raise ConsulError(400, f"Invalid service: {error.message}") from None


def without_odd_weights(form: ServiceForm) -> ServiceForm:
    """Leave out invalid weights: the catalog then takes 1, as in Consul.

    Consul's own client in Go always sends some, and they are 0 where its caller gave none.
    """
    return form if _are_weights(form) else msgspec.structs.replace(form, weights=None)


def _are_weights(form: ServiceForm) -> bool:
    return form.weights is None or (form.weights.passing >= 1 and form.weights.warning >= 0)


def wanted(form: ServiceForm) -> WantedService:
    """Check the form of a service, in Consul's words."""
    name = form.name or form.service
    if not name:
        raise ConsulError(400, "Missing service name")
    if form.address in _NOWHERE:
        raise ConsulError(400, "Invalid service address")
    connect = form.connect or ConnectForm()
    is_in_mesh = _has_value(form.proxy) or connect.native or connect.sidecarservice is not None
    if form.kind not in _KINDS or is_in_mesh:
        raise ConsulError(
            400, "Invalid service: Waypost has no service mesh: no proxies, gateways and sidecars"
        )
    if not _are_weights(form):
        raise ConsulError(400, "Invalid Weights: passing must be at least 1, warning at least 0")
    if not 0 <= form.port <= 65_535:
        raise ConsulError(400, f"Invalid service: Port {form.port} is outside 0 to 65535")
    _check_ports(form)
    try:
        service = validate_service(name)
    except Invalid as error:
        raise ConsulError(400, f"Invalid {error.message}") from None
    return WantedService(name, service, form.id or name, form)


def _has_value(value: object) -> bool:
    """Whether anything is set in it: Consul shows a ``Proxy`` with every service, an empty one."""
    if isinstance(value, dict):
        return any(map(_has_value, cast("dict[str, object]", value).values()))
    if isinstance(value, list):
        return any(map(_has_value, cast("list[object]", value)))
    return bool(value)


def _check_ports(form: ServiceForm) -> None:
    if not form.ports:
        return
    names = {each.name for each in form.ports if each.name.strip() and each.port > 0}
    defaults = sum(each.default for each in form.ports)
    if len(names) < len(form.ports) or defaults > 1 or not (defaults or form.port):
        raise ConsulError(
            400,
            "Invalid service: Ports need a Name of their own and a Port each, and one of them must "
            "be marked as Default",
        )
