"""The ``waypost register`` command."""

from typing import Any

import click

from waypost._apps.run.invocation import Invocation, settings_of
from waypost._cli.options import address_option, is_given, json_option, namespace_option
from waypost._cli.run_options import program_options, validated_flags
lazy from waypost._apps.client_log import log_warnings
lazy from waypost._apps.run.provider import AddressProvider
lazy from waypost._cli.client_commands import run
lazy from waypost._cli.run.events import RegisterPrinter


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
    invocation = Invocation(name, options, server, is_given("server"), namespace)
    settings = settings_of(name, invocation)
    provider = AddressProvider(settings, RegisterPrinter(is_permanent=settings.get("ttl") == 0))

    log_warnings()
    return run(provider.run(), f"register {name!r}", server)
