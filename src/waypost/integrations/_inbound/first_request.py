"""Sends a first request to an ASGI server that runs without the lifespan protocol.

Such a server does not call the application until a request arrives, and no consumer sends a request
until the server is registered. If the server responds without calling the application, the hook is
probably on a mounted application, and this module logs a warning.
"""

import logging
import os
import sys
import threading
from time import monotonic
from typing import Final

from waypost._client.os_threads import Flag, start_thread
from waypost.integrations._inbound.own_address import AddressSearch
from waypost.integrations._inbound.server_registration import LOOK_S, SEARCH_S

log = logging.getLogger("waypost.integrations")

_LIFESPAN_MODULES: Final = ("uvicorn.lifespan.on", "hypercorn.asyncio.run")
"""The servers that send lifespan events, and are probed only if none arrives for a long time."""
_SERVER_MODULES: Final = ("uvicorn.lifespan.off", "granian.server", "gunicorn.workers.gasgi")
"""A process that has imported none of these modules, such as a test, is never probed."""

_may_probe = threading.Lock()
"""The first hook acquires this lock and keeps it, so that a process has at most one thread."""
_stopping = Flag()
_was_called = False


def request_soon() -> None:
    """Probe this process's ports in the background until ``note_call`` is called."""
    if not _may_probe.acquire(blocking=False):
        return
    if "gunicorn.arbiter" in sys.modules:
        # With --preload, the master imports the application, but only the workers serve it.
        os.register_at_fork(after_in_parent=_stop, after_in_child=_start)
    _start()


def note_call() -> None:
    """Record that a server has called the application, so that no request is needed."""
    global _was_called  # noqa: PLW0603
    _was_called = True
    _stop()


def _start() -> None:
    global _stopping  # noqa: PLW0603  A forked worker must not share the state of its master.
    if not _was_called:  # The children of a worker, such as a process pool, serve no requests.
        _stopping = Flag()
        start_thread(_probe, "waypost first request")


def _stop() -> None:
    _stopping.set()


def _probe() -> None:
    # Keep probing after a response, because another worker may have sent that response.
    search, slows_s = AddressSearch(None), monotonic() + SEARCH_S
    has_warned = False
    while not _stopping.wait(LOOK_S if monotonic() < slows_s else 1.0):
        is_late = monotonic() > slows_s
        modules = _SERVER_MODULES + _LIFESPAN_MODULES if is_late else _SERVER_MODULES
        if not any(name in sys.modules for name in modules):
            continue
        if search() is None and is_late and search.has_foreign_responses and not has_warned:
            has_warned = True
            log.warning(
                "The application is not registered, because the server has not called it. Pass "
                "waypost.asgi.registered the application that the server runs, not a mounted one."
            )
