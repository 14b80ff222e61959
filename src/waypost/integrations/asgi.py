"""Registration of ASGI applications.

Example::

    app = waypost.asgi.registered(app, "orders")
"""

import inspect
import sys
import types
from typing import Any, Unpack, cast

from waypost._client.lifecycle.hook import hooks_in
from waypost._client.lifecycle.lifespan import follow_lifespan
from waypost._client.lifecycle.middleware import AppWrapper, MeasuredAsgi, is_callable_with
from waypost.integrations._options import HookOptions, conceal_registry, reject_unknown_hook_options
from waypost.integrations._servers.declared import AppHook, declare
lazy from waypost.integrations._servers.sanic import add_listeners, methods_for

__all__ = ["HookOptions", "registered"]


def registered[App](app: App, name: str, **options: Unpack[HookOptions]) -> App:
    """Register an ASGI application while its server is running.

    The hook patches the server, which then states its address. Any other server needs ``port``. All
    workers share one instance. On SIGTERM, it is drained before the server receives the signal.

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
    reject_unknown_hook_options(name, options)
    if not is_callable_with(app, "scope", "receive", "send"):
        raise TypeError(
            f"{app!r} is not an ASGI application. Pass the application itself instead of its "
            "factory, or use waypost.wsgi.registered or waypost.aiohttp.registered."
        )

    hook = declare(name, options)
    if hook in hooks_in(app):
        return app

    # Only an object whose class has ``async def __call__`` can be modified in place.
    if not inspect.iscoroutinefunction(type(app).__call__):
        return cast("App", _HookedFunction(app, hook))

    if _is_sanic(app):
        add_listeners(app, hook)
    _hook_object(app, hook)
    return app


def _is_sanic(app: object) -> bool:
    return "sanic" in sys.modules and isinstance(app, sys.modules["sanic"].Sanic)


def _measured(app: Any, hook: AppHook) -> Any:
    """Return a function that handles the calls of an application."""
    handle = MeasuredAsgi(app, hook).handle
    if "port" in hook.settings.options:
        # With a known port, the lifespan events suffice to register a server that has no patch.
        return follow_lifespan(handle, hook.note_startup, hook.note_shutdown)
    return handle


class _HookedFunction(AppWrapper):
    """Wraps an application that cannot be modified in place, such as a function."""

    def __init__(self, app: Any, hook: AppHook) -> None:
        super().__init__(app)
        self._hook = hook
        self._measured = _measured(app, hook)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self._measured(scope, receive, send)

    def __reduce__(self) -> tuple[Any, ...]:
        return _HookedFunction, (self._picklable_app(), self._hook)


def _hook_object(app: object, hook: AppHook) -> None:
    """Modify an application object in place, so that its calls are measured."""
    base: Any = type(app)

    def call_app(scope: Any, receive: Any, send: Any) -> Any:
        # Look the method up for each call, because tracing libraries may patch it later.
        return base.__call__(app, scope, receive, send)

    measured = _measured(call_app, hook)

    async def call_measured(_: Any, scope: Any, receive: Any, send: Any) -> None:
        await measured(scope, receive, send)

    def reduce(hooked_app: Any, protocol: int) -> Any:
        return _reduce_hooked(hooked_app, base, hook, protocol)

    members: dict[str, Any] = {
        "__call__": call_measured,
        "__reduce_ex__": reduce,
        "_waypost_hooks": (hook, *getattr(base, "_waypost_hooks", ())),
    }
    if _is_sanic(app):
        members |= methods_for(base, hook)
    _override(app, members)


def _reduce_hooked(app: Any, base: Any, hook: AppHook, protocol: int) -> Any:
    """Implement ``__reduce_ex__`` for an object that ``_override`` has moved to a subclass.

    Pickle cannot import that subclass. The object is therefore pickled with its original class
    ``base``, and the copy is hooked again when it is unpickled.
    """
    reduced = base.__reduce_ex__(app, protocol)
    if isinstance(reduced, str):  # The name of a global object.
        return reduced

    create, arguments, *state = reduced
    if create is type(app):
        create = base
    arguments = [base if argument is type(app) else argument for argument in arguments]
    return _create_hooked, (hook, create, *arguments), *state


def _create_hooked(hook: AppHook, create: Any, *arguments: Any) -> Any:
    """Create and hook an object that is being unpickled, before its state is restored."""
    app = create(*arguments)
    _hook_object(app, hook)
    return app


def _override(app: Any, members: dict[str, Any]) -> None:
    """Override methods of one object, by moving the object to a new subclass of its class.

    Commands such as ``fastapi run`` reject a wrapper, and methods such as ``app.run()`` bypass it.
    The frameworks' middleware lists are no alternative. Middleware that is added later would run
    first, and the hook would miss the requests that it rejects.
    """
    base = app.__class__
    namespace = {"__slots__": (), "__module__": base.__module__, **members}
    subclass = types.new_class(base.__name__, (base,), {}, lambda body: body.update(namespace))
    object.__setattr__(app, "__class__", subclass)
