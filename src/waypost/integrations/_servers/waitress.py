"""Patches waitress."""

from contextlib import closing
from typing import Any

from waypost._lifecycle.measured_wsgi import MeasuredWsgi
from waypost.integrations._servers.hooking import ObservedRun, addresses_of, wrap


def install(module: Any) -> None:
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
