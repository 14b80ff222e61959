"""Patches granian for ASGI and WSGI. There is no hook for RSGI, or for the TonIO runtime.

A worker first passes the application to some factories, and later its socket to a class in Rust.
"""

import threading
from contextvars import ContextVar
from functools import partial
from itertools import pairwise
from multiprocessing.util import Finalize
from typing import Any, Final

from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.lifespan import follow_lifespan
from waypost._lifecycle.measured_asgi import MeasuredAsgi
from waypost._lifecycle.measured_wsgi import MeasuredWsgi
from waypost._lifecycle.observer import CallSoon
from waypost._lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import (
    Observed,
    announced,
    name_of_socket,
    running_loop,
    wrap,
)

_FACTORIES: Final = {
    "granian.asgi.impl": (
        "AsyncIOLifespanProtocol",
        "AsyncIOASGIApp",
        "TrioLifespanProtocol",
        "TrioASGIApp",
    ),
    "granian.wsgi.impl": ("ThreadingWSGIApp", "GeventWSGIApp"),
}
"""The factories of granian 3."""
_OLD_FACTORIES: Final = ("LifespanProtocol", "_asgi_call_wrap", "_wsgi_call_wrap")
"""The factories of granian 2, which each of its server modules imports."""


def install(module: Any) -> None:
    if module.__name__ == "granian.server.common":
        wrap(module, "AbstractServer.serve", _serve)

    names = set(dir(module))
    factories = _FACTORIES.get(module.__name__) or names.intersection(_OLD_FACTORIES)
    for name in factories:
        wrap(module, name, partial(_take_app, name))
    for name in names & {"ASGIWorker", "WSGIWorker"}:
        wrap(module, name, _take_socket)


def _serve(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
    if server.interface == "rsgi" or server.bind_uds:
        return wrapped(*args, **kwargs)
    with announced("granian", [Listening("", server.bind_port)]):
        return wrapped(*args, **kwargs)


class _Application:
    """The observed application of a worker, and the event loop that runs it."""

    def __init__(self, app: Any, *, is_wsgi: bool) -> None:
        self.observed = Observed("granian", app, MeasuredWsgi if is_wsgi else MeasuredAsgi)
        self.loop: CallSoon | None = None
        self._key = id(app)
        Finalize(None, self.observed.close, exitpriority=0)  # A forked worker skips ``atexit``.

    def started(self) -> None:
        self.loop = running_loop()

    async def stopping(self) -> None:
        _applications.pop(self._key, None)
        await self.observed.leave()
        self.observed.close()


def _take_app(factory: str, wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Call one of granian's factories with the observed application instead of the original."""
    app, *more = args
    with _lock:  # The lifespan and the requests need one hook, and so do workers that are threads.
        if id(app) not in _applications:
            _applications[id(app)] = _Application(app, is_wsgi="wsgi" in factory.lower())
        current = _applications[id(app)]
        _current.set(current)

    app = current.observed.app
    if "Lifespan" in factory and current.observed.observers:
        app = follow_lifespan(app, current.started, current.stopping)
    return wrapped(app, *more, **kwargs)


def _take_socket(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Create a worker, and report its address as soon as its socket listens."""
    if (current := _current.get()) is not None:
        # The TLS settings are a flag, followed by the path of the certificate.
        is_tls = any(flag is True and isinstance(path, str) for flag, path in pairwise(args))
        address = Listening.at(_name_of(args[1]), is_tls)

        def is_listening() -> bool:
            return not (address.port and is_closed(address))

        for observer in current.observed.observers:
            observer.hold_signal()
            serve = partial(observer.serve, [address], current.loop)
            observer.serve_when(is_listening, serve)
    return wrapped(*args, **kwargs)


def _name_of(argument: Any) -> Any:
    """Return the address of a worker's socket, which it either opens or shares."""
    if hasattr(argument, "get_fd"):
        return name_of_socket(argument.get_fd())

    specification, holder = argument
    if holder is None:
        return specification.__getstate__()
    return name_of_socket(holder.get_fd())


_lock: Final = threading.Lock()
_applications: Final[dict[int, _Application]] = {}
_current: Final = ContextVar[_Application | None]("granian", default=None)
"""The application that ``_take_app`` saw last, to which the worker's socket belongs."""
