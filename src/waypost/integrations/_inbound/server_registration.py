"""Registers a server once it is ready, and drains its instance before the server shuts down.

A stopping worker cannot know whether the whole server is shutting down or only that worker is being
replaced. The worker therefore waits briefly. If other workers are still serving after the wait, one
of them takes over the registration. Otherwise, the stopping worker drains the instance.

Registration problems never prevent the server from starting, and delay its shutdown only briefly.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from time import monotonic, sleep
from typing import Any, Final, TypeVar
from zlib import crc32

from msgspec.structs import replace

from waypost._client import consumer_name
from waypost._client.application import SafeLogger
from waypost._client.arguments import validate_types
from waypost._client.core import open_core
from waypost._client.lanes import name_in_lane
from waypost._client.loop_watchdog import LoopWatchdog
from waypost._client.namespace import DefaultNamespace, verbatim
from waypost._client.options import ConnectOptions, connect_options
from waypost._client.os_threads import Flag, OsFuture, refuse_eventlet, run_in_thread, start_thread
from waypost._client.readiness import follow_readiness
from waypost._client.registration import (
    Registration,
    RegistrationRequest,
    drain_to_stop,
    note_crash,
    refusal_of,
    request_of,
)
from waypost._client.registry import Registry, core_of
from waypost._client.tasks import supervise, supervise_blocking
from waypost._client.thread import client_loop_of
from waypost._client.variables import NOT_REGISTERED, VERSION_VARIABLE, ZONE_VARIABLE
from waypost._protocol.host_port import join_host_port
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._protocol.readiness import REASONS, ReadyRequest, ReadyState
from waypost.errors import Invalid, WaypostError
from waypost.integrations._hook_messages import send_message
from waypost.integrations._inbound.detected_servers import (
    being_hooked,
    hook_key,
    own_hooks,
    running_servers,
)
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.own_address import Listening, why_unverified
from waypost.integrations._inbound.own_sockets import has_unaccepted_connections
from waypost.integrations._inbound.readiness import Readiness, required
from waypost.integrations._inbound.startup import DelayWarning
from waypost.integrations._inbound.target_check import HookedService
from waypost.integrations._inbound.workers import (
    SharedInstance,
    SoleWorker,
    join_workers,
    supervisor_id,
)
from waypost.integrations._options import HookOptions, validate_hook_options
from waypost.model import Instance, split_lane, validate_service
from waypost.model._limits import META_PAIRS_MAX

_T = TypeVar("_T")
log = SafeLogger("waypost.integrations")

LOOK_S: Final = 0.05
"""How often to check for the server's port and for changes in the other workers.

The interval is short so that polling barely delays startup or a handover between workers.
"""
SIGNALS_APART_S: Final = 0.5
"""Workers that stop within this time of each other are assumed to be shutting down together.

A server signals all of its workers in quick succession, so half a second is enough.
"""
RESPONSE_TIMEOUT_S: Final = 1.5
"""How long a stopping worker waits for the registry or another worker to respond.

The timeout is short so that an unreachable registry barely delays shutdown.
"""
DRAIN_S: Final = 5.0
"""The default time to wait for consumers to acknowledge a drain.

Consumers normally acknowledge within milliseconds, so the limit only matters if a consumer hangs.
"""
LINGER_S: Final = 0.5
"""The default time for which the server keeps serving after a drain.

The delay lets the server handle requests that were already in transit.
"""
FINISH_S: Final = 20.0
"""How long running requests may take to finish if the server would cancel them at shutdown.

Together with the drain, this fits into the 30 seconds that Kubernetes allows by default.
"""
SEARCH_S: Final = 30.0
"""How long to search for the server's port at the full rate. Few applications start more slowly."""
SLOW_LOOK_S: Final = 1.0
"""The interval of a look at the sockets that may be repeated for the life of the process."""
HOST_VARIABLE: Final = "WAYPOST_INSTANCE_HOST"
registered_by_master: Final[set[str]] = set()
"""The services that the gunicorn master registers. The ASGI and WSGI hooks skip these services."""


def hooked_name(name: str, options: HookOptions) -> str:
    """Return the name under which a hook registers, which includes its lane."""
    validate_types(lane=options.get("lane"))
    return name_in_lane(name, options.get("lane"))


class ServerRegistration:
    """Manages a server's registration from one of its processes, on a background thread."""

    def __init__(
        self, name: str, meter: LoadMeter | None, options: HookOptions, *, protocol: str = "http"
    ) -> None:
        refuse_eventlet()
        validate_hook_options(options)
        self.name = hooked_name(name, options)
        """The name under which the server is registered, which includes its lane."""
        self._service = validate_service(self.name)
        if meter is not None:
            meter.lane = split_lane(self._service)[1]
        details: dict[str, Any] = dict(options)
        registry: str | None = details.pop("registry", None)
        drain: float = details.pop("drain", DRAIN_S)
        linger: float = details.pop("linger", LINGER_S)
        # None selects the default, as in version=os.environ.get("VERSION").
        self.details = {key: value for key, value in details.items() if value is not None}
        self.details["version"] = details.get("version") or os.environ.get(VERSION_VARIABLE, "")
        self.detected = being_hooked.get()
        """The server, if ``instrument`` and not the program has called the hook."""
        self._key = hook_key(name, has_port=bool(protocol))
        if self.detected is None:
            own_hooks.add(self._key)
        consumer_name.served.append(self._service)
        self._hooked = HookedService(self._service, self.host, options.get("port"))
        self._meter, self._address, self._protocol = meter, registry, protocol
        self._drain_s, self._linger_s = drain, linger
        self._always_lingers = "linger" in options
        self._has_ended: Flag | None = None
        self._pid = 0
        self._stopping = Flag()
        self._drains = False
        self._registration: Registration | None = None
        self._request: RegistrationRequest | None = None
        self._readiness = Readiness()
        self._state: ReadyState = "unregistered"
        """The registry's latest response, if this worker is the registrar."""
        self._polling: OsFuture[None] | None = None
        self._polled_id = ""
        self._is_announced = self._is_refusal_logged = False
        self.on_look: Callable[[], object] = lambda: None
        """A callback that runs periodically while the server is serving."""
        self.why_unable: Callable[[], str] = lambda: ""
        """Returns the reason why this process cannot serve requests, or "" if it can."""
        self.has_closed: Callable[[Listening], bool] = lambda _: False
        """Returns True if this process has closed the socket."""
        self.may_serve_again = False
        """Whether a closed socket starts a new search, instead of ending the registration."""
        self._why_critical = ""
        self._is_searching = self._is_blocked = False

    @property
    def host(self) -> str | None:
        """The host that the user has chosen, if any."""
        return self.details.get("host") or os.environ.get(HOST_VARIABLE)

    @property
    def is_running(self) -> bool:
        return self._pid == os.getpid() and not (self._has_ended and self._has_ended.is_set)

    @property
    def is_searching(self) -> bool:
        """Whether the server is yet to be found. A forked child inherits the value."""
        return self._is_searching and not self._stopping.is_set

    def may_listen_on(self, port: int) -> bool:
        return self.detected is None or self.detected.may_listen_on(port)

    def set_version(self, version: str) -> None:
        """Change the version of the instance, which is then not ready until that is accepted."""
        if version != self.details["version"]:
            self.details["version"] = version
            if self._registration is not None:
                self._readiness.state = "unregistered"

    def start(
        self,
        find: Callable[[], Listening | str],
        *,
        program: asyncio.AbstractEventLoop | None = None,
        is_worker: bool = False,
    ) -> None:
        """Start the background thread that registers the server.

        The thread polls ``find`` until it returns the server's address instead of the reason for
        the delay. ``program`` is the server's event loop. The process cannot serve while that loop
        is blocked, and the registration ends when it is closed.
        """
        self._hooked.note_start()
        options = self._options()
        if options is None or self.is_running:
            return
        # The port may select a server without a hook, which the wrapper must register.
        if not (self.detected and self.detected.has_other_port(self.details.get("port"))):
            send_message(self._key[0], "start")
        if self.detected is not None:
            find = self.detected.if_selected(self, find, self.details.get("port"))
        else:
            for each in running_servers():
                if each.key == self._key:
                    each.stop()

        def run() -> None:
            while (found := self._retry(partial(self._search, find))) is not None and serve(found):
                log.announce(f"Waypost deregistered {self.name}, because its server has stopped.")
                self._hooked.note_stop()
                self._hooked.socket = self._registration = None
                self._readiness.state = "unregistered"
                self._is_searching, self._why_critical = True, ""

        def serve(found: Listening) -> bool:
            """Keep the server registered. Return True if the process may start another one."""
            send_message(self._key[0], "serving", f"{found.host} {found.port}")
            self._hooked.note_start()
            self._hooked.socket = found
            if not options.registers:
                log.warning("%s %s", self.name, NOT_REGISTERED)
                return False
            if options.static is not None:
                log.warning(
                    "%s is not registered, because the registry's address is a static list. To "
                    "register it, set $WAYPOST to the address of a registry.",
                    self.name,
                )
                return False
            try:
                registry = Registry(self._retry(partial(open_core, options)))
            except Invalid as error:  # Eventlet has patched the process in the meantime.
                self._refused(error)
                return False
            workers = (
                self._retry(partial(self._join_workers, found, options))
                if is_worker
                else SoleWorker()
            )
            return self._live(registry, found, workers, program) and not self._stopping.is_set

        required.discard(self._readiness)  # It may belong to the process that forked this one.
        self._readiness = Readiness("unregistered" if options.needs_registration else "ready")
        self._hooked.is_registered = options.needs_registration
        required.add(self._readiness)
        self._stopping, self._registration = Flag(), None
        self._is_searching, self._why_critical = True, ""
        self._drains = self._is_blocked = False
        self._has_ended = start_thread(run, f"waypost {self.name}", keeps_hub=True)
        self._pid = os.getpid()

    def stop(self, *, drain: bool) -> None:
        """Block until the instance is drained, deregistered or taken over by another worker.

        Pass ``drain=True`` only if the server keeps serving requests during this call.
        """
        self._hooked.note_stop()
        if self._has_ended is not None and self.is_running:
            if not self._stopping.is_set:
                self._drains = drain
                self._stopping.set()
            if not self._is_searching:  # A probe of another program's port must not delay the exit.
                self._has_ended.wait(self._drain_s + self._linger_s + 3 * RESPONSE_TIMEOUT_S)
        required.discard(self._readiness)

    def note_crash(self, crash: str) -> None:
        """Make the deregistration report that the server has crashed."""
        if self._registration is not None:
            note_crash(self._registration, crash)

    def report_only(self) -> None:
        """Start reporting this process's requests without registering an instance.

        This is used by workers whose instance is registered by another process.
        """
        if (options := self._options()) is not None and options.needs_registration:
            self._start_reports(Registry(open_core(options)))

    def _options(self) -> ConnectOptions | None:
        """Return the options for connecting to the registry, or None if its address is invalid."""
        try:
            return connect_options(self._address)
        except Invalid as error:
            self._refused(error)
            return None

    def _start_reports(self, registry: Registry) -> None:
        """Report the load and the traffic of this process until the client is closed."""
        client_loop_of(registry).call(partial(self._qualify, core_of(registry).namespace))
        if (meter := self._meter) is None:
            return
        meter.version, meter.traffic = self.details["version"], core_of(registry).traffic
        if meter.traffic is not None:
            meter.traffic.report_as_provider(meter.count_successes)
        _start(registry, "load report", partial(registry.report_load, meter.take))

    def _qualify(self, namespace: DefaultNamespace) -> None:
        """Pass on the full name, and do so again if the first connection can change it."""
        full_name = namespace.full_name(self.name)
        if self._meter is not None:
            self._meter.service = full_name
        if namespace.is_certain(self.name):
            self._hooked.note_full_name(self.name, full_name)
        else:
            namespace.on_final.append(partial(self._qualify, namespace))

    def _retry(self, work: Callable[[], _T]) -> _T:
        return supervise_blocking("registration", work, self._stopping)

    def _search(self, find: Callable[[], Listening | str]) -> Listening | None:
        began_s, warning = monotonic(), DelayWarning(self.name)
        while not self._stopping.wait(pause_after(began_s)):
            if isinstance(found := find(), Listening):
                self._is_searching = False
                return None if self._stopping.is_set else found
            warning.note(found)
        return None

    def _join_workers(self, found: Listening, options: ConnectOptions) -> SoleWorker:
        details = self._completed(found)
        address = options.addresses, details["host"], details["port"], details.get("id")
        return join_workers(self._service, address, is_proxied=self._is_proxied(found))

    def _is_proxied(self, found: Listening) -> bool:
        return not found.is_own or self.details.get("port", found.port) != found.port

    def _live(
        self,
        registry: Registry,
        found: Listening,
        workers: SoleWorker,
        program: asyncio.AbstractEventLoop | None,
    ) -> bool:
        """Keep the instance registered until the server stops. Return False after an error."""
        self._start_reports(registry)
        watching = _start(registry, "watchdog", partial(self._watch, program)) if program else None
        may_go_on = False
        self._polling = None
        try:
            self._retry(partial(self._follow_server, registry, found, workers))
            may_go_on = self._leave(registry, found, workers)
        except WaypostError as error:
            self._refused(error)
            return False
        finally:
            for task in filter(None, (watching, self._polling)):
                task.cancel()
            with suppress(WaypostError):  # The client may already be closed at exit.
                core = core_of(registry)
                client_loop_of(core).wait(core.disconnect() if may_go_on else core.close())
            workers.close()
        return True

    def _follow_server(self, registry: Registry, found: Listening, workers: SoleWorker) -> None:
        looked_s = monotonic()
        while not self._stopping.is_set:
            if self.may_serve_again and monotonic() > looked_s + SLOW_LOOK_S:
                looked_s = monotonic()
                if self.has_closed(found):
                    break
            self.on_look()
            self._keep_registered(registry, found, workers)
            self._report_health(registry, workers)
            self._stopping.wait(LOOK_S)

    async def _watch(self, program: asyncio.AbstractEventLoop) -> None:
        """Watch the server's event loop until this coroutine is canceled."""

        def on_change(is_blocked: bool) -> None:
            self._is_blocked = is_blocked
            if is_blocked:
                log.error("The event loop of %s has been blocked for a minute.", self.name)

        watchdog = LoopWatchdog(program, on_change=on_change, on_closed=self._stopping.set)
        try:
            await asyncio.Event().wait()
        finally:
            watchdog.stop()

    def _keep_registered(self, registry: Registry, found: Listening, workers: SoleWorker) -> None:
        if self._registration is None and workers.become_registrar():
            if not self._stopping.is_set and self.has_closed(found):
                if not self.may_serve_again:  # SIGTERM arrived before the hook could intercept it.
                    self._stopping.set()
                return
            request = self._request = request_of(
                registry.register(self.name, **self._completed(found))
            )
            if (before := workers.read()) is not None:
                request.go_on_from(before.id, before.incarnation)
                if before.version_checksum != crc32(self.details["version"].encode()):
                    before = replace(before, state="unregistered")
                self._adopt(before)  # During an outage, the registration blocks for seconds.
            self._state = before.state if before else "unregistered"
            # A takeover from another worker is not a new registration.
            self._is_announced = before is not None and before.incarnation > 0
            self._registration = client_loop_of(registry).wait(request.start())
        shared = workers.read()
        if self._registration is not None:
            if self._registration.instance.version != self.details["version"]:
                client_loop_of(registry).wait(self._update_version(self._registration))
            instance = self._registration.instance
            if (refusal := refusal_of(self._registration)) is not None:
                self._refused(refusal)
            elif self._registration.state == "registered":
                self._announce(registry, instance)
                if self._polling is None and self._state != "ready":
                    self._polled_id = instance.id
                    poll = partial(self._poll, registry, instance)
                    self._polling = _start(registry, "readiness", poll)
            own = SharedInstance(
                instance.id,
                instance.incarnation,
                os.getpid(),
                supervisor_id(),
                "refused" if refusal and self._state != "ready" else self._state,
                crc32(instance.version.encode()),
            )
            if self._polling is not None and self._polled_id != own.id:
                self._polling.cancel()
                self._polling = None
            if shared != own:
                workers.note(shared := own)
        if shared is not None:
            self._adopt(shared)

    async def _update_version(self, registration: Registration) -> None:
        if self._polling is not None:
            self._polling.cancel()
        self._readiness.state = "unregistered"  # ``_adopt`` may have run since ``set_version``.
        await registration.update(version=self.details["version"])
        self._polling, self._state = None, "unregistered"

    def _adopt(self, shared: SharedInstance) -> None:
        if self._meter is not None:
            self._meter.instance_id = shared.id
        self._readiness.state = shared.state

    async def _poll(self, registry: Registry, instance: Instance) -> None:
        """Follow the readiness of the instance until it is ready."""
        request = ReadyRequest(verbatim(instance.service), instance.version, instance.id)
        async for state, error in follow_readiness(core_of(registry), request):
            # Kubernetes does not show the body of a failed probe. Checks always start as failed.
            if state not in (self._state, "ready", "unhealthy"):
                log.announce(f"{self.name} is not ready. {error or REASONS[state]}")
            self._state = state

    def _refused(self, error: WaypostError) -> None:
        if not self._is_refusal_logged:
            log.error("%s is running but could not be registered. %s", self.name, error)
        self._is_refusal_logged, self._is_announced = True, False
        if self._state != "ready":
            self._readiness.state = "refused"
        required.add(self._readiness)

    def _announce(self, registry: Registry, instance: Instance) -> None:
        if self._is_announced:
            return
        self._is_announced, self._is_refusal_logged = True, False
        address = join_host_port(instance.host, instance.port)
        line = f"Waypost registered {instance.service}/{instance.id} at {address}."
        if self.detected is not None:
            features = "reports, lanes" if self._meter else "lanes"
            if self._meter and self.detected.drains:
                features = f"draining, {features}"
            line += (
                f" It found {self.detected.library}, and switched on {features} and calls by name."
            )
        log.announce(line)
        if instance.port != PLACEHOLDER_PORT:
            _start(registry, "address test", partial(self._verify, instance))

    async def _verify(self, instance: Instance) -> None:
        """Warn if the registered address does not lead to this service.

        The instance stays registered, because a port mapping may only work from other machines. The
        registry's own test is not enough, because it only connects, and may not be allowed to.
        """

        def verify() -> None:
            address = instance.host, instance.port
            # Without these options, the address is that of the server's own socket.
            needs_probe = self._protocol == "http" and bool(self.host or "port" in self.details)
            why = why_unverified(address, self.name, is_http=needs_probe)
            if why and not self._stopping.is_set:
                log.warning(
                    "%s is registered at %s, but %s. Unless consumers do reach the server at that "
                    "address, correct host= and port=, or the address that the server listens on.",
                    self.name,
                    join_host_port(*address),
                    why,
                )

        assert self._request is not None
        if not await self._request.has_failed_test():
            with suppress(RuntimeError):  # No thread can start while the interpreter exits.
                await run_in_thread(verify, "waypost verify")

    def _report_health(self, registry: Registry, workers: SoleWorker) -> None:
        why = "the provider's event loop is blocked" if self._is_blocked else self.why_unable()
        workers.set_able(not why)
        if why and (self._registration is None or workers.others_are_able()):
            why = ""
        if why != self._why_critical:
            if why:
                log.error("Marking %s as critical, because %s.", self.name, why)
            self._why_critical = why
            client_loop_of(registry).soon(lambda: core_of(registry).session.set_unable(why))

    def _completed(self, found: Listening) -> dict[str, Any]:
        # A loopback address cannot be used as the host of the proxy.
        is_hidden = found.is_private and self._is_proxied(found)
        host = self.host or (None if is_hidden else found.host or None)
        details: dict[str, Any] = {
            "host": host,
            "port": found.port,
            "zone": os.environ.get(ZONE_VARIABLE, ""),
        }
        details |= self.details
        meta: dict[str, str] = dict(details.get("meta") or {})
        if found.is_tls:
            meta.setdefault("scheme", "https")
        elif self._protocol and "kind" not in meta and len(meta) < META_PAIRS_MAX:
            # Unlike "scheme", this key does not rule out TLS, which a hook cannot always detect.
            meta.setdefault("protocol", self._protocol)
        details["meta"] = meta
        return details

    def _leave(self, registry: Registry, found: Listening, workers: SoleWorker) -> bool:
        """Handle the shutdown of this worker.

        If all workers are stopping, end the registration, after a drain if one was requested.
        Otherwise, hand the registration over to the remaining workers. Return True if the instance
        must stay registered so that another worker can take it over.
        """
        is_last = _comes_true(lambda: not workers.others_serve(), SIGNALS_APART_S * self._drains)
        if not is_last:
            if self._registration is not None:
                own = workers.read()
                workers.resign()
                _comes_true(
                    lambda: workers.read() != own or not workers.others_serve(), RESPONSE_TIMEOUT_S
                )
            return True
        # The server may only be restarting this worker, as gunicorn does after max_requests. Keep
        # the instance registered for the replacement worker.
        if not self._drains and workers.is_shared and supervisor_id() is not None:
            return True
        # The registrar ends the registration. The other workers wait for the registrar, or take
        # over if it has resigned.
        longest_s = self._drain_s + self._linger_s + RESPONSE_TIMEOUT_S
        if not _comes_true(workers.become_registrar, longest_s) or workers.read() is None:
            return False
        if self._registration is None:
            self._keep_registered(registry, found, workers)
        workers.note(None)
        if self._drains:
            ends_s = monotonic() + self._drain_s + self._linger_s
            is_last_instance = client_loop_of(registry).wait(self._drain(registry))
            if self._always_lingers or not is_last_instance:
                sleep(self._linger_s)  # Wait for requests that are already in transit.
            _comes_true(lambda: not has_unaccepted_connections(), ends_s - monotonic())
        return False

    async def _drain(self, registry: Registry) -> bool:
        """Drain the instance. Return True if it is known to be the last one of its service."""
        assert self._registration is not None
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await registry.status()
            return (await drain_to_stop(self._registration, self._drain_s)).is_last
        except (TimeoutError, WaypostError) as error:
            log.warning(
                "Could not drain %s. %s", self.name, str(error) or "The registry did not respond."
            )
            return False


def _start(registry: Registry, name: str, work: Callable[[], Awaitable[None]]) -> OsFuture[None]:
    return client_loop_of(registry).submit(supervise(name, work))


def pause_after(began_s: float) -> float:
    """Return the time until the next step of a search that began at ``began_s``."""
    return LOOK_S if monotonic() < began_s + SEARCH_S else SLOW_LOOK_S


def stop_all(registrations: Iterable[ServerRegistration], *, drain: bool) -> None:
    """Stop registrations concurrently, and block until all of them have ended."""
    stops = [partial(registration.stop, drain=drain) for registration in registrations]
    for has_ended in [start_thread(stop, "waypost drain") for stop in stops]:
        has_ended.wait()


def finish_requests(is_busy: Callable[[], bool]) -> None:
    """Block until ``is_busy`` returns False, or until ``FINISH_S`` has passed."""
    ends_s, idle_looks = monotonic() + FINISH_S, 0
    # Look several times, because the server may still be sending the last response.
    while idle_looks < 3 and monotonic() < ends_s:
        idle_looks = 0 if is_busy() else idle_looks + 1
        sleep(LOOK_S)


def _comes_true(condition: Callable[[], bool], within_s: float) -> bool:
    ends_s = monotonic() + within_s
    while not condition():
        if monotonic() >= ends_s:
            return False
        sleep(LOOK_S / 2)
    return True
