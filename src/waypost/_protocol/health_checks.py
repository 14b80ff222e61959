"""Health checks and nodes: what the registry knows about an instance besides its own report.

A ``Check`` says what is probed, how often, and how many results in a row change its status.  A
``CheckState`` is a check with its latest result.  A check belongs to one instance, or to a node: a
machine or an agent that instances run on (``Instance.node``).  The check of a node applies to all
instances on it.

The health of an instance is the worst of what its provider declared and what its checks found
(``worst``).  An instance that was drained stays ``draining``.

This module has no clock and no I/O.  All limits are defined here, and code behind
``validate_check`` and ``validate_node`` does not check them again.  Scripts are special: a node
runs them only if it was started with ``--check-scripts``, and accepts them only from programs on
its own machine, through the Consul door.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, Literal

import msgspec

from waypost._protocol.host_port import parse_host_port
from waypost.errors import Invalid
from waypost.model import (
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    Health,
    InstanceId,
    Revision,
    ServiceName,
    validate_instance_id,
    validate_service,
)

OpenKind = Literal["ttl", "http", "tcp", "grpc", "manual", "alias"]
"""The kinds of checks that any client may register."""
CheckKind = Literal[OpenKind, "script"]
DIALLED_KINDS: Final = ("http", "tcp", "grpc")
"""The kinds for which a node connects to the target."""
CheckStatus = Literal["passing", "warning", "critical"]
NodeName = str
CheckKey = tuple[ServiceName, InstanceId, NodeName, str]
"""Service and instance id, or node, and the id of the check."""

CHECKS_PER_OWNER_MAX: Final = 64
TARGET_CHARS_MAX: Final = 2_048
ARGS_MAX: Final = 64
OUTPUT_BYTES_MAX: Final = 4_096
BODY_CHARS_MAX: Final = 4_096
HEADERS_MAX: Final = 32
HEADER_CHARS_MAX: Final = 8_192
"""Large enough for access tokens."""
INTERVAL_MS_MIN: Final = 1_000
INTERVAL_MS_DEFAULT: Final = 10_000
INTERVAL_MS_MAX: Final = 24 * 3_600_000
TIMEOUT_MS_DEFAULT: Final = 10_000
CHECK_TTL_MS_MIN: Final = 50
CHECK_TTL_MS_MAX: Final = 3_650 * 24 * 3_600_000
IN_A_ROW_MAX: Final = 100
DEREGISTER_AFTER_MS_MAX: Final = CHECK_TTL_MS_MAX
NODE_CHARS_MAX: Final = 253
PROBE_HEADER: Final = "waypost-probe"
"""Header that marks a probe over HTTP, so that a registry can tell it from a local program."""

_PRINTED: Final[re.Pattern[str]] = re.compile(r"[^\x00-\x1f\x7f]+")
_METHOD: Final = re.compile(r"[A-Z]{1,16}")
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}")
FRAMING: Final = frozenset(("connection", "content-length", "transfer-encoding", "upgrade"))
"""Headers that say where a request ends: with them, a body could smuggle in a second request."""
_URL: Final = re.compile(
    r"(?i:https?)://(?:[^/?#]*@)?(?:\[[0-9A-Fa-f:.]+\]|[\w.-]+|(?=:\d))(?::(\d{0,5}))?(?:[/?#].*)?"
)
_GETS_TASK: Final = re.compile(r'"GetTask"|"tasks/get"|/tasks/')
_FINDINGS: Final = re.compile(
    r"(?<=: )(it needs a token|it refuses its address as Host|this node may not connect|timed out"
    r"|[Cc]onnection refused|(?!40[13]|421)[1-5]\d\d\b)"
)


class Check(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What to probe, and how."""

    id: str
    """Unique among the checks of its instance or node."""
    name: str = ""
    kind: CheckKind = "ttl"
    """``ttl``: critical unless somebody reports in time.  ``manual``: only reports change it.
    ``alias``: copies the health of the instance in ``target``.  ``script``: runs ``args``.  The
    registry probes the others."""
    target: str = ""
    """A URL; ``host:port``; ``host:port/service`` for gRPC; ``service/instance`` for an alias.
    Without a host, the machine of the node that probes."""
    interval_ms: int = INTERVAL_MS_DEFAULT
    timeout_ms: int = 0
    """0 means 10 s, or the interval if that is shorter.  It may be longer than the interval."""
    ttl_ms: int = 0
    method: str = "GET"
    headers: dict[str, str] = {}
    body: str = ""
    tls_skip_verify: bool = False
    up_after: int = 2
    """How many good probes in a row make it pass again.  Here and in ``down_after``, the second
    probe does not wait for the interval."""
    down_after: int = 2
    """How many bad probes in a row make it critical."""
    deregister_after_ms: int = 0
    """An instance is deregistered when its check has been critical for this long; 0 means never."""
    notes: str = ""
    tls: bool = False
    """Whether a ``tcp`` or ``grpc`` target uses TLS.  For ``http``, the URL says so."""
    args: tuple[str, ...] = ()
    """For a script: the program and its arguments."""
    runs_on: NodeName = ""
    """For a script: the only node of the registry that runs it."""
    follow_redirects: bool = True
    """For ``http``: whether to follow a redirect.  If not, a redirect is critical."""
    tls_server_name: str = ""
    """The name that the target's certificate must have, if it is not the host in ``target``."""
    external: str = ""
    """For ``manual``: what an external prober needs to know, in the format of the door that
    registered the check.  The registry keeps it and does not read it."""
    registered_from: str = ""
    """If a node connects to the target: the host that this definition came from, on which depends
    whether it may.  The door sets this; empty if it is not known."""

    @property
    def probe_timeout_ms(self) -> int:
        """How long one probe may take.  The next one starts after it has ended."""
        return self.timeout_ms or min(TIMEOUT_MS_DEFAULT, self.interval_ms)


class CheckState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A check, its owner and its latest result."""

    service: ServiceName
    """Empty for the check of a node."""
    id: InstanceId
    node: NodeName
    """Empty for the check of an instance."""
    check: Check
    status: CheckStatus
    output: str
    """What the latest probe or report said; at most 4 KiB."""
    since_ms: int
    """Cluster time since which ``status`` has its present value."""
    revision: Revision
    """The revision of its latest change."""


class NodeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A machine or an agent that was registered explicitly."""

    name: NodeName
    address: str = ""
    id: str = ""
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    revision: Revision = 0
    """The revision of its latest change.  The registry sets it; it is 0 in a request."""


SEVERITIES: Final[dict[Health, int]] = {
    "passing": 0,
    "warning": 1,
    "starting": 2,
    "critical": 3,
    "draining": 4,
}


def worst(declared: Health, why: str, checks: Iterable[CheckState]) -> tuple[Health, str]:
    """Return the health of an instance and the reason: as declared, unless a check is worse."""
    health = declared
    for state in checks:
        if SEVERITIES[state.status] > SEVERITIES[health]:
            health = state.status
            of_node = f" of node {state.node!r}" if state.node else ""
            why = f"check {state.check.id!r}{of_node} is {state.status}{_why_unlisted(state)}"
    return health, why


def protocol_of(check: Check) -> Literal["mcp", "a2a", ""]:
    """The protocol that an HTTP check is a call of, which its request shows."""
    if check.kind != "http":
        return ""
    if "a2a-version" in check.headers:
        return "a2a" if _GETS_TASK.search(check.body or check.target) else ""
    return "mcp" if check.headers.get("mcp-method") in ("server/discover", "initialize") else ""


def _why_unlisted(state: CheckState) -> str:
    """Everybody may read this, so it repeats only the probe's own words from the output."""
    protocol = protocol_of(state.check).upper()
    if not protocol:
        return ""
    found = _FINDINGS.search(state.output.partition("Output:")[0])
    finding = f" ({found[0]})" if found else ""
    return f": not listed until it answers a call of {protocol}{finding}"


def cut_output(output: str) -> str:
    """Cut the output of a check to 4 KiB of UTF-8."""
    if len(output) * 4 <= OUTPUT_BYTES_MAX:
        return output
    return output.encode("utf-8", "replace")[:OUTPUT_BYTES_MAX].decode("utf-8", "ignore")


def validate_check(check: Check, scripts_on: NodeName = "") -> None:
    """Raise ``Invalid`` unless every field is within its limits.

    The error names the field, the limit and the remedy.  A script is refused unless it is to run on
    the node ``scripts_on``.
    """
    validate_check_id(check.id)
    if check.kind == "script" or check.args or check.runs_on:
        _validate_script(check, scripts_on)
    _validate_target(check)
    if check.kind in ("http", "tcp", "grpc", "alias", "script"):
        _validate_span("interval", check.interval_ms, INTERVAL_MS_MIN, INTERVAL_MS_MAX)
    if check.timeout_ms:
        _validate_span("timeout", check.timeout_ms, 1, INTERVAL_MS_MAX)
    if check.kind == "ttl":
        _validate_span("ttl", check.ttl_ms, CHECK_TTL_MS_MIN, CHECK_TTL_MS_MAX)
    if not _METHOD.fullmatch(check.method):
        raise Invalid(
            f"check.method: {check.method[:20]!r} is not an HTTP method: use GET, HEAD or another "
            "in capital letters",
            field="check.method",
        )
    _validate_headers(check.headers)
    if len(check.body) > BODY_CHARS_MAX:
        raise _invalid("check.body", f"{len(check.body)} characters", BODY_CHARS_MAX)
    for field, count in (("up_after", check.up_after), ("down_after", check.down_after)):
        if not 1 <= count <= IN_A_ROW_MAX:
            raise Invalid(
                f"check.{field}: {count} probes in a row is outside 1 to {IN_A_ROW_MAX}: 2 suits "
                "most, 1 believes every probe",
                field=f"check.{field}",
            )
    if check.deregister_after_ms:
        _validate_span(
            "deregister_after", check.deregister_after_ms, 1_000, DEREGISTER_AFTER_MS_MAX
        )


def validate_checks(checks: Sequence[Check]) -> None:
    """Raise ``Invalid`` unless one instance may have all these checks."""
    if len(checks) > CHECKS_PER_OWNER_MAX:
        raise _invalid("checks", f"{len(checks)} given", CHECKS_PER_OWNER_MAX)
    known: set[str] = set()
    for check in checks:
        validate_check(check)
        if check.id in known:
            raise Invalid(
                f"check.id: two checks have the id {check.id[:80]!r}: give each its own id",
                field="check.id",
            )
        known.add(check.id)


def validate_check_id(check_id: str) -> None:
    """Raise ``Invalid`` unless the text is a valid id of a check."""
    if not _PRINTED.fullmatch(check_id):
        raise Invalid(
            f"check.id: {check_id[:80]!r} must be text without control characters, such as 'http' "
            "or 'service:web-1'",
            field="check.id",
        )


def validate_check_owner(service: ServiceName, instance_id: InstanceId, node: NodeName) -> None:
    """Raise ``Invalid`` unless the arguments name either an instance or a node."""
    if bool(service) == bool(node):
        raise Invalid(
            "check: it belongs to an instance (service and id) or to a node: name one of the two",
            field="node" if node else "service",
        )
    if node:
        validate_node_name(node)
    else:
        validate_service(service)
        validate_instance_id(instance_id)


def validate_node_name(name: NodeName) -> None:
    """Raise ``Invalid`` unless the text is a valid name of a machine or an agent."""
    if len(name) > NODE_CHARS_MAX or not _PRINTED.fullmatch(name):
        raise Invalid(
            f"node: {name[:80]!r} must be 1 to {NODE_CHARS_MAX} characters without control "
            "characters: the host name suits most",
            field="node",
        )


def validate_node(entry: NodeEntry) -> None:
    """Raise ``Invalid`` unless every field is within its limits; see ``validate_check``."""

    validate_node_name(entry.name)
    for field, text in (("address", entry.address), ("id", entry.id)):
        if len(text) > NODE_CHARS_MAX:
            raise _invalid(f"node.{field}", f"{len(text)} characters", NODE_CHARS_MAX)
    for field, pairs in (("tagged_addresses", entry.tagged_addresses), ("meta", entry.meta)):
        if len(pairs) > META_PAIRS_MAX:
            raise _invalid(f"node.{field}", f"{len(pairs)} pairs", META_PAIRS_MAX)
        for key, value in pairs.items():
            if not 1 <= len(key) <= 128 or len(value) > META_VALUE_CHARS_MAX:
                raise Invalid(
                    f"node.{field}: {key[:80]!r} has a value of {len(value)} characters: keys have "
                    f"1 to 128, values at most {META_VALUE_CHARS_MAX}",
                    field=f"node.{field}",
                )


def _validate_target(check: Check) -> None:
    target, kind = check.target, check.kind
    if len(target) > TARGET_CHARS_MAX:
        raise _invalid("check.target", f"{len(target)} characters", TARGET_CHARS_MAX)
    match kind:
        case "http":
            found = _URL.fullmatch(target)
            is_right = found is not None and int(found[1] or 80) in range(1, 65_536)
            is_right = is_right and target.isprintable()
            remedy = "a URL that begins with http:// or https://"
        case "tcp":
            is_right, remedy = _is_host_port(target), "host:port, such as 10.0.0.1:8080"
        case "grpc":
            address, _, service = target.partition("/")
            is_right = _is_host_port(address) and service.isprintable()
            remedy = "host:port, or host:port/service"
        case "alias":
            service, _, instance_id = target.rpartition("/")
            is_right, remedy = bool(service and instance_id), "service/instance"
        case "ttl" | "manual":
            is_right, remedy = not target, f"nothing: nobody probes a check of kind {kind!r}"
        case "script":
            is_right, remedy = not target, "nothing: the program stands in 'args'"
    if not is_right:
        raise Invalid(
            f"check.target: {target[:80]!r} of a {kind} check: give {remedy}", field="check.target"
        )


def _validate_script(check: Check, scripts_on: NodeName) -> None:
    if not scripts_on or check.kind != "script" or check.runs_on != scripts_on:
        raise Invalid(
            "check.kind: a script is taken by the Consul door alone, from a program on the machine "
            "of a node that was started with --check-scripts, and in a secured registry only by "
            "the node's unix socket: use ttl, http, tcp or grpc",
            field="check.kind",
        )
    if not 1 <= len(check.args) <= ARGS_MAX or not check.args[0]:
        raise Invalid(
            f"check.args: {len(check.args)} given: name a program and its arguments, at most "
            f"{ARGS_MAX} in all",
            field="check.args",
        )
    for arg in check.args:
        if len(arg) > TARGET_CHARS_MAX or "\0" in arg:
            raise _invalid("check.args", f"one of {len(arg)} characters", TARGET_CHARS_MAX)


def _is_host_port(text: str) -> bool:
    try:
        # As in Go, a missing host means this machine.
        parse_host_port("localhost" + text if text.startswith(":") else text)
    except ValueError:
        return False
    return True


def _validate_headers(headers: dict[str, str]) -> None:
    if len(headers) > HEADERS_MAX:
        raise _invalid("check.headers", f"{len(headers)} headers", HEADERS_MAX)
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name):
            raise Invalid(
                f"check.headers: {name[:80]!r} is not a valid header name (RFC 9110, 5.1)",
                field="check.headers",
            )
        if name.lower() in FRAMING:
            raise Invalid(
                f"check.headers: {name!r} is set by the prober: leave it out",
                field="check.headers",
            )
        if len(value) > HEADER_CHARS_MAX or not value.isprintable() or not value.isascii():
            raise Invalid(
                f"check.headers: the value of {name!r} must be at most {HEADER_CHARS_MAX} "
                "printable ASCII characters",
                field="check.headers",
            )


def _validate_span(field: str, given_ms: int, least_ms: int, most_ms: int) -> None:
    if not least_ms <= given_ms <= most_ms:
        raise Invalid(
            f"check.{field}: {given_ms / 1000:g} s is outside {least_ms / 1000:g} s to "
            f"{most_ms // 3_600_000} h: give a time within that",
            field=f"check.{field}",
        )


def _invalid(field: str, found: str, most: int) -> Invalid:
    return Invalid(f"{field}: {found}, at most {most}: give less", field=field)
