"""Registers a WSGI application: ``app = waypost.wsgi.registered(app, "orders")``."""

import atexit
import signal
import threading
from typing import Any, TypeVar, Unpack, cast

from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi
from waypost.integrations._inbound.own_address import AddressSearch
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    registered_by_master,
)
from waypost.integrations._inbound.stop_signal import StopSignal, signal_main_thread
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """The same as ``waypost.asgi.registered``.  Under gunicorn, use ``waypost.gunicorn`` instead.

    WSGI has no startup, so this begins at once to look for a port that answers.
    """
    if name in registered_by_master:
        return app
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, options)
    stop_signal = StopSignal(lambda: registration.stop(drain=True))
    stop_signal.hold_hypercorn()
    if threading.current_thread() is threading.main_thread() and hasattr(signal, "SIGURG"):
        # The server sets its handler later, and then only a signal makes the main thread run our
        # code.  SIGURG is the one that programs ignore, and Go's runtime uses it in the same way.
        signal.signal(signal.SIGURG, lambda _, __: stop_signal.hold())
        registration.on_look = lambda: (
            None if stop_signal.is_held else signal_main_thread(signal.SIGURG)
        )
    registration.start(AddressSearch(options.get("port")), is_worker=True)
    atexit.register(registration.stop, drain=False)
    flask: Any = app
    if hasattr(flask, "wsgi_app"):  # 'flask run' and app.run() want Flask's own object
        flask.wsgi_app = MeasuredWsgi(flask.wsgi_app, meter)
        return app
    return cast("_App", MeasuredWsgi(app, meter))
