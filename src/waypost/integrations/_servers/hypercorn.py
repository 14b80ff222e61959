"""Patches hypercorn, whose workers stop on an event of their parent instead of a signal."""

import signal
from contextlib import closing
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from waypost._lifecycle.measured_asgi import MeasuredAsgi
from waypost._lifecycle.measured_wsgi import MeasuredWsgi
from waypost._lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import Observed, addresses_of, announced, wrap

_current: Final = ContextVar[tuple[Observed, list[Listening]] | None]("hypercorn", default=None)
"""The server of the current task, and its addresses so far."""


def install(module: Any) -> None:
    if module.__name__ == "hypercorn.run":
        wrap(module, "run", _run)
        return

    wrap(module.run, "raise_shutdown", _wait_for_shutdown)
    wrap(module.run, "worker_serve", _serve)
    wrap(module, "Config.create_sockets", _create_sockets)
    module.worker_serve = module.run.worker_serve


def _run(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    with announced("hypercorn", _configured(*args, **kwargs)):
        return wrapped(*args, **kwargs)


def _configured(config: Any) -> list[Listening]:
    ports = [address.rpartition(":")[2] for address in (*config.bind, *config.insecure_bind)]
    return [Listening("", int(port)) for port in ports if port.isdecimal()]


def _addresses(sockets: Any) -> list[Listening]:
    return addresses_of(sockets.secure_sockets, True) + addresses_of(sockets.insecure_sockets)


def _create_sockets(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    sockets = wrapped(*args, **kwargs)
    if (current := _current.get()) is not None:
        _, addresses = current
        addresses[:] = _addresses(sockets)
    return sockets


async def _serve(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    wrapper, config = args
    is_wsgi = isinstance(wrapper, import_module("hypercorn.app_wrappers").WSGIWrapper)
    add_hook = MeasuredWsgi if is_wsgi else MeasuredAsgi
    observed = Observed("hypercorn", wrapper.app, add_hook, _configured(config))

    trigger: Any = kwargs.get("shutdown_trigger")
    wait_for_parent = import_module("hypercorn.utils").check_multiprocess_shutdown_event
    is_worker = getattr(trigger, "func", None) is wait_for_parent
    if is_worker and observed.observers:
        trigger = _with_sigterm(trigger)
        for observer in observed.observers:
            observer.hold_signal = lambda: None

    async def until_drained() -> None:
        await trigger()
        await observed.leave(drain=True)

    if trigger is not None:
        kwargs["shutdown_trigger"] = until_drained

    wrapper.app = observed.app
    sockets = kwargs.get("sockets")
    _current.set((observed, _addresses(sockets) if sockets else []))
    with closing(observed):
        await wrapped(*args, **kwargs)


def _with_sigterm(trigger: Any) -> Any:
    """Let SIGTERM stop a worker gracefully. The parent sends it if another worker is killed."""
    parents_event, sleep = trigger.args
    received: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: received.append(number))

    def should_stop() -> bool:
        return bool(received) or parents_event.is_set()

    return partial(trigger.func, SimpleNamespace(is_set=should_stop), sleep)


async def _wait_for_shutdown(wrapped: Any, _: Any, args: Any, kwargs: Any) -> None:
    """Report the server, which begins to wait for its shutdown as soon as it listens."""
    if (current := _current.get()) is not None:
        observed, addresses = current
        observed.serve(addresses)
    await wrapped(*args, **kwargs)
