"""Finds out which program is starting an application, and warns if the registration is late.

A server, a test client and a script all import the same application. Only a server may register or
warn, and only the call stack identifies it before it listens.
"""

import inspect
import traceback
from collections.abc import Callable
from time import monotonic
from types import FrameType
from typing import Final

from waypost._client.application import SafeLogger

log = SafeLogger("waypost.integrations")

WARN_S: Final = 5.0
"""How long a server may stay unregistered without a warning. Most start within a second."""

_SERVERS: Final = (
    "daphne.cli",
    "flask.cli.run_command",
    "granian.server",
    "gunicorn.workers",
    "hypercorn.",
    "uvicorn.",
    "waitress.runner",
)
"""The modules and functions that load an application in order to serve it."""
_TEST_CLIENTS: Final = (
    "aiohttp.test_utils",
    "asgi_lifespan",
    "async_asgi_testclient",
    "daphne.testing",
    "falcon.testing",
    "litestar.testing",
    "quart.testing",
    "sanic_testing",
    "starlette.testclient",
)
"""Modules that start an application for a test, in some cases on a real port."""


class DelayWarning:
    """Logs why a service is not registered, once for each reason that persists."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._since_s: float | None = None
        self._logged: set[str] = set()

    def has_logged(self, why: str) -> bool:
        return why in self._logged

    def note(self, why: str) -> None:
        """Record the current reason, or "" if the process does not appear to be a server."""
        if not why or why in self._logged:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = monotonic()
        elif monotonic() > self._since_s + WARN_S:
            self._since_s = None
            self._logged.add(why)
            log.warning("%s is not registered yet, because %s", self._service, why)


def is_called_by_test_client() -> bool:
    return _is_called_from(_TEST_CLIENTS)


def is_called_by_server() -> bool:
    return _is_called_from(_SERVERS)


def is_called_by_subprocess() -> bool:
    """Return True in a child that only runs a ``preexec_fn`` before it starts another program."""
    return _is_called_from(("subprocess.",))


def follow_import() -> Callable[[], str]:
    """Return a function that reports whether a server is still importing the calling module."""
    specs: list[object] = []
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if _name_of(frame).startswith(_SERVERS):
            break
        if frame.f_code.co_name == "<module>":
            specs.append(frame.f_globals.get("__spec__"))
    else:
        specs.clear()  # A script may run its server while a module is being imported.
    why = "the server is still importing the application. Find the code that blocks the import."
    # The import system sets this attribute, and has no public equivalent.
    return lambda: why if any(getattr(spec, "_initializing", False) for spec in specs) else ""


def _is_called_from(prefixes: tuple[str, ...]) -> bool:
    return any(
        _name_of(frame).startswith(prefixes)
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


def _name_of(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
