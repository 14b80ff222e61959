"""Registration of WSGI applications.

Example::

    app = waypost.wsgi.registered(app, "orders")
"""

import atexit
import inspect
import os
import signal
import sys
import traceback
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, TypeVar, Unpack, cast

from waypost._client.forks import running_uwsgi
from waypost.integrations import gunicorn
from waypost.integrations._inbound.detected_servers import being_hooked
from waypost.integrations._inbound.forked_servers import resume_in_children
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredWsgi, is_callable_with
from waypost.integrations._inbound.own_address import AddressSearch, Evidence, Listening, has_closed
from waypost.integrations._inbound.own_sockets import SocketAddress
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    finish_requests,
    hooked_name,
    registered_by_master,
    stop_all,
)
from waypost.integrations._inbound.startup import follow_import, is_called_by_server
from waypost.integrations._inbound.stop_signal import (
    StopSignal,
    gunicorn_worker,
    is_hypercorn,
    is_main_thread,
    signal_main_thread,
)
from waypost.integrations._inbound.uwsgi_server import register_uwsgi
from waypost.integrations._inbound.workers import supervisor_id
from waypost.integrations._options import (
    HookOptions,
    check_options,
    conceal_registry,
    with_defaults,
)

__all__ = ["HookOptions", "registered"]

_App = TypeVar("_App")


class _Hook(NamedTuple):
    registration: ServerRegistration
    options: HookOptions
    meter: LoadMeter


_hooks: Final[list[_Hook]] = []


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Register a WSGI application while its server is running.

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
        Invalid: The service name is malformed, ``drain`` or ``linger`` is negative, or the process
            uses eventlet.
        SystemExit: uWSGI has a configuration that cannot work. The message names the fix.
        TypeError: ``app`` is not a WSGI application, or an option is unknown.
    """
    conceal_registry(options)
    check_options(options, HookOptions.__annotations__)
    if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__):
        raise TypeError(f"{app!r} is not a WSGI application. Use waypost.asgi.registered.")
    if not is_callable_with(app, "environ", "start_response"):
        raise TypeError(
            f"{app!r} is not a WSGI application. Pass the application itself instead of its "
            "factory, or run its server under 'waypost run'."
        )
    options = with_defaults(name, options)
    name = hooked_name(name, options)
    if name in registered_by_master:
        return app
    if (arbiter := _preloading_gunicorn()) is not None:
        _add_when_ready(arbiter, gunicorn.registered(name, **options))
        return app
    flask: Any = app
    if hasattr(flask, "wsgi_app"):  # 'flask run' and app.run() need the original Flask object.
        flask.wsgi_app = _HookedWsgi(flask.wsgi_app, name, options)
        return app
    return cast("_App", _HookedWsgi(app, name, options))


class _HookedWsgi(MeasuredWsgi):
    """A wrapper whose copy is hooked again when it is unpickled."""

    def __init__(self, app: Any, name: str, options: HookOptions) -> None:
        super().__init__(app, name, _meter_for(name, options))
        self._options = options

    def __reduce__(self) -> tuple[Any, ...]:
        # The application is state and not an argument, because it may refer to this wrapper.
        return _HookedWsgi, (None, self._service, self._options), {"_app": self._picklable_app()}


def _active_hook(name: str, options: HookOptions) -> _Hook | None:
    for hook in _hooks:
        is_equal = (hook.registration.name, hook.options) == (name, options)
        is_equal &= hook.registration.detected is None
        # uWSGI starts the registration after the fork.
        if is_equal and (running_uwsgi() or hook.registration.is_running):
            return hook
    return None


def _meter_for(name: str, options: HookOptions) -> LoadMeter:
    """Start a registration unless an equal one is running, and return its meter.

    An application factory may run many times in one process, for example once for each test.
    """
    if being_hooked.get() is None and (hook := _active_hook(name, options)):
        return hook.meter
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, options)
    if uwsgi := running_uwsgi():
        register_uwsgi(uwsgi, registration, options.get("port"))
    # Under Flask's reloader, a hook in the program registers the parent.
    elif registration.detected or os.environ.get("WERKZEUG_RUN_MAIN") != "true":
        _register_process(registration, options)
    _hooks.append(_Hook(registration, options, meter))
    return meter


def _drain() -> None:
    stop_all([hook.registration for hook in _hooks], drain=True)
    # Waitress, gevent and Flask have no supervisor, and exit without finishing requests.
    if supervisor_id() is None or is_hypercorn():
        finish_requests(lambda: any(hook.meter.has_requests for hook in _hooks))


_stop_signal: Final = StopSignal(_drain)


def _register_process(registration: ServerRegistration, options: HookOptions) -> None:
    _stop_signal.hold_hypercorn()
    if not hasattr(signal, "SIGURG"):  # On Windows, any thread can delay the stop.
        registration.on_look = _stop_signal.hold
    elif is_main_thread():
        # The server installs its SIGTERM handler after this function returns, and only the main
        # thread can replace a signal handler. The background thread therefore sends SIGURG to the
        # main thread, whose SIGURG handler wraps the server's SIGTERM handler. SIGURG is safe to
        # use because it is ignored by default.
        signal.signal(signal.SIGURG, lambda _, __: _stop_signal.hold())
        registration.on_look = lambda: (
            None if _stop_signal.is_held else signal_main_thread(signal.SIGURG)
        )
    evidence: Evidence = "loaded" if registration.detected or is_called_by_server() else "imported"
    if evidence == "imported":  # A script may stop its server and keep running.
        registration.has_closed, registration.may_serve_again = has_closed, True
    why_importing, worker = follow_import(), gunicorn_worker()
    if worker is not None:  # Gunicorn installs its handler before it imports the application.
        _stop_signal.hold()

    name, port = registration.name, options.get("port")

    def start(inherited: Collection[SocketAddress] = ()) -> None:
        search: AddressSearch | None = None

        def find() -> Listening | str:
            nonlocal search
            search = search or AddressSearch(
                port,
                name,
                registration.host,
                evidence,
                inherited=inherited,
                may_listen_on=registration.may_listen_on,
            )
            if isinstance(found := why_importing() or search(), Listening):
                search = None  # The replies of this server do not apply to the next one.
            # A worker that received SIGTERM during the import will exit without a drain. It must
            # not take over the instance from the others, or register a new one after their drain.
            return found if worker is None or worker.alive else ""

        registration.start(find, is_worker=True)
        atexit.register(registration.stop, drain=False)

    start()
    if registration.detected:  # The server is known to run in this process.
        return
    # The child may call the hook again, as a worker does that imports the application.
    resume_in_children(lambda: registration.is_searching and not _active_hook(name, options), start)


def _preloading_gunicorn() -> Any:
    """Return the gunicorn master if it is importing the application before it starts, or None."""
    module = sys.modules.get("gunicorn.arbiter")
    if module is not None:
        for frame, _ in traceback.walk_stack(None):
            if frame.f_globals is vars(module) and frame.f_code.co_name == "__init__":
                return frame.f_locals["self"]
    return None


def _add_when_ready(arbiter: Any, hook: Callable[[Any], None]) -> None:
    earlier = arbiter.cfg.when_ready

    def when_ready(server: Any) -> None:
        earlier(server)
        hook(server)

    arbiter.cfg.set("when_ready", when_ready)
