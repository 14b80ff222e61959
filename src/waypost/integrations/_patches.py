"""Patches a library when it is imported. A patch that fails never stops the program.

The import hooks of wrapt are not used, because importing wrapt imports asyncio and ssl. That slows
the start of every process, and gevent must patch ssl before it is imported.
"""

import os
import sys
from _thread import get_ident
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

from waypost._base.installation import RestartNeededError
from waypost._client.settings.variables import NO_PATCH_VARIABLE
lazy from waypost._base.os.safe_logging import SafeLogger

# Maps a library's module to its patch, which is a module with `install(module, registry)`.
CLIENT_PATCHES: Final[dict[str, str]] = {
    "aiohttp": "aiohttp._client_patch",
    "grpc._channel": "grpc._client_patch",
    "grpc.aio._channel": "grpc._client_patch",
    "httpx": "httpx._client_patch",
    "httpx2": "httpx._client_patch",
    "requests": "requests._client_patch",
    "urllib.request": "_urllib.client_patch",
    "urllib3": "urllib3._client_patch",
}

# Maps a library's module to its patch, which is a module with `install(module)`.
SERVER_PATCHES: Final[dict[str, str]] = {
    "aiohttp.web": "aiohttp._server_patch",
    "celery.worker.worker": "celery._server_patch",
    "daphne.cli": "_servers.daphne",
    "daphne.server": "_servers.daphne",
    "django.core.servers.basehttp": "_servers.development",
    "django.utils.autoreload": "_servers.development",
    "granian.asgi.impl": "_servers.granian",
    "granian.server.common": "_servers.granian",
    "granian.server.embed": "_servers.granian",
    "granian.server.embed.asyncio": "_servers.granian",
    "granian.server.embed.trio": "_servers.granian",
    "granian.server.mp": "_servers.granian",
    "granian.server.mt": "_servers.granian",
    "granian.wsgi.impl": "_servers.granian",
    "grpc": "grpc._server_patch",
    "gunicorn.arbiter": "gunicorn._server_patch",
    "hypercorn.asyncio": "_servers.hypercorn",
    "hypercorn.run": "_servers.hypercorn",
    "hypercorn.trio": "_servers.hypercorn",
    "uvicorn.main": "_servers.uvicorn",
    "waitress.runner": "_servers.waitress",
    "waitress.server": "_servers.waitress",
    "werkzeug._reloader": "_servers.development",
    "werkzeug.serving": "_servers.development",
}

# The service names from `waypost run` or `waypost.instrument`, each with its options. A patched
# server registers its application under these names, without a change to the application.
automatic: dict[str, dict[str, Any]] = {}

# The requested patches of each library's module, each with the arguments for its `install`.
_patches: dict[str, dict[str, tuple[object, ...]]] = {}


class UnsupportedVersionError(Exception):
    """A patch does not support this library. The message is the complete warning."""


def install_on_import(library: str, patch: str, *arguments: object) -> None:
    """Call ``install(module, *arguments)`` of the module ``patch`` once ``library`` is imported."""
    disabled = os.environ.get(NO_PATCH_VARIABLE, "").lower().replace(",", " ").split()
    if "all" in disabled or library_of(library) in disabled:
        return

    if not _patches:
        sys.meta_path.insert(0, _Finder())

    requested = _patches.setdefault(library, {})
    if patch in requested:
        return
    requested[patch] = arguments

    module = sys.modules.get(library)
    if module is not None:  # The library has already been imported.
        _install(library, patch, module)


def library_of(module: str) -> str:
    """Return the name by which a user switches off the patch of a module."""
    return module.partition(".")[0]


def warn(message: str) -> None:
    SafeLogger("waypost.integrations").warning(message)


def _install(library: str, patch: str, module: ModuleType) -> None:
    try:
        patch_module = import_module(f"waypost.integrations.{patch}")
        patch_module.install(module, *_patches[library][patch])
    except RestartNeededError:
        pass  # The error has been logged, and the library's version is not its cause.
    except UnsupportedVersionError as error:
        warn(str(error))
    except Exception as error:  # noqa: BLE001
        warn(
            f"Waypost cannot instrument this version of {library} ({error}). Install a version "
            f"that docs/reference/support.md lists, or set ${NO_PATCH_VARIABLE} to "
            f"{library_of(library)}."
        )


class _Finder:
    """Lets the other finders find a library, and wraps its loader."""

    def __init__(self) -> None:
        # The searches in progress, as thread id and module name.
        self._searches: set[tuple[int, str]] = set()

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if name not in _patches:
            return None

        # The call of ``find_spec`` below asks this finder again.
        search = (get_ident(), name)
        if search in self._searches:
            return None

        self._searches.add(search)
        try:
            spec: Any = find_spec(name)
        finally:
            self._searches.discard(search)

        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _Loader(name, spec.loader)
        return spec  # type: ignore[no-any-return]


class _Loader:
    """Runs a library's own loader, and then installs the library's patches."""

    def __init__(self, library: str, loader: Any) -> None:
        self._library = library
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        # Some libraries look up their resources by the type of the loader.
        if module.__spec__ is not None:
            module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)

        for patch in list(_patches[self._library]):
            _install(self._library, patch, module)
