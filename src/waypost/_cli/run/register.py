"""The ``waypost register`` command, and the options that it shares with ``waypost run``."""

import os
from collections.abc import Callable, Sequence
from typing import Any, Final

import click

import waypost
from waypost._cli.client_calls import log_warnings, run
from waypost._cli.options import (
    address_option,
    distinct_keys,
    duration,
    json_option,
    namespace_option,
    pair,
    with_options,
)
from waypost._cli.run.provider import Provider
from waypost._client.check import complete_checks
from waypost._client.variables import VERSION_VARIABLE, ZONE_VARIABLE
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost.errors import Invalid

instance_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
    click.option(
        "--host",
        help="The host that consumers connect to. [default: this machine's address as seen by "
        "the registry]",
    ),
    click.option(
        "--id", help="The instance id. [default: derived from the machine and the address]"
    ),
    click.option(
        "--weight", type=float, help="The instance's share of traffic relative to other instances."
    ),
    click.option(
        "--tag", "tags", multiple=True, help="A tag that consumers can filter by. Can be repeated."
    ),
    click.option(
        "--meta",
        type=pair,
        callback=distinct_keys,
        metavar="KEY=VALUE",
        multiple=True,
        help="A metadata entry. Can be repeated.",
    ),
    click.option(
        "--version",
        envvar=VERSION_VARIABLE,
        default="",
        help=f"The version of the service. [env: {VERSION_VARIABLE}]",
    ),
    click.option(
        "--lane",
        default="",
        help="Register in this lane, and mark a program's calls with it. [default: $WAYPOST_LANE]",
    ),
    click.option(
        "--ttl",
        type=duration,
        default="10s",
        show_default=True,
        help="How long the registration lasts without a heartbeat. With 0, it never expires.",
    ),
    click.option(
        "--check",
        "checks",
        multiple=True,
        metavar="KIND[=TARGET]",
        help="Add a health check: http=/PATH, mcp=/PATH, tcp, grpc or grpc=SERVICE. To check "
        "another address, use :PORT, HOST:PORT or a full URL as the target. Can be repeated.",
    ),
    click.option(
        "--check-interval",
        type=duration,
        default="10s",
        show_default=True,
        help="The time between health checks.",
    ),
    namespace_option,
    address_option,
    json_option,
)


@click.command(short_help="Register an address as an instance.")
@click.argument("name")
@click.option("--port", type=int, required=True, help="The port that the service listens on.")
@instance_options
def register(name: str, namespace: str | None, server: str, **options: Any) -> int | None:
    """Register an instance of the service NAME for as long as this command runs.

    With --ttl 0, the instance is permanent and the command exits. To start and register a program,
    use 'waypost run'.

    \b
    Exit codes: 0 stopped and deregistered, 3 registry unavailable,
    4 request rejected or id taken over by another instance.
    """
    details = instance_details(**options)
    provider = Provider(name, namespace, details)
    provider.validate()
    log_warnings()
    return run(provider.run(server), f"register {name!r}", server)


def instance_details(
    checks: Sequence[str], check_interval: float, **details: Any
) -> dict[str, Any]:
    """Convert the values of the options to the keyword arguments of ``Registry.register``."""
    parsed = _checks(checks, check_interval, details["port"] or PLACEHOLDER_PORT)
    zone = os.environ.get(ZONE_VARIABLE, "")
    return details | {"zone": zone, "meta": dict(details["meta"]), "checks": parsed}


def _checks(texts: Sequence[str], interval: float, port: int) -> list[waypost.Check] | None:
    """Parse and validate the ``--check`` values. Return None if there are none."""
    if not texts:
        return None
    checks = [_check(text, interval) for text in texts]
    try:
        # This call only validates the checks, so its result is discarded.
        complete_checks(checks, waypost.Instance("", "", "127.0.0.1", port))
    except Invalid as error:
        option = "--check-interval" if error.field == "check.interval" else "--check"
        raise click.BadParameter(error.message, param_hint=option) from error
    return checks


def _check(text: str, interval: float) -> waypost.Check:
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc", "mcp") or (equals and not target):
        raise click.BadParameter(
            f"{text!r} is not a valid health check. Use http=/PATH, tcp or grpc=SERVICE, as in "
            "--check http=/health.",
            param_hint="--check",
        )
    if kind == "http":
        target = target or "/"
    elif kind == "mcp":
        target = target or "/mcp"
    elif kind == "grpc" and target and not {":", "/"} & set(target):
        target = f"/{target}"
    what: dict[str, Any] = {kind: target or True}
    return waypost.Check(**what, interval=interval)
