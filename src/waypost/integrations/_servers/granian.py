"""Patches granian for ASGI and WSGI. RSGI and the TonIO runtime are not supported.

granian has no single function that sees both the application and the socket. A worker starts in two
steps, and each has its own wrapper:

1. It passes the application to some factories. ``_call_factory`` substitutes an application that
   measures its requests, and stores that in ``_current``.
2. It passes its socket to a worker class in Rust. ``_create_worker`` reports the socket's address
   for the application in ``_current``.
"""

import threading
from contextvars import ContextVar
from functools import partial
from itertools import pairwise
from multiprocessing.util import Finalize
from typing import Any, Final

from waypost._client.lifecycle.connections import is_closed
from waypost._client.lifecycle.lifespan import follow_lifespan
from waypost._client.lifecycle.middleware import MeasuredAsgi, MeasuredWsgi
from waypost._client.lifecycle.observer import CallSoon
from waypost._client.lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import (
    ObservedRun,
    announced,
    name_of_socket,
    running_loop,
    wrap,
)

# The factories of granian 3.
_FACTORIES: Final = {
    "granian.asgi.impl": (
        "AsyncIOLifespanProtocol",
        "AsyncIOASGIApp",
        "TrioLifespanProtocol",
        "TrioASGIApp",
    ),
    "granian.wsgi.impl": ("ThreadingWSGIApp", "GeventWSGIApp"),
}

# The factories of granian 2, which each of its server modules imports.
_OLD_FACTORIES: Final = ("LifespanProtocol", "_asgi_call_wrap", "_wsgi_call_wrap")


def install(module: Any) -> None:
    """Patch one of granian's modules. This runs for each of them when it is imported."""
    if module.__name__ == "granian.server.common":
        wrap(module, "AbstractServer.serve", _serve)

    names = set(dir(module))
    if module.__name__ in _FACTORIES:  # granian 3
        factories = list(_FACTORIES[module.__name__])
    else:  # granian 2
        factories = list(names.intersection(_OLD_FACTORIES))

    for name in factories:
        wrap(module, name, partial(_call_factory, name))
    for name in names & {"ASGIWorker", "WSGIWorker"}:
        wrap(module, name, _create_worker)


def _serve(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    """Tell ``waypost run`` which port the server is about to open."""
    if server.interface == "rsgi" or server.bind_uds:
        return wrapped(*args, **kwargs)
    with announced("granian", [Listening("", server.bind_port)]):
        return wrapped(*args, **kwargs)


class _Application:
    """The observed application of a worker, and the event loop that runs it."""

    def __init__(self, app: Any, *, is_wsgi: bool) -> None:
        self.observed = ObservedRun("granian", app, MeasuredWsgi if is_wsgi else MeasuredAsgi)
        self.loop: CallSoon | None = None
        self._key = id(app)
        Finalize(None, self.observed.close, exitpriority=0)  # A forked worker skips ``atexit``.

    def started(self) -> None:
        self.loop = running_loop()

    async def stopping(self) -> None:
        _applications.pop(self._key, None)
        await self.observed.leave()
        self.observed.close()


_lock: Final = threading.Lock()
# The observed applications, by the id of the original application.
_applications: Final[dict[int, _Application]] = {}
# The application that `_call_factory` saw last, to which the worker's socket belongs.
_current: Final = ContextVar[_Application | None]("granian", default=None)


def _call_factory(factory: str, wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Call one of granian's factories with the observed application instead of the original."""
    app, *more = args
    # All factories must get the same observed application, even if the workers are threads.
    with _lock:
        if id(app) not in _applications:
            _applications[id(app)] = _Application(app, is_wsgi="wsgi" in factory.lower())
        current = _applications[id(app)]
        _current.set(current)

    app = current.observed.app
    if "Lifespan" in factory and current.observed.observers:
        app = follow_lifespan(app, current.started, current.stopping)
    return wrapped(app, *more, **kwargs)


def _create_worker(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Create a worker, and report its address as soon as its socket listens."""
    current = _current.get()
    if current is None:
        return wrapped(*args, **kwargs)

    # The arguments are positional. The second one describes the socket. With TLS, they also contain
    # the value True, followed by the path of the certificate.
    is_tls = any(flag is True and isinstance(path, str) for flag, path in pairwise(args))
    address = Listening.at(_socket_address(args[1]), is_tls)

    def is_listening() -> bool:
        is_unix_socket = not address.port
        return is_unix_socket or not is_closed(address)

    for observer in current.observed.observers:
        observer.hold_signal()  # Delay a stop signal until the instance is drained.
        serve = partial(observer.serve, [address], current.loop)
        observer.serve_when(is_listening, serve)
    return wrapped(*args, **kwargs)


def _socket_address(argument: Any) -> Any:
    """Return the address of a worker's socket.

    ``argument`` is either a holder of an open socket, or a pair of a specification and a holder. In
    a pair, the holder is None if the worker opens its own socket from the specification.
    """
    if hasattr(argument, "get_fd"):
        return name_of_socket(argument.get_fd())

    specification, holder = argument
    if holder is None:
        return specification.__getstate__()  # Its state for pickling is (host, port, ...).
    return name_of_socket(holder.get_fd())
