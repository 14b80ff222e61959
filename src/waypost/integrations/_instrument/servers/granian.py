"""Gives granian the ASGI or WSGI hook. There is no hook for RSGI, or for the TonIO runtime."""

import sys
import threading
from functools import partial
from types import SimpleNamespace
from typing import Any

from waypost.integrations._instrument.servers.hooks import hook_app, wrap


def install(module: Any, name: str) -> None:
    # The lifespan and the requests need the same hook, and so do workers that are threads.
    hooked: dict[int, SimpleNamespace] = {}
    lock = threading.Lock()

    def adapt(interface: str, wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
        app, *more = args
        with lock:
            if id(app) not in hooked:
                hooked[id(app)] = SimpleNamespace(app=app)
                hook_app("granian", name, interface, hooked[id(app)], "app")
        return wrapped(hooked[id(app)].app, *more, **kwargs)

    for factory in _factories_in(module.__name__):
        wrap(module, factory, partial(adapt, "wsgi" if "wsgi" in factory.lower() else "asgi"))


def _factories_in(module: str) -> list[str]:
    """Return the names of the functions and classes in a module that receive the application."""
    if module == "granian.asgi.impl":
        return ["AsyncIOLifespanProtocol", "AsyncIOASGIApp", "TrioLifespanProtocol", "TrioASGIApp"]
    if module == "granian.wsgi.impl":
        return ["ThreadingWSGIApp", "GeventWSGIApp"]
    if "granian.asgi.impl" in sys.modules:  # The servers of granian 3 use the two modules above.
        return []
    wsgi = [] if module.endswith("embed") else ["_wsgi_call_wrap"]
    return ["LifespanProtocol", "_asgi_call_wrap", *wsgi]
