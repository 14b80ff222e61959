"""Patches gunicorn.

Without ``waypost run``, the master owns the instance if it knows the name, so that the instance
survives the replacement of all workers.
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
from waypost.integrations._servers.hooking import Observed, addresses_of, announced, wrap

_announcement: Final = ExitStack()
"""Holds the current announcement of the server's addresses to ``waypost run``."""
_versions: Final[dict[str, str]] = {}
"""The version of each name when the application was last loaded."""


def install(module: Any) -> None:
    wrap(module, "Arbiter.setup", _setup)
    wrap(module, "Arbiter.start", _start)
    # An attribute of the class takes precedence over the setting.
    import_module("gunicorn.config").Config.post_worker_init = property(
        lambda config: partial(_init_worker, config.settings["post_worker_init"].get())
    )


def _announce(names: Any) -> None:
    """Announce the addresses, and only then withdraw the previous announcement."""
    with _announcement.pop_all():
        _announcement.enter_context(announced("gunicorn", [Listening.at(name) for name in names]))


def _setup(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Follow the configuration, which is read at the start and at each reload."""
    (app,) = args
    keeps_code = app.callable is not None  # A preloaded application is never loaded again.
    _announce(app.cfg.address)
    wrapped(*args, **kwargs)

    for name, options in automatic.items():
        if keeps_code and name in _versions:
            options["version"] = _versions[name]
        _versions[name] = options.get("version") or os.environ.get(VERSION_VARIABLE, "")


def _start(wrapped: Any, arbiter: Any, args: Any, kwargs: Any) -> None:
    wrapped(*args, **kwargs)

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
        _own(arbiter, unowned)

    # With socket activation, the sockets differ from the configuration.
    bound = [listener.getsockname() for listener in arbiter.LISTENERS]
    _announce(bound or arbiter.cfg.address)


def _own(arbiter: Any, settings: list[InstanceSettings]) -> None:
    """Make the master own the instances, and drain them before it stops."""
    from waypost._lifecycle.owner import Owner
    from waypost._lifecycle.workers import SoleWorker

    owners = {hook_key(instance.name): Owner.start(instance, SoleWorker()) for instance in settings}
    parent_owners.update({service: owner.address for service, owner in owners.items()})

    def drain() -> None:
        steps = [partial(owner.stop, "drain") for owner in owners.values()]
        endings = [start_thread(step, "waypost drain") for step in steps]
        for has_ended in endings:
            has_ended.wait()

    def halt(reason: str | None = None, exit_status: int = 0, halt: Any = arbiter.halt) -> None:
        """Stop the master, which gives up if a new worker cannot load the application."""
        if exit_status:
            for owner in owners.values():
                owner.server.crash = f"gunicorn exited with code {exit_status}"
        halt(reason, exit_status)

    arbiter.halt = halt
    StopSignal(drain).hold()


def _init_worker(configured: Any, worker: Any) -> None:
    """Run the user's ``post_worker_init``, which is ``configured``, and observe the worker."""
    configured(worker)
    stop_signal.is_stopping = lambda: not worker.alive
    # Gunicorn's workers cancel their requests on SIGINT. Other servers treat it like SIGTERM.
    stop_signal.stop_server = partial(worker.handle_exit, signal.SIGTERM, None)

    classes = str(worker.__class__.__mro__).lower()
    if "uvicorn" in classes or "aiohttp" in classes:  # Their own patches apply.
        return

    addresses = addresses_of(worker.sockets, worker.cfg.is_ssl)
    if hasattr(worker, "asgi"):
        observed = Observed("gunicorn", worker.asgi, MeasuredAsgi, addresses)
        started = partial(observed.serve, addresses)
        worker.asgi = follow_lifespan(observed.app, started, observed.leave)
        if getattr(worker.cfg, "asgi_lifespan", "") == "off":
            worker.loop.call_soon(started)
    # Some workers also accept other objects, such as a Tornado application.
    elif is_callable_with(worker.wsgi, "environ", "start_response"):
        observed = Observed("gunicorn", worker.wsgi, MeasuredWsgi, addresses)
        worker.wsgi = observed.app
        observed.serve(addresses)
    else:
        Observed("gunicorn", worker.wsgi, lambda app, _: app, addresses).serve(addresses)
