"""Patches waitress."""

from contextlib import closing
from typing import Any

from waypost._client.lifecycle.middleware import MeasuredWsgi
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, announced, wrap


def install(module: Any) -> None:
    if module.__name__ == "waitress.runner":
        wrap(module, "run", _run_command)
        return

    def run(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
        parts = server.map.values() if isinstance(server, module.MultiSocketServer) else [server]
        listeners = [part for part in parts if isinstance(part, module.BaseWSGIServer)]
        addresses = addresses_of(listener.socket for listener in listeners)
        app = listeners[0].application

        with closing(ObservedRun("waitress", app, MeasuredWsgi, addresses)) as observed:
            for listener in listeners:
                listener.application = observed.app
            observed.serve(addresses, is_async=False)
            return wrapped(*args, **kwargs)

    wrap(module, "BaseWSGIServer.run", run)
    wrap(module, "MultiSocketServer.run", run)


def _run_command(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Wrap ``waitress-serve``, which imports the application before it creates the server."""
    with announced("waitress", []):
        return wrapped(*args, **kwargs)
