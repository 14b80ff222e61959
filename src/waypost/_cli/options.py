"""Options and parameter types shared by several commands."""

import functools
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import click

from waypost._apps.file.value_types import parse_pair
from waypost._base.protocol.durations import parse_duration
from waypost._base.protocol.timestamps import parse_time
from waypost.errors import Invalid, Unavailable, none_of
lazy from waypost._base.net.operator_socket import (
    HAS_OPERATOR_SOCKET,
    find_operator_connection_string,
    operator_connection_string,
)
lazy from waypost._base.protocol.access.connection_string import (
    connection_text,
    parse_connection_string,
)
lazy from waypost._client.settings.namespace import chosen_namespace
lazy from waypost._server.pki.cluster_secret import read_cluster_secret
lazy from waypost._server.pki.node_keys import secret_path
lazy from waypost._server.pki.operator_token import operator_token

SERVER_DEFAULT: Final = "127.0.0.1:8300"
_JSON: Final = "waypost.json"  # The key under which click's context stores the value of --json.


PORT: Final = click.IntRange(0, 65_535)

# The type of a port that can use `--tls-cert`. It has the same range as `PORT`, but is a separate
# object, because `serve` recognizes these options by the identity of their type.
TLS_PORT: Final = click.IntRange(0, 65_535)


class GroupedCommand(click.Command):
    """A command whose help lists its options under headings."""

    # The names of the options under each heading, separated by spaces. The remaining options come
    # first.
    groups: Mapping[str, str] = {}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows_by_name = {
            option.opts[-1]: option.get_help_record(ctx) for option in self.get_params(ctx)
        }
        # Each group takes its options out of `rows_by_name`, which leaves those without a group.
        groups = {
            title: [rows_by_name.pop(name) for name in names.split()]
            for title, names in self.groups.items()
        }
        sections = {"Options": list(rows_by_name.values()), **groups}

        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl([row for row in rows if row])


class Word(click.Choice[str]):
    """A choice parameter that suggests the closest match for an invalid value."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(none_of(str(value), map(str, self.choices)), param, ctx)

    def get_missing_message(self, param: click.Parameter, ctx: click.Context | None = None) -> str:  # noqa: ARG002
        """List the valid choices on a single line, unlike click."""
        return f"Choose from {', '.join(self.choices)}."


def duration(value: str | float) -> float:
    """Parse a duration, such as 2, 2s, 500ms or 1.5m, into seconds."""
    try:
        return parse_duration(str(value))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parse_local_time(text: str) -> int:
    """Parse a local or relative time into Unix time in milliseconds."""
    try:
        return parse_time(field="", text=text, now=datetime.now())  # noqa: DTZ005
    except Invalid as error:
        raise click.BadParameter(error.message) from None


def pair(value: str) -> tuple[str, str]:
    """Split ``KEY=VALUE`` at the first equals sign."""
    try:
        return parse_pair(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def distinct_keys(
    _context: click.Context, _option: click.Parameter, pairs: tuple[tuple[str, str], ...]
) -> tuple[tuple[str, str], ...]:
    """Refuse a key that has two different values. Repeating the same pair is allowed."""
    key_count = len(dict(pairs))
    distinct_pair_count = len(set(pairs))
    if key_count < distinct_pair_count:
        raise click.BadParameter("A key has two values. Name each key once.")
    return pairs


def with_options[F: Callable[..., Any]](*options: Callable[[F], F]) -> Callable[[F], F]:
    """Combine option decorators into one. The help lists the options in the given order."""

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


address_option = click.option(
    "--server",
    envvar="WAYPOST",
    default=SERVER_DEFAULT,
    metavar="[TOKEN@]HOST:PORT",
    help="The registry address or connection string. Separate multiple nodes with commas. "
    f"[env: WAYPOST; default: {SERVER_DEFAULT}]",
)
secret_file_option = click.option(
    "--secret-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="Authenticate as an admin with the cluster secret in FILE.",
)
anyway_option = click.option(
    "--anyway", is_flag=True, help="Proceed even if the change cuts off running clients."
)


def _validate_namespace(_: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    if text is None:
        return None
    # '--namespace "$NS"' gives an empty text if the variable is unset. That mistake must not select
    # the services outside all namespaces.
    if text == "":
        raise click.BadParameter("The namespace is empty. Pass a name, or '/' for no namespace.")

    try:
        namespace, _source = chosen_namespace(text)
    except Invalid as error:
        raise click.BadParameter(error.message) from None
    return namespace


# The command receives None if the client should choose the namespace.
namespace_option = click.option(
    "--namespace",
    callback=_validate_namespace,
    metavar="NAME",
    help="The namespace for service names that have none. Listings show only this namespace. "
    "'/' selects no namespace, and lists all. [env: WAYPOST_NAMESPACE; default: that of the "
    "connection string or the identity]",
)


def server_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--server``, ``--data-dir`` and ``--secret-file`` to a command.

    The three options are combined into one connection string, which the command receives as
    ``server``. The connection string includes an operator token if the node's Unix socket or the
    cluster secret can provide one.
    """

    @address_option
    @click.option(
        "--data-dir",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="DIR",
        help="Connect as an admin to the local node that uses this data directory. Not needed "
        "if you run the node yourself on port 8300.",
    )
    @secret_file_option
    @functools.wraps(command)
    def with_server(
        server: str, data_dir: Path | None, secret_file: str | None, **others: Any
    ) -> Any:
        if data_dir is not None or not is_given("server"):
            server = _node_connection_string(data_dir) or server
        if secret_file is not None:
            server = with_secret(server, secret_file)

        # 'waypost status' and 'waypost whoami' read the final value from the context.
        click.get_current_context().params["server"] = server
        return command(server=server, **others)

    return with_server


def is_given(option: str) -> bool:
    """Return True if the user set the option explicitly instead of using its default."""
    source = click.get_current_context().get_parameter_source(option)
    return source is not click.core.ParameterSource.DEFAULT


def _node_connection_string(data_dir: Path | None) -> str:
    """Return an admin's connection string from a local node's socket, or "" if none is found."""
    if data_dir is not None and not HAS_OPERATOR_SOCKET:
        raise click.UsageError(
            "--data-dir connects through a Unix socket, which is not available on Windows. Use "
            f"--server instead, with --secret-file {secret_path(data_dir)} for a secured registry."
        )

    try:
        if data_dir is None:
            return find_operator_connection_string()
        return operator_connection_string(data_dir)
    except OSError as error:
        raise Unavailable(
            f"Cannot connect to the node's socket in {data_dir} ({error.strerror or error}). "
            "Start the node, and run this command as root or as the node's user. For a node that "
            "still waits for its cluster, use --server instead. A registry that listens only on "
            "loopback is open and has no socket, unless it was started with --secret-file."
        ) from None


def with_secret(server: str, secret_file: str) -> str:
    """Return a connection string for the addresses in ``server``, with an operator token."""
    secret = read_cluster_secret(secret_file)
    token = operator_token(secret.operator_key)
    registry = parse_connection_string(server)
    return connection_text(token, registry.addresses, secret.fingerprint, registry.namespace)


def _choose_json(context: click.Context, _: click.Parameter, is_chosen: bool) -> None:
    context.meta[_JSON] = is_chosen


def is_json_chosen() -> bool:
    context = click.get_current_context(silent=True)
    return context is not None and bool(context.meta.get(_JSON))


# A command gets the flag from `is_json_chosen`, not as an argument.
json_option = click.option(
    "--json",
    is_flag=True,
    expose_value=False,
    callback=_choose_json,
    help="Print JSON even on a terminal, and print registry errors as JSON on stderr.",
)
