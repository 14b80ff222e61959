"""The ``waypost register`` command, and the settings that it shares with ``waypost run``."""

from collections.abc import Mapping
from typing import Any

import click

from waypost._apps.file.options import instance_options, validate_settings
from waypost._base.os.concealed import conceal, reveal
from waypost._base.protocol.access.connection_string import is_static, parse_connection_string
from waypost._cli.options import address_option, is_given, json_option, namespace_option
from waypost._cli.run_options import program_options, validated_flags
from waypost._client.lifecycle.settings import InstanceSettings, given, read_variables
lazy from waypost._apps.client_log import log_warnings
lazy from waypost._apps.run.provider import RegisterCommand
lazy from waypost._cli.client_commands import run
lazy from waypost._client.lifecycle.sockets import open_ready_port


@click.command()
@click.argument("name")
@click.option("--port", type=int, required=True, help="The port that the service listens on.")
@program_options("register")
@namespace_option
@address_option
@json_option
def register(name: str, server: str, namespace: str | None, **flags: Any) -> int | None:
    """Register an instance of the service NAME for as long as this command runs.

    With --ttl 0, the instance is permanent and the command exits. To start and register a program,
    use 'waypost run'.

    \b
    Exit codes: 0 stopped and deregistered, 3 registry unavailable,
    4 request rejected or id taken over by another instance.
    """
    options = validated_flags(flags, has_name=True)
    settings = settings_of(name, {**options, "server": server, "namespace": namespace})
    # The service's process keeps running after this command, so a stop has nothing to wait for.
    settings.options.update(wait=0, linger=0)

    ready_port = settings.ready_port()
    ready_socket = open_ready_port(ready_port) if ready_port else None

    log_warnings()
    return run(RegisterCommand(settings, ready_socket).run(), f"register {name!r}", server)


def settings_of(name: str, options: Mapping[str, Any]) -> InstanceSettings:
    """Return the settings of the current command's instance, or raise ``Invalid``.

    ``options`` includes the values of ``--server`` and ``--namespace``. The program of
    ``waypost run`` waits for this function, so it must not import the client.
    """
    values = instance_options(options)
    if options["namespace"] is not None:
        values["namespace"] = options["namespace"]

    # Store --server and --version as environment variables rather than as options, because that is
    # how the program receives them. Options take precedence over variables, and would hide a
    # version that the program sets itself, as at a reload. given() drops the ones without a value.
    server = options["server"] if is_given("server") else None
    variables = given({"registry": conceal(server), "version": options.get("version")})
    settings = InstanceSettings(name, values, read_variables() | variables)

    registry = settings.get("registry")
    if registry and not is_static(reveal(registry)):
        parse_connection_string(registry)  # This raises Invalid if the string is malformed.

    validate_settings(settings)  # This also covers the name, and the values from variables.
    return settings
