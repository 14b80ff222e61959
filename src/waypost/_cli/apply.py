"""The commands ``waypost apply``, ``diff`` and ``export``.

The node compares a file's entries with its catalog (``plan`` in ``catalog/declarations.py``), which
gives the output of ``diff``. ``apply`` writes one command, for which the catalog plans again and
makes all changes or none.

The commands print text even in a pipe, because CI jobs log it.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Literal

import click

from waypost._application import differences
from waypost._application.files import entry_text, line_text, read_configuration, with_file
from waypost._application.tables import TABLES, table_of, values_of
from waypost._cli import exits, output
from waypost._cli.client_calls import default_namespace, run
from waypost._cli.options import (
    anyway_option,
    is_json_chosen,
    json_option,
    namespace_option,
    server_option,
    with_options,
)
from waypost._cli.output import echo
from waypost._client.admin import request_configuration
from waypost._deploy.enforcement import CONFIRM_S, confirmed, report_confirmation
from waypost._os.terminal import visible, warn
from waypost._protocol.native import wire
from waypost._protocol.native.commands import Apply
from waypost._protocol.native.configuration import ConfigurationRequest, validate_header
from waypost._protocol.native.declarations import NAMED_KINDS
from waypost.errors import Denied, Invalid, Rejected, Unavailable
from waypost.model import qualified
from waypost.model._limits import REQUEST_BYTES_MAX

_COLORS: Final = {"+": "green", "-": "red", "~": "yellow"}

_file_options: Final[Callable[[Callable[..., Any]], Callable[..., Any]]] = with_options(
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

    Each program in the files gets an identity that may register it and call its dependencies.
    The registry makes all changes or none, and a second run changes nothing. Running rollouts
    and the splits that you have set stay as they are. See docs/how-to/gitops.md.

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
    try:
        namespace = await default_namespace(server, namespace)
    except Unavailable:
        # An invalid file is reported even without a registry.
        read_configuration(path, "any", os.environ)
        raise
    source, written, empty_files, *_ = read_configuration(path, namespace, os.environ)
    if prune and empty_files:
        raise Invalid(
            f"{empty_files[0]} declares no entries, as if its template had failed. Repair or "
            "delete the file, or add the line [services] if it is meant to be empty."
        )
    header = Apply(source, prunes=prune, namespace=namespace, takes_over=take_over)
    wanted = header.with_entries({key: each.entry for key, each in written.items()})
    validate_header(wanted)
    request = ConfigurationRequest(action, wanted, anyway)
    if len(wire.encode(request)) > REQUEST_BYTES_MAX:
        raise Invalid("The configuration is too large. Divide it, and apply each part.")
    try:
        result = await request_configuration(server, request)
    except (Denied, Invalid, Rejected) as error:
        raise with_file(error, written) from None
    has_changes = any(change.is_write for change in result.changes)
    if is_json_chosen():
        changes = differences.as_json(wanted, result)
        output.print_json(
            {"source": source, "namespace": namespace, "changed": has_changes, "changes": changes}
        )
    else:
        for line in differences.as_lines(wanted, result, is_done=action == "apply"):
            click.secho(visible(line), fg=_COLORS.get(line[0]))
    for warning in result.warnings:
        warn(warning)
    if result.refusal:
        warn(result.refusal)
        return exits.REFUSED
    if result.enforced:
        warn(f"Waiting for the instances of {', '.join(result.enforced)} to confirm mutual TLS.")
        states = await confirmed(server, result.enforced, CONFIRM_S)
        results = [report_confirmation(each, states.get(each)) for each in result.enforced]
        if not all(results):
            return exits.NOT_AS_WANTED
    return exits.NOT_AS_WANTED if has_changes and action == "diff" else exits.OK


async def _export(server: str, namespace: str | None) -> int:
    namespace = await default_namespace(server, namespace)
    request = ConfigurationRequest("export", Apply("", namespace=namespace))
    result = await request_configuration(server, request)
    entries, document = result.stored.entries(), dict[str, dict[str, object]]()
    sources = {change.owner.name for change in result.changes if change.owner}
    # A file has only one source, so the entries of several get comments instead.
    header = {"source": min(sources)} if len(sources) == 1 else {}
    if header and not is_json_chosen():
        click.echo(f"{line_text(('source',), header['source'])}\n".encode())
    # The order of the trust rules is their priority, so it is kept.
    for change in sorted(
        result.changes,
        key=lambda each: ([*TABLES].index(each.kind), "" if each.kind == "trust" else each.name),
    ):
        name, entry = change.name, entries[change.key]
        if change.kind in NAMED_KINDS:
            name = _written_name(name, namespace)
        if is_json_chosen():
            document.setdefault(change.kind, {})[name] = values_of(table_of(entry))
            continue
        if change.owner is not None and not header:
            echo(f"# Source: {change.owner.name}")
        # TOML is UTF-8, whatever the encoding of the terminal is.
        click.echo(f"{entry_text((change.kind, name), entry)}\n".encode())
    if is_json_chosen():
        output.print_json({**header, **document})
    for warning in result.warnings:
        warn(warning)
    return exits.OK


def _written_name(service: str, namespace: str) -> str:
    """Return the shortest name that stands for a service in a default namespace."""
    names = service.removeprefix(f"{namespace}/"), service, f"/{service}"
    return next(name for name in names if qualified(name, namespace) == service)
