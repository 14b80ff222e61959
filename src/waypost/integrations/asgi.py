"""Registration of ASGI applications.

Example::

    app = waypost.asgi.registered(app, "orders")
"""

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
    """Wrap an ASGI application so that it is registered while its server is running.

    The host and port are detected automatically, and all workers of a server share one instance. On
    SIGTERM, the instance is drained before the server receives the signal. The server must have
    lifespan events enabled, which is usually the default.

    Args:
        app: The ASGI application.
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The application to serve. It forwards attribute access to ``app``.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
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
