"""The lifecycle of an instance, which is the same for every kind of server.

A lifecycle waits until its server listens, and then lets a ``Registrar`` keep the instance
registered. If the settings have a readiness port, it serves that port for platforms such as
Kubernetes. After ``stop``, it drains the instance, stops the server and deregisters.

Problems with the registry never stop a server, and delay its shutdown only briefly.
"""

import asyncio
import socket
from contextlib import suppress
from time import monotonic

from waypost._lifecycle.drain import RESPONSE_TIMEOUT_S, drain
from waypost._lifecycle.ready_port import ReadyPort
from waypost._lifecycle.registrar import Registrar
from waypost._lifecycle.server import Ending, Events, Server
from waypost._lifecycle.settings import WARN_S
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._protocol.routing.readiness import REASONS
from waypost.errors import Invalid

log = SafeLogger("waypost.integrations")

_PENDING_LOOK_S = 0.5
"""The interval between updates until the instance is ready.

An update notices that the registry has refused the instance, or that an outage has ended.
"""
_READY_LOOK_S = 5.0
"""The interval between updates of a ready instance, which only logs such events."""


class Lifecycle:
    """Keeps one server registered, from ``run`` until ``stop``."""

    def __init__(
        self, server: Server, events: Events, ready_socket: socket.socket | None = None
    ) -> None:
        self._server = server
        self._events = events
        self.registrar = Registrar(server, events)

        self._ready_socket = ready_socket
        """The socket for the readiness port, if the caller has already opened it."""
        self._ready_port: ReadyPort | None = None

        self._updating = asyncio.Lock()
        """A lock that is held during ``Registrar.update``, so that a stop can wait for it."""
        self._stopping = asyncio.Event()
        self._draining: asyncio.Task[None] | None = None
        self._warnings: set[str] = set()
        """The warnings that have been logged."""

    async def run(self) -> None:
        """Wait for the server, register it, and keep it registered until the stop has ended."""
        watching = start_task("server", self._server.watch)
        registering = start_task("registration", self._keep_registered)
        try:
            await self._stopping.wait()
            stop_began_s = monotonic()

            # Wait for an update in progress. Consumers can see a new instance before this process
            # gets the response, and only a finished registration can be drained.
            with suppress(TimeoutError):
                async with asyncio.timeout(RESPONSE_TIMEOUT_S), self._updating:
                    pass

            await cancel_and_wait(registering)
            self.registrar.stop_check_log()  # A stopping server is expected to fail its checks.
            if self.registrar.core is not None:
                self.registrar.core.channel.resume()  # It is suspended if the server is frozen.

            if self.registrar.ending == "drain":
                # The drain is a separate task, so that a second ``stop`` can cancel it.
                steps = drain(self._server, self._events, self.registrar, stop_began_s)
                self._draining = asyncio.create_task(steps)
                await asyncio.wait([self._draining])
            await self._server.stop()
        finally:
            await cancel_and_wait(registering)
            await cancel_and_wait(watching)
            if self._ready_port is not None:
                await self._ready_port.close(self.why_unready)
            await self.registrar.leave()

    def stop(self, ending: Ending) -> None:
        """Make ``run`` end.

        "drain" waits for the requests in flight, and then deregisters. "leave" deregisters at once,
        and "disconnect" keeps the instance registered for another process. Either of those two
        cuts a drain short, and cannot itself be replaced by a later call.
        """
        if self.registrar.ending in (None, "drain"):
            self.registrar.ending = ending
        self._stopping.set()
        if ending != "drain" and self._draining is not None:
            self._draining.cancel()

    def why_unready(self) -> str:
        """Return the text of the readiness port, or "" if the instance is ready."""
        if self.registrar.ending in ("drain", "leave"):
            return "The instance is stopping."
        if self._server.why_unable or self._server.is_frozen:
            return REASONS["unhealthy"]

        verdict = self.registrar.readiness.verdict
        if verdict == "ready":
            return ""
        return REASONS["refused" if self.registrar.is_refused else verdict]

    async def _keep_registered(self) -> None:
        """Update the registration after each change of the server, and at regular intervals."""
        server = self._server
        began_s = monotonic()
        while True:
            self._open_ready_port()
            if server.listening is not None and server.is_registrable:
                async with self._updating:
                    await self.registrar.update(server.listening)
                self._events.updated()
            elif server.why_waiting and monotonic() > began_s + WARN_S:
                name = server.settings.name
                self._warn_once(f"{name} is not registered yet, because {server.why_waiting}")

            is_ready = self.registrar.readiness.verdict == "ready"
            await wait_for_event(server.changed, _READY_LOOK_S if is_ready else _PENDING_LOOK_S)

    def _open_ready_port(self) -> None:
        if self._ready_port is not None:
            return

        try:
            port = self._server.settings.ready_port()
            if port:
                self._ready_port = ReadyPort.open(port, self.why_unready, self._ready_socket)
        except Invalid as error:
            self._warn_once(error.message)

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s", text)
