"""The commands ``waypost apply``, ``diff`` and ``export``.

The node compares a file's entries with its catalog, which gives the output of ``diff``. ``apply``
writes one command, for which the catalog plans again and makes all changes or none.

The commands print text even in a pipe, because CI jobs log it.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final, Literal

import click

from waypost._apps.deploy.enforcement import CONFIRM_S, confirmed, report_confirmation
from waypost._apps.file import differences
from waypost._apps.file.entries import entry_text, line_text, table_of
from waypost._apps.file.environments import in_environment, refuse_ambient
from waypost._apps.file.files import (
    Configuration,
    Documents,
    configuration_of,
    namespace_in,
    read_documents,
    with_file,
)
from waypost._apps.file.programs import check_keys_supported
from waypost._apps.file.tables import TABLES, values_of
from waypost._base.os.terminal import visible, warn
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import (
    ConfigurationRequest,
    ConfigurationResult,
    validate_header,
)
from waypost._base.protocol.native.declarations import NAMED_KINDS, EntryChange
from waypost._cli import exits, output
from waypost._cli.client_commands import admin_connection, run
from waypost._cli.options import (
    anyway_option,
    is_json_chosen,
    json_option,
    namespace_option,
    server_option,
    with_options,
)
from waypost._cli.output import echo
from waypost._client.admin import read_status, request_configuration
from waypost.errors import Denied, Invalid, Rejected, Unavailable
from waypost.model import qualified
from waypost.model._limits import REQUEST_BYTES_MAX

# The color of a line of changes, by its first character: added, removed or changed.
_COLORS: Final = {"+": "green", "-": "red", "~": "yellow"}

_file_options = with_options(
    click.argument("path", type=click.Path(exists=True, path_type=Path)),
    click.option(
        "--prune",
        is_flag=True,
        help="Remove the entries that this source has applied, but that it no longer has.",
    ),
    anyway_option,
    click.option(
        "--take-over",
        is_flag=True,
        help="Move the entries to this source from another one of yours, or from any as an admin.",
    ),
    namespace_option,
    server_option,
    json_option,
)


@click.command()
@_file_options
def apply(path: Path, server: str, **options: Any) -> int | None:
    """Declare the services, workers, jobs, identities and trust rules in a file or a directory.

    Each program in the files gets an identity that may register it, call its dependencies and use
    its keys. The registry makes all changes or none, and a second run changes nothing. Running
    rollouts and the splits that you have set stay as they are. See docs/how-to/gitops.md.

    If the command switches mtls = "enforced" on, it waits up to 15 s for the instances to confirm.
    If some do not, it names them and exits with 5, and the changes stay.
    """
    return run(_send("apply", path, server, **options), f"apply {path}", server)


@click.command()
@_file_options
def diff(path: Path, server: str, **options: Any) -> int | None:
    """Show the changes that 'waypost apply' would make with the same options.

    \b
    Exit codes: 0 no changes, 5 changes, 4 the registry would refuse them, 64 invalid file.
    """
    return run(_send("diff", path, server, **options), f"compare {path}", server)


@click.command()
@namespace_option
@server_option
@json_option
def export(namespace: str | None, server: str) -> int | None:
    """Print the declared services, workers, jobs, identities and trust rules.

    The output has no secrets, and only the entries that you may change or view. With a namespace,
    it has only that namespace's services, and the entries that were applied with it. Applying the
    output changes nothing.
    """
    return run(_export(server, namespace), "export the configuration", server)


async def _send(
    action: Literal["apply", "diff"],
    path: Path,
    server: str,
    *,
    prune: bool,
    anyway: bool,
    take_over: bool,
    namespace: str | None,
) -> int:
    """Send the files to the registry, print the changes, and return the exit code."""
    documents = read_documents(path)
    async with AsyncExitStack() as stack:
        try:
            node, default = await stack.enter_async_context(admin_connection(server, namespace))
        except Unavailable:
            # Report an invalid file even without a registry. The default namespace is unknown, so
            # validate the file with a placeholder.
            configuration_of(documents, "any", os.environ)
            raise

        # A node closes a connection that ignores its pings, and large files take long to check.
        configuration = await asyncio.to_thread(
            _configuration_in, documents, path, namespace, default.name
        )
        if any(program.uses_keys for program in configuration.programs.values()):
            status, _address = await read_status(node)
            check_keys_supported(configuration.programs.values(), status.cluster_version)

        wanted = _command_for(configuration, prune=prune, take_over=take_over)
        request = ConfigurationRequest(action, wanted, anyway)
        if len(wire.encode(request)) > REQUEST_BYTES_MAX:
            raise Invalid("The configuration is too large. Divide it, and apply each part.")

        try:
            result = await request_configuration(node, request)
        except (Denied, Invalid, Rejected) as error:
            raise with_file(error, configuration.entries) from None

    _print_changes(wanted, result, is_done=action == "apply")
    for warning in result.warnings:
        warn(warning)

    if result.refusal:
        warn(result.refusal)
        return exits.REFUSED

    if result.enforced and not await _wait_for_enforcement(server, result.enforced):
        return exits.NOT_AS_WANTED

    if action == "diff" and _has_changes(result):
        return exits.NOT_AS_WANTED
    return exits.OK


def _configuration_in(
    documents: Documents, path: Path, namespace_option: str | None, default_namespace: str
) -> Configuration:
    """Interpret the files. For an application, ``--namespace`` selects an environment.

    ``default_namespace`` comes from that option, or else from the shell or the identity.
    """
    file_namespace = namespace_in(documents)
    if file_namespace and namespace_option is None:
        # The files name their own namespace. If the shell or the identity has a different one, it
        # is unclear whether the user means production or that environment, so raise an error.
        refuse_ambient(default_namespace, file_namespace)

    configuration = configuration_of(documents, default_namespace, os.environ)
    has_named_source = configuration.source != str(path.resolve())  # The path is the default.
    is_application = bool(configuration.programs) and has_named_source
    if namespace_option and (file_namespace or is_application):
        # Here, the option names an environment, such as staging, whose entries are derived from
        # those of production. Interpret the files again without a default namespace to get those.
        production = configuration_of(documents, "", os.environ)
        return in_environment(production, environment=namespace_option)
    return configuration


def _command_for(configuration: Configuration, *, prune: bool, take_over: bool) -> Apply:
    """Return the command that applies a configuration, or raise ``Invalid``."""
    if prune and configuration.empty_files:
        file = configuration.empty_files[0]
        raise Invalid(
            f"{file} declares no entries, as if its template had failed. Repair or "
            "delete the file, or add the line [services] if it is meant to be empty."
        )

    namespace = configuration.namespace
    header = Apply(configuration.source, prunes=prune, namespace=namespace, takes_over=take_over)
    entries = {key: written.entry for key, written in configuration.entries.items()}
    command = header.with_entries(entries)
    validate_header(command)
    return command


def _has_changes(result: ConfigurationResult) -> bool:
    return any(change.is_write for change in result.changes)


def _print_changes(wanted: Apply, result: ConfigurationResult, *, is_done: bool) -> None:
    if is_json_chosen():
        output.print_json(
            {
                "source": wanted.source,
                "namespace": wanted.namespace,
                "changed": _has_changes(result),
                "changes": differences.as_json(wanted, result),
            }
        )
        return

    for line in differences.as_lines(wanted, result, is_done=is_done):
        sign = line[0]
        click.secho(visible(line), fg=_COLORS.get(sign))


async def _wait_for_enforcement(server: str, services: Sequence[str]) -> bool:
    """Wait for the instances to confirm mutual TLS, and return whether all of them have."""
    warn(f"Waiting for the instances of {', '.join(services)} to confirm mutual TLS.")
    states = await confirmed(server, services, CONFIRM_S)

    confirmations = [report_confirmation(service, states.get(service)) for service in services]
    return all(confirmations)


async def _export(server: str, namespace: str | None) -> int:
    async with admin_connection(server, namespace) as (node, default):
        namespace = default.name
        request = ConfigurationRequest("export", Apply(source="", namespace=namespace))
        result = await request_configuration(node, request)

    if is_json_chosen():
        _export_json(result, namespace)
    else:
        _export_toml(result, namespace)

    for warning in result.warnings:
        warn(warning)
    return exits.OK


def _export_json(result: ConfigurationResult, namespace: str) -> None:
    document = dict[str, Any]()
    source = _only_source(result)
    if source is not None:
        document["source"] = source

    entries = result.stored.entries()
    for change in sorted(result.changes, key=_export_position):
        section = document.setdefault(change.kind, {})
        name = _written_name(change, namespace)
        section[name] = values_of(table_of(entries[change.key]))

    output.print_json(document)


def _export_toml(result: ConfigurationResult, namespace: str) -> None:
    source = _only_source(result)
    if source is not None:
        _print_toml(line_text(("source",), source))

    entries = result.stored.entries()
    for change in sorted(result.changes, key=_export_position):
        # A file can name only one source. If there are several, name each entry's in a comment.
        if source is None and change.owner is not None:
            echo(f"# Source: {change.owner.name}")

        name = _written_name(change, namespace)
        _print_toml(entry_text((change.kind, name), entries[change.key]))


def _print_toml(text: str) -> None:
    # TOML is UTF-8, whatever the encoding of the terminal is.
    click.echo(f"{text}\n".encode())


def _only_source(result: ConfigurationResult) -> str | None:
    """Return the source of the exported entries, if they have exactly one."""
    sources = {change.owner.name for change in result.changes if change.owner}
    return sources.pop() if len(sources) == 1 else None


def _export_position(change: EntryChange) -> tuple[int, str]:
    section = list(TABLES).index(change.kind)
    if change.kind == "trust":
        return section, ""  # The order of the trust rules is their priority, so it is kept.
    return section, change.name


def _written_name(change: EntryChange, namespace: str) -> str:
    """Return the shortest name that stands for an entry in a default namespace."""
    full_name = change.name
    if change.kind not in NAMED_KINDS:
        return full_name

    # Try the name without the namespace, then the full name. A leading slash is the last resort,
    # for a name that has no namespace and would otherwise be put in the default one.
    candidates = full_name.removeprefix(f"{namespace}/"), full_name, f"/{full_name}"
    return next(name for name in candidates if qualified(name, namespace) == full_name)
