"""The hook for aiohttp applications."""

from typing import Unpack

lazy from aiohttp import web

from waypost.integrations._options import HookOptions, conceal_registry
lazy from waypost.integrations._servers.declared import declare
lazy from waypost.integrations.aiohttp._server_patch import measure


def registered[App: web.Application](app: App, name: str, **options: Unpack[HookOptions]) -> App:
    """Register an aiohttp application while its server is running.

    The host and port are detected automatically, and all gunicorn workers share one instance. On
    SIGTERM, the instance is drained before the server receives the signal.

    Args:
        app: The application, which must not have been started yet.
        name: The service name.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``port``, ``host`` and ``tags``. See ``HookOptions``.

    Returns:
        ``app``, with an additional middleware.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    conceal_registry(options)
    measure(app, declare(name, options))
    return app
