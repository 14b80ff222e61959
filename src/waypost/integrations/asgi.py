"""Registers an ASGI application: ``app = waypost.asgi.registered(app, "orders")``."""

import asyncio
from typing import TypeVar, Unpack, cast

from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.measured_apps import MeasuredAsgi
from waypost.integrations._inbound.own_address import AddressSearch
from waypost.integrations._inbound.server_registration import (
    ServerRegistration,
    registered_by_master,
)
from waypost.integrations._inbound.stop_signal import StopSignal
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Wrap an application, so that it is an instance of ``name`` while its server answers.

    All workers of a server are one instance.  On SIGTERM it is drained before the server hears of
    the signal.  The server must run ASGI's lifespan, as all do by default.

    ``options`` are those of ``Registry.register``, where ``port`` and ``host`` are found if they
    are left out, and these:

    - ``registry``: its address, by default ``$WAYPOST``
    - ``drain``: for how many seconds consumers may take to notice the drain, by default 5
    - ``linger``: for how many seconds the server answers after that, by default 0.5
    """
    meter = LoadMeter()
    registration = ServerRegistration(name, meter, options)
    stop_signal = StopSignal(lambda: registration.stop(drain=True))
    stop_signal.hold_hypercorn()

    def started() -> None:
        if name in registered_by_master:
            return
        loop = asyncio.get_running_loop()

        def hold_once() -> None:
            registration.on_look = lambda: None
            loop.call_soon_threadsafe(stop_signal.hold)

        registration.on_look = hold_once
        registration.start(AddressSearch(options.get("port")), program=loop, is_worker=True)

    async def stopping() -> None:
        await asyncio.to_thread(registration.stop, drain=False)

    return cast("_App", MeasuredAsgi(app, meter, started, stopping))
