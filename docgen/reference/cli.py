"""The reference of the command line.

This module reads click's objects instead of its help output, whose format depends on the terminal
and on the version of click.
"""

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator

import click

from docgen.reference.markdown import code, fenced, prose, table
from waypost._cli.main import commands
from waypost._cli.options import SERVER_DEFAULT

_CONFIGURED = ("waypost serve", "waypost agent")
"""The commands whose options are on the configuration page."""
_METAVARS = {"integer": "N", "float": "NUMBER", "duration": "DURATION", "directory": "DIR"}
_NOTE = re.compile(r"\[(?:env: (?P<env>[^;\]]*);? ?)?(?:default: (?P<default>.*))?\]$")


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    common = options_of(command_named("status"))
    yield "# Command line"
    yield (
        "Commands connect to the registry given by `--server` or `$WAYPOST`, or to "
        f"`{SERVER_DEFAULT}` by default. They print tables on a terminal and JSON when the output "
        "is piped."
    )
    yield (
        "Exit codes: 0 success, 1 unknown service or instance, 2 no usable instance, 3 registry "
        "unavailable, 4 request rejected, 64 usage error. Each command's section has its own codes."
    )
    yield "`waypost --version` prints the version, and every command accepts `--help`."
    yield table(
        ("Command", "Purpose"),
        (
            (f"[`{name}`](#waypost-{name})", prose(command.get_short_help_str(200)))
            for name, command in _subcommands(commands)
        ),
    )
    yield "## Common options"
    yield (
        "A `DURATION` is a number of seconds, or has a unit, as in `500ms`, `30s`, `5m` or `2h`. "
        "[Errors](errors.md#exit-codes) lists all exit codes. Many commands accept these options:"
    )
    yield option_table(common)
    for name, command in _subcommands(commands):
        yield from _section(f"waypost {name}", command, {each.help for each in common})


def command_named(name: str) -> click.Command:
    """Return a top-level command."""
    return dict(_subcommands(commands))[name]


def _subcommands(group: click.Command) -> Iterator[tuple[str, click.Command]]:
    if isinstance(group, click.Group):
        context = click.Context(group)
        for name in group.list_commands(context):
            if (command := group.get_command(context, name)) and not command.hidden:
                yield name, command


def _section(path: str, command: click.Command, common_helps: set[str | None]) -> Iterator[str]:
    yield f"{'#' * len(path.split())} {path}"
    yield fenced(" ".join((path, *_usage(command))))
    yield from _description(command)
    options = options_of(command)
    if path in _CONFIGURED:
        yield f"See [Configuration](configuration.md#{path.replace(' ', '-')}) for the options."
        return
    yield option_table(each for each in options if each.help not in common_helps)
    if common := [code(each.opts[0]) for each in options if each.help in common_helps]:
        yield f"[Common options](#common-options): {', '.join(common)}."
    for name, subcommand in _subcommands(command):
        yield from _section(f"{path} {name}", subcommand, common_helps)


def _usage(command: click.Command) -> Iterator[str]:
    if options_of(command):
        yield "[OPTIONS]"
    for argument in command.params:
        if isinstance(argument, click.Argument):
            name = str(argument.name).upper()
            name = name if argument.required else f"[{name}]"
            yield argument.metavar or name + ("" if argument.nargs == 1 else "...")
    if isinstance(command, click.Group):
        yield "[COMMAND]" if command.invoke_without_command else "COMMAND"


def _description(command: click.Command) -> Iterator[str]:
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        text = textwrap.dedent(paragraph.removeprefix("\b\n"))
        is_preformatted = paragraph.startswith("\b") and not text.startswith("Exit codes")
        yield fenced(text) if is_preformatted else prose(text)


def options_of(command: click.Command) -> list[click.Option]:
    """Return the options that a command's help lists."""
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def option_table(options: Iterable[click.Option]) -> str:
    """Return a table of options."""
    rows = ((code(synopsis(each)), default_of(each), help_of(each)) for each in options)
    return table(("Option", "Default", "Description"), rows)


def synopsis(option: click.Option) -> str:
    """Return an option's names, and the placeholder for its value."""
    names = ", ".join((*option.opts, *option.secondary_opts))
    if option.is_flag:
        return names
    kind = option.type.name.removesuffix(" range")
    return f"{names} {option.metavar or _METAVARS.get(kind, kind.upper())}"


def default_of(option: click.Option) -> str:
    """Return the description of an option's default, or "" if it has none."""
    if (note := _NOTE.search(option.help or "")) and note["default"]:
        return prose(note["default"])
    if option.secondary_opts:
        return code((option.opts if option.default else option.secondary_opts)[0])
    if isinstance(option.default, str | int | float) and option.default:
        return code(option.default)
    return "Required" if option.required else ""


def help_of(option: click.Option) -> str:
    """Return the description of an option, without its default."""
    assert option.help, f"{option.opts} has no help text."
    text = _NOTE.sub(
        lambda note: f"Environment variable: {note['env']}." if note["env"] else "", option.help
    )
    if isinstance(option.type, click.Choice) and not option.metavar:
        text += f" One of {', '.join(map(code, option.type.choices))}."
    if option.multiple and "repeat" not in text.lower():
        text += " Can be repeated."
    return prose(text)
