"""Registration of ASGI applications.

Example::

    app = waypost.asgi.registered(app, "orders")
"""

import inspect
import os
import sys
import types
from typing import Any, TypeVar, Unpack, cast

from waypost.integrations._inbound import first_request
from waypost.integrations._inbound.async_server import AsyncServer
from waypost.integrations._inbound.mcp_server import OpenWork, OwnHosts
from waypost.integrations._inbound.measured_apps import MeasuredAsgi, is_callable_with
from waypost.integrations._inbound.server_registration import HOST_VARIABLE
from waypost.integrations._options import HookOptions

__all__ = ["HookOptions", "registered"]

_App = TypeVar("_App")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
    """Register an ASGI application while its server is running.

    The host and port are detected automatically, and all workers of a server share one instance. On
    SIGTERM, the instance is drained before the server receives the signal.

    Args:
        app: The ASGI application.
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The application to serve. An application object, such as a ``FastAPI`` instance, is modified
        in place and returned. A function is wrapped.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: ``app`` is not an ASGI application, or an option is unknown.
    """
    server = AsyncServer(name, options)
    if not is_callable_with(app, "scope", "receive", "send"):
        raise TypeError(
            f"{app!r} is not an ASGI application. Pass the application itself instead of its "
            "factory, or use waypost.wsgi.registered or waypost.aiohttp.registered."
        )
    server.stop_signal.hold_hypercorn()

    def started_by_daphne() -> None:
        server.cancels_requests = True
        measured.start_without_lifespan()

    base: Any = type(app)
    is_object = inspect.iscoroutinefunction(base.__call__)

    async def call_app(scope: Any, receive: Any, send: Any) -> None:
        # Look the method up for each call, because tracing libraries may patch it later.
        await base.__call__(app, scope, receive, send)

    inner: Any = call_app if is_object else app
    if options.get("mcp") is not None or "mcp" in (options.get("meta") or {}):
        host = options.get("host") or os.environ.get(HOST_VARIABLE)
        inner = work = OpenWork(OwnHosts(inner, name, host))
        server.has_open_work = work.exists
    measured = MeasuredAsgi(inner, name, server.meter, server.start, server.stop)
    if "daphne.server" in sys.modules:
        # Django projects may import Daphne under any server, but only Daphne runs the reactor.
        sys.modules["twisted.internet.reactor"].callLater(0, started_by_daphne)
    first_request.request_soon()
    if not is_object:
        return cast("_App", measured)

    async def call_measured(_: Any, scope: Any, receive: Any, send: Any) -> None:
        await measured(scope, receive, send)

    # 'python main.py' may import main.py a second time, and hook the same object again.
    servers: dict[str, AsyncServer] = getattr(base, "_waypost_servers", {})
    if name in servers:
        servers[name].is_replaced = True
    members: dict[str, Any] = {
        "__call__": call_measured,
        "_waypost_servers": {**servers, name: server},
    }
    if "sanic" in sys.modules and isinstance(app, sys.modules["sanic"].Sanic):
        from waypost.integrations._inbound.sanic_server import hook_sanic

        members |= hook_sanic(app, server)
    _override(app, members)
    return app


def _override(app: Any, members: dict[str, Any]) -> None:
    """Override methods of one object, by moving the object to a new subclass of its class.

    Commands such as ``fastapi run`` reject a wrapper, and methods such as ``app.run()`` bypass it.
    The frameworks' middleware lists are no alternative. Middleware that is added later would run
    first and could reject the readiness probe, and some lists never receive lifespan events.
    """
    base = app.__class__
    namespace = {"__slots__": (), "__module__": base.__module__, **members}
    subclass = types.new_class(base.__name__, (base,), {}, lambda body: body.update(namespace))
    object.__setattr__(app, "__class__", subclass)
