"""Patches hypercorn, so that its application is measured and its addresses are reported.

A server runs ``worker_serve``, which calls ``Config.create_sockets`` unless it has received
sockets, and then waits in ``raise_shutdown``. The wrappers of these three functions share their
state through ``_current``.

A worker process does not stop on a signal. It awaits hypercorn's ``shutdown_trigger``, which polls
an event of the parent process. The patch extends that trigger so that it also drains the instance.
"""

import signal
from contextlib import closing
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from waypost._client.lifecycle.middleware import MeasuredAsgi, MeasuredWsgi
from waypost._client.lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, announced, wrap


class _Server(NamedTuple):
    observed: ObservedRun

    # The addresses of the sockets, or an empty list until they have been created.
    addresses: list[Listening]


# The server of the current task.
_current: Final = ContextVar[_Server | None]("hypercorn", default=None)


def install(module: Any) -> None:
    if module.__name__ == "hypercorn.run":
        wrap(module, "run", _run)
        return

    # The module is ``hypercorn.asyncio`` or ``hypercorn.trio``.
    wrap(module.run, "raise_shutdown", _wait_for_shutdown)
    wrap(module.run, "worker_serve", _serve)
    wrap(module, "Config.create_sockets", _create_sockets)
    module.worker_serve = module.run.worker_serve  # The package has imported the original.


def _run(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    with announced("hypercorn", _configured(*args, **kwargs)):
        return wrapped(*args, **kwargs)


def _configured(config: Any) -> list[Listening]:
    ports = [address.rpartition(":")[2] for address in (*config.bind, *config.insecure_bind)]
    return [Listening("", int(port)) for port in ports if port.isdecimal()]


def _addresses(sockets: Any) -> list[Listening]:
    secure = addresses_of(sockets.secure_sockets, is_tls=True)
    return secure + addresses_of(sockets.insecure_sockets)


def _create_sockets(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    sockets = wrapped(*args, **kwargs)
    server = _current.get()
    if server is not None:
        server.addresses[:] = _addresses(sockets)
    return sockets


async def _serve(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Run one server with an observed application, and drain it before its shutdown."""
    app_wrapper, config = args
    is_wsgi = isinstance(app_wrapper, import_module("hypercorn.app_wrappers").WSGIWrapper)
    add_hook = MeasuredWsgi if is_wsgi else MeasuredAsgi
    observed = ObservedRun("hypercorn", app_wrapper.app, add_hook, _configured(config))

    trigger = kwargs.get("shutdown_trigger")
    if trigger is not None:
        kwargs["shutdown_trigger"] = _with_drain(trigger, observed)

    app_wrapper.app = observed.app
    sockets = kwargs.get("sockets")
    addresses = _addresses(sockets) if sockets else []
    _current.set(_Server(observed, addresses))
    with closing(observed):
        await wrapped(*args, **kwargs)


def _with_drain(trigger: Any, observed: ObservedRun) -> Any:
    """Return a shutdown trigger that waits for ``trigger``, and then drains the instance."""
    wait_for_parent = import_module("hypercorn.utils").check_multiprocess_shutdown_event
    # The trigger of a worker process is ``partial(wait_for_parent, event, sleep)``.
    is_worker = getattr(trigger, "func", None) is wait_for_parent

    wait_for_stop = trigger
    if is_worker and observed.observers:
        wait_for_stop = _with_sigterm(trigger)
        # An observer reports the server under one service name. Its ``hold_signal`` normally delays
        # the stop signal until the instance is drained. Here, the trigger drains instead.
        for observer in observed.observers:
            observer.hold_signal = lambda: None

    async def until_drained() -> None:
        await wait_for_stop()
        await observed.leave(drain=True)

    return until_drained


def _with_sigterm(trigger: Any) -> Any:
    """Return a worker's shutdown trigger that also ends on SIGTERM.

    The parent sends that signal if another worker is killed. The stop is then still graceful.
    """
    parents_event, sleep = trigger.args
    received: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: received.append(number))

    def should_stop() -> bool:
        return bool(received) or parents_event.is_set()

    event = SimpleNamespace(is_set=should_stop)  # hypercorn uses no other method of the event.
    return partial(trigger.func, event, sleep)


async def _wait_for_shutdown(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Report the server, which begins to wait for its shutdown as soon as it listens."""
    server = _current.get()
    if server is not None:
        server.observed.serve(server.addresses)
    await wrapped(*args, **kwargs)
