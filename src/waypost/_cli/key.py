"""The ``waypost key`` commands. Values may be secrets, so only ``get`` and ``watch`` show them."""

import os
import sys
import time
from base64 import b64encode
from typing import Final

import click
lazy from rich.text import Text

import waypost
from waypost._apps.client_log import log_events, log_warnings
from waypost._base.os.terminal import warn
from waypost._base.protocol.access.key_names import full_key, quoted_key
from waypost._base.protocol.native.key_list import ListedKey
from waypost._cli import exits, output
from waypost._cli.client_commands import client_command, report_failure
from waypost._cli.options import is_json_chosen
from waypost._cli.watch import until_pipe_closes
from waypost._client.registry import core_of
from waypost.errors import Rejected
from waypost.model._limits import NUMBER_MAX, VALUE_BYTES_MAX

_revision_option: Final = click.option(
    "--revision",
    type=click.IntRange(0, NUMBER_MAX),
    metavar="N",
    help="Change the key only if it has this revision, which 'waypost key list' shows. 0 stands "
    "for a key that does not exist.",
)


class _UnknownKey(Rejected):
    code = "unknown_key"


class _KeyGroup(click.Group):
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # Click suggests by spelling, which leads from "set" to "get".
        if args[0] in ("set", "write") and not ctx.resilient_parsing:
            raise click.UsageError(f"No such command {args[0]!r}. Did you mean 'put'?", ctx)
        return super().resolve_command(ctx, args)


@click.group(cls=_KeyGroup)
def key() -> None:
    """Read, write and watch the keys that programs share.

    A name is relative to the default namespace, which --namespace replaces.
    """


@key.command(short_help="Print the value of a key.")
@click.argument("name")
@client_command("get the key {name!r}")
async def get(registry: waypost.Registry, name: str) -> int:
    """Print the value of the key NAME unchanged, also in a pipe.

    Only a terminal gets a final newline. With --json, the output also has the key's revision.

    \b
    Exit codes: 0 success, 1 no such key, 3 registry unavailable, 4 refused.
    """
    found = await registry.key(name)
    if found is None:
        return _report_missing(registry, "get", name)

    if is_json_chosen():
        output.print_json(_view(found))
    else:
        needs_newline = sys.stdout.isatty() and not found.value.endswith(b"\n")
        click.echo(found.value, nl=needs_newline)
    return exits.OK


class _PutCommand(click.Command):
    """Turns VALUE into bytes, and replaces those errors of click that would quote a part of it."""

    allow_extra_args = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            extra = super().parse_args(ctx, args)
        except click.NoSuchOption:
            ctx.fail(
                "An option is unknown. If the value starts with '-', put -- before the name, as "
                "in 'waypost key put -- shop/offset -5'."
            )

        if ctx.resilient_parsing:  # The shell only asks for completions.
            return extra
        if extra:
            ctx.fail("The value has several words. Put it in quotes.")

        text = ctx.params["value"]
        ctx.params["value"] = _read_input(ctx) if text == "-" else os.fsencode(text)
        return extra


def _read_input(context: click.Context) -> bytes:
    value = sys.stdin.buffer.read(VALUE_BYTES_MAX + 1)
    if len(value) > VALUE_BYTES_MAX:
        context.fail(
            f"The input exceeds the limit of {VALUE_BYTES_MAX} bytes for a value. Split it across "
            "several keys."
        )

    if value.endswith(b"\n") and value.count(b"\n") == 1:  # As from 'echo', or from an editor
        warn("The value ends with a newline, which is stored too. To avoid that, use 'printf %s'.")
    return value


@key.command(cls=_PutCommand, short_help="Set the value of a key.")
@click.argument("name")
@click.argument("value")
@_revision_option
@client_command("set the key {name!r}")
async def put(registry: waypost.Registry, name: str, value: bytes, revision: int | None) -> None:
    """Set the key NAME to VALUE, or to the unchanged standard input if VALUE is '-'.

    \b
        waypost key put shop/limit 20
        printf %s "$PASSWORD" | waypost key put shop/password -
        waypost key put -- shop/offset -5

    \b
    Exit codes: 0 success, 3 registry unavailable, 4 refused or another revision.
    """
    await registry.put_key(name, value, revision=revision)

    size = output.count_text(len(value), "byte")
    output.print_result(
        {"name": name, "bytes": len(value)}, f"Set the key {_quoted(registry, name)} ({size})."
    )


@key.command(short_help="Delete a key.")
@click.argument("name")
@_revision_option
@client_command("delete the key {name!r}")
async def delete(registry: waypost.Registry, name: str, revision: int | None) -> int:
    """Delete the key NAME. A lock of the same name stays with its holder.

    \b
    Exit codes: 0 success, 1 no such key, 3 registry unavailable, 4 refused or another revision.
    """
    if await registry.key(name) is None:
        return _report_missing(registry, "delete", name)

    await registry.delete_key(name, revision=revision)
    output.print_result(
        {"name": name, "deleted": True}, f"Deleted the key {_quoted(registry, name)}."
    )
    return exits.OK


@key.command("list", short_help="List the keys and locks, without their values.")
@click.argument("prefix", default="")
@client_command("list the keys")
async def list_command(registry: waypost.Registry, prefix: str) -> None:
    """List the keys that start with PREFIX, with their sizes, revisions and lock holders.

    The list has no values, and only the keys of one namespace that your token may read. With
    --namespace /, those are the keys without a namespace. A lock without a value has no size.
    """
    keys = await core_of(registry).list_keys(prefix)

    namespace = core_of(registry).namespace.name
    notes = [f"These are the keys of the namespace {namespace}."] if namespace else []
    place = f" under {prefix!r}" if prefix else ""
    if namespace:
        place += f" in the namespace {namespace}"

    output.print_list(
        {"namespace": namespace, "keys": keys},
        ("NAME", "SIZE", "REVISION", "LOCKED BY"),
        map(_row, keys),
        *notes,
        if_empty=f"There are no keys{place} that you may read.",
    )


def _row(listed: ListedKey) -> tuple[str, str, str, str]:
    if listed.bytes is None:
        return listed.name, "-", "-", _holder_text(listed)
    return listed.name, output.size_text(listed.bytes), str(listed.revision), _holder_text(listed)


def _holder_text(listed: ListedKey) -> str:
    holder = listed.holder
    if holder is None:
        return "another program" if listed.is_locked else "-"

    program = holder.name or holder.identity or "a program"
    return f"{program} on {holder.machine}" if holder.machine else program


@key.command(short_help="Print the keys under a prefix, and then their changes.")
@click.argument("prefix", default="")
@client_command("watch the keys")
async def watch(registry: waypost.Registry, prefix: str) -> int:
    """Print the keys that start with PREFIX, followed by an event (put or delete) for each change.

    The output includes the values. If a key changes several times in quick succession, only its
    latest value may appear. When the output is piped, each event is a line of JSON.

    \b
    Exit codes: 130 interrupted, 3 registry unavailable at the start, 4 refused.
    """
    log_warnings()
    return await until_pipe_closes(_follow(registry, prefix))


async def _follow(registry: waypost.Registry, prefix: str) -> int:
    async with registry.watch_keys(prefix) as changes:
        await changes.ready()
        log_events()
        if output.is_for_people():  # A prefix without keys would otherwise print nothing.
            note = f"Watching the keys under {_quoted(registry, prefix)}."
            output.print_line(output.styled(note, "dim"))

        async for name, current in changes:
            _print_change(name, current)
    return exits.OK


def _print_change(name: str, current: waypost.Key | None) -> None:
    if output.is_for_people():
        output.print_line(output.styled(time.strftime("%H:%M:%S"), "dim"), *_cells(name, current))
    elif current is None:
        output.print_json({"event": "delete", "name": name})
    else:
        output.print_json({"event": "put", **_view(current)})


def _cells(name: str, current: waypost.Key | None) -> list[str | Text]:
    if current is None:
        return [output.styled("- delete", "red"), name]

    text = _text_of(current)
    if text is None or len(text) > output.OUTPUT_CHARS:
        shown = f"({output.size_text(len(current.value))})"
    else:
        shown = repr(text)

    revision = output.styled(f"revision {current.revision}", "dim")
    return [output.styled("+ put   ", "green"), name, shown, revision]


def _view(found: waypost.Key) -> dict[str, object]:
    """Return a key for JSON. As in the HTTP API, a value that is not UTF-8 is in ``base64``."""
    text = _text_of(found)
    encoded = b64encode(found.value).decode() if text is None else None
    return {"name": found.name, "value": text, "base64": encoded, "revision": found.revision}


def _text_of(found: waypost.Key) -> str | None:
    try:
        return found.value.decode()
    except UnicodeDecodeError:
        return None


def _report_missing(registry: waypost.Registry, verb: str, name: str) -> int:
    error = _UnknownKey("It does not exist, or is only a lock. See 'waypost key list'.")
    server = click.get_current_context().params["server"]
    report_failure(error, f"{verb} the key {_quoted(registry, name)}", server)
    return exits.UNKNOWN


def _quoted(registry: waypost.Registry, name: str) -> str:
    """Quote a name with its namespace. The client must have connected."""
    return quoted_key(full_key(name, core_of(registry).namespace.name))
