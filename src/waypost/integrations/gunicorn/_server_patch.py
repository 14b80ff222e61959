"""Patches gunicorn, so that the application that it serves is registered as one instance.

One process *owns* the instance, which means that it registers and drains it. Each worker only
reports its state to the owner. Under ``waypost run``, that command is the owner. Otherwise,
gunicorn's master (the ``Arbiter``) is the owner if it knows the service name, so that the instance
survives the replacement of all workers.

The master knows the names in ``automatic``, which are configured outside the application's code,
and the names in the hooks of a preloaded application.
"""

import os
import signal
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any, Final

from waypost._client.settings.variables import VERSION_VARIABLE
from waypost._lifecycle.channel import parent_owners
from waypost._lifecycle.hook import hooks_in
from waypost._lifecycle.lifespan import follow_lifespan
from waypost._lifecycle.measured_apps import is_callable_with
from waypost._lifecycle.measured_asgi import MeasuredAsgi
from waypost._lifecycle.measured_wsgi import MeasuredWsgi
from waypost._lifecycle.observer import stop_signal
from waypost._lifecycle.settings import InstanceSettings, hook_key, read_variables
from waypost._lifecycle.sockets import Listening
from waypost._lifecycle.stop_signal import StopSignal
from waypost._os.threads import start_thread
from waypost.integrations._patches import automatic
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, announced, wrap

_announcement: Final = ExitStack()
"""Holds the current announcement of the server's addresses to ``waypost run``."""
_versions: Final[dict[str, str]] = {}
"""The version of each name when the application was last loaded."""


def install(module: Any) -> None:
    wrap(module, "Arbiter.setup", _arbiter_setup)
    wrap(module, "Arbiter.start", _arbiter_start)
    # An attribute of the class takes precedence over the setting of the same name.
    import_module("gunicorn.config").Config.post_worker_init = property(_post_worker_init_of)


def _post_worker_init_of(config: Any) -> Any:
    """Return a ``post_worker_init`` hook that runs the user's hook and then observes the worker."""
    user_hook = config.settings["post_worker_init"].get()
    return partial(_init_worker, user_hook)


def _announce(socket_names: Any) -> None:
    """Tell ``waypost run`` the server's addresses, and only then withdraw the previous ones."""
    previous_announcement = _announcement.pop_all()
    with previous_announcement:
        addresses = [Listening.at(name) for name in socket_names]
        _announcement.enter_context(announced("gunicorn", addresses))


def _arbiter_setup(original: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Wrap ``Arbiter.setup``, which applies the configuration at the start and at each reload."""
    (app,) = args
    is_preloaded = app.callable is not None
    _announce(app.cfg.address)
    original(*args, **kwargs)

    # A reload does not load a preloaded application again, so its version must not change.
    for name, options in automatic.items():
        if is_preloaded and name in _versions:
            options["version"] = _versions[name]
        _versions[name] = options.get("version") or os.environ.get(VERSION_VARIABLE, "")


def _arbiter_start(original: Any, arbiter: Any, args: Any, kwargs: Any) -> None:
    """Wrap ``Arbiter.start``, and make the master own each instance that has no owner yet."""
    original(*args, **kwargs)

    settings = [
        InstanceSettings(name, dict(options), read_variables())
        for name, options in automatic.items()
    ]
    for hook in hooks_in(arbiter.app.callable):
        hook.on_served()
        settings.append(hook.settings)

    by_service = {hook_key(instance.name): instance for instance in settings}
    unowned = [instance for service, instance in by_service.items() if service not in parent_owners]
    if unowned:
        _own_in_master(arbiter, unowned)

    # With socket activation, the sockets differ from the configuration.
    bound = [listener.getsockname() for listener in arbiter.LISTENERS]
    _announce(bound or arbiter.cfg.address)


def _own_in_master(arbiter: Any, settings: list[InstanceSettings]) -> None:
    """Make the master own the instances, and drain them before it stops."""
    from waypost._lifecycle.owner import Owner
    from waypost._lifecycle.workers import SoleWorker

    owners = {hook_key(instance.name): Owner.start(instance, SoleWorker()) for instance in settings}
    parent_owners.update({service: owner.address for service, owner in owners.items()})

    def drain() -> None:
        """Drain all instances in parallel."""
        finished_flags = [
            start_thread(partial(owner.stop, "drain"), "waypost drain") for owner in owners.values()
        ]
        for finished in finished_flags:
            finished.wait()

    original_halt = arbiter.halt

    def halt(reason: str | None = None, exit_status: int = 0) -> None:
        """Record a crash if the master stops with an error, as when a worker cannot boot."""
        if exit_status:
            for owner in owners.values():
                owner.server.crash = f"gunicorn exited with code {exit_status}"
        original_halt(reason, exit_status)

    arbiter.halt = halt
    StopSignal(drain).install()


def _init_worker(user_hook: Any, worker: Any) -> None:
    """Run the user's ``post_worker_init``, and make the worker report its state to the owner."""
    user_hook(worker)
    stop_signal.is_stopping = lambda: not worker.alive
    # Stop the worker as SIGTERM does. SIGINT, which other servers treat in the same way, would make
    # a gunicorn worker cancel its requests.
    stop_signal.stop_server = partial(worker.handle_exit, signal.SIGTERM, None)

    classes = str(worker.__class__.__mro__).lower()
    if "uvicorn" in classes or "aiohttp" in classes:  # Their own patches apply.
        return

    addresses = addresses_of(worker.sockets, worker.cfg.is_ssl)
    if hasattr(worker, "asgi"):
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
