"""Registration of ASGI applications.

Example::

    app = waypost.asgi.registered(app, "orders")
"""

import inspect
import sys
import types
from typing import Any, TypeVar, Unpack, cast

from waypost.integrations._inbound import first_request
from waypost.integrations._inbound.async_server import AsyncServer
from waypost.integrations._inbound.measured_apps import AppWrapper, MeasuredAsgi, is_callable_with
from waypost.integrations._options import HookOptions, conceal_registry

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
        in place and returned. A function is wrapped. The result can be pickled if ``app`` can.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: ``app`` is not an ASGI application, or an option is unknown.
    """
    conceal_registry(options)
    server = AsyncServer(name, options)
    if not is_callable_with(app, "scope", "receive", "send"):
        raise TypeError(
            f"{app!r} is not an ASGI application. Pass the application itself instead of its "
            "factory, or use waypost.wsgi.registered or waypost.aiohttp.registered."
        )
    if not inspect.iscoroutinefunction(type(app).__call__):
        return cast("_App", _HookedFunction(app, server))
    if _is_sanic(app):
        from waypost.integrations._inbound.sanic_server import add_listeners

        add_listeners(app, server)
    _hook_object(app, server)
    return app


def _is_sanic(app: object) -> bool:
    return "sanic" in sys.modules and isinstance(app, sys.modules["sanic"].Sanic)


def _measured(app: Any, server: AsyncServer) -> MeasuredAsgi:
    """Wrap an application in the middleware that starts and stops its registration."""
    name = server.registration.name
    server.stop_signal.hold_hypercorn()

    def started_by_daphne() -> None:
        server.cancels_requests = True
        measured.start_without_lifespan()

    measured = MeasuredAsgi(app, name, server.meter, server.start, server.stop, server.prepare)
    if "daphne.server" in sys.modules:
        # Django projects may import Daphne under any server, but only Daphne runs the reactor.
        sys.modules["twisted.internet.reactor"].callLater(0, started_by_daphne)
    first_request.request_soon(name)
    return measured


class _HookedFunction(AppWrapper):
    def __init__(self, app: Any, server: AsyncServer) -> None:
        super().__init__(app)
        self._server, self._measured = server, _measured(app, server)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self._measured.handle(scope, receive, send)

    def __reduce__(self) -> tuple[Any, ...]:
        return _HookedFunction, (self._picklable_app(), self._server)


def _hook_object(app: object, server: AsyncServer) -> None:
    base: Any = type(app)

    def call_app(scope: Any, receive: Any, send: Any) -> Any:
        # Look the method up for each call, because tracing libraries may patch it later.
        return base.__call__(app, scope, receive, send)

    measured = _measured(call_app, server).handle

    async def call_measured(_: Any, scope: Any, receive: Any, send: Any) -> None:
        await measured(scope, receive, send)

    def reduce(app: Any, protocol: int) -> Any:
        """Pickle the object with its original class, and hook the copy."""
        reduced = base.__reduce_ex__(app, protocol)
        if isinstance(reduced, str):  # The name of a global object.
            return reduced
        create, arguments, *state = reduced
        create, *arguments = (base if each is type(app) else each for each in (create, *arguments))
        return _create_hooked, (server, create, *arguments), *state

    # 'python main.py' may import main.py a second time, and hook the same object again.
    name = server.registration.name
    servers: dict[str, AsyncServer] = getattr(base, "_waypost_servers", {})
    if name in servers:
        servers[name].is_replaced = True
    members: dict[str, Any] = {
        "__call__": call_measured,
        "__reduce_ex__": reduce,
        "_waypost_servers": {**servers, name: server},
    }
    if _is_sanic(app):
        from waypost.integrations._inbound.sanic_server import methods_for

        members |= methods_for(base, server)
    _override(app, members)


def _create_hooked(server: AsyncServer, create: Any, *arguments: Any) -> Any:
    """Create and hook an object that is being unpickled, before its state is restored."""
    app = create(*arguments)
    _hook_object(app, server)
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
