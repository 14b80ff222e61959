"""Options that several commands share, and the types of their values."""

import functools
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from waypost._cli.output import choose_json
from waypost._protocol.durations import parse_duration
from waypost._protocol.timestamps import parse_time
from waypost.errors import Invalid, Unavailable, none_of

SERVER_DEFAULT: Final = "127.0.0.1:8300"
_F = TypeVar("_F", bound=Callable[..., Any])

# Before click 8.2, Choice is not generic, and get_missing_message is called without a context.
if TYPE_CHECKING:
    _Choice = click.Choice[str]
else:
    _Choice = click.Choice


class Word(_Choice):
    """One of some words; the message about a wrong one names the word that is nearest."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Take the word, or say which there are."""
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(none_of(str(value), map(str, self.choices)), param, ctx)

    def get_missing_message(self, param: click.Parameter, ctx: click.Context | None = None) -> str:  # noqa: ARG002
        """Name the words, in one line."""
        return f"Choose from {', '.join(self.choices)}"


def duration(value: str | float) -> float:
    """Read a duration, such as 2, 2s, 500ms or 1.5m, as seconds."""
    try:
        return parse_duration(str(value))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parse_local_time(text: str) -> int:
    """Read a moment of local time, as Unix time in milliseconds."""
    try:
        return parse_time("", text, datetime.now())  # noqa: DTZ005
    except Invalid as error:
        raise click.BadParameter(error.message.removeprefix(": ")) from None


def pair(value: str | tuple[str, str]) -> tuple[str, str]:
    """Split a key and its value at the first equals sign."""
    if isinstance(value, tuple):
        return value
    key, equals, rest = value.partition("=")
    if not (key and equals):
        raise click.BadParameter(f"{value!r} is not a pair: write it as key=value")
    return key, rest


def with_options(*options: Callable[[_F], _F]) -> Callable[[_F], _F]:
    """Give a command several options, which its help lists in this order."""

    def decorate(command: _F) -> _F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def address_option(command: _F) -> _F:
    """Give a command the option that says which registry to ask."""
    return click.option(
        "--server",
        envvar="WAYPOST",
        default=SERVER_DEFAULT,
        metavar="[TOKEN@]HOST:PORT",
        help="The registry, or several of its nodes with commas between them.  [env: WAYPOST; "
        f"default: {SERVER_DEFAULT}]",
    )(command)


def server_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """The same, with the ways in which an operator needs no token: ``server`` then has his."""

    @address_option
    @click.option(
        "--data-dir",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="DIR",
        help="Ask the node with this data directory, as an admin.  Not needed for one that you run "
        "on this machine, on port 8300.",
    )
    @click.option(
        "--secret-file",
        type=click.Path(exists=True, dir_okay=False),
        metavar="FILE",
        help="Ask as an admin, by the secret of the cluster.",
    )
    @functools.wraps(command)
    def with_server(
        server: str, data_dir: Path | None, secret_file: str | None, **others: Any
    ) -> Any:
        if data_dir is not None or not is_given("server"):
            server = _by_socket(data_dir) or server
        if secret_file is not None:
            server = _by_secret(server, secret_file)
        click.get_current_context().params["server"] = server
        return command(server=server, **others)

    return with_server


def is_given(option: str) -> bool:
    """Whether the user has named an option, on the command line or in the environment."""
    source = click.get_current_context().get_parameter_source(option)
    return source is not click.core.ParameterSource.DEFAULT


def _by_socket(data_dir: Path | None) -> str:
    from waypost._server.transport.operator_socket import (
        find_operator_connection_string,
        operator_connection_string,
    )

    try:
        return (
            find_operator_connection_string()
            if data_dir is None
            else operator_connection_string(data_dir)
        )
    except OSError as error:
        raise Unavailable(
            f"no node answers on the socket in {data_dir} ({error.strerror or error}): start it, "
            "and ask as root or as its user; an open registry needs only --server"
        ) from None


def _by_secret(server: str, secret_file: str) -> str:
    from waypost._protocol.connection_string import connection_text, parse_connection_string
    from waypost._server.pki.cluster_secret import read_cluster_secret
    from waypost._server.pki.operator_token import operator_token

    secret = read_cluster_secret(secret_file)
    addresses = parse_connection_string(server).addresses
    return connection_text(operator_token(secret.operator_key), addresses, secret.fingerprint)


def json_option(command: _F) -> _F:
    """Give a command the option ``--json``, which ``output`` looks at."""
    return click.option(
        "--json",
        is_flag=True,
        expose_value=False,
        callback=choose_json,
        help="Print JSON on a terminal too, and errors of the registry as JSON on stderr.",
    )(command)
