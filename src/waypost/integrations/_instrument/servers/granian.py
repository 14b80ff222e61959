"""Gives granian the ASGI or WSGI hook. There is no hook for RSGI."""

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

    wrap(module, "LifespanProtocol", partial(adapt, "asgi"))
    wrap(module, "_asgi_call_wrap", partial(adapt, "asgi"))
    if not module.__name__.endswith("embed"):
        wrap(module, "_wsgi_call_wrap", partial(adapt, "wsgi"))
