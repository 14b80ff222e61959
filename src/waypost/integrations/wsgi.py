"""Registration of WSGI applications.

Example::

    app = waypost.wsgi.registered(app, "orders")
"""

import atexit
import signal
from typing import Any, TypeVar, Unpack, cast

from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi
from waypost.integrations._inbound.own_address import AddressSearch
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    registered_by_master,
)
from waypost.integrations._inbound.stop_signal import StopSignal, is_main_thread, signal_main_thread
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Wrap a WSGI application so that it is registered while its server is running.

    WSGI has no startup event, so this function immediately starts a background search for the port
    that serves the application. All workers of a server share one instance. On SIGTERM, the
    instance is drained before the server receives the signal. With gunicorn, use
    ``waypost.gunicorn.registered`` instead.

    Args:
        app: The WSGI application.
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The application to serve. A Flask application is modified in place and returned.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    if name in registered_by_master:
        return app
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, options)
    stop_signal = StopSignal(lambda: registration.stop(drain=True))
    stop_signal.hold_hypercorn()
    if is_main_thread() and hasattr(signal, "SIGURG"):
        # The server installs its SIGTERM handler after this function returns, and only the main
        # thread can replace a signal handler. The background thread therefore sends SIGURG to the
        # main thread, whose SIGURG handler wraps the server's SIGTERM handler. SIGURG is safe to
        # use because it is ignored by default.
        signal.signal(signal.SIGURG, lambda _, __: stop_signal.hold())
        registration.on_look = lambda: (
            None if stop_signal.is_held else signal_main_thread(signal.SIGURG)
        )
    registration.start(AddressSearch(options.get("port")), is_worker=True)
    atexit.register(registration.stop, drain=False)
    flask: Any = app
    if hasattr(flask, "wsgi_app"):  # 'flask run' and app.run() need the original Flask object.
        flask.wsgi_app = MeasuredWsgi(flask.wsgi_app, meter)
        return app
    return cast("_App", MeasuredWsgi(app, meter))
