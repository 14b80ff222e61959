"""Registration of gunicorn servers.

Add this line to the gunicorn configuration file::

    when_ready = waypost.gunicorn.registered("orders")

The master process holds the registration, so the instance survives worker restarts.
"""

import os
import re
import signal
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Unpack

from waypost._client.os_threads import refuse_eventlet, start_thread
from waypost._client.thread import close_all_clients
from waypost._client.variables import VERSION_VARIABLE
from waypost.errors import Invalid
from waypost.integrations._inbound.gunicorn_workers import GunicornWorkers
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredAsgi, MeasuredWsgi, is_callable_with
from waypost.integrations._inbound.own_address import Listening
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    registered_by_master,
)
from waypost.integrations._inbound.stop_signal import StopSignal
from waypost.integrations._options import HookOptions, conceal_registry, with_defaults

__all__ = ["HookOptions", "registered"]

_NO_WORKER: Final = "no gunicorn worker has loaded the application. See the log of the workers."
_configured: Final[dict[str, HookOptions]] = {}
"""The latest options of each hook. A reload runs the configuration file, but not ``when_ready``."""


def registered(name: str, **options: Unpack[HookOptions]) -> Callable[[Any], None]:
    """Create a gunicorn ``when_ready`` hook that registers the server.

    The server is registered once its first worker has loaded the application, and is critical while
    it has no working worker. On SIGTERM, the instance is drained before gunicorn shuts down.

    Args:
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The hook. To combine it with your own hook, call it with the ``server`` argument. The hook
        raises ``Invalid`` if the workers use eventlet, or if gunicorn has no TCP port and
        ``port`` is not set.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    conceal_registry(options)
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, with_defaults(name, options))
    name, detected = registration.name, registration.detected
    _configured[name] = options
    if detected is None:
        registered_by_master.add(name)

    def when_ready(server: Any) -> None:
        refuse_eventlet(is_selected="eventlet" in str(server.worker_class.__mro__).lower())
        found = _address_of(server, with_defaults(name, options))
        _follow_version(server, registration)
        meter.share_instance_id()
        workers = GunicornWorkers(server)
        registration.why_unable = workers.why_unable
        if detected is not None:
            workers.on_own_hook = partial(start_thread, detected.stop, "waypost stop")

        def started() -> None:
            if detected is not None and detected.has_own_hook:
                detected.stop()
                workers.report_own_hook()
                return
            registration.report_only()
            workers.report_loaded(meter)

        def load(load_app: Callable[[], Any] = server.app.wsgi) -> Any:
            """Load the application, and wrap it in middleware that measures its requests.

            All gunicorn worker types call this function, including after a configuration reload.
            """
            app = load_app()
            # With preload_app, this function also runs in the master process. The master serves no
            # requests, so there is nothing to measure.
            if server.pid == os.getpid():
                return app
            app = _measured(server, app, name, meter, started)
            if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
                signal.signal(signal.SIGTERM, _report_and_exit)
            return app

        def halt(reason: str | None = None, exit_status: int = 0, halt: Any = server.halt) -> None:
            """Stop the master, which gives up if a new worker cannot load the application."""
            if exit_status:
                registration.note_crash(f"gunicorn exited with code {exit_status}")
            halt(reason, exit_status)

        server.app.wsgi, server.halt = load, halt
        StopSignal(lambda: registration.stop(drain=True)).hold()
        registration.start(lambda: found if workers.has_started() else _NO_WORKER)

    return when_ready


def _report_and_exit(number: int, _frame: object) -> None:
    """Send the last reports of a uvicorn worker, which ends with SIGTERM and skips ``atexit``."""
    signal.signal(number, signal.SIG_DFL)
    close_all_clients()
    signal.raise_signal(number)


def _address_of(server: Any, options: HookOptions) -> Listening:
    # With reuse_port, the master has no sockets, so fall back to the configured addresses.
    names = [each.getsockname() for each in server.LISTENERS] or server.cfg.address
    places = [Listening.at(each, bool(server.cfg.is_ssl)) for each in names]
    found = min(
        places,
        key=lambda each: (each.port != options.get("port"), not each.port, each.is_private),
    )
    if not options.get("port", found.port):
        raise Invalid(
            "Gunicorn is not listening on a TCP port. Pass the port of its proxy with port=.",
            field="port",
        )
    return found


def _follow_version(server: Any, registration: ServerRegistration) -> None:
    """Register the version from the latest configuration, which may also set the environment."""

    def update() -> None:
        options = with_defaults(registration.name, _configured.get(registration.name, {}))
        registration.set_version(options.get("version") or os.environ.get(VERSION_VARIABLE, ""))

    def setup(app: Any, setup: Any = server.setup) -> None:
        keeps_code = app.callable is not None  # A preloaded application is never loaded again.
        setup(app)
        if not keeps_code:
            update()

    server.setup = setup  # A reload calls this method before it starts the new workers.
    update()


def _measured(
    server: Any, app: Any, name: str, meter: LoadMeter, started: Callable[[], None]
) -> Any:
    if "aiohttp" in str(server.worker_class.__mro__):
        from waypost.integrations._inbound.aiohttp_server import measured_factory

        return measured_factory(app, name, meter, started)
    is_asgi = re.search("asgi|uvicorn", str(server.worker_class.__mro__), re.IGNORECASE)
    lifespan = getattr(server.worker_class, "CONFIG_KWARGS", {}).get("lifespan")  # for uvicorn
    arguments = ("scope", "receive", "send") if is_asgi else ("environ", "start_response")
    # Some workers also accept other objects, such as a Tornado application or a factory.
    if not is_callable_with(app, *arguments):
        started()
        return app
    if is_asgi and "off" not in (lifespan, getattr(server.cfg, "asgi_lifespan", "")):
        return MeasuredAsgi(app, name, meter, started)
    started()
    if is_asgi:
        return MeasuredAsgi(app, name, meter, lambda: None)
    return MeasuredWsgi(app, name, meter)
