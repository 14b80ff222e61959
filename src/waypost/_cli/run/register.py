"""The ``waypost register`` command, and the options that it shares with ``waypost run``."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

import waypost
from waypost._cli.options import (
    address_option,
    distinct_keys,
    duration,
    is_given,
    json_option,
    namespace_option,
    pair,
    with_options,
)
from waypost._client.settings.variables import HOST_VARIABLE, READY_PORT_VARIABLE, VERSION_VARIABLE
from waypost._os.concealed import conceal, reveal
from waypost._protocol.instance_address import PLACEHOLDER_PORT, refuse_wildcard
from waypost.errors import Invalid

if TYPE_CHECKING:
    from waypost._serving.settings import InstanceSettings

instance_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
    click.option(
        "--host",
        help=f"The host that consumers connect to. [default: ${HOST_VARIABLE}, or an address of "
        "this machine]",
    ),
    click.option(
        "--ready-port",
        type=click.IntRange(1, 65535),
        metavar="PORT",
        help="Respond on this port with 200 while the instance is ready, and otherwise with 503. "
        f"[default: ${READY_PORT_VARIABLE}, or none]",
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
        "--zone",
        default="",
        help="Register in this zone, and prefer it for a program's calls. [default: $WAYPOST_ZONE]",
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
        help="Add a health check: http=/PATH, tcp, grpc or grpc=SERVICE. To check another "
        "address, use :PORT, HOST:PORT or a full URL as the target. Can be repeated.",
    ),
    click.option(
        "--check-interval",
        type=duration,
        default="10s",
        show_default=True,
        help="The time between health checks.",
    ),
    click.option(
        "--check-timeout",
        type=duration,
        default="0",
        help="The timeout of each health check. [default: 10s, or the interval if shorter]",
    ),
    namespace_option,
    address_option,
    json_option,
)


@click.command(short_help="Register an address as an instance.")
@click.argument("name")
@click.option("--port", type=int, required=True, help="The port that the service listens on.")
@instance_options
def register(name: str, **options: Any) -> int | None:
    """Register an instance of the service NAME for as long as this command runs.

    With --ttl 0, the instance is permanent and the command exits. To start and register a program,
    use 'waypost run'.

    \b
    Exit codes: 0 stopped and deregistered, 3 registry unavailable,
    4 request rejected or id taken over by another instance.
    """
    from waypost._cli.client_calls import run
    from waypost._cli.client_log import log_warnings
    from waypost._cli.run.provider import RegisterCommand
    from waypost._serving.sockets import open_ready_port

    settings = settings_of(name, options)
    settings.options.update(wait=0, linger=0)  # The server outlives this command.
    ready_socket = open_ready_port(port) if (port := settings.ready_port()) else None
    log_warnings()
    return run(
        RegisterCommand(settings, ready_socket).run(), f"register {name!r}", options["server"]
    )


def settings_of(name: str, options: dict[str, Any]) -> "InstanceSettings":
    """Return the settings for the current command's options, or raise ``Invalid``.

    The program of ``waypost run`` waits for this function, so it must not import the client.
    """
    from waypost._serving.settings import InstanceSettings, given, read_variables

    values = given({key: value for key, value in options.items() if is_given(key)})
    values.pop("check_interval", None)
    values.pop("check_timeout", None)
    if "checks" in values:
        port = options["port"] or PLACEHOLDER_PORT
        values["checks"] = _checks(
            options["checks"], options["check_interval"], options["check_timeout"], port
        )
    if "meta" in values:
        values["meta"] = dict(values["meta"])
    if options["namespace"] is not None:
        values["namespace"] = options["namespace"]
    # A program receives these options as variables, and may change them, as at a reload.
    variables = {
        "registry": conceal(values.pop("server", None)),
        "version": values.pop("version", None),
    }
    settings = InstanceSettings(name, values, read_variables() | given(variables))
    _validate(settings)
    return settings


def _validate(settings: "InstanceSettings") -> None:
    from waypost._protocol.access.connection_string import parse_connection_string
    from waypost._protocol.access.static_instances import is_static
    from waypost.model import Instance, validate_instance, validate_ttl

    get, meta = settings.get, settings.get("meta", {})
    if (registry := get("registry")) and not is_static(reveal(registry)):
        parse_connection_string(registry)
    refuse_wildcard(host := get("host", "localhost"))
    validate_ttl(round(get("ttl", 0) * 1000))
    address = get("id", "any"), host, get("port", PLACEHOLDER_PORT)
    details = get("weight"), get("zone", ""), get("version", ""), get("tags", ()), meta
    validate_instance(Instance(settings.name_in_lane, *address, *details))


def _checks(
    texts: Sequence[str], interval: float, timeout: float, port: int
) -> "list[waypost.Check]":
    """Parse and validate the ``--check`` values."""
    from waypost._client.provider.check import complete_checks

    checks = [_check(text, interval, timeout) for text in texts]
    try:
        # This call only validates the checks, so its result is discarded.
        complete_checks(checks, waypost.Instance("", "", "127.0.0.1", port))
    except Invalid as error:
        by_field = {"check.interval": "--check-interval", "check.timeout": "--check-timeout"}
        option = by_field.get(error.field, "--check")
        raise click.BadParameter(error.message, param_hint=option) from error
    return checks


def _check(text: str, interval: float, timeout: float) -> "waypost.Check":
    kind, equals, target = text.partition("=")
    if kind not in ("http", "tcp", "grpc") or (equals and not target):
        raise click.BadParameter(
            f"{text!r} is not a valid health check. Use http=/PATH, tcp or grpc=SERVICE, as in "
            "--check http=/health.",
            param_hint="--check",
        )
    if kind == "http":
        target = target or "/"
    elif kind == "grpc" and target and not {":", "/"} & set(target):
        target = f"/{target}"
    what: dict[str, Any] = {kind: target or True}
    return waypost.Check(**what, interval=interval, timeout=timeout)
