"""Registration of WSGI applications.

Example::

    app = waypost.wsgi.registered(app, "orders")
"""

import inspect
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Unpack, cast

from waypost._client.lifecycle.hook import hooks_in
from waypost._client.lifecycle.middleware import MeasuredWsgi, is_callable_with
from waypost.integrations._options import HookOptions, conceal_registry, reject_unknown_hook_options
from waypost.integrations._servers.declared import AppHook, declare

__all__ = ["HookOptions", "registered"]


def registered[App](app: App, name: str, **options: Unpack[HookOptions]) -> App:
    """Register a WSGI application while its server is running.

    Waypost finds the address of a server that it supports, such as uWSGI, Waitress, Granian and the
    development servers of Flask and Django. Any other server needs ``port``. All workers share one
    instance. On SIGTERM, the instance is drained before the server receives the signal. With
    gunicorn, use ``waypost.gunicorn.registered`` instead.

    Args:
        app: The WSGI application.
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        The application to serve. A Flask application is modified in place and returned.

    Raises:
        Invalid: The service name is malformed, ``drain`` or ``linger`` is negative, or the process
            uses eventlet.
        SystemExit: uWSGI has a configuration that cannot work. The message names the fix.
        TypeError: ``app`` is not a WSGI application, or an option is unknown.
    """
    conceal_registry(options)
    reject_unknown_hook_options(name, options)
    if inspect.iscoroutinefunction(app) or inspect.iscoroutinefunction(type(app).__call__):
        raise TypeError(f"{app!r} is not a WSGI application. Use waypost.asgi.registered.")
    if not is_callable_with(app, "environ", "start_response"):
        raise TypeError(
            f"{app!r} is not a WSGI application. Pass the application itself instead of its "
            "factory, or run its server under 'waypost run'."
        )

    hook = declare(name, options)
    if hook in hooks_in(app):
        return app

    flask: Any = app
    if hasattr(flask, "wsgi_app"):  # 'flask run' and app.run() need the original Flask object.
        flask.wsgi_app = _HookedWsgi(flask.wsgi_app, hook)
        return app
    return cast("App", _HookedWsgi(app, hook))


class _HookedWsgi(MeasuredWsgi):
    """A wrapper whose copy is hooked again when it is unpickled."""

    def __init__(self, app: Any, hook: AppHook) -> None:
        super().__init__(app, hook)
        self._must_announce_close = hook.must_announce_close

    def __call__(
        self, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        if self._must_announce_close:
            start_response = partial(_start_last_response, start_response)
        return super().__call__(environ, start_response)

    def __reduce__(self) -> tuple[Any, ...]:
        # The application is state and not an argument, because it may refer to this wrapper.
        return _HookedWsgi, (None, self._hook), {"_app": self._picklable_app()}


def _start_last_response(
    start_response: Callable[..., Any],
    status: str,
    headers: list[tuple[str, str]],
    *more: Any,
    **named: Any,
) -> Any:
    """Announce the end of the connection, or a client would lose its next request on it."""
    if not any(name.lower() == "connection" for name, _ in headers):
        headers = [*headers, ("Connection", "close")]
    return start_response(status, headers, *more, **named)
