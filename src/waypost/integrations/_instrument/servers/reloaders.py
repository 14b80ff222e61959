"""Lets a development server drain under the reloader of Django or Flask.

The server runs on a secondary thread of a child process. On SIGTERM, the parent would kill that
child, and the main thread of the child would exit at once.
"""

import signal
import subprocess
import traceback
from contextlib import suppress
from importlib import import_module
from types import FrameType
from typing import Any

from waypost.integrations._instrument.servers.hooks import wrap


def install(module: Any, _name: str) -> None:
    if module.__name__.startswith("django"):
        parent, child = "restart_with_reloader", "start_django"
    else:
        parent, child = "ReloaderLoop.restart_with_reloader", "ReloaderLoop.__enter__"
    wrap(module, parent, _run_parent)
    wrap(module, child, _run_child)


def _run_parent(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    def forward(number: int, frame: FrameType | None) -> None:
        signal.signal(number, previous)
        for each, _ in traceback.walk_stack(frame):
            if isinstance(child := each.f_locals.get("self"), subprocess.Popen):
                child.terminate()  # The parent is waiting for the child, and exits after it.
                return
        signal.raise_signal(number)

    previous = signal.getsignal(signal.SIGTERM)
    with suppress(ValueError):  # Only the main thread can handle signals.
        signal.signal(signal.SIGTERM, forward)
    return wrapped(*args, **kwargs)


def _run_child(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    import_module("waypost.integrations.wsgi")._stop_signal.hold()
    return wrapped(*args, **kwargs)
