"""Patches the development servers of Django and Flask, and their reloaders."""

import signal
import subprocess
import traceback
from contextlib import closing, suppress
from functools import partial
from types import FrameType
from typing import Any

from waypost._lifecycle.measured_wsgi import MeasuredWsgi
from waypost.integrations._servers.hooking import Observed, addresses_of, wrap


def install(module: Any) -> None:
    match module.__name__:
        case "django.core.servers.basehttp":
            wrap(module, "WSGIServer.serve_forever", partial(_serve, "Django", "application"))
        case "django.utils.autoreload":
            wrap(module, "restart_with_reloader", _run_parent)
        case "werkzeug.serving":
            wrap(module, "BaseWSGIServer.serve_forever", partial(_serve, "Flask", "app"))
        case _:
            wrap(module, "ReloaderLoop.restart_with_reloader", _run_parent)


def _serve(framework: str, field: str, wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    library = f"{framework}'s development server"
    app = getattr(server, field)
    addresses = addresses_of([server.socket], getattr(server, "ssl_context", None))
    with closing(Observed(library, app, MeasuredWsgi, addresses)) as observed:
        setattr(server, field, observed.app)
        observed.serve(addresses, is_async=False)
        return wrapped(*args, **kwargs)


def _run_parent(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Pass SIGTERM to the child that serves, which the reloader would kill before its drain."""

    def forward(number: int, frame: FrameType | None) -> None:
        signal.signal(number, previous)
        for caller, _ in traceback.walk_stack(frame):
            child = caller.f_locals.get("self")
            if isinstance(child, subprocess.Popen):
                child.terminate()  # The parent is waiting for the child, and exits after it.
                return
        signal.raise_signal(number)

    previous = signal.getsignal(signal.SIGTERM)
    with suppress(ValueError):  # Only the main thread can handle signals.
        signal.signal(signal.SIGTERM, forward)
    return wrapped(*args, **kwargs)
