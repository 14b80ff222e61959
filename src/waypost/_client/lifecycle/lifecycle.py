"""The lifecycle of an instance, which is the same for every kind of server.

A lifecycle waits until its server listens, and then lets a ``Registrar`` keep the instance
registered. If the settings have a readiness port, it serves that port for platforms such as
Kubernetes. After ``stop``, it drains the instance, stops the server and deregisters.

A drain has three steps, so that no call fails:

1. The registry tells the consumers to send no new calls to the instance.
2. The server keeps serving for a moment, for the calls that are already on their way.
3. The drain waits until the requests in flight have finished, or until its time is up.

Problems with the registry never stop a server, and delay its shutdown only briefly.
"""

import asyncio
import socket
from contextlib import suppress
from time import monotonic
from typing import Final

from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._base.protocol.routing.readiness import REASONS
from waypost._client.core import ClientCore
from waypost._client.lifecycle.messages import InFlight
from waypost._client.lifecycle.ready_port import ReadyPort
from waypost._client.lifecycle.registrar import Registrar
from waypost._client.lifecycle.server import Ending, Events, Server
from waypost._client.lifecycle.settings import WARN_S
from waypost._client.provider.registration import Registration, drain_to_stop, withdraw
from waypost._client.registry import Registry
from waypost.errors import Invalid, WaypostError

log = SafeLogger("waypost.integrations")

# How long a stop waits for a registration in progress, so that an outage barely delays it.
RESPONSE_TIMEOUT_S: Final = 1.5
# How often a stop counts the requests in flight. A longer interval would prolong a restart.
_STOP_LOOK_S: Final = 0.05
# The interval between progress messages, which keeps a stop to a few lines.
_PROGRESS_S: Final = 5.0

# The interval between updates until the instance is ready. An update notices that the registry has
# refused the instance, or that an outage has ended.
_PENDING_LOOK_S = 0.5

# The interval between updates of a ready instance, which only logs such events.
_READY_LOOK_S = 5.0


async def drain(server: Server, events: Events, registrar: Registrar, stop_began_s: float) -> None:
    """Perform the three steps. ``stop_began_s`` is the monotonic time at which the stop began."""
    settings = server.settings
    registration = registrar.registration
    if registration is not None and not await withdraw(registration):
        assert registrar.core is not None
        is_last = await _stop_new_calls(
            server, events, registrar.core, registration, settings.confirm_s
        )
        # By default, the last instance does not linger. That is safe only if its requests can
        # be seen, because otherwise nothing but the linger lets them finish.
        is_last = is_last and await server.requests() is not None
        await asyncio.sleep(settings.linger_s(is_last=is_last))

    if server.listening is not None:
        await _wait_for_requests(server, stop_began_s, settings.requests_s, settings.stream_s)


async def _stop_new_calls(
    server: Server, events: Events, core: ClientCore, registration: Registration, confirm_s: float
) -> bool:
    """Drain the instance in the registry. Return True if it is known to be its service's last."""
    try:
        async with core.channel.unless_silent():  # Give up early during an outage.
            await Registry(core).status()
        drained = await drain_to_stop(registration, confirm_s)
    except (TimeoutError, WaypostError) as error:
        why = str(error) or "The registry is not responding."
        log.warning("Could not drain %s. %s", server.settings.name, why)
        return False

    events.drained(registration.instance, drained)
    return drained.is_last


async def _wait_for_requests(
    server: Server, stop_began_s: float, drain_s: float, stream_s: float
) -> None:
    """Wait until no request is ``unfinished``, or until the stop has lasted for ``drain_s``."""
    next_progress_s = monotonic() + RESPONSE_TIMEOUT_S
    was_idle = False
    while True:
        requests = await server.requests()
        if requests is None:
            log.warning(
                "Cannot see the program's requests in flight on this system. Use --linger to give "
                "them time to finish."
            )
            return

        elapsed_s = monotonic() - stop_began_s
        is_idle = unfinished(requests, elapsed_s, stream_s) == 0

        # The server must be idle twice in a row, because it may be between two queued requests.
        if elapsed_s >= drain_s or (was_idle and is_idle):
            if requests:
                log.warning(
                    "Stopping the server with requests in flight, so responses may be cut. To "
                    "wait longer, set --drain or drain=."
                )
            return

        if not is_idle and monotonic() >= next_progress_s:
            next_progress_s = monotonic() + _PROGRESS_S
            log.announce(
                f"Waiting up to {drain_s - elapsed_s:.0f} s for the requests in flight. Send "
                "the signal again to stop now."
            )

        was_idle = is_idle
        await asyncio.sleep(_STOP_LOOK_S)


def unfinished(requests: list[InFlight], elapsed_s: float, stream_s: float) -> int:
    """Count the requests for which a stop that began ``elapsed_s`` ago still waits.

    The stop gives up on two kinds of request:

    - A response that has been streaming for ``stream_s`` during the stop, as it may never end.
    - A request that arrived ``stream_s`` or more after the stop began. Some callers ignore the
      drain, and their requests would otherwise keep the server from ever becoming idle.
    """
    count = 0
    for request in requests:
        arrived_after_s = elapsed_s - request.age_s
        streamed_s = min(request.stream_s or 0, elapsed_s)
        if arrived_after_s < stream_s and streamed_s < stream_s:
            count += 1
    return count


class Lifecycle:
    """Keeps one server registered, from ``run`` until ``stop``."""

    def __init__(
        self, server: Server, events: Events, ready_socket: socket.socket | None = None
    ) -> None:
        self._server = server
        self._events = events
        self.registrar = Registrar(server, events)

        # The socket for the readiness port, if the caller has already opened it.
        self._ready_socket = ready_socket

        self._ready_port: ReadyPort | None = None

        # Held during `Registrar.update`, so that a stop can wait for it.
        self._updating = asyncio.Lock()

        self._stopping = asyncio.Event()
        self._draining: asyncio.Task[None] | None = None
        self._warnings: set[str] = set()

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
        """Make ``run`` end. Any ending but "drain" cuts a drain short, and is final."""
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

        verdict = self.registrar.readiness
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

            is_ready = self.registrar.readiness == "ready"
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
