"""Find the folders in ``_compat/``, and connect them to the node and the command line.

Each folder declares an ``EXTENSION`` in its ``__init__.py``. A declaration names the folder's
objects as ``module:name``, so that finding an extension imports nothing else. No other module of
the core may refer to ``_compat/``, which can therefore be deleted as a whole or in parts.
"""

import pkgutil
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

from waypost.errors import Rejected

_PACKAGE: Final = "waypost._compat"


class Command(NamedTuple):
    """A subcommand of ``waypost``, with everything that ``--help`` shows of it."""

    target: str  # The `click.Command`, as `module:name`.

    # The command's help: one sentence of at most 60 characters, which fits a line of 80 columns.
    summary: str

    # Whether importing the command requires the extra `waypost[server]`.
    needs_server: bool = False


class Extension(NamedTuple):
    """The parts of a folder in ``_compat/``. Their modules are relative to that folder."""

    title: str  # The name in messages, as in "The Consul API is disabled".
    listener: str = ""  # The `ExtensionListener` that `serve --with NAME` starts.
    extra: str = "server"  # The extra that installs the packages of the listener.
    path: str = ""  # The first segment of the API's paths on the HTTP port.
    # A sequence of `click.Option` for `serve`. Their values are `config.api_options`.
    options: str = ""
    metrics: str = ""  # A sequence of `Definition`, for the reference of the metrics.
    commands: Mapping[str, Command] = {}


@cache
def extensions() -> dict[str, Extension]:
    """Return the extensions by the names of their folders, in alphabetical order."""
    modules = pkgutil.iter_modules([str(Path(__file__).parents[1] / "_compat")])
    names = sorted(module.name for module in modules if module.ispkg)
    return {name: import_module(f"{_PACKAGE}.{name}").EXTENSION for name in names}


def apis() -> dict[str, Extension]:
    """Return the extensions that ``serve --with`` can enable."""
    return {name: extension for name, extension in extensions().items() if extension.listener}


def absolute(name: str, part: str) -> str:
    """Return the ``module:name`` of a part of the extension ``name``, with an absolute module."""
    return f"{_PACKAGE}.{name}.{part}"


def load(name: str, part: str) -> Any:
    """Import and return a part of the extension ``name``.

    Raises:
        Rejected: The part needs a package that is not installed.
    """
    module, _, attribute = absolute(name, part).partition(":")
    try:
        return getattr(import_module(module), attribute)
    except ModuleNotFoundError as error:
        extension = extensions()[name]
        raise Rejected(
            f"The {extension.title} API requires {error.name}, which is not installed. Run pip "
            f"install './waypost[{extension.extra}]', where ./waypost is your clone of the "
            "repository."
        ) from None
