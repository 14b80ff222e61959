"""Convert between Consul's definitions of health checks and Waypost's checks.

``read_check`` and ``reported_check`` convert a ``CheckForm`` to a ``Check``. ``definition_of`` and
``external_of`` convert a ``Check`` back for a response.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import structs

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.check_validation import FRAMING, validate_check
from waypost._base.protocol.durations import format_duration, parse_go_duration
from waypost._base.protocol.health_checks import (
    INTERVAL_MS_DEFAULT,
    TIMEOUT_MS_DEFAULT,
    Check,
    CheckKind,
    CheckStatus,
    NodeName,
)
from waypost._compat.consul.bodies import Span, read_ns
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.names import Int
from waypost.errors import Invalid
from waypost.model._limits import (
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    DEREGISTER_AFTER_MS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
)

REAP_MS_MIN: Final = 60_000  # Consul's lower bound for `DeregisterCriticalServiceAfter`.
_SCRIPT_TIMEOUT_MS: Final = 30_000  # Consul's default timeout for script checks.
_PROBED_KINDS: Final = ("script", "http", "tcp", "grpc")
_DURATION_FIELDS: Final = ("TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter")
_TEXT_FIELDS: Final = (
    "HTTP", "Method", "Body", "TLSServerName", "TCP", "UDP", "GRPC", "H2PING", "OSService",
    "DockerContainerID", "Shell", "AliasNode", "AliasService",
)  # fmt: skip
_BOOLEAN_FIELDS: Final = (
    "TLSSkipVerify",
    "DisableRedirects",
    "TCPUseTLS",
    "GRPCUseTLS",
    "H2PingUseTLS",
)
_DEFINITION_TYPES: Final[dict[str, Any]] = {
    **dict.fromkeys((*_TEXT_FIELDS, *_DURATION_FIELDS), str),
    **dict.fromkeys(_BOOLEAN_FIELDS, bool),
    "Header": dict[str, list[str]],
    "ScriptArgs": list[str],
    "OutputMaxSize": Int,
}

# The type of each field that `reported_check` stores in `Check.external`.
_EXTERNAL_TYPES: Final[dict[str, Any]] = {
    **dict.fromkeys(("Type", "Interval", "Timeout"), str),
    "ExposedPort": Int,
    "Definition": dict[str, Any],
}

_STATUSES: Final[dict[str, CheckStatus]] = {
    "passing": "passing",
    "warning": "warning",
    "critical": "critical",
}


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
    # The probe that an external monitor, such as Consul ESM, should run. This field is only used
    # for checks that are registered through the catalog endpoints.
    definition: dict[str, Any] = {}

    @property
    def check_id(self) -> str:
        """The id of a check that is registered apart from its service."""
        return self.checkid or self.id or self.name

    @property
    def is_empty(self) -> bool:
        """True if no field is set. Some clients send an empty check to mean "no check"."""
        # A duration of zero counts as not set, so clear those before comparing with the defaults.
        durations = [name.lower() for name in _DURATION_FIELDS]
        zero_durations = [name for name in durations if getattr(self, name) in (0, "0", "0s")]
        cleared = structs.replace(self, **dict.fromkeys(zero_durations, ""))
        return cleared == CheckForm()


class WantedCheck(msgspec.Struct, frozen=True):
    """A check to register, with the status and the output that it should start with."""

    check: Check
    status: str  # The status as text for `read_status`, or "" if the client has sent none.
    output: str


def read_status(text: str, otherwise: CheckStatus) -> CheckStatus:
    if not text:
        return otherwise
    if text not in _STATUSES:
        raise ConsulError(400, "Bad check status")
    return _STATUSES[text]


def read_check(
    form: CheckForm, check_id: str, name: str, alias: str = "", scripts_on: NodeName = ""
) -> WantedCheck:
    """Build a check from the definition that a client sent.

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
        return _with_invalid_target(form, check, error.message)
    return WantedCheck(check, form.status, form.output)


def _with_invalid_target(form: CheckForm, check: Check, message: str) -> WantedCheck:
    """Return a substitute for a check whose target cannot be probed.

    As in Consul, an invalid target does not fail the registration. The substitute is never probed,
    is critical, and shows the error message as its output.
    """
    # ``described`` only preserves the kind and the definition, so that responses still show them.
    described = structs.replace(form, type=check.kind, definition=definition_of(check))
    substitute = structs.replace(
        reported_check(described, check.id), deregister_after_ms=check.deregister_after_ms
    )
    return WantedCheck(substitute, "critical", message)


def _check_of(form: CheckForm, check_id: str, name: str, alias: str, scripts_on: NodeName) -> Check:
    """Convert a definition without validating the result.

    Raises:
        ValueError: A duration is malformed.
    """
    deregister_after_ms = _deregister_after_ms(form)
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
        deregister_after_ms=deregister_after_ms,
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
    names = {name.lower(): name for name in _DEFINITION_TYPES}
    normalized = {names.get(name.lower(), name): value for name, value in definition.items()}

    for name in _DURATION_FIELDS:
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
        fields = _well_typed(
            msgspec.json.decode(check.external, type=dict[str, Any]), _EXTERNAL_TYPES
        )
    except UNDECODABLE:
        return {}

    if "Definition" in fields:
        fields["Definition"] = _well_typed(fields["Definition"], _DEFINITION_TYPES)
    return fields


def _well_typed(fields: dict[str, Any], types: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that are listed in ``types`` and have a valid value."""
    valid: dict[str, Any] = {}
    for name, value in fields.items():
        with suppress(KeyError, ValueError, msgspec.ValidationError):
            converted = msgspec.convert(value, types[name])
            if name in _DURATION_FIELDS:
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
    return -(-read_ns(span) // 1_000_000)


def _bounded(ms: int, least_ms: int, most_ms: int) -> int:
    return min(max(ms, least_ms), most_ms)


def _deregister_after_ms(form: CheckForm) -> int:
    """Return how long a check may be critical before its service is removed, or 0 for no limit."""
    given_ms = _ms(form.deregistercriticalserviceafter)
    if given_ms <= 0:
        return 0
    return _bounded(given_ms, REAP_MS_MIN, DEREGISTER_AFTER_MS_MAX)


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
    return _format_ms(check.interval_ms) if check.kind in _PROBED_KINDS else ""


def timeout_of(check: Check) -> str:
    return _format_ms(check.timeout_ms) if check.timeout_ms else ""


def definition_of(check: Check) -> dict[str, Any]:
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
            definition["TTL"] = _format_ms(check.ttl_ms)
        case "manual" | "script":
            pass  # Consul's Definition object has no field for a script's command.

    if check.tls_skip_verify:
        definition["TLSSkipVerify"] = True
    if check.kind in _PROBED_KINDS:
        definition["Interval"] = _format_ms(check.interval_ms)
        if check.timeout_ms:
            definition["Timeout"] = _format_ms(check.timeout_ms)
    if check.deregister_after_ms:
        definition["DeregisterCriticalServiceAfter"] = _format_ms(check.deregister_after_ms)
    return definition


def _format_ms(ms: int) -> str:
    return format_duration(ms * 1_000_000)
