"""Support for setting ``waypost serve`` options in ``waypost.toml`` or the environment.

The command line overrides the environment, which overrides the file. Variables use the prefix
``WAYPOST_SERVE_`` instead of ``WAYPOST_``, because Kubernetes sets ``WAYPOST_PORT`` for a service
named waypost.
"""

import os
import sys
from pathlib import Path
from typing import Any, Final

import click

from waypost._base.user_files import read_user_file
from waypost._cli.options import GroupedCommand
from waypost._cli.unknown_variables import warn_of_unknown_variables
from waypost.errors import did_you_mean
lazy from waypost._apps.file.toml_parser import parse_toml
lazy from waypost._cli.serve.install import install

_PREFIX: Final = "WAYPOST_SERVE_"
FILE: Final = Path("waypost.toml")
_DECLARATIONS: Final = ("services", "workers", "jobs", "identities", "trust")
# The key in `Context.meta` for the options to save. It is present only with --install.
_INSTALL_OPTIONS: Final = "waypost.install"


class InstallableCommand(GroupedCommand):
    """A command that, with ``--install``, saves its options instead of using them.

    The options are then left unparsed, because they are valid only together with those that an
    earlier ``--install`` has saved.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing or "--install" not in args:
            return super().parse_args(ctx, args)

        # Click's low-level parser only splits the arguments. It returns the raw values by name, the
        # arguments that are left over, and the parameters that appear on the command line.
        values, leftover, present = self.make_parser(ctx).parse_args(list(args))
        given = {_name(option): _saved(option, values[str(option.name)]) for option in present}
        is_installing = given.pop("install", False)  # "--install" could be another option's value.
        if leftover or "help" in given or not is_installing:
            return super().parse_args(ctx, args)

        ctx.meta[_INSTALL_OPTIONS] = given
        return []

    def invoke(self, ctx: click.Context) -> Any:
        if _INSTALL_OPTIONS not in ctx.meta:
            return super().invoke(ctx)

        return ctx.invoke(install, self, ctx.meta[_INSTALL_OPTIONS])


def _saved(option: click.Parameter, value: Any) -> Any:
    """Convert a value from the command line to its form in the file."""
    if isinstance(option.type, click.Path) and value:
        return str(Path(value).absolute())
    if isinstance(option.type, click.IntRange) and value.isdecimal():
        return int(value)
    return value


def configurable(command: click.Command) -> click.Command:
    """Add ``--config`` to a command, and let an environment variable set each of its options."""
    config = click.Option(
        ["--config"],
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        is_eager=True,
        expose_value=False,
        callback=_read,
        help="Read options from this TOML file. Options can also be set as environment "
        f"variables, such as WAYPOST_SERVE_DATA_DIR. [default: ./{FILE}, if it exists]",
    )
    command.params.insert(0, config)
    for option in command.params:
        option.envvar = [_variable(option)]
    return command


def _name(option: click.Parameter) -> str:
    return option.opts[-1].removeprefix("--")


def _variable(option: click.Parameter) -> str:
    return _PREFIX + _name(option).upper().replace("-", "_")


def _read(context: click.Context, _: click.Parameter, path: Path | None) -> None:
    warn_of_unknown_variables(_PREFIX, list(map(_variable, context.command.params)))
    if path is None:
        if not os.access(FILE, os.R_OK):
            return
        path = FILE
        # Do not automatically load a configuration file that belongs to another user. Such a file
        # could disable authentication.
        if sys.platform == "win32":
            raise click.BadParameter(
                f"The owner of {path} cannot be checked on Windows. If you trust the file, pass it "
                "explicitly with --config."
            )
        if path.lstat().st_uid not in (0, os.geteuid()):
            raise click.BadParameter(
                f"{path} is owned by another user. If you trust the file, pass it explicitly "
                "with --config."
            )

    try:
        settings = parse_toml(read_user_file(path))
    except OSError as error:
        raise click.BadParameter(f"Cannot read {path} ({error.strerror}).") from None
    except ValueError as error:
        raise click.BadParameter(f"Cannot read {path}. {error}") from None

    # The file cannot set --config itself, which configurable() has inserted as the first option.
    _config, *settable = context.command.params
    options = {_name(option): option for option in settable}
    context.default_map = {}
    for key, value in settings.items():
        option = options.get(key.replace("_", "-"))
        if option is None and key in _DECLARATIONS:
            raise click.BadParameter(
                f"{path} has [{key}], which is for 'waypost apply', but a node reads its options "
                "from that file. Give the file another name."
            )
        if option is None:
            raise click.BadParameter(
                f"Unknown option {key!r} in {path}.{did_you_mean(key, options)}"
            )
        context.default_map[str(option.name)] = [_text(value)] if option.multiple else _text(value)


def _text(value: Any) -> str:
    if hasattr(value, "items"):  # A table.
        return ",".join(f"{key}={item}" for key, item in value.items())
    if hasattr(value, "append"):  # An array.
        return ",".join(map(str, value))
    return str(value)
