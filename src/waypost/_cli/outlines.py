"""Lets the shell complete a command's options and subcommands without importing the command.

That import takes several times as long as the rest of the completion. The first completion of a
command therefore saves its *outline*, which holds only the names and the kinds of its parameters.
The cache has one file for each command. A change to a module that the command imports outdates it.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

import click
from click.shell_completion import CompletionItem

from waypost._base.os.cache_files import directory_default, open_cache_file, replace_cache_file
from waypost._cli.default_group import DefaultGroup

_COMMAND_SETTINGS: Final = "name", "hidden", "context_settings", "add_help_option"
_OPTION_SETTINGS: Final = "multiple", "hidden", "help", "count"

_Outline = dict[str, Any]


def command_to_complete(name: str, load: Callable[[], click.Command]) -> click.Command:
    """Return a command that completes like the one from ``load``, which is called only at first."""
    directory = directory_default()
    if directory is None:
        return load()

    path = directory / "completion" / f"{name}.json"
    with suppress(OSError, ValueError, TypeError), open_cache_file(path) as file:
        stamps, outline = json.load(file)
        is_of_this_installation = __file__ in stamps
        if is_of_this_installation and stamps == _stamps(stamps):
            return _stand_in(outline)

    command = load()
    with suppress(OSError):  # Without a cache, completion is only slower.
        content = _stamps(_imported_files()), _outline(command)
        directory.mkdir(0o700, parents=True, exist_ok=True)
        path.parent.mkdir(0o700, exist_ok=True)
        replace_cache_file(path, json.dumps(content).encode())
    return command


def _imported_files() -> Iterator[str]:
    """Yield the imported files of Waypost, and their folders, which show a new extension."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "waypost" and module.__file__:
            yield module.__file__
            yield from getattr(module, "__path__", ())


def _stamps(paths: Iterable[str]) -> dict[str, list[int]]:
    statuses = {path: os.stat(path) for path in paths}  # noqa: PTH116  (Path is slower)
    return {path: [status.st_mtime_ns, status.st_size] for path, status in statuses.items()}


def _outline(command: click.Command) -> _Outline:
    context = click.Context(command, resilient_parsing=True)
    settings = {name: getattr(command, name) for name in _COMMAND_SETTINGS}
    outline: _Outline = {
        "settings": settings | {"short_help": command.get_short_help_str()},
        "parameters": [_parameter_outline(parameter, context) for parameter in command.params],
    }
    if isinstance(command, click.Group):
        outline["commands"] = {name: _outline(each) for name, each in command.commands.items()}
    if isinstance(command, DefaultGroup):
        outline["settings"]["default"] = command.default
    return outline


def _parameter_outline(parameter: click.Parameter, context: click.Context) -> _Outline:
    outline: _Outline = {
        "is_option": isinstance(parameter, click.Option),
        "names": parameter.opts,
        "settings": {"nargs": parameter.nargs},
        "values": [(item.value, item.type) for item in parameter.shell_complete(context, "")],
    }
    if isinstance(parameter, click.Option):
        negations = [f" /{name}" for name in parameter.secondary_opts]  # That is click's notation.
        outline["names"] = [parameter.name, *parameter.opts, *negations]
        outline["settings"] |= {name: getattr(parameter, name) for name in _OPTION_SETTINGS}
        outline["settings"]["is_flag"] = parameter.is_flag or None
        if not parameter.is_flag and isinstance(parameter.flag_value, str):  # It may lack a value.
            outline["settings"] |= {"is_flag": False, "flag_value": parameter.flag_value}
    return outline


def _stand_in(outline: _Outline) -> click.Command:
    settings = outline["settings"] | {"params": list(map(_parameter, outline["parameters"]))}
    if "commands" not in outline:
        return click.Command(**settings)

    commands = {name: _stand_in(each) for name, each in outline["commands"].items()}
    kind = DefaultGroup if "default" in settings else click.Group
    return kind(commands=commands, **settings)


def _parameter(outline: _Outline) -> click.Parameter:
    kind = click.Option if outline["is_option"] else click.Argument
    complete = partial(_matching_values, outline["values"])
    return kind(outline["names"], shell_complete=complete, **outline["settings"])


def _matching_values(
    values: list[list[str]], _context: click.Context, _parameter: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Return the words that begin with ``incomplete``, or tell the shell to complete a path."""
    return [
        CompletionItem(word if kind == "plain" else incomplete, kind)
        for word, kind in values
        if kind != "plain" or word.lower().startswith(incomplete.lower())
    ]
