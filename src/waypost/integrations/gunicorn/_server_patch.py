"""Patches gunicorn, so that the application that it serves is registered as one instance.

Each worker only reports its state to the registrar. Under ``waypost run``, that is the command.
Otherwise, it is gunicorn's master (the ``Arbiter``) if that knows the service name, so that the
instance survives the replacement of all workers.

The master learns the names from ``automatic``, which ``waypost.gunicorn.registered`` fills in
gunicorn's configuration file, and from the hooks of the application, if gunicorn preloads it.
"""

import os
import signal
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any, Final

from waypost._base.os.threads import start_thread
from waypost._client.lifecycle.channel import parent_registrars
from waypost._client.lifecycle.hook import hooks_in
from waypost._client.lifecycle.lifespan import follow_lifespan
from waypost._client.lifecycle.middleware import MeasuredAsgi, MeasuredWsgi, is_callable_with
from waypost._client.lifecycle.observer import stop_signal as worker_stop_signal
from waypost._client.lifecycle.settings import InstanceSettings, hook_key, read_variables
from waypost._client.lifecycle.sockets import Listening
from waypost._client.lifecycle.stop_signal import StopSignal
from waypost._client.settings.variables import VERSION_VARIABLE
from waypost.integrations._patches import automatic
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, announced, wrap
lazy from waypost._client.lifecycle.election import EmbeddedRegistrar
lazy from waypost._client.lifecycle.workers import SoleWorker

# Holds the current announcement of the server's addresses to `waypost run`.
_announcement: Final = ExitStack()

# The version of each service in `automatic` when the application was last loaded. A reload needs
# these versions.
_loaded_versions: Final[dict[str, str]] = {}


def install(module: Any) -> None:
    wrap(module, "Arbiter.setup", _arbiter_setup)
    wrap(module, "Arbiter.start", _arbiter_start)
    # An attribute of the class takes precedence over the setting of the same name.
    import_module("gunicorn.config").Config.post_worker_init = property(_post_worker_init_of)


def _post_worker_init_of(config: Any) -> Any:
    """Return a ``post_worker_init`` callback that runs the user's, and then observes the worker."""
    user_callback = config.settings["post_worker_init"].get()
    return partial(_init_worker, user_callback)


def _announce(socket_names: Any) -> None:
    """Tell ``waypost run`` the server's addresses, and only then withdraw the previous ones."""
    previous_announcement = _announcement.pop_all()
    try:
        addresses = [Listening.at(name) for name in socket_names]
        _announcement.enter_context(announced("gunicorn", addresses))
    finally:
        previous_announcement.close()


def _arbiter_setup(original: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Wrap ``Arbiter.setup``, which applies the configuration at the start and at each reload."""
    (app,) = args
    # With preloading, the first ``setup`` loads the application, and a reload keeps it. An
    # application that exists before ``original`` runs therefore shows such a reload.
    keeps_application = app.callable is not None
    _announce(app.cfg.address)
    original(*args, **kwargs)

    if keeps_application:
        _restore_versions()
    _record_versions()


def _record_versions() -> None:
    """Remember the version of each service, for the next reload."""
    for name, options in automatic.items():
        _loaded_versions[name] = options.get("version") or os.environ.get(VERSION_VARIABLE, "")


def _restore_versions() -> None:
    """Undo a reload's changes to the versions, because the application's code is still the same."""
    for name, options in automatic.items():
        if name in _loaded_versions:
            options["version"] = _loaded_versions[name]


def _arbiter_start(original: Any, arbiter: Any, args: Any, kwargs: Any) -> None:
    """Wrap ``Arbiter.start``, and make the master the registrar of instances without one."""
    original(*args, **kwargs)

    settings = [
        InstanceSettings(name, dict(options), read_variables())
        for name, options in automatic.items()
    ]
    for hook in hooks_in(arbiter.app.callable):
        hook.on_served()  # The hook no longer needs to look for a server by itself.
        settings.append(hook.settings)

    by_service = {hook_key(instance.name): instance for instance in settings}
    unregistered = [
        instance for service, instance in by_service.items() if service not in parent_registrars
    ]
    if unregistered:
        _register_in_master(arbiter, unregistered)

    # With socket activation, the sockets differ from the configuration.
    bound = [listener.getsockname() for listener in arbiter.LISTENERS]
    _announce(bound or arbiter.cfg.address)


def _register_in_master(arbiter: Any, settings: list[InstanceSettings]) -> None:
    """Make the master register the instances, and drain them before it stops."""
    # ``SoleWorker`` means that no other process competes to register the instance.
    registrars = {
        hook_key(instance.name): EmbeddedRegistrar.start(instance, SoleWorker())
        for instance in settings
    }
    # The workers are forked later. They inherit this dictionary, and find their registrar.
    parent_registrars.update(
        {service: registrar.address for service, registrar in registrars.items()}
    )

    def drain() -> None:
        """Drain all instances in parallel."""
        finished_flags = [
            start_thread(partial(registrar.stop, "drain"), "waypost drain")
            for registrar in registrars.values()
        ]
        for finished in finished_flags:
            finished.wait()

    original_halt = arbiter.halt

    def halt(reason: str | None = None, exit_status: int = 0) -> None:
        """Record a crash if the master stops with an error, as when a worker cannot boot."""
        if exit_status:
            for registrar in registrars.values():
                registrar.server.crash = f"gunicorn exited with code {exit_status}"
        original_halt(reason, exit_status)

    arbiter.halt = halt

    # On SIGTERM, drain first, and only then pass the signal to the master's own handler.
    StopSignal(drain).install()


def _init_worker(user_callback: Any, worker: Any) -> None:
    """Run the user's ``post_worker_init``, and make the worker report to the registrar."""
    user_callback(worker)
    _connect_stop_signal(worker)
    if not _is_observed_by_other_patch(worker):
        _observe_application(worker)


def _connect_stop_signal(worker: Any) -> None:
    """Tell Waypost's SIGTERM handler in a worker how to detect and how to cause its stop."""
    worker_stop_signal.is_stopping = lambda: not worker.alive
    # Stop the worker as SIGTERM does. SIGINT, which other servers treat in the same way, would make
    # a gunicorn worker cancel its requests.
    worker_stop_signal.stop_server = partial(worker.handle_exit, signal.SIGTERM, None)


def _is_observed_by_other_patch(worker: Any) -> bool:
    """Return True if the worker runs uvicorn or aiohttp, which have patches of their own."""
    # Search the names of the worker's base classes, so that neither library must be imported.
    class_names = str(worker.__class__.__mro__).lower()
    return "uvicorn" in class_names or "aiohttp" in class_names


def _observe_application(worker: Any) -> None:
    """Wrap the worker's application to measure its load, and report when it begins to serve."""
    addresses = addresses_of(worker.sockets, worker.cfg.is_ssl)
    if hasattr(worker, "asgi"):
        # An ASGI application serves once its lifespan has started, or at once if it gets none.
        observed = ObservedRun("gunicorn", worker.asgi, MeasuredAsgi, addresses)
        on_started = partial(observed.serve, addresses)
        worker.asgi = follow_lifespan(observed.app, on_started, observed.leave)
        if getattr(worker.cfg, "asgi_lifespan", "") == "off":
            worker.loop.call_soon(on_started)
    elif is_callable_with(worker.wsgi, "environ", "start_response"):
        observed = ObservedRun("gunicorn", worker.wsgi, MeasuredWsgi, addresses)
        worker.wsgi = observed.app
        observed.serve(addresses)
    else:
        # Some workers accept other objects, such as a Tornado application. Leave these unwrapped.
        observed = ObservedRun("gunicorn", worker.wsgi, lambda app, _hook: app, addresses)
        observed.serve(addresses)
