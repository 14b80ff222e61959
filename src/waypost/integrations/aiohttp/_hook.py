"""The hook for aiohttp applications."""

from typing import TYPE_CHECKING, TypeVar, Unpack

from waypost.integrations._options import HookOptions, conceal_registry

if TYPE_CHECKING:
    from aiohttp import web

_App = TypeVar("_App", bound="web.Application")


def registered(app: _App, name: str, **options: Unpack[HookOptions]) -> _App:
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
    # Import the server's modules lazily, because most users of this package are clients.
    from waypost.integrations._servers.declared import declare
    from waypost.integrations.aiohttp._server_patch import measure

    conceal_registry(options)
    measure(app, declare(name, options))
    return app
