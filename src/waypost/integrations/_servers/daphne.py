"""Patches daphne, so that its application is measured and its addresses are reported.

Daphne 4.2.3 cancels its running requests on SIGTERM, whatever its ``--application-close-timeout``,
so they must end before it gets the signal.
"""

from contextlib import closing
from typing import Any

from waypost._client.lifecycle.middleware import MeasuredAsgi
from waypost._client.lifecycle.sockets import Listening
from waypost.integrations._servers.hooking import ObservedRun, announced, wrap


def install(module: Any) -> None:
    if module.__name__ == "daphne.cli":
        wrap(module, "CommandLineInterface.run", _run_command)
        return

    def run(wrapped: Any, server: Any, args: Any, kwargs: Any) -> Any:
        """Replace ``Server.run``, which opens the ports and then runs Twisted's event loop."""
        addresses: list[Listening] = []
        plain_listen_success = server.listen_success

        def record_address(port: Any) -> None:
            # Twisted wraps the factory of a TLS endpoint.
            is_tls = port.factory is not server.http_factory
            addresses.append(Listening.at(port.socket.getsockname(), is_tls))
            plain_listen_success(port)

        with closing(ObservedRun("daphne", server.application, MeasuredAsgi)) as observed:
            server.application = observed.app
            server.listen_success = record_address  # daphne calls it for each port that it opens.
            # Report the addresses as soon as the event loop runs.
            module.reactor.callLater(0, observed.serve, addresses)
            return wrapped(*args, **kwargs)

    wrap(module, "Server.run", run)


def _run_command(wrapped: Any, _: Any, args: Any, kwargs: Any) -> Any:
    """Wrap the command ``daphne``, which imports the application before it creates the server."""
    with announced("daphne", []):
        return wrapped(*args, **kwargs)
