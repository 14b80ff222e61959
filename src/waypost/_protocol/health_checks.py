"""Definitions, states and validation of health checks and nodes.

A ``Check`` defines the target to probe, the interval, and the number of consecutive results that
change the status. A ``CheckState`` is a check with its latest result. A check belongs either to one
instance or to a node, which here means the machine or agent that instances run on
(``Instance.node``). A node check applies to all instances on that node.

The health of an instance is the worst of its declared health and its check results (see ``worst``).
A drained instance stays ``draining``.

This module uses no clock and performs no I/O. Code that runs after ``validate_check`` or
``validate_node`` does not check the same limits again. Script checks are restricted. A
node runs them only if it was started with ``--check-scripts``, and accepts them only from local
programs through the Consul API.
"""

import contextlib
import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final, Literal

import msgspec

from waypost._net.host_port import parse_host_port
from waypost.errors import Invalid
from waypost.model import (
    Health,
    InstanceId,
    InstanceKey,
    Revision,
    ServiceName,
    validate_instance_id,
    validate_service,
)
from waypost.model._limits import (
    ARGS_MAX,
    BODY_CHARS_MAX,
    CHECK_TTL_MS_MAX,
    CHECK_TTL_MS_MIN,
    CHECKS_PER_OWNER_MAX,
    DEREGISTER_AFTER_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    IN_A_ROW_MAX,
    INTERVAL_MS_MAX,
    INTERVAL_MS_MIN,
    META_PAIRS_MAX,
    META_VALUE_CHARS_MAX,
    NODE_CHARS_MAX,
    OUTPUT_BYTES_MAX,
    TARGET_CHARS_MAX,
)

OpenKind = Literal["ttl", "http", "tcp", "grpc", "manual", "alias"]
"""The check kinds that any client may register."""
CheckKind = Literal[OpenKind, "script"]
"""The kind of a health check: "ttl", "http", "tcp", "grpc", "manual", "alias" or "script"."""
DIALLED_KINDS: Final = ("http", "tcp", "grpc")
"""The check kinds for which a node opens a connection to the target."""
CheckStatus = Literal["passing", "warning", "critical"]
"""The result of a health check."""
NodeName = str
CheckKey = tuple[ServiceName, InstanceId, NodeName, str]
"""The key of a check as (service, instance id, node, check id).

Either the service and the instance id are empty, or the node is empty.
"""

INTERVAL_MS_DEFAULT: Final = 10_000
"""The default probe interval.

A shorter interval would detect failures sooner, but would put more load on the target.
"""
TIMEOUT_MS_DEFAULT: Final = 10_000
"""The default probe timeout. Consul uses the same default for HTTP and TCP checks."""

ALIVE: Final = "serfHealth"
"""The id of the check that shows whether a machine is alive. The name is Consul's.

The session of an agent is a TTL check with this id. A machine without an agent has no stored check,
and always counts as alive.
"""
SESSION_TTL_MS: Final = 6_000
"""The time without a report after which an agent's machine counts as dead.

Consul's gossip needs about as long, and an agent needs at most 4 s to leave a node that hangs.
"""
BY_AGENT: Final = "agent:"
"""The prefix of ``Check.registered_from`` for a check that runs on an agent. See ``by_agent``."""
ORIGIN_HEADER: Final = "waypost-check-origin"
"""The header in which an agent names the origin of the request that it forwards."""

_PRINTED: Final[re.Pattern[str]] = re.compile(r"[^\x00-\x1f\x7f]+")
_METHOD: Final = re.compile(r"[A-Z]{1,16}")
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}")
FRAMING: Final = frozenset(("connection", "content-length", "transfer-encoding", "upgrade"))
"""The headers that control HTTP request framing.

Checks may not set them, because that would enable request smuggling.
"""
_URL: Final = re.compile(
    r"(?i:https?)://"
    r"(?:[^/?#]*@)?"  # The user and the password
    r"(?:\[[0-9A-Fa-f:.]+\]|[\w.-]+|(?=:\d))"  # The host, which may be empty if a port follows
    r"(?::(\d{0,5}))?"  # The port, which is group 1
    r"(?:[/?#].*)?"  # The path, the query and the fragment
)


class Check(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The definition of a health check."""

    id: str
    """The check id, which must be unique within the instance or node."""
    name: str = ""
    kind: CheckKind = "ttl"
    """The type of check.

    A ``ttl`` check becomes critical unless a report arrives in time. A ``manual`` check changes
    only through reports. An ``alias`` check mirrors the health of the instance in ``target``. A
    ``script`` check runs ``args``. For the other kinds, the registry probes ``target``.
    """
    target: str = ""
    """The target to probe.

    This is a URL for HTTP, ``host:port`` for TCP, ``host:port/service`` for gRPC, or
    ``service/instance`` for an alias. If the host is omitted, the probing node's machine is used.
    """
    interval_ms: int = INTERVAL_MS_DEFAULT
    timeout_ms: int = 0
    """The probe timeout, which may exceed the interval.

    0 selects 10 seconds or the interval, whichever is shorter.
    """
    ttl_ms: int = 0
    method: str = "GET"
    headers: dict[str, str] = {}
    body: str = ""
    tls_skip_verify: bool = False
    up_after: int = 2
    """The number of consecutive successful probes that make the check pass.

    When a probe result differs from the current status, a second probe is sent immediately to
    confirm it. This also applies to ``down_after``.
    """
    down_after: int = 2
    """The number of consecutive failed probes that make the check critical."""
    deregister_after_ms: int = 0
    """How long the check may stay critical before the instance is deregistered.

    A value of 0 disables automatic deregistration.
    """
    notes: str = ""
    tls: bool = False
    """Whether a ``tcp`` or ``grpc`` check uses TLS.

    For an ``http`` check, the URL scheme determines this.
    """
    args: tuple[str, ...] = ()
    """The program and arguments of a script check."""
    runs_on: NodeName = ""
    """The registry node that runs a script check. No other node runs it."""
    follow_redirects: bool = True
    """Whether an ``http`` check follows redirects. If False, a redirect counts as critical."""
    tls_server_name: str = ""
    """The name in the certificate and in gRPC's authority. Defaults to the host in ``target``."""
    external: str = ""
    """The probe definition that an external program uses to run a ``manual`` check.

    The format depends on the API that registered the check. The registry stores the value without
    interpreting it. An agent's session uses the field to record its holder.
    """
    registered_from: str = ""
    """The host that registered this check, or "" if unknown.

    The API that receives the registration sets this field. Nodes use it to decide whether they are
    allowed to connect to the check's target. See also ``BY_AGENT``.
    """
    is_stopped: bool = False
    """For an agent's session, whether its holder has stopped cleanly. It still expires on time."""
    keeps_origin: bool = False
    """Whether a redirect to another host, port or scheme fails an ``http`` check.

    The option ``check`` of a program sets this field, so a failure suggests ``check_header``.
    """

    @property
    def probe_timeout_ms(self) -> int:
        """The probe timeout in milliseconds, with the default applied if ``timeout_ms`` is 0."""
        return self.timeout_ms or min(TIMEOUT_MS_DEFAULT, self.interval_ms)


class CheckState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A check, its owner and its latest result."""

    service: ServiceName
    """The service of the owning instance, or "" for a node check."""
    id: InstanceId
    """The id of the instance, or "" for a check of a node."""
    node: NodeName
    """The owning node, or "" for an instance check."""
    check: Check
    """The definition of the check."""
    status: CheckStatus
    """The latest result."""
    output: str
    """The output of the latest probe or report, truncated to 4 KiB."""
    since_ms: int
    """The cluster time at which ``status`` last changed."""
    revision: Revision
    """The revision at which the check last changed."""
    is_silent: bool = False
    """Whether the check is critical only because no renewal, connection or response has arrived."""
    has_timed_out: bool = False
    """Whether the check has passed before, and is critical only because its probes time out.

    Such a check is silent while the service has no healthy instance of an unrejected version.
    """
    has_failed: bool = False
    """Whether the target has answered with a failure, and the check has been critical since."""


class NodeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A machine or agent that was explicitly registered as a node."""

    name: NodeName
    address: str = ""
    id: str = ""
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    revision: Revision = 0
    """The revision at which the entry last changed.

    The registry assigns this value. Clients leave it at 0 in requests.
    """


MAINTENANCES: Final = ("_node_maintenance", "_service_maintenance:")
"""The id prefixes of the critical checks that represent Consul's maintenance mode."""
SEVERITIES: Final[dict[Health, int]] = {
    "passing": 0,
    "warning": 1,
    "starting": 2,
    "critical": 3,
    "draining": 4,
}
"""The order in which ``worst`` compares health values. A higher number is worse."""


def worst(declared: Health, why: str, checks: Iterable[CheckState]) -> tuple[Health, str]:
    """Return the worst of an instance's declared health and its check results, with the reason.

    An instance that waits for the first probe of a check is starting, because nothing has failed.
    """
    health = declared
    for state in checks:
        result_health: Health = "starting" if _awaits_first_probe(state) else state.status
        if SEVERITIES[result_health] > SEVERITIES[health]:
            health = result_health
            of_node = f" of node {state.node!r}" if state.node else ""
            result = "has not run yet" if result_health == "starting" else f"is {result_health}"
            why = f"check {state.check.id!r}{of_node} {result}"
    return health, why


def _awaits_first_probe(state: CheckState) -> bool:
    """Return True if a check of an instance is critical only because it has not run yet."""
    # A new check starts as critical, as in Consul. Every probe leaves an output, so a critical
    # check without one has not been probed.
    is_probed = state.check.kind in (*DIALLED_KINDS, "script")
    return is_probed and state.status == "critical" and not state.output and not state.node


def by_agent(name: NodeName, origin: str) -> str:
    """Return the ``registered_from`` of a check that a client has registered through an agent."""
    return f"{BY_AGENT}{name} {origin}"


def agent_of(check: Check) -> tuple[NodeName, str]:
    """Return the agent that runs a check, and the origin from which the check was registered.

    This reverses ``by_agent``. Both values are "" if a node of the registry runs the check.
    """
    if not check.registered_from.startswith(BY_AGENT):
        return "", ""
    name, _, origin = check.registered_from.removeprefix(BY_AGENT).rpartition(" ")
    return name, origin


def is_agent_session(state: CheckState) -> bool:
    """Return True if a check is the session of its node's agent."""
    return bool(state.node) and state.check.id == ALIVE and state.check.kind == "ttl"


def is_live_agent(state: CheckState | None) -> bool:
    """Return True if an agent's session exists and has not expired."""
    return state is not None and state.status == "passing"


def agent_session(node_checks: Iterable[CheckState]) -> CheckState | None:
    """Return the agent's session among the checks of a node, or None if it has no agent."""
    return next(filter(is_agent_session, node_checks), None)


def alias_target(check: Check) -> InstanceKey:
    """Return the service name and instance id that an alias check refers to.

    The instance does not have to exist.
    """
    service, _, instance_id = check.target.rpartition("/")
    with contextlib.suppress(Invalid):
        service = validate_service(service)
    return service, instance_id


def abbreviated(text: str) -> str:
    """Return a text unchanged if it is shorter than its SHA-256 hash, or else that hash."""
    return text if len(text) < 64 else sha256(text.encode(errors="replace")).hexdigest()


def check_hash(state: CheckState) -> bytes:
    """Return 16 bytes that identify a check, however long its names are."""
    names = state.service, state.id, state.node, state.check.id
    return sha256("\0".join(names).encode()).digest()[:16]


def cut_output(output: str) -> str:
    """Truncate the output of a check to 4 KiB of UTF-8."""
    if len(output) * 4 <= OUTPUT_BYTES_MAX:  # A character has at most four bytes.
        return output
    return output.encode("utf-8", "replace")[:OUTPUT_BYTES_MAX].decode("utf-8", "ignore")


def validate_check(check: Check, scripts_on: NodeName = "") -> None:
    """Validate the fields of a health check, and raise ``Invalid`` if any is out of range.

    A script check is valid only if it is assigned to the node named by ``scripts_on``.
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
            f"The check method {check.method[:20]!r} is not a valid HTTP method. Use an uppercase "
            "method such as GET or HEAD.",
            field="check.method",
        )
    _validate_headers(check.headers)
    if len(check.body) > BODY_CHARS_MAX:
        raise _invalid("check.body", f"{len(check.body)} characters", BODY_CHARS_MAX)

    for field, count in (("up_after", check.up_after), ("down_after", check.down_after)):
        if not 1 <= count <= IN_A_ROW_MAX:
            raise Invalid(
                f"The check's {field} must be between 1 and {IN_A_ROW_MAX}, but it is {count}. "
                "Use 2 for most checks, or 1 to act on every probe.",
                field=f"check.{field}",
            )
    if check.deregister_after_ms:
        _validate_span(
            "deregister_after", check.deregister_after_ms, 1_000, DEREGISTER_AFTER_MS_MAX
        )


def validate_check_count(count: int) -> None:
    """Raise ``Invalid`` if one instance or node cannot have this many checks."""
    if count > CHECKS_PER_OWNER_MAX:
        raise _invalid("checks", f"{count} entries", CHECKS_PER_OWNER_MAX)


def validate_checks(checks: Sequence[Check]) -> None:
    """Raise ``Invalid`` if there are too many checks, duplicate ids or invalid checks."""
    validate_check_count(len(checks))
    known: set[str] = set()
    for check in checks:
        validate_check(check)
        if check.id in known:
            raise Invalid(
                f"Two checks have the id {check.id[:80]!r}. Give each check a unique id.",
                field="check.id",
            )
        known.add(check.id)


def validate_check_id(check_id: str) -> None:
    """Raise ``Invalid`` unless the text is a valid check id."""
    if not _PRINTED.fullmatch(check_id):
        raise Invalid(
            f"The check id {check_id[:80]!r} is empty or contains control characters. Use an id "
            "such as 'http' or 'service:web-1'.",
            field="check.id",
        )


def validate_check_owner(service: ServiceName, instance_id: InstanceId, node: NodeName) -> None:
    """Raise ``Invalid`` unless the arguments identify exactly one instance or node."""
    if bool(service) == bool(node):
        raise Invalid(
            "A check must belong to either an instance (service and id) or a node. Specify "
            "exactly one of them.",
            field="node" if node else "service",
        )
    if node:
        validate_node_name(node)
    else:
        validate_service(service)
        validate_instance_id(instance_id)


def validate_node_name(name: NodeName) -> None:
    """Raise ``Invalid`` unless the text is a valid node name."""
    if len(name) > NODE_CHARS_MAX or not _PRINTED.fullmatch(name):
        raise Invalid(
            f"The node name {name[:80]!r} must have 1 to {NODE_CHARS_MAX} characters and no "
            "control characters. The host name is usually a good choice.",
            field="node",
        )


def validate_node(entry: NodeEntry) -> None:
    """Raise ``Invalid`` unless every field of a node entry is within its limits."""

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
                    f"The entry {key[:80]!r} in node.{field} is invalid. Keys must have 1 to 128 "
                    f"characters, and values at most {META_VALUE_CHARS_MAX} (this value has "
                    f"{len(value)}).",
                    field=f"node.{field}",
                )


def _validate_target(check: Check) -> None:
    target = check.target
    kind = check.kind
    if len(target) > TARGET_CHARS_MAX:
        raise _invalid("check.target", f"{len(target)} characters", TARGET_CHARS_MAX)

    match kind:
        case "http":
            is_right = _is_http_url(target)
            remedy = "Use a URL that starts with http:// or https://."
        case "tcp":
            is_right = _is_host_port(target)
            remedy = "Use host:port, such as 10.0.0.1:8080."
        case "grpc":
            address, _, service = target.partition("/")
            is_right = _is_host_port(address) and service.isprintable()
            remedy = "Use host:port or host:port/service."
        case "alias":
            service, _, instance_id = target.rpartition("/")
            is_right = bool(service and instance_id)
            remedy = "Use service/instance."
        case "ttl" | "manual":
            is_right = not target
            remedy = "Omit the target, because this kind of check is not probed."
        case "script":
            is_right = not target
            remedy = "Omit the target, and put the program in 'args'."

    if not is_right:
        raise Invalid(
            f"The target {target[:80]!r} is not valid for a check of kind {kind!r}. {remedy}",
            field="check.target",
        )


def _validate_script(check: Check, scripts_on: NodeName) -> None:
    if not scripts_on or check.kind != "script" or check.runs_on != scripts_on:
        raise Invalid(
            "Script checks are accepted only through the Consul API, from a local program, on a "
            "node started with '--with consul --check-scripts'. A secured registry also requires "
            "the node's Unix socket. Use a ttl, http, tcp or grpc check instead.",
            field="check.kind",
        )
    if not 1 <= len(check.args) <= ARGS_MAX or not check.args[0]:
        raise Invalid(
            f"The script's check.args must start with a program name and have at most {ARGS_MAX} "
            f"entries ({len(check.args)} given).",
            field="check.args",
        )
    for arg in check.args:
        if len(arg) > TARGET_CHARS_MAX or "\0" in arg:
            raise _invalid("check.args", f"{len(arg)} characters in one argument", TARGET_CHARS_MAX)


def _is_http_url(text: str) -> bool:
    url = _URL.fullmatch(text)
    if url is None:
        return False
    port = int(url.group(1) or 80)
    return 1 <= port <= 65_535 and text.isprintable()


def _is_host_port(text: str) -> bool:
    try:
        # As in Go, an empty host means the local machine.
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
                f"{name[:80]!r} is not a valid header name for a check (RFC 9110, section 5.1).",
                field="check.headers",
            )
        if name.lower() in FRAMING:
            raise Invalid(
                f"The header {name!r} is set by the prober. Remove it from the check's headers.",
                field="check.headers",
            )
        if len(value) > HEADER_CHARS_MAX or not value.isprintable() or not value.isascii():
            raise Invalid(
                f"The value of the check header {name!r} must be printable ASCII with at most "
                f"{HEADER_CHARS_MAX} characters.",
                field="check.headers",
            )


def _validate_span(field: str, given_ms: int, least_ms: int, most_ms: int) -> None:
    if not least_ms <= given_ms <= most_ms:
        raise Invalid(
            f"The check's {field} must be between {least_ms / 1000:g} s and "
            f"{most_ms // 3_600_000} h, but it is {given_ms / 1000:g} s.",
            field=f"check.{field}",
        )


def _invalid(field: str, found: str, most: int) -> Invalid:
    return Invalid(f"The field {field} has {found}, but the limit is {most}.", field=field)
