"""Patches the development servers of Django and Flask, and their reloaders."""

import signal
import subprocess
import traceback
from contextlib import closing, suppress
from functools import partial
from types import FrameType
from typing import Any

from waypost._client.lifecycle.middleware import MeasuredWsgi
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, wrap


def install(module: Any) -> None:
    match module.__name__:
        case "django.core.servers.basehttp":
            wrap(module, "WSGIServer.serve_forever", partial(_serve, "Django", "application"))
        case "django.utils.autoreload":
            wrap(module, "restart_with_reloader", _run_parent)
        case "werkzeug.serving":
            wrap(module, "BaseWSGIServer.serve_forever", partial(_serve, "Flask", "app"))
        case _:  # werkzeug._reloader
            wrap(module, "ReloaderLoop.restart_with_reloader", _run_parent)


def _serve(framework: str, field: str, wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    """Observe ``serve_forever``. ``field`` is the server's attribute with the application."""
    library = f"{framework}'s development server"
    app = getattr(server, field)
    addresses = addresses_of([server.socket], getattr(server, "ssl_context", None))
    with closing(ObservedRun(library, app, MeasuredWsgi, addresses)) as observed:
        setattr(server, field, observed.app)
        observed.serve(addresses, is_async=False)
        return wrapped(*args, **kwargs)


def _run_parent(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Run a reloader, which starts the server in a child process and waits for it.

    On SIGTERM, the reloader would kill that child before it has drained its requests. This wrapper
    passes the signal on to the child instead.
    """

    def forward(number: int, frame: FrameType | None) -> None:
        signal.signal(number, previous)

        # The reloader does not expose its child. Find it in the interrupted call of ``Popen.wait``.
        for caller, _ in traceback.walk_stack(frame):
            child = caller.f_locals.get("self")
            if isinstance(child, subprocess.Popen):
                child.terminate()  # The parent is waiting for the child, and exits after it.
                return

        signal.raise_signal(number)  # No child is running, so let the previous handler act.

    previous = signal.getsignal(signal.SIGTERM)
    with suppress(ValueError):  # Only the main thread can handle signals.
        signal.signal(signal.SIGTERM, forward)
    return wrapped(*args, **kwargs)
