"""A health check as a provider asks for it, and what it means for one instance.

What is said relative to the instance (a path, a port) is completed when its host is known.  Pure.
"""

from collections.abc import Sequence

import msgspec

from waypost._protocol import health_checks
from waypost._protocol.agents.descriptions import with_protocol_checks
from waypost._protocol.agents.mcp_messages import DISCOVER, DISCOVER_HEADERS
from waypost._protocol.host_port import join_host_port, url_host
from waypost.errors import Invalid
from waypost.model import Instance

CheckDefinition = health_checks.Check
"""A check as the registry stores it, with a complete target and times in milliseconds."""


class Check(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """What the registry shall look at, how often, and how long it waits; times are in seconds.

    Exactly one of ``http``, ``tcp``, ``grpc`` and ``mcp`` says what:
    ``Check(http="/health")``, ``Check(tcp=True)``, ``Check(grpc="/orders", interval=5)``.
    """

    http: str = ""
    """A URL; or ``/path`` of the instance, or ``:port/path`` of its host."""
    tcp: str | bool = False
    """``host:port``; True for the instance's own, ``:port`` of its host."""
    grpc: str | bool = False
    """``host:port`` or ``host:port/service``; True, ``/service`` or ``:port/service`` likewise."""
    mcp: str = ""
    """Where an MCP server must answer a call of its protocol, written as for ``http``."""
    interval: float = health_checks.INTERVAL_MS_DEFAULT / 1000
    timeout: float = 0.0
    """0 stands for 10, or for the interval if that is shorter; it may be longer than that."""
    method: str = "GET"
    headers: dict[str, str] = {}
    body: str = ""
    tls: bool = False
    """Of ``tcp``, ``grpc`` and a relative ``http``; a URL says so itself."""
    tls_skip_verify: bool = False
    follow_redirects: bool = True
    """Of ``http``: whether an answer of 301 and its like is followed, or critical."""
    up_after: int = 2
    """So many good probes in a row before it passes again."""
    down_after: int = 2
    """So many bad probes in a row before it is critical."""
    deregister_after: float = 0.0
    """The instance is removed once it is critical for so long; 0 for never."""
    id: str = ""
    """Its name among the instance's checks; by default its kind, numbered from the second on."""


def checks_for(
    instance: Instance, given: Sequence[Check] | None
) -> tuple[health_checks.Check, ...] | None:
    """The checks to register an instance with; None leaves its own.  Raises ``Invalid``."""
    checks = None if given is None else complete_checks(given, instance.host, instance.port)
    return with_protocol_checks(instance, checks)


def complete_checks(
    given: Sequence[Check], host: str, port: int
) -> tuple[health_checks.Check, ...]:
    """Fill in what the checks leave to the instance; raises ``Invalid`` for one that is wrong."""
    counts: dict[str, int] = {}
    made: list[health_checks.Check] = []
    for check in map(_as_http, given):
        kind, target = _target_of(check, host, port)
        counts[kind] = counts.get(kind, 0) + 1
        numbered = kind if counts[kind] == 1 else f"{kind}-{counts[kind]}"
        made.append(
            health_checks.Check(
                check.id or numbered,
                kind=kind,
                target=target,
                interval_ms=round(check.interval * 1000),
                timeout_ms=round(check.timeout * 1000),
                method=check.method,
                headers=dict(check.headers),
                body=check.body,
                tls_skip_verify=check.tls_skip_verify,
                up_after=check.up_after,
                down_after=check.down_after,
                deregister_after_ms=round(check.deregister_after * 1000),
                tls=check.tls and kind != "http",
                follow_redirects=check.follow_redirects,
            )
        )
    health_checks.validate_checks(made)
    return tuple(made)


def _as_http(check: Check) -> Check:
    """An MCP check is an HTTP check with a certain request, which the registry recognises."""
    if not check.mcp or check.http:
        return check
    headers = check.headers | DISCOVER_HEADERS
    return msgspec.structs.replace(
        check, mcp="", http=check.mcp, method="POST", headers=headers, body=DISCOVER
    )


def _target_of(check: Check, host: str, port: int) -> tuple[health_checks.CheckKind, str]:
    requested = [bool(check.http), bool(check.tcp), bool(check.grpc), bool(check.mcp)]
    if sum(requested) != 1:
        raise Invalid(
            f"check: it has {sum(requested)} of http, tcp, grpc and mcp: give exactly one, such as "
            "Check(http='/health') or Check(tcp=True)",
            field="check",
        )
    own = join_host_port(host, port)
    if check.http:
        scheme = "https" if check.tls else "http"
        match check.http[0]:
            case "/":
                return "http", f"{scheme}://{own}{check.http}"
            case ":":
                return "http", f"{scheme}://{url_host(host)}{check.http}"
            case _:
                return "http", check.http
    kind: health_checks.CheckKind = "tcp" if check.tcp else "grpc"
    target = check.tcp or check.grpc
    if target is True:
        return kind, own
    assert isinstance(target, str)
    if target.startswith("/"):
        return kind, own + target
    return kind, url_host(host) + target if target.startswith(":") else target
