"""The ``waypost register`` command, and the settings that it shares with ``waypost run``."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

import waypost
from waypost._cli.options import (
    is_given,
)
from waypost._cli.run_options import instance_options
from waypost._os.concealed import conceal, reveal
from waypost._protocol.instance_address import PLACEHOLDER_PORT, refuse_mtls_key, refuse_wildcard
from waypost.errors import Invalid

if TYPE_CHECKING:
    from waypost._lifecycle.settings import InstanceSettings


@click.command()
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
    from waypost._lifecycle.sockets import open_ready_port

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
    from waypost._lifecycle.settings import InstanceSettings, given, read_variables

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
    refuse_mtls_key(meta)
    validate_ttl(round(get("ttl", 0) * 1000))
    address = get("id", "any"), host, get("port", PLACEHOLDER_PORT)
    details = get("weight"), get("zone", ""), get("version", ""), get("tags", ()), meta
    validate_instance(Instance(settings.name, *address, *details))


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
