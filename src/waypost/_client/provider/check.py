"""Health check settings for providers, and their conversion to the registry's format.

A target can be relative to the instance, such as a path or a port. It is completed once the
instance's host is known. This module performs no I/O.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from waypost._base.net.host_port import url_host
from waypost._base.protocol import check_validation, health_checks
from waypost._base.protocol.calls.destinations import (
    Destination,
    GrpcPort,
    destination_of,
    full_host_of,
    host_of,
)
from waypost._client.settings.arguments import tuple_of
from waypost.errors import Invalid
from waypost.model import Instance

CheckDefinition = health_checks.Check
"""A check as the registry stores it, with a complete target and times in milliseconds."""


class Check(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A health check that the registry runs against an instance.

    Set exactly one of ``http``, ``tcp`` and ``grpc``, as in ``Check(http="/health")``,
    ``Check(tcp=True)`` or ``Check(grpc="/orders", interval=5)``. If the target has no host, the
    probe uses the same port and ``Host`` header as a consumer that calls the service by its name,
    as in ``http://orders/``. With TLS, the certificate must be valid for ``NAME.waypost``, where
    ``NAME`` is the service's name.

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
        tls: Whether to use TLS for ``tcp``, ``grpc`` and relative URLs. A ``grpc`` target or a
            relative URL that names no port also uses TLS if the instance declares TLS.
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
    """A check that is configured in a file or on the command line.

    Unlike a plain ``Check``, its HTTP probes follow no redirect to another origin.
    """


def complete_checks(checks: Sequence[Check], instance: Instance) -> tuple[CheckDefinition, ...]:
    """Resolve relative targets against an instance, and validate the checks."""
    counts: dict[str, int] = {}
    definitions: list[CheckDefinition] = []
    for check in checks:
        kind, target = _target_of(check)
        counts[kind] = counts.get(kind, 0) + 1
        default_id = kind if counts[kind] == 1 else f"{kind}-{counts[kind]}"

        definition = CheckDefinition(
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
            # An HTTP check expresses TLS through the scheme of its URL instead.
            tls=check.tls and kind != "http",
            follow_redirects=check.follow_redirects,
            keeps_origin=kind == "http" and isinstance(check, ProgramCheck),
        )

        is_relative = not target or target.startswith(("/", ":"))
        if is_relative:
            definition = _complete_target(definition, instance, requires_tls=check.tls)
        definitions.append(definition)

    check_validation.validate_checks(definitions)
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


def _complete_target(
    definition: CheckDefinition, instance: Instance, *, requires_tls: bool
) -> CheckDefinition:
    """Complete a relative target, so that a probe addresses the instance as a consumer does.

    For a plaintext instance of "orders" at 10.0.0.5:8080, the HTTP target "/health" becomes
    "http://10.0.0.5:8080/health" with the header ``Host: orders``.
    """
    destination = _destination_of(definition, instance, requires_tls=requires_tls)
    uses_tls = requires_tls or destination.uses_tls

    host = url_host(destination.host)
    if _names_port(definition):
        target = f"{host}{definition.target}"
    else:
        target = f"{host}:{destination.port}{definition.target}"
    server_name = _server_name(definition, destination, uses_tls=uses_tls)

    if definition.kind != "http":
        return replace(definition, target=target, tls=uses_tls, tls_server_name=server_name)

    scheme = "https" if uses_tls else "http"
    headers = _headers_with_host(definition, destination)
    return replace(
        definition, target=f"{scheme}://{target}", headers=headers, tls_server_name=server_name
    )


def _names_port(definition: CheckDefinition) -> bool:
    """Return True if a relative target has its own port, as in ":9100/health"."""
    return definition.target.startswith(":")


def _destination_of(
    definition: CheckDefinition, instance: Instance, *, requires_tls: bool
) -> Destination:
    """Choose the port to probe, and the name by which the probe addresses the instance."""
    if _names_port(definition) or definition.kind == "tcp":
        # Ignore the instance's named ports and what it declares about TLS. They say nothing about
        # a port that the check names itself, and a TCP check never uses a named port.
        instance = replace(instance, meta={}, ports={})
    wanted_port = GrpcPort() if definition.kind == "grpc" else None

    # A plaintext probe uses the service's short host, such as "orders".
    short_host = host_of(instance.service)
    destination = destination_of(instance, short_host, wanted_port)
    if not short_host:
        return destination  # The service's name is not a valid host name, so it has no long form.

    # A probe with TLS uses the name in the service's certificate, such as "orders.waypost".
    if requires_tls or destination.uses_tls:
        certificate_host = full_host_of(instance.service)
        return destination_of(instance, certificate_host, wanted_port, needs_tls=True)
    return destination


def _server_name(definition: CheckDefinition, destination: Destination, *, uses_tls: bool) -> str:
    """Return the check's ``tls_server_name``, or "" to let the probe derive it from the target."""
    if uses_tls:
        return destination.name

    # A gRPC probe also sends this field as its ``:authority``, even without TLS. That should be the
    # service's name, unless the instance is addressed by its own DNS name, which is in the target.
    uses_own_dns_name = destination.is_renamed
    if definition.kind == "grpc" and not uses_own_dns_name:
        return destination.name
    return ""


def _headers_with_host(definition: CheckDefinition, destination: Destination) -> dict[str, str]:
    """Return the headers of an HTTP check, and add ``Host`` unless the user has set it."""
    has_host_header = any(name.lower() == "host" for name in definition.headers)
    if has_host_header or not destination.name:
        return definition.headers

    # ``authority`` may include the instance's port, which is wrong if the check names another one.
    host = destination.name if _names_port(definition) else destination.authority
    return definition.headers | {"host": host}


def validate_checks(checks: Iterable[Check] | None) -> tuple[Check, ...] | None:
    """Return the checks as a tuple, or raise ``Invalid`` if they are not a list of ``Check``."""
    if checks is None:
        return None
    example = "[waypost.Check(http='/health')]"
    return tuple_of("checks", checks, Check, "a list of Check objects", example)
