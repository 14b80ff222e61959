"""The preparation that synchronous and asyncio servers share."""

from typing import Any, Final

from waypost._lifecycle.hook import Hook
from waypost._lifecycle.observer import CallSoon, Observer
from waypost._lifecycle.sockets import Listening, own_listener
from waypost.integrations.grpc._call_meter import measure_servicers
from waypost.integrations.grpc._rejecter import Rejecter

STOP_GRACE_S: Final = 2.0
"""The time for the calls that remain after the drain.

Together with the default drain of 25 s, it fits into the 30 s that Kubernetes allows for a stop.
"""


def add_hook(server: Any, hook: Hook, load: Any = None, *, is_async: bool) -> Any:
    """Make a server measure its calls, and reject those that were meant for another service.

    ``load`` is the server's ``LoadInterceptor``, if it has one.
    """
    meter = load._meter if load else measure_servicers(server)  # noqa: SLF001
    if meter:
        hook.meter = meter

    rejecter = load._rejecter if load else Rejecter(is_async=is_async)  # noqa: SLF001
    rejecter.name = hook.name
    server.add_generic_rpc_handlers((rejecter,))
    server.waypost_has_hook = True
    return server


def address_of(port: int) -> Listening:
    return own_listener(port) or Listening("", port)


def observe(hook: Hook, call_soon: CallSoon | None = None) -> Observer:
    """Observe a server that has started, and whose caller handles the signals."""
    observer = Observer(hook, "grpcio")
    observer.hold_signal = lambda: None
    observer.serve([address_of(hook.settings.get("port"))], call_soon, "grpc")
    return observer
