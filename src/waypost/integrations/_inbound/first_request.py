"""Sends a first request to an ASGI server that runs without the lifespan protocol.

Such a server does not call the application until a request arrives, and no consumer sends a request
until the server is registered. If the server responds without calling the application, the hook is
probably on a mounted application, and this module logs a warning.
"""

import os
import sys
from collections.abc import Callable, Collection
from time import monotonic
from typing import Final

from waypost._client.os_threads import Flag, start_thread
from waypost.integrations._inbound.forked_servers import resume_in_children
from waypost.integrations._inbound.own_address import AddressSearch
from waypost.integrations._inbound.own_sockets import SocketAddress
from waypost.integrations._inbound.server_registration import SLOW_LOOK_S, pause_after
from waypost.integrations._inbound.startup import DelayWarning, follow_import

_LIFESPAN_MODULES: Final = ("uvicorn.lifespan.on", "hypercorn.asyncio.run", "hypercorn.trio.run")
"""The servers that send lifespan events, and are rarely probed."""
_SERVER_MODULES: Final = (
    "granian.server",
    "gunicorn.workers.gasgi",
    "uvicorn.lifespan.off",
)
"""A process that has imported none of these modules, such as a test, is never probed."""
_NOT_CALLED: Final = (
    "the server has not called the application. Pass waypost.asgi.registered the application that "
    "the server runs, not a mounted one."
)

_stopping: Final[dict[str, Flag]] = {}
"""The flag that ends the only thread of each service."""
_called: Final[set[str]] = set()


def request_soon(service: str) -> None:
    """Probe this process's ports in the background until ``note_call`` is called."""
    if service in _stopping:
        return
    why_importing = follow_import()

    def start(inherited: Collection[SocketAddress] = ()) -> None:
        # A forked worker must not share the flag of its master.
        stopping = _stopping[service] = Flag()
        if service not in _called:  # The children of a worker, such as a pool, serve no requests.
            search = AddressSearch(None, service, inherited=inherited, probes_unix=True)
            start_thread(
                lambda: _probe(service, search, why_importing, stopping), "waypost first request"
            )

    def stop() -> None:
        _stopping[service].set()

    start()
    if "gunicorn.arbiter" in sys.modules:
        # With --preload, the master imports the application, but only the workers serve it.
        os.register_at_fork(after_in_parent=stop, after_in_child=start)
    else:
        resume_in_children(lambda: service not in _called, start)


def note_call(service: str) -> None:
    """Record that a server has called the application, so that no request is needed."""
    _called.add(service)
    if service in _stopping:
        _stopping[service].set()


def _probe(
    service: str, search: AddressSearch, why_importing: Callable[[], str], stopping: Flag
) -> None:
    # Keep probing after a response, because another worker may have sent that response.
    warning = DelayWarning(service)
    began_s = probed_s = monotonic()
    while not (warning.has_logged(_NOT_CALLED) or stopping.wait(pause_after(began_s))):
        is_due = monotonic() > probed_s + SLOW_LOOK_S
        modules = _SERVER_MODULES + _LIFESPAN_MODULES if is_due else _SERVER_MODULES
        if why := why_importing():
            warning.note(why)
        elif any(name in sys.modules for name in modules):
            found, probed_s = search(), monotonic()
            why = found if isinstance(found, str) else ""
            warning.note(_NOT_CALLED if why and search.has_replies else why)
