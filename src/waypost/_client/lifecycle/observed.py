"""The registrar's side of the observers, which combines a program's workers into one server.

The registrar polls the observers, adds the instance's name and id to their reports, and forwards
those to the registry.

A program may run several servers, such as an API and an admin server. The one on the port that the
user has chosen wins, then one with a hook in code, and then the one that began to start first (see
``_rank``). All workers with that address form the server, which can serve requests as long as one
of them can. A server that has lost all working workers gets some time to start new ones.
"""

import asyncio
import hmac
import socket
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final, cast

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.os.concealed import conceal, reveal
from waypost._base.os.forks import close_in_children
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._base.protocol.native import wire
from waypost._client.balance.load_weights import REPORT_S
from waypost._client.core import ClientCore
from waypost._client.lifecycle.channel import foreign_peer
from waypost._client.lifecycle.connections import FIRST_PAUSE_S, Connections, is_closed
from waypost._client.lifecycle.messages import (
    InFlight,
    Poll,
    Report,
    State,
    decode_observation,
    encode,
)
from waypost._client.lifecycle.server import Server
from waypost._client.lifecycle.settings import BLOCKED_S, InstanceSettings
from waypost._client.lifecycle.sockets import Listening, cpu_time, is_descendant, preferred
from waypost._client.provider.check import Check
from waypost._client.provider.registration import Registration
from waypost._client.registry import TTL_DEFAULT_S
from waypost.model import LoadReport

log = SafeLogger("waypost.integrations")

# How long a worker without requests must live to count as working, which excludes a crash loop.
SETTLE_S: Final = 1.0

# The maximum size of a message, which allows for a list of 100,000 requests in flight.
_LINE_BYTES_MAX: Final = 16 << 20

# The shortest wait for a working worker, and the interval at which a wait checks the port.
REPLACEMENT_S: Final = 5.0

# How often to check a worker per TTL. It takes three checks to notice that one is frozen.
_POLLS_PER_LEASE: Final = 4

_RESPONSE_S: Final = 0.25  # How long a stop waits for a worker's report. A slower worker is busy.
UNIX_ONLY: Final = "it listens on no TCP port. Pass the port of its proxy with --port or port=."


class Worker(asyncio.Protocol):
    """The connection to one observer."""

    state: State  # The latest state that the observer has sent.

    def __init__(self, server: ObservedServer, secret: str) -> None:
        self._server = server
        self._secret = secret
        self._buffer = b""
        self._is_authenticated = False
        self._is_foreign = False
        # The one pending timer. Until the secret arrives, it aborts the connection after a while.
        # From then on, it is the timer of `poll_later`.
        self._timer: asyncio.TimerHandle | None = None
        self._silent_s = 0.0  # How long the current poll has had no response.

        # The CPU time at the previous check of a silent worker, or None before the first one.
        self._cpu_time: float | None = None

        # Whether the worker has completed a request, or has lived for `SETTLE_S`.
        self.is_settled = False

        self.is_frozen = False  # Whether the worker has stopped responding to polls. See `check`.
        self.has_websockets = False

        # The requests in flight, which a report lists only during a stop.
        self.requests: list[InFlight] | None = None

        # An event that is clear while a poll waits for its report.
        self.has_responded = asyncio.Event()

        self.has_responded.set()

    @property
    def ports(self) -> set[int]:
        return {address.port for address in self.state.addresses if address.port}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        connection = transport.get_extra_info("socket")
        close_in_children(connection)

        # A worker has another user if its server gives up root, as with 'gunicorn --user'.
        # Such a worker is accepted only if it descends from this process.
        pid = foreign_peer(connection)
        self._is_foreign = pid is not None
        if pid is not None and not is_descendant(pid):
            self.transport.abort()
        else:
            self._server.connections.add(self)
            self._timer = asyncio.get_running_loop().call_later(BLOCKED_S, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        if not self._is_authenticated:
            secret = reveal(self._secret).encode()
            if not lines or not hmac.compare_digest(lines.pop(0), secret):
                self.transport.abort()
                return
            self._is_authenticated = True
            self._cancel_timer()

        if len(self._buffer) > _LINE_BYTES_MAX:
            self.transport.abort()

        try:
            for message in map(decode_observation, lines):
                if isinstance(message, State):
                    self._take_state(message)
                elif isinstance(message, Report):
                    self._take_report(message)
                else:  # The message is ``Active``: an idle worker has received a request.
                    self.poll()
        except UNDECODABLE as error:
            log.warning(
                "Cannot read the message of a hook (%s). Install the same version of Waypost for "
                "the command and for its program.",
                error,
            )
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._cancel_timer()
        self.has_responded.set()
        self._server.connections.discard(self)
        if self in self._server.workers:
            self._server.workers.remove(self)
            self._server.update()

    def poll(self) -> None:
        self._cancel_timer()
        if not self.transport.is_closing():
            self.has_responded.clear()
            self.transport.write(encode(self._server.poll_for(self)))

    def poll_later(self, delay_s: float) -> None:
        self._cancel_timer()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.poll)

    def check(self, interval_s: float) -> None:
        """Poll the worker, or find out why it has not responded since the previous check."""
        if self.has_responded.is_set():
            self.poll()
            return

        # A long computation in C keeps the observer's thread from running. A silent worker
        # therefore counts as frozen only if it uses no CPU time, or stays silent for too long.
        previous_cpu_time = self._cpu_time
        self._cpu_time = cpu_time(self.state.pid)
        self._silent_s += interval_s
        self.is_frozen = self._cpu_time == previous_cpu_time or self._silent_s > BLOCKED_S
        self._server.update()

    def _drop_untrusted_registry(self, settings: InstanceSettings) -> None:
        """Ignore the registry that a worker names if it runs as another user.

        That user must not make this process read a file, or send its token elsewhere.
        """
        if self._is_foreign:
            settings.options.pop("registry", None)
            settings.variables.pop("registry", None)

    def _restore_types(self, settings: InstanceSettings) -> None:
        for values in settings.options, settings.variables:
            registry = conceal(values.pop("registry", None))
            if registry:
                values["registry"] = registry

        checks = settings.options.get("checks")
        if checks:
            settings.options["checks"] = msgspec.convert(checks, list[Check])

    def _take_state(self, state: State) -> None:
        self._drop_untrusted_registry(state.settings)
        self._restore_types(state.settings)
        self.state = state
        if self not in self._server.workers:
            self._server.workers.append(self)
        if state.phase != "starting":
            asyncio.get_running_loop().call_later(SETTLE_S, self._settle)
        self._server.update()

    def _take_report(self, report: Report) -> None:
        self.requests = report.requests
        self._silent_s = 0.0
        self._cpu_time = None
        self.has_websockets = report.has_websockets
        self.has_responded.set()

        if self.is_frozen:
            self.is_frozen = False
            self._server.update()
        if report.load is not None and report.load.completed:
            self._settle()
        self._server.forward(self, report)

    def _settle(self) -> None:
        if not (self.is_settled or self.transport.is_closing()):
            self.is_settled = True
            self._server.update()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class ObservedServer(Server):
    """A server whose workers have observers.

    Each ``Worker`` calls ``update`` when it changes. That method derives the inherited attributes,
    which the lifecycle reads: the ``settings``, the address in ``listening``, the ``library``, and
    the health in ``is_frozen`` and ``why_unable``. It then sets the event ``changed``.
    """

    def __init__(self, settings: InstanceSettings, listener: socket.socket, secret: str) -> None:
        super().__init__(settings)
        self.why_waiting = "no worker has loaded the application. See the log of the server."

        # All connected observers, including those that have sent nothing yet.
        self.connections: set[Worker] = set()

        self.workers: list[Worker] = []  # The observers that have sent their state, oldest first.
        self.selected: list[Worker] = []  # The workers that form the registered server.
        # The registrar's settings. `settings` combines them with those of the selected hook.
        self._own_settings = settings

        self._listener = listener
        self._secret = secret

        self._began_s = monotonic()

        # The address of the server that was chosen last, or None before the first choice.
        self._chosen: Listening | None = None

        # How long to wait for a working worker. A slow application gets twice its first start.
        self._replacement_s = REPLACEMENT_S

        # The latest timer of the wait for a working worker, or None while the server has one.
        self._replacement_timer: asyncio.TimerHandle | None = None

        self._is_replacement_overdue = False
        self._is_stopping = False
        self._sockets = Connections()

        # Where the reports go, or None until the instance is registered.
        self._destination: tuple[ClientCore, Registration] | None = None

        # False if something other than the workers reports the instance's load.
        self._sends_load = True

        # The time between two load reports, as the registry has last requested it.
        self._load_interval_s = REPORT_S

        close_in_children(listener)

    async def watch(self) -> None:
        """Accept the observers' connections, and check the selected workers at intervals."""
        loop = asyncio.get_running_loop()
        channel = await loop.create_server(lambda: Worker(self, self._secret), sock=self._listener)
        try:
            while True:
                ttl_s = min(self.settings.get("ttl") or inf, TTL_DEFAULT_S)
                interval_s = ttl_s / _POLLS_PER_LEASE
                await asyncio.sleep(interval_s)
                for worker in self.selected:
                    worker.check(interval_s)
        finally:
            self._is_stopping = True
            channel.close()
            for worker in self.connections:
                worker.transport.abort()

    # The server's state

    def update(self) -> None:
        if self._is_stopping:  # The address and the health no longer matter.
            self.selected = self._workers_of(self.listening) if self.listening else []
            return

        chosen = self._choose_server()
        self._apply_hook_settings(chosen)
        address = self._locate(chosen)  # This depends on the new settings.

        # Without a current address, the last one stays registered while workers are replaced.
        if address is not None:
            is_first_address = self.listening is None
            if is_first_address:
                self._replacement_s = max(REPLACEMENT_S, 2 * (monotonic() - self._began_s))
            self.listening = address

        self._select(self._workers_of(address) if address else [])
        self._update_replacement_wait(is_listening=address is not None)
        self._update_health()
        self.changed.set()

    def _choose_server(self) -> Listening | None:
        """Return the address of the best server or None while none or a better one is expected."""
        serving = self.in_phase("serving")
        if not serving:
            return None

        best = min(serving, key=self._rank)
        if not self._is_replacement_overdue and self._expects_better(best, serving):
            return None

        self._chosen = preferred(best.state.addresses, self._chosen_port(best))
        return self._chosen

    def _rank(self, worker: Worker) -> tuple[bool, ...]:
        """Return a worker's drawbacks, the most serious one first. The lowest rank wins."""
        lacks_chosen_port = self._chosen_port(worker) not in worker.ports
        serves_no_port = PLACEHOLDER_PORT in worker.ports  # A Celery worker is an example.
        has_automatic_hook = not worker.state.is_in_code
        changes_address = self._chosen not in worker.state.addresses
        started_later = worker.ports.isdisjoint(self._first_ports())
        return lacks_chosen_port, serves_no_port, has_automatic_hook, changes_address, started_later

    def _expects_better(self, best: Worker, serving: list[Worker]) -> bool:
        """Return True if the right server is still starting, or its workers are being replaced."""
        is_chosen_by_user = best.state.is_in_code or self._chosen_port(best) in best.ports
        if is_chosen_by_user:
            return False

        if self._chosen is None:  # Wait for a server that began to start earlier.
            return bool(best.ports) and best.ports.isdisjoint(self._first_ports())
        return not _workers_at(self._chosen, serving)  # Wait for the previous choice to return.

    def _chosen_port(self, worker: Worker) -> int | None:
        """Return the port that the user has set for the registrar, or else for a worker's hook."""
        hooks_port = worker.state.settings.get("port")
        return cast("int | None", self._own_settings.get("port", hooks_port))

    def _first_ports(self) -> set[int]:
        """Return the ports of the server that began to start first."""
        for worker in self.workers:
            if worker.ports:
                return worker.ports
        return set()

    def _apply_hook_settings(self, chosen: Listening | None) -> None:
        """Combine the registrar's settings with those of the chosen server's newest worker.

        Until the first worker serves, a worker that has imported the application stands in.
        """
        serving = self.in_phase("serving")
        if chosen is not None:
            candidates = _workers_at(chosen, serving)
        elif not serving and self._chosen is None:
            candidates = self.in_phase("imported")
        else:
            return

        if candidates:
            self.settings = self._own_settings.with_hook(candidates[-1].state.settings)

    def _locate(self, reported: Listening | None) -> Listening | None:
        """Return the address to register, or None if there is none yet.

        ``reported`` is the address that the chosen server's workers report. This class accepts it
        if it has a port. The subclass for ``waypost run`` also searches the program's open sockets.
        """
        if reported is None:
            return None

        has_tcp_port = bool(self.settings.get("port", reported.port))  # A Unix socket has port 0.
        if not has_tcp_port:
            self.why_waiting = UNIX_ONLY
            return None
        return reported

    def _select(self, workers: list[Worker]) -> None:
        """Make these workers the registered server, and poll those that are new to it."""
        new_workers = set(workers) - set(self.selected)
        self.selected = workers
        for worker in new_workers:
            worker.poll()
        self.library = workers[-1].state.library if workers else ""

    def in_phase(self, phase: str) -> list[Worker]:
        return [worker for worker in self.workers if worker.state.phase == phase]

    def _workers_of(self, listening: Listening) -> list[Worker]:
        """Return the workers that form the server at an address.

        If none listens there, they are the workers without a TCP port, which a proxy must serve. If
        there are none either, they are those that have only imported the application.
        """
        serving = self.in_phase("serving")
        workers = _workers_at(listening, serving)
        if workers:
            return workers

        behind_proxy = [worker for worker in serving if not worker.ports]
        return behind_proxy or self.in_phase("imported")

    def _update_replacement_wait(self, *, is_listening: bool) -> None:
        """Start or end the wait for a working worker, after which the server counts as down.

        A worker is known to work once it has completed a request or has not crashed at once
        (``is_settled``). A server without observed workers only has to listen.
        """
        is_unobserved = not self.selected
        has_settled_worker = any(worker.is_settled for worker in self.selected)
        if is_listening and (is_unobserved or has_settled_worker):
            if self._replacement_timer is not None:
                self._replacement_timer.cancel()
            self._replacement_timer = None
            self._is_replacement_overdue = False
        elif self.listening is not None and self._replacement_timer is None:
            self._await_replacement(monotonic() + self._replacement_s)

    def _await_replacement(self, until_s: float) -> None:
        """Wait for ``REPLACEMENT_S``, and then until ``until_s`` as long as the port stays open."""

        def check() -> None:
            if monotonic() < until_s and self.listening and not is_closed(self.listening):
                self._await_replacement(until_s)
            else:
                self._is_replacement_overdue = True
                self.update()

        self._replacement_timer = asyncio.get_running_loop().call_later(REPLACEMENT_S, check)

    def _update_health(self) -> None:
        workers = self.selected
        responding = [worker for worker in workers if not worker.is_frozen]
        self.is_frozen = bool(workers) and not responding

        reasons = [worker.state.why_unable for worker in responding]
        if self._is_replacement_overdue:
            why = "the server does not accept requests"
        else:
            why = min(reasons, default="")  # A worker that can serve has "", which sorts first.
        if why and why != self.why_unable:
            log.error("Marking %s as critical, because %s.", self.settings.name, why)
        elif self.why_unable and not why and responding:
            log.error("Restoring the health of %s, which can serve again.", self.settings.name)
        self.why_unable = why

    # Reports

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        self._destination = core, registration
        if core.traffic is not None:
            core.traffic.kind = "provider"

        for worker in self.selected:
            worker.poll()

    def poll_for(self, worker: Worker) -> Poll:
        """Build the next poll for a worker. It names the instance only for a selected one."""
        destination = self._destination
        if destination is None or worker not in self.selected:
            return Poll(instance=None, is_stopping=self._is_stopping)

        core, registration = destination
        instance = registration.instance
        is_certain = core.namespace.is_certain(self.settings.name)
        return Poll(
            instance=(instance.service, instance.host, instance.port),
            is_name_certain=is_certain,
            is_stopping=self._is_stopping,
        )

    def forward(self, worker: Worker, report: Report) -> None:
        """Send a selected worker's report, and poll a busy one again when the next is due."""
        if self._destination is None or worker not in self.selected:
            return

        core, registration = self._destination
        traffic = core.traffic
        instance = registration.instance
        if traffic is not None and report.counts:
            version = self._own_settings.with_hook(worker.state.settings).get("version", "")
            row = instance.service, instance.id, version
            traffic.tally.add_all(row, report.counts, report.routes)
            traffic.schedule()

        if report.load is not None:
            if self._sends_load:
                self._send_load(core, registration, report.load)
            worker.poll_later(self._load_interval_s)

    def _send_load(self, core: ClientCore, registration: Registration, load: LoadReport) -> None:
        connection = core.channel.connection
        if connection is None or connection.is_silent:
            return

        instance = registration.instance
        load = msgspec.structs.replace(load, service=instance.service, id=instance.id)
        response = connection.start_request(wire.LOAD, wire.encode(load))
        response.add_done_callback(self._set_load_interval)

    def _set_load_interval(self, response: asyncio.Future[bytes]) -> None:
        """Read the response to a load report, which is the milliseconds until the next one."""
        if not response.cancelled() and response.exception() is None:
            self._load_interval_s = wire.decode_number(response.result()) / 1000

    # Stopping

    async def requests(self) -> list[InFlight] | None:
        """Return the requests in flight, or None without workers on a system that hides sockets.

        The workers report those that have reached the application. The kernel reveals the others:
        requests that a busy server queues, and uploads that it buffers.
        """
        assert self.listening is not None
        await self._poll_all()

        workers = _workers_at(self.listening, self.selected)
        if not workers:
            return self._sockets.requests(self.listening)
        if all(worker.is_frozen for worker in workers):
            return []

        reported = _reported_requests(workers)
        quiet_s = _longest_client_silence_s(self.listening, workers, reported)
        # The workers report their streams, so the sockets need not guess which responses pause.
        unreported = self._sockets.requests(self.listening, quiet_s=quiet_s, pauses=False)
        return reported + (unreported or [])

    async def stop(self) -> None:
        await self._poll_all()

    async def _poll_all(self) -> None:
        """Mark the server as stopping, poll its workers, and wait briefly for their reports."""
        self._is_stopping = True
        for worker in self.selected:
            if worker.has_responded.is_set():
                worker.poll()
        with suppress(TimeoutError):
            async with asyncio.timeout(_RESPONSE_S):
                for worker in self.selected:
                    await worker.has_responded.wait()


def _workers_at(address: Listening, workers: list[Worker]) -> list[Worker]:
    return [worker for worker in workers if address in worker.state.addresses]


def _reported_requests(workers: list[Worker]) -> list[InFlight]:
    requests: list[InFlight] = []
    for worker in workers:
        if worker.has_responded.is_set() and worker.requests is not None:
            requests += worker.requests
        elif not worker.is_frozen:
            # A worker that has not reported is busy, so it has a request of unknown age.
            requests.append(InFlight(age_s=inf))
    return requests


def _longest_client_silence_s(
    listening: Listening, workers: list[Worker], reported: list[InFlight]
) -> float:
    """Return how long a client may have been silent for its socket to count as a request."""
    # While a worker has not begun to respond to one request, others may be queued for any time.
    lacks_response = any(request.stream_s is None for request in reported)
    if lacks_response:
        return inf

    # Nothing is queued, so only an upload is left. Its client pauses no longer than a stream does.
    has_websockets = any(worker.has_websockets for worker in workers)
    if listening.protocol == "http" and not has_websockets:
        return FIRST_PAUSE_S

    return 0  # The messages of a WebSocket or of gRPC could be mistaken for an upload.
