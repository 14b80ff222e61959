"""The lifecycle of an instance, which is the same for every kind of server. See ``Lifecycle.run``.

Problems with the registry never stop a server, and delay its shutdown only briefly.

An instance becomes ready when the registry reports that it is healthy and that its version is
accepted. The lifecycle then stops polling, because a later verdict or an outage of the registry
must not take running servers out of a load balancer. That includes a refused token, because a login
can expire during an outage, and a registry that has lost its data refuses every token.
"""

import asyncio
import socket
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, Literal

from waypost._client.core import ClientCore
from waypost._client.provider.registration import (
    Registration,
    drain_to_stop,
    note_crash,
    refusal_of,
    request_of,
)
from waypost._client.readiness import follow_readiness
from waypost._client.registry import Registry
from waypost._client.settings.namespace import verbatim
from waypost._client.settings.options import connect_options
from waypost._client.settings.variables import NOT_REGISTERED
from waypost._lifecycle.check_log import log_checks
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.ready_port import ReadyPort
from waypost._lifecycle.settings import WARN_S, InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._net.host_port import join_host_port
from waypost._os.crashes import crash_at_exit
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._protocol.native.provider_wire import Drained
from waypost._protocol.routing.readiness import REASONS, ReadyRequest, ReadyState
from waypost.errors import Denied, Invalid, Unavailable, WaypostError
from waypost.model import MTLS_KEY, Instance

log = SafeLogger("waypost.integrations")

RESPONSE_TIMEOUT_S: Final = 1.5
"""How long a stop waits for a sign of the registry, so that an outage barely delays it."""
_PENDING_LOOK_S = 0.5
"""How often to look for a refusal and for the end of an outage, until the instance is ready."""
_READY_LOOK_S = 5.0
"""The same interval for a ready instance. It is longer, because such an instance only logs them."""
_STOP_LOOK_S: Final = 0.05
"""How often a stop counts the requests in flight. Each look prolongs a restart."""
_PROGRESS_S: Final = 5.0
"""The interval between progress messages, which keeps a whole stop to a few lines."""
_STATIC_REGISTRY: Final = (
    "is not registered, because the registry's address is a static list. To register it, set "
    "$WAYPOST to the address of a registry."
)
_UPDATABLE: Final = {"meta", "tags", "version", "weight", "zone"}
"""The arguments that can change without a new registration."""

Ending = Literal["drain", "leave", "disconnect"]
"""How a lifecycle ends.

"drain" stops new calls, waits for the requests in flight, and then deregisters. "leave" deregisters
at once. With "disconnect", the instance stays registered, so that another process can take it over.
"""


class Server:
    """A server as its lifecycle sees it. The base class is a server with a fixed address.

    Attributes:
        listening: The server's address, or None until it accepts requests.
        changed: The event to set after a change of another attribute.
        why_waiting: The reason why the server has no address yet.
        why_unable: The reason why the server cannot serve requests, or "".
        other_ports: The program's other ports, if the registered one was a guess.
        library: The name of the server, if a hook observes it.
        crash: How the server has crashed, or "".
        is_frozen: Whether all of the server's workers have stopped responding.
    """

    def __init__(self, settings: InstanceSettings, listening: Listening | None = None) -> None:
        self.settings = settings
        self.listening: Listening | None = listening
        self.changed = asyncio.Event()
        self.why_waiting = ""
        self.why_unable = ""
        self.library = ""
        self.crash = ""
        self.is_frozen = False
        self.other_ports: tuple[int, ...] = ()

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

    def refused(self, name: str, error: WaypostError) -> None:
        log.error("%s is running but could not be registered. %s", name, error)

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
    found = f" It found {library}." if library else ""
    how = " with mutual TLS" if MTLS_KEY in instance.meta else ""
    return f"Waypost registered {instance.service}/{instance.id} at {address}{how}.{found}"


def unfinished(requests: list[InFlight], elapsed_s: float, stream_s: float) -> int:
    """Count the requests for which a stop that began ``elapsed_s`` ago still waits.

    A response gets ``stream_s`` from its beginning or from that of the stop, whichever is later.
    Some callers ignore the drain, so a request that arrives after ``stream_s`` is not counted.
    """
    count = 0
    for request in requests:
        arrived_after_s = elapsed_s - request.age_s
        streamed_s = min(request.stream_s or 0, elapsed_s)
        if arrived_after_s < stream_s and streamed_s < stream_s:
            count += 1
    return count


class Lifecycle:
    """Keeps one server registered.

    Attributes:
        verdict: The registry's latest response about the readiness of the instance.
        predecessor: The id and incarnation to continue, if another worker has owned the instance.
    """

    def __init__(
        self, server: Server, events: Events, ready_socket: socket.socket | None = None
    ) -> None:
        self._server = server
        self._events = events
        self._ready_socket = ready_socket
        self.registration: Registration | None = None
        self.verdict: ReadyState = "unregistered"
        self.predecessor: tuple[str, int] | None = None
        self._core: ClientCore | None = None
        self._wanted: dict[str, Any] = {}
        """The settings that ``_apply`` has last seen. If it is empty, ``_apply`` tries again."""
        self._updating = asyncio.Lock()
        """A lock that is held while ``_update`` runs, so that a stop can wait for it."""
        self._following: asyncio.Task[None] | None = None
        """The task that keeps ``verdict`` up to date."""
        self._check_log: asyncio.Task[None] | None = None
        """The task that logs the changes of the instance's checks."""
        self._draining: asyncio.Task[None] | None = None
        self._ready_port: ReadyPort | None = None
        self._ending: Ending | None = None
        """The ending that ``stop`` has asked for, or None until then."""
        self._stopping = asyncio.Event()
        self._is_announced = False
        """Whether the registration was announced. A refusal resets it."""
        self._is_refused = False
        """Whether a refusal was reported, and no registration has succeeded since."""
        self._warnings: set[str] = set()

    async def run(self) -> None:
        """Wait for the server, register it, follow its readiness, drain, linger and leave."""
        watching = start_task("server", self._server.watch)
        registering = start_task("registration", self._keep_registered)
        try:
            await self._stopping.wait()
            stopped_s = monotonic()

            # Wait for an update in progress. Consumers can see a new instance before this process
            # gets the response, and only a finished registration can be drained.
            with suppress(TimeoutError):
                async with asyncio.timeout(RESPONSE_TIMEOUT_S), self._updating:
                    pass

            await cancel_and_wait(registering)
            self._stop_check_log()  # A server that stops is expected to fail its checks.
            if self._core is not None:
                self._core.channel.resume()

            if self._ending == "drain":
                self._draining = asyncio.create_task(self._drain(stopped_s))
                await asyncio.wait([self._draining])
            await self._server.stop()
        finally:
            await cancel_and_wait(registering)
            await cancel_and_wait(watching)
            if self._ready_port is not None:
                await self._ready_port.close(self.why_unready)
            await self._leave()

    def stop(self, ending: Ending) -> None:
        """Make ``run`` end. A second call with another ending skips the rest of a drain."""
        if self._ending in (None, "drain"):
            self._ending = ending
        self._stopping.set()
        if ending != "drain" and self._draining is not None:
            self._draining.cancel()

    def why_unready(self) -> str:
        """Return the text of the readiness port, or "" if the instance is ready."""
        if self._ending in ("drain", "leave"):
            return "The instance is stopping."
        if self._server.why_unable or self._server.is_frozen:
            return REASONS["unhealthy"]
        if self.verdict == "ready":
            return ""
        return REASONS["refused" if self._is_refused else self.verdict]

    # Registering

    async def _keep_registered(self) -> None:
        server = self._server
        began_s = monotonic()
        while True:
            self._open_ready_port()
            if server.listening is not None and server.is_registrable:
                async with self._updating:
                    await self._update(server.listening)
                self._events.updated()
            elif server.why_waiting and monotonic() > began_s + WARN_S:
                name = server.settings.name
                self._warn_once(f"{name} is not registered yet, because {server.why_waiting}")
            is_ready = self.verdict == "ready"
            await wait_for_event(server.changed, _READY_LOOK_S if is_ready else _PENDING_LOOK_S)

    def _open_ready_port(self) -> None:
        try:
            if self._ready_port is None and (port := self._server.settings.ready_port()):
                self._ready_port = ReadyPort.open(port, self.why_unready, self._ready_socket)
        except Invalid as error:
            self._warn_once(error.message)

    async def _update(self, listening: Listening) -> None:
        """Bring the registry up to date with the server."""
        server = self._server
        if self._core is not None:
            # A frozen server must not look alive, so its connection to the registry is suspended.
            if server.is_frozen:
                self._core.channel.suspend("the server is frozen")
            else:
                self._core.channel.resume()

        try:
            await self._apply(server.settings, listening)
        except WaypostError as error:
            self._note_refusal(error)

        registration = self.registration
        if self._core is None or registration is None:
            return
        self._core.session.set_unable(server.why_unable)

        refusal = refusal_of(registration)
        if refusal is not None:
            self._note_refusal(refusal)
        elif registration.state == "registered":
            self._note_registered(self._core, registration)

    def _note_registered(self, core: ClientCore, registration: Registration) -> None:
        """Announce the instance and start the tasks that follow it, unless that has happened."""
        server = self._server
        self._is_refused = False
        if not self._is_announced:
            self._is_announced = True
            server.report_to(core, registration)  # The full name is now certain.
            self._events.registered(registration.instance, server.library)

        if self._following is None:
            follow = partial(self._follow_readiness, core, registration)
            self._following = start_task("readiness", follow)

        checks = server.settings.get("checks")
        if checks and self._check_log is None:
            interval_s = min(check.interval for check in checks)
            log_changes = partial(log_checks, core, registration, interval_s)
            self._check_log = start_task("check log", log_changes)

    async def _apply(self, settings: InstanceSettings, listening: Listening) -> None:
        """Register the instance, or change it if its settings or its address have changed."""
        arguments = self._server.arguments(listening)
        client = {key: settings.get(key) for key in ("registry", "namespace", "registers")}
        before = self._wanted
        self._wanted = arguments | client
        all_keys = before.keys() | self._wanted.keys()
        changed = {key for key in all_keys if before.get(key) != self._wanted.get(key)}
        if not changed:
            return

        updatable = _UPDATABLE & arguments.keys()
        is_update = self.registration is not None and changed <= updatable
        needs_new_verdict = "version" in changed or not is_update
        if before and needs_new_verdict:
            self._stop_following()
            self.verdict = "unregistered"

        if self.registration is not None and is_update:
            await self.registration.update(**{key: arguments[key] for key in changed})
        else:
            await self._leave()
            await self._register(settings, arguments)

    async def _register(self, settings: InstanceSettings, arguments: dict[str, Any]) -> None:
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        if options.static is not None or not settings.get("registers", True):
            why = NOT_REGISTERED if options.static is None else _STATIC_REGISTRY
            log.warning("%s %s", settings.name, why)
            self.verdict = "ready"
            return

        core = ClientCore(options)
        self._core = core
        request = request_of(Registry(core).register(**arguments))
        predecessor = self.predecessor
        self.predecessor = None
        self._is_announced = False
        if predecessor is not None:
            instance_id, incarnation = predecessor
            request.go_on_from(instance_id, incarnation)
            self._is_announced = incarnation > 0  # The predecessor had registered the instance.

        try:
            self.registration = await request.start()
        except (Unavailable, Denied):
            # The client does not retry the registration of a permanent instance. Forget the
            # settings, so that the next update retries it, unless the user has set "wait".
            if "wait" not in arguments:
                self._wanted = {}
            raise
        self._server.report_to(core, self.registration)

    async def _follow_readiness(self, core: ClientCore, registration: Registration) -> None:
        """Update ``verdict`` until it is "ready", and then wait for the end of the registration."""
        while self.verdict != "ready":
            instance = registration.instance
            request = ReadyRequest(verbatim(instance.service), instance.version, instance.id)
            async for status, error in follow_readiness(core, request):
                state = status.state
                if registration.instance.id != instance.id:  # It has got a secondary id.
                    break
                # Log each new reason, because Kubernetes does not show the body of a failed probe.
                # "unhealthy" is left out, because every check fails until it first passes.
                if state not in (self.verdict, "ready", "unhealthy") and self._ending is None:
                    log.announce(f"{instance.service} is not ready. {error or status.why}")
                self.verdict = state
                self._events.updated()
        await registration.ended()
        self._server.changed.set()

    def _stop_following(self) -> None:
        if self._following is not None:
            self._following.cancel()
            self._following = None

    def _note_refusal(self, error: WaypostError) -> None:
        if not self._is_refused:
            self._is_refused = True
            self._is_announced = False
            self._events.refused(self._server.settings.name, error)

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("%s", text)

    # Stopping

    async def _drain(self, stopped_s: float) -> None:
        """Stop new calls, linger for the callers that are late, and wait for the requests."""
        server = self._server
        settings = self._server.settings
        if (registration := self.registration) is not None:
            is_last = await self._stop_new_calls(registration, settings.confirm_s)
            # By default, the last instance does not linger. That is safe only if its requests can
            # be seen, because otherwise nothing but the linger lets them finish.
            is_last = is_last and await server.requests() is not None
            await asyncio.sleep(settings.linger_s(is_last=is_last))

        if server.listening is not None:
            await self._wait_for_requests(stopped_s, settings.requests_s, settings.stream_s)

    async def _stop_new_calls(self, registration: Registration, confirm_s: float) -> bool:
        """Drain the instance. Return True if it is known to be the last one of its service."""
        assert self._core is not None
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await Registry(self._core).status()
            drained = await drain_to_stop(registration, confirm_s)
        except (TimeoutError, WaypostError) as error:
            why = str(error) or "The registry is not responding."
            log.warning("Could not drain %s. %s", self._server.settings.name, why)
            return False

        self._events.drained(registration.instance, drained)
        return drained.is_last

    async def _wait_for_requests(self, stopped_s: float, drain_s: float, stream_s: float) -> None:
        """Wait until no request is ``unfinished``, or until ``drain_s`` after ``stopped_s``."""
        progress_s = monotonic() + RESPONSE_TIMEOUT_S
        was_idle = False
        while (requests := await self._server.requests()) is not None:
            elapsed_s = monotonic() - stopped_s
            count = unfinished(requests, elapsed_s, stream_s)

            # Look twice, because a server may be between two queued requests.
            if elapsed_s >= drain_s or (was_idle and not count):
                if requests:
                    log.warning(
                        "Stopping the server with requests in flight, so responses may be cut. To "
                        "wait longer, set --drain or drain=."
                    )
                return

            if count and monotonic() >= progress_s:
                progress_s = monotonic() + _PROGRESS_S
                log.announce(
                    f"Waiting up to {drain_s - elapsed_s:.0f} s for the requests in flight. Send "
                    "the signal again to stop now."
                )

            was_idle = not count
            await asyncio.sleep(_STOP_LOOK_S)

        log.warning(
            "Cannot see the program's requests in flight on this system. Use --linger to give them "
            "time to finish."
        )

    def _stop_check_log(self) -> None:
        if self._check_log is not None:
            self._check_log.cancel()
            self._check_log = None

    async def _leave(self) -> None:
        """Deregister the instance or hand it over, and close the client."""
        self._stop_following()
        self._stop_check_log()
        if (core := self._core) is None:
            return

        if self._ending == "disconnect":
            await self._events.hand_over()
            await core.disconnect()
        elif (registration := self.registration) is not None and registration.error is None:
            if core.traffic is not None:
                core.traffic.report()
            crash = self._server.crash or crash_at_exit()
            note_crash(registration, crash)
            await registration.leave()
            if registration.state != "leaving":  # Otherwise, leave() has logged a warning.
                self._events.deregistered(registration.instance, crash)

        await core.close()
        self._core = None
        self.registration = None
