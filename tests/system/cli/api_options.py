"""Parse the options with which ``waypost serve`` configures its APIs."""

from typing import Any

import click
from click.testing import CliRunner

from waypost._cli.options import with_options
from waypost._cli.serve.options import _EXTENSION_OPTIONS, API_OPTIONS, api_arguments


def parsed_options(*arguments: str) -> dict[str, Any]:
    received: dict[str, Any] = {}

    @click.command()
    @with_options(*API_OPTIONS)
    def command(**options: Any) -> int:
        received.update(api_arguments(**options))
        return 0

    for options in _EXTENSION_OPTIONS.values():
        command.params += options
    CliRunner().invoke(command, arguments, catch_exceptions=False, standalone_mode=False)
    return received
