"""Health check settings for providers, and their conversion to the registry's format.

A target can be relative to the instance, such as a path or a port. It is completed once the
instance's host is known. This module performs no I/O.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from waypost._client.settings.arguments import tuple_of
from waypost._net.host_port import url_host
from waypost._protocol import health_checks
from waypost._protocol.calls.destinations import GrpcPort, destination_of, full_host_of, host_of
from waypost.errors import Invalid
from waypost.model import Instance

CheckDefinition = health_checks.Check
"""A check as the registry stores it, with a complete target and times in milliseconds."""


class Check(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A health check that the registry runs against an instance.

    Set exactly one of ``http``, ``tcp`` and ``grpc``, as in ``Check(http="/health")``,
    ``Check(tcp=True)`` or ``Check(grpc="/orders", interval=5)``. A target without a host uses
    the same port and ``Host`` as a call by name. With TLS, it verifies the name ``NAME.waypost``.

    Attributes:
        http: The URL to request. "/path" uses the instance's host and port, and ":port/path" uses
            its host.
        tcp: The "host:port" to connect to. True uses the instance's host and port, and ":port" uses
            its host.
        grpc: The target of a gRPC health check, as "host:port" or "host:port/service". True and
            "/service" use the instance's host and port, and ":port/service" uses its host.
        interval: The time between probes, in seconds.
        timeout: The time limit for a probe, in seconds. The default, 0, uses 10 seconds or the
            interval, whichever is shorter. An explicit timeout may exceed the interval.
        method: The method of an HTTP probe.
        headers: The request headers of an HTTP probe.
        body: The request body of an HTTP probe.
        tls: Whether to use TLS for ``tcp``, ``grpc`` and relative URLs. The last two also use it
            if they name no port and the instance declares TLS.
        tls_skip_verify: Whether to skip verification of the server's certificate.
        follow_redirects: Whether an HTTP probe follows redirects. If False, a redirect counts as a
            failure.
        up_after: The number of consecutive successes after which the check passes again.
        down_after: The number of consecutive failures after which the check is critical.
        deregister_after: How long the check may be critical before the instance is deregistered, in
            seconds. The default, 0, never deregisters it.
        id: The id of the check within the instance. Defaults to the kind of check, with a number
            added to duplicates, as in "http" and "http-2".
    """

    http: str = ""
    tcp: str | bool = False
    grpc: str | bool = False
    interval: float = health_checks.INTERVAL_MS_DEFAULT / 1000
    timeout: float = 0.0
    method: str = "GET"
    headers: dict[str, str] = {}
    body: str = ""
    tls: bool = False
    tls_skip_verify: bool = False
    follow_redirects: bool = True
    up_after: int = 2
    down_after: int = 2
    deregister_after: float = 0.0
    id: str = ""


class ProgramCheck(Check, frozen=True, kw_only=True, gc=False):
    """The ``check`` of a file or a command line, which follows no redirect to another origin."""


def complete_checks(given: Sequence[Check], instance: Instance) -> tuple[health_checks.Check, ...]:
    """Resolve relative targets against an instance, and validate the checks."""
    counts: dict[str, int] = {}
    definitions: list[health_checks.Check] = []
    for check in given:
        kind, target = _target_of(check)
        counts[kind] = counts.get(kind, 0) + 1
        default_id = kind if counts[kind] == 1 else f"{kind}-{counts[kind]}"

        definition = health_checks.Check(
            check.id or default_id,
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
            keeps_origin=kind == "http" and isinstance(check, ProgramCheck),
        )

        is_relative = not target or target.startswith(("/", ":"))
        if is_relative:
            definition = _at_instance(definition, instance, check.tls)
        definitions.append(definition)

    health_checks.validate_checks(definitions)
    return tuple(definitions)


def _target_of(check: Check) -> tuple[health_checks.CheckKind, str]:
    """Return a check's kind and its target, which may be relative or empty."""
    requested = [bool(check.http), bool(check.tcp), bool(check.grpc)]
    if sum(requested) != 1:
        raise Invalid(
            "A check needs exactly one of http, tcp and grpc, but this check has "
            f"{sum(requested)}. For example, use Check(http='/health') or Check(tcp=True).",
            field="check",
        )

    target = check.http or check.tcp or check.grpc
    if not isinstance(target, str):  # True stands for the instance's own host and port.
        target = ""

    if check.http:
        return "http", target
    if check.tcp:
        return "tcp", target
    return "grpc", target


def _at_instance(check: CheckDefinition, instance: Instance, uses_tls: bool) -> CheckDefinition:
    """Complete a relative target, so that a probe addresses the instance as a call does."""
    has_own_port = check.target.startswith(":")
    if has_own_port or check.kind == "tcp":
        # Ignore the instance's named ports and what it declares about TLS. They say nothing about
        # a port that the check names itself, and a TCP check never uses a named port.
        instance = replace(instance, meta={}, ports={})

    called_host = host_of(instance.service)
    wanted_port = GrpcPort() if check.kind == "grpc" else None
    destination = destination_of(instance, called_host, wanted_port)
    uses_tls = uses_tls or destination.uses_tls
    if uses_tls and called_host:
        full_host = full_host_of(instance.service)
        destination = destination_of(instance, full_host, wanted_port, needs_tls=True)

    host = url_host(destination.host)
    if has_own_port:
        target = f"{host}{check.target}"
    else:
        target = f"{host}:{destination.port}{check.target}"

    needs_name = uses_tls or (check.kind == "grpc" and not destination.is_renamed)
    server_name = destination.name if needs_name else ""
    if check.kind != "http":
        return replace(check, target=target, tls=uses_tls, tls_server_name=server_name)

    headers = check.headers
    has_host_header = any(name.lower() == "host" for name in headers)
    if destination.name and not has_host_header:
        authority = destination.name if has_own_port else destination.authority
        headers = headers | {"host": authority}

    scheme = "https" if uses_tls else "http"
    url = f"{scheme}://{target}"
    return replace(check, target=url, headers=headers, tls_server_name=server_name)


def validate_checks(checks: Iterable[Check] | None) -> tuple[Check, ...] | None:
    """Return the checks as a tuple, or raise ``Invalid`` if they are not a list of ``Check``."""
    if checks is None:
        return None
    example = "[waypost.Check(http='/health')]"
    return tuple_of("checks", checks, Check, "a list of Check objects", example)
