"""Checks for the optional dependencies of the server, the proxy and the integrations."""

import sys
from importlib.util import find_spec
from typing import Final

from waypost.errors import Rejected

_SERVER_MODULES: Final = ("httptools", "jwt")  # uvloop is optional.

# The integrations whose libraries are installed by an extra, such as `waypost[httpx]`. Any other
# integration is named after its library, so the error suggests `pip install NAME`.
_INTEGRATION_EXTRAS: Final = ("aiohttp", "grpc", "httpx", "otel", "requests", "urllib3")


def server_problem() -> str:
    """Return an error message if the server cannot run in this environment, or "" if it can."""
    if getattr(sys, "frozen", False) and find_spec("waypost._server") is None:
        return not_bundled("waypost._server")
    if not all(map(find_spec, _SERVER_MODULES)):
        # Suggest a local path. Waypost is not published on PyPI, so installing it by name could
        # install an unrelated package.
        return (
            "The server's dependencies are not installed. Run pip install './waypost[server]', "
            "where ./waypost is your clone of the repository."
        )
    if find_spec("_zstd") is None:  # pyenv only warns if it builds a Python without it.
        return (
            "This Python lacks compression.zstd, which the server needs. Use another build of "
            "Python, or install libzstd-dev and build it again."
        )
    return ""


def require_server() -> None:
    """Raise ``Rejected`` if the server cannot run here. Call this before importing the server."""
    if problem := server_problem():
        raise Rejected(problem)


def require_proxy() -> None:
    """Raise ``Rejected`` if the proxy cannot run here."""
    if not all(map(find_spec, ("httptools", "ngh2"))):
        raise Rejected(
            "The proxy's dependencies are not installed. Run pip install './waypost[proxy]', "
            "where ./waypost is your clone of the repository."
        )


def not_bundled(module: str) -> str:
    """Return the error message for a module that is missing from a PyInstaller bundle."""
    return f"This bundle lacks {module}. Run PyInstaller again with --hidden-import {module}."


def missing_integration(name: str, error: ModuleNotFoundError) -> ModuleNotFoundError:
    """Return a copy of an integration's import error that includes the install command."""
    library = name.partition(".")[0]
    fix = (
        f"pip install './waypost[{library}]', where ./waypost is your clone of the repository"
        if library in _INTEGRATION_EXTRAS
        else f"'pip install {library}'"
    )
    return ModuleNotFoundError(
        f"waypost.{name} requires the module {error.name!r}, which is not installed. Run {fix}.",
        name=error.name,
    )
