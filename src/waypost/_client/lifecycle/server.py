"""The two objects with which a ``Lifecycle`` works: its ``Server`` and its ``Events``.

Each way to run a server has its own subclasses.
"""

import asyncio
from typing import Any, Literal

from waypost._base.net.host_port import join_host_port
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.native.provider_wire import Drained
from waypost._client.core import ClientCore
from waypost._client.lifecycle.claim import Claim
from waypost._client.lifecycle.messages import InFlight
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost._client.provider.registration import Registration
from waypost.errors import WaypostError
from waypost.model import MTLS_KEY, Instance

log = SafeLogger("waypost.integrations")

# How a lifecycle ends.
Ending = Literal[
    "drain",  # Stop new calls, wait for the requests in flight, and then deregister.
    "leave",  # Deregister at once.
    "disconnect",  # Stay registered, so that another process can take the instance over.
]


class Server:
    """A server as its lifecycle sees it. The base class is a server with a fixed address."""

    def __init__(self, settings: InstanceSettings, listening: Listening | None = None) -> None:
        self.settings = settings

        # The server's address, or None until it accepts requests.
        self.listening: Listening | None = listening

        self.changed = asyncio.Event()  # The event to set after a change of another attribute.
        self.why_waiting = ""  # Why the server has no address yet.
        self.why_unable = ""  # Why the server cannot serve requests, or "" if it can.
        self.library = ""  # The name of the server library, if Waypost's code runs inside it.
        self.crash = ""  # How the server has crashed, if it has.
        self.is_frozen = False  # Whether all of the server's workers have stopped responding.

        # The program's other ports, if the registered one was a guess.
        self.other_ports: tuple[int, ...] = ()

        # The claim that decides when a deployed replica may use its instance id, or None for any
        # other server.
        self.claim: Claim | None = None

    @property
    def is_registrable(self) -> bool:
        """Whether callers can reach the server, given that it listens."""
        return True

    def arguments(self, listening: Listening) -> dict[str, Any]:
        """Return the keyword arguments of ``Registry.register``."""
        return self.settings.arguments(listening, self.other_ports)

    async def watch(self) -> None:
        """Keep the attributes up to date until canceled."""

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        """Report the server's load and traffic as those of an instance from now on."""

    async def requests(self) -> list[InFlight] | None:
        """Return the requests in flight, or None if they cannot be seen."""
        return []

    async def stop(self) -> None:
        """Stop the server, if the lifecycle's process controls it, and send its last reports."""


class Events:
    """Receives the events of a lifecycle. This class logs the important ones."""

    def registered(self, instance: Instance, library: str) -> None:
        log.announce(announcement(instance, library))

    def refused(self, name: str, error: WaypostError, *, is_final: bool) -> None:
        outlook = "" if is_final else " The client will keep retrying."
        log.error("%s is running but could not be registered.%s %s", name, outlook, error)

    def updated(self) -> None:
        """Handle the end of an attempt to bring the registry up to date."""

    async def hand_over(self) -> None:
        """Wait until a successor has the instance, which would otherwise become suspect."""

    def drained(self, instance: Instance, result: Drained) -> None:
        pass

    def deregistered(self, instance: Instance, crash: str) -> None:
        pass


def announcement(instance: Instance, library: str) -> str:
    address = join_host_port(instance.host, instance.port)
    discovery = f" It found {library}." if library else ""
    how = " with mutual TLS" if MTLS_KEY in instance.meta else ""
    return f"Waypost registered {instance.service}/{instance.id} at {address}{how}.{discovery}"
