"""The definitions and states of health checks and nodes.

A check probes a target at an interval, and changes its status after a number of consecutive
results. A check belongs either to one instance or to a node, which here means the machine or agent
that instances run on (``Instance.node``). A node check applies to all instances on that node.

The health of an instance is the worst of its declared health and its check results (see ``worst``).
A drained instance stays ``draining``.

An agent runs the checks of its machine and reports their results. Its session is a TTL check of the
node, which fails if the agent stops reporting.

This module uses no clock and performs no I/O. ``check_validation`` has the rules for the fields.
"""

import contextlib
import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Final, Literal
lazy from urllib.parse import unquote_plus

import msgspec

from waypost.errors import Invalid
from waypost.model import Health, InstanceId, InstanceKey, Revision, ServiceName, validate_service
from waypost.model._limits import OUTPUT_BYTES_MAX

# The check kinds that any client may register.
OpenKind = Literal["ttl", "http", "tcp", "grpc", "manual", "alias"]

CheckKind = Literal[OpenKind, "script"]
"""The kind of a health check: "ttl", "http", "tcp", "grpc", "manual", "alias" or "script"."""

# The check kinds for which a node opens a connection to the target.
DIALLED_KINDS: Final = ("http", "tcp", "grpc")

CheckStatus = Literal["passing", "warning", "critical"]
"""The result of a health check."""
NodeName = str

# The key of a check as (service, instance id, node, check id). Either the service and the instance
# id are empty, or the node is empty.
CheckKey = tuple[ServiceName, InstanceId, NodeName, str]

# The default probe interval. A shorter interval would detect failures sooner, but would put more
# load on the target.
INTERVAL_MS_DEFAULT: Final = 10_000

# The default probe timeout. Consul uses the same default for HTTP and TCP checks.
TIMEOUT_MS_DEFAULT: Final = 10_000

# The id of the check that shows whether a machine is alive. The name is Consul's. The session of an
# agent is a TTL check with this id. A machine without an agent has no stored check, and always
# counts as alive.
ALIVE: Final = "serfHealth"

# The time without a report after which an agent's machine counts as dead. Consul's gossip needs
# about as long, and an agent needs at most 4 s to leave a node that hangs.
SESSION_TTL_MS: Final = 6_000

# The prefix of `Check.registered_from` for a check that runs on an agent. See `by_agent`.
BY_AGENT: Final = "agent:"
# The header in which an agent names the origin of the request that it forwards.
ORIGIN_HEADER: Final = "waypost-check-origin"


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

    0 selects 10 seconds or the interval, whichever is shorter. A distant target also gets the time
    of the round trips, up to 10 seconds in all.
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
    interpreting it. An agent's session uses the field to identify the agent that holds it.
    """
    registered_from: str = ""
    """The host that registered this check, or "" if unknown.

    The API that receives the registration sets this field. Nodes use it to decide whether they are
    allowed to connect to the check's target. See also ``BY_AGENT``.
    """
    is_stopped: bool = False
    """For an agent's session, whether the agent has stopped cleanly. The TTL still applies."""
    keeps_origin: bool = False
    """Whether a redirect to another host, port or scheme fails an ``http`` check.

    This field is set for the checks that come from a program's ``check`` option. If such a check
    is redirected elsewhere or its host is refused, the output advises how to configure the check.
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
    """Whether the check is critical only because no renewal, connection or response has arrived.

    Silence does not prove a failure, so the instance is only suspect. It still receives calls if
    no healthy instance can take them.
    """
    has_timed_out: bool = False
    """Whether the check has passed before, and is critical only because its probes time out.

    The instance may only be busy. If no healthy instance can take its calls instead, the check also
    gets ``is_silent``.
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
    # The revision at which the entry last changed. The registry assigns it, and clients send 0.
    revision: Revision = 0


# The id prefixes of the critical checks that represent Consul's maintenance mode.
MAINTENANCES: Final = ("_node_maintenance", "_service_maintenance:")
# The id prefix of the check that keeps an instance out while another service has its address.
HOLD_PREFIX: Final = "_address_taken:"

# The order in which `worst` compares health values. A higher number is worse.
SEVERITIES: Final[dict[Health, int]] = {
    "passing": 0,
    "warning": 1,
    "starting": 2,
    "critical": 3,
    "draining": 4,
}


def worst(declared: Health, why: str, checks: Iterable[CheckState]) -> tuple[Health, str]:
    """Return the worst of an instance's declared health and its check results, with the reason.

    ``why`` is the reason for the declared health. It is returned unless a check is worse.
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
    """Limit a text to 64 characters, by replacing a text of 64 or more with its SHA-256 hash."""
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


# The secrets in the URL of a check

_MASK: Final = "***"
# Matches `user:password` or a lone token before the host. It captures `user:` and the rest.
_USERINFO: Final = re.compile(r"(?<=//)(?:([^/?#@:]*:)|)([^/?#]*)(?=@)")
# The length from which a value is masked wherever it occurs. A shorter one occurs by chance.
_SHORTEST_SECRET_CHARS: Final = 8


def masked_url(url: str) -> str:
    """Return a URL without its password and its query, which may hold credentials."""
    start, mark, query = url.partition("?")
    return _USERINFO.sub(rf"\1{_MASK}", start, count=1) + mark + (_MASK if query else "")


def without_url_secrets(text: str, url: str) -> str:
    """Mask the password and the query of ``url`` in a text, such as a response that quotes them."""
    start, _, query = url.partition("?")
    userinfo = _USERINFO.search(start)
    if not query and not userinfo:
        return text

    text = text.replace(url, masked_url(url))
    values = [pair.partition("=")[2] or pair for pair in query.split("&")]
    if query:
        text = text.replace(f"?{query}", f"?{_MASK}")
    if userinfo:
        values.append(userinfo[2])

    for value in sorted({*values, *map(unquote_plus, values)}, key=len, reverse=True):
        if len(value) >= _SHORTEST_SECRET_CHARS:
            text = text.replace(value, _MASK)
    return text
