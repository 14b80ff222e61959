"""Patches daphne."""

from contextlib import closing
from typing import Any

from waypost._lifecycle.measured_asgi import MeasuredAsgi
from waypost._lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import Observed, wrap


def install(module: Any) -> None:
    def run(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
        addresses: list[Listening] = []

        def note_port(port: Any, listen_success: Any = server.listen_success) -> None:
            # Twisted wraps the factory of a TLS endpoint.
            is_tls = port.factory is not server.http_factory
            addresses.append(Listening.at(port.socket.getsockname(), is_tls))
            listen_success(port)

        with closing(Observed("daphne", server.application, MeasuredAsgi)) as observed:
            server.application = observed.app
            server.listen_success = note_port
            module.reactor.callLater(0, observed.serve, addresses)
            return wrapped(*args, **kwargs)

    wrap(module, "Server.run", run)
