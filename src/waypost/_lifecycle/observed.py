"""Combines the messages of a program's observers into one server, in the owner's process.

If the program has several servers, the one on the chosen port wins, then one with a hook in code,
and then the one that began to start first. All workers with its address form the server, which can
serve requests as long as one of them can.

An observer runs in each worker process of a server and reports on it. The owner is the process that
registers the instance. It polls the observers, and forwards their reports to the registry.
"""

import asyncio
import hmac
import socket
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final, cast

import msgspec

from waypost._balance.load_weights import REPORT_S
from waypost._client.core import ClientCore
from waypost._client.provider.check import Check
from waypost._client.provider.registration import Registration
from waypost._client.registry import TTL_DEFAULT_S
from waypost._lifecycle.channel import foreign_peer
from waypost._lifecycle.connections import FIRST_PAUSE_S, Connections, is_closed
from waypost._lifecycle.lifecycle import Server
from waypost._lifecycle.messages import InFlight, Poll, Report, State, decode_observation, encode
from waypost._lifecycle.processes import cpu_time, is_descendant
from waypost._lifecycle.settings import BLOCKED_S, InstanceSettings
from waypost._lifecycle.sockets import Listening, preferred
from waypost._os.concealed import conceal, reveal
from waypost._os.forks import close_in_children
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._protocol.native import wire
from waypost.model import LoadReport

log = SafeLogger("waypost.integrations")

SETTLE_S: Final = 1.0
"""How long a worker without requests must live to count as working, which excludes a crash loop."""
REPLACEMENT_S: Final = 5.0
"""How long a server may have no working worker, so that it can replace all of them.

While its port stays open, a slow application gets twice the time of its first start instead.
"""
_POLLS_PER_LEASE: Final = 4
"""A freeze shows at the third poll after it, which must be within one lease."""
_RESPONSE_S: Final = 0.25
"""How long a stop waits for a worker's report. A worker that takes longer is busy."""
_LINE_BYTES_MAX: Final = 16 << 20
"""The size of a message, which allows for a list of 100,000 requests in flight."""
UNIX_ONLY: Final = "it listens on no TCP port. Pass the port of its proxy with --port or port=."


class Worker(asyncio.Protocol):
    """The connection to one observer. Its first line must be the secret.

    Attributes:
        state: The latest state that the observer has sent.
        is_settled: Whether the worker has completed a request, or has lived for ``SETTLE_S``.
        is_frozen: Whether the worker ignores a poll and uses no CPU time, or ignores it for long.
        requests: The requests in flight, which a report lists only during a stop.
        has_responded: An event that is clear while a poll waits for its report.
    """

    state: State

    def __init__(self, server: "ObservedServer", secret: str) -> None:
        self._server = server
        self._secret = secret
        self._buffer = b""
        self._is_authenticated = False
        self._is_foreign = False
        """Whether the worker runs as another user."""
        self._timer: asyncio.TimerHandle | None = None
        """The deadline for the secret, and after that the timer of the next poll."""
        self._silent_s = 0.0
        """How long the current poll has had no response."""
        self._cpu_time = -1.0
        """The CPU time at the previous check of a silent worker, or -1 before the first one."""

        self.is_settled = False
        self.is_frozen = False
        self.has_websockets = False
        self.requests: list[InFlight] | None = None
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
        except msgspec.MsgspecError as error:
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
        before = self._cpu_time
        self._cpu_time = cpu_time(self.state.pid)
        self._silent_s += interval_s
        self.is_frozen = self._cpu_time == before or self._silent_s > BLOCKED_S
        self._server.update()

    def _take_state(self, state: State) -> None:
        for values in state.settings.options, state.settings.variables:
            # Another user must not make this process read a file, or send its token elsewhere.
            registry = conceal(values.pop("registry", None))
            if registry and not self._is_foreign:
                values["registry"] = registry
        if checks := state.settings.options.get("checks"):
            state.settings.options["checks"] = msgspec.convert(checks, list[Check])

        self.state = state
        if self not in self._server.workers:
            self._server.workers.append(self)
        if state.phase != "starting":
            asyncio.get_running_loop().call_later(SETTLE_S, self._settle)
        self._server.update()

    def _take_report(self, report: Report) -> None:
        self.requests = report.requests
        self._silent_s = 0.0
        self._cpu_time = -1.0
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

    Attributes:
        connections: All connected observers, including those that have sent nothing yet.
        workers: The observers that have sent their state, oldest first.
        selected: The workers that form the registered server.
    """

    def __init__(self, settings: InstanceSettings, listener: socket.socket, secret: str) -> None:
        super().__init__(settings)
        self.why_waiting = "no worker has loaded the application. See the log of the server."
        self.connections: set[Worker] = set()
        self.workers: list[Worker] = []
        self.selected: list[Worker] = []
        self._own_settings = settings
        """The owner's settings. ``settings`` combines them with those of the selected hook."""
        self._listener = listener
        self._secret = secret

        self._stated: Listening | None = None
        """The latest address that a selected worker has stated."""
        self._reports_to: tuple[ClientCore, Registration] | None = None

        self._began_s = monotonic()
        self._replacement_s = REPLACEMENT_S
        """How long this server may have no working worker while its port stays open."""
        self._replacement: asyncio.TimerHandle | None = None
        """The timer that starts when the server loses its last working worker."""
        self._is_down = False
        """Whether the wait for a working worker has ended without one."""
        self._is_stopping = False
        self._sockets = Connections()
        self._load_interval_s = REPORT_S
        close_in_children(listener)

    async def watch(self) -> None:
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
        """Derive the attributes from the state of the workers."""
        if self._is_stopping:  # The address and the health no longer matter.
            self.selected = self._workers_of(self.listening) if self.listening else []
            return

        stated = self._choose_server()
        listening = self._locate(stated)
        if listening is not None:
            if self.listening is None:
                self._replacement_s = max(REPLACEMENT_S, 2 * (monotonic() - self._began_s))
            self.listening = listening

        before = self.selected
        self.selected = self._workers_of(listening) if listening else []
        for worker in set(self.selected) - set(before):
            worker.poll()

        self.library = self.selected[-1].state.library if self.selected else ""
        self._update_health(listening is not None)
        self.changed.set()

    def _choose_server(self) -> Listening | None:
        """Return the address of the best observed server, if any, and apply its settings."""
        serving = self.in_phase("serving")
        if not serving:
            imported = self.in_phase("imported")
            if imported and self._stated is None:
                self.settings = self._own_settings.with_hook(imported[-1].state.settings)
            return None

        best = min(serving, key=self._rank)
        if self._must_wait_for_other(best, serving):
            return None

        stated = preferred(best.state.addresses, self._port_for(best))
        self._stated = stated
        newest = _workers_at(stated, serving)[-1]
        self.settings = self._own_settings.with_hook(newest.state.settings)
        return stated

    def _port_for(self, worker: Worker) -> int | None:
        """Return the port that the user has chosen, for the owner or for a worker's hook."""
        hooks_port = worker.state.settings.get("port")
        return cast("int | None", self._own_settings.get("port", hooks_port))

    def _first_ports(self) -> set[int]:
        """Return the ports of the server that began to start first."""
        for worker in self.workers:
            if worker.ports:
                return worker.ports
        return set()

    def _rank(self, worker: Worker) -> tuple[bool, ...]:
        """Return a worker's drawbacks, the most serious one first. The lowest rank wins."""
        return (
            self._port_for(worker) not in worker.ports,
            PLACEHOLDER_PORT in worker.ports,
            not worker.state.is_in_code,
            self._stated not in worker.state.addresses,
            worker.ports.isdisjoint(self._first_ports()),
        )

    def _must_wait_for_other(self, best: Worker, serving: list[Worker]) -> bool:
        """Return True if the right server is still starting, or its workers are being replaced."""
        is_chosen = best.state.is_in_code or self._port_for(best) in best.ports
        if is_chosen or self._is_down:
            return False

        if self._stated is None:
            return bool(best.ports) and best.ports.isdisjoint(self._first_ports())
        return not _workers_at(self._stated, serving)

    def _locate(self, stated: Listening | None) -> Listening | None:
        """Return the address at which the server now accepts requests, if it does."""
        if stated is not None and not self.settings.get("port", stated.port):
            self.why_waiting = UNIX_ONLY
            return None
        return stated

    def in_phase(self, phase: str) -> list[Worker]:
        return [worker for worker in self.workers if worker.state.phase == phase]

    def _workers_of(self, listening: Listening) -> list[Worker]:
        """Return the workers that form the server at an address.

        If none listens there, they are the workers without a TCP port, which a proxy must serve. If
        there are none either, they are those that have only imported the application.
        """
        serving = self.in_phase("serving")
        if workers := _workers_at(listening, serving):
            return workers

        behind_proxy = [worker for worker in serving if not worker.ports]
        return behind_proxy or self.in_phase("imported")

    def _update_health(self, is_listening: bool) -> None:
        """Set ``is_frozen`` and ``why_unable``, and start or end the wait for a working worker."""
        workers = self.selected
        has_settled = not workers or any(worker.is_settled for worker in workers)
        if is_listening and has_settled:
            if self._replacement is not None:
                self._replacement.cancel()
            self._replacement = None
            self._is_down = False
        elif self._replacement is None and self.listening is not None:
            self._await_replacement(monotonic() + self._replacement_s)

        reasons = [worker.state.why_unable for worker in workers if not worker.is_frozen]
        self.is_frozen = bool(workers) and not reasons
        if self._is_down:
            why = "the server does not accept requests"
        else:
            why = min(reasons, default="")  # A worker that can serve has "", which sorts first.
        if why and why != self.why_unable:
            log.error("Marking %s as critical, because %s.", self.settings.name, why)
        self.why_unable = why

    def _await_replacement(self, until_s: float) -> None:
        """Mark the server as down once ``until_s`` has passed or its port has closed."""

        def look() -> None:
            if monotonic() < until_s and self.listening and not is_closed(self.listening):
                self._await_replacement(until_s)
            else:
                self._is_down = True
                self.update()

        self._replacement = asyncio.get_running_loop().call_later(REPLACEMENT_S, look)

    # Reports

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        self._reports_to = core, registration
        if core.traffic is not None:
            core.traffic.source = "provider"
        for worker in self.selected:
            worker.poll()

    def poll_for(self, worker: Worker) -> Poll:
        if self._reports_to is None or worker not in self.selected:
            return Poll(instance=None, is_stopping=self._is_stopping)
        core, registration = self._reports_to
        instance = registration.instance
        is_certain = core.namespace.is_certain(self.settings.name)
        return Poll(
            instance=(instance.service, instance.host, instance.port),
            is_name_certain=is_certain,
            is_stopping=self._is_stopping,
        )

    def forward(self, worker: Worker, report: Report) -> None:
        """Send a report to the registry, and poll again at the interval that it requests."""
        if self._reports_to is None or worker not in self.selected:
            return

        core, registration = self._reports_to
        traffic = core.traffic
        instance = registration.instance
        if traffic is not None and report.counts:
            version = self._own_settings.with_hook(worker.state.settings).get("version", "")
            row = instance.service, instance.id, version
            traffic.tally.add_all(row, report.counts, report.routes)
            traffic.schedule()
        if report.load is not None:
            self._send_load(report.load)
            worker.poll_later(self._load_interval_s)

    def _send_load(self, load: LoadReport) -> None:
        def set_pace(response: "asyncio.Future[bytes]") -> None:
            if not response.cancelled() and response.exception() is None:
                self._load_interval_s = wire.decode_number(response.result()) / 1000

        if self._reports_to is None:
            return
        core, registration = self._reports_to
        connection = core.channel.connection
        if connection is None or connection.is_silent:
            return

        instance = registration.instance
        load = msgspec.structs.replace(load, service=instance.service, id=instance.id)
        connection.start_request(wire.LOAD, wire.encode(load)).add_done_callback(set_pace)

    # Stopping

    async def requests(self) -> list[InFlight] | None:
        assert self.listening is not None
        await self._poll_all()
        workers = _workers_at(self.listening, self.selected)
        if not workers:
            return self._sockets.requests(self.listening)
        if all(worker.is_frozen for worker in workers):
            return []

        requests: list[InFlight] = []
        for worker in workers:
            if worker.has_responded.is_set() and worker.requests is not None:
                requests += worker.requests
            elif not worker.is_frozen:
                # A worker that has not reported is busy, so it has a request of unknown age.
                requests.append(InFlight(age_s=inf))

        # A hook does not see the requests that a busy server queues, or an upload that the server
        # buffers, so the sockets are examined too. A socket counts if its client has sent data
        # within ``quiet_s``. While a request has no response, others may be queued for any time.
        # Otherwise, only an upload counts, unless the messages of a WebSocket or of gRPC could be
        # mistaken for one.
        if any(request.stream_s is None for request in requests):
            quiet_s = inf
        elif self.listening.protocol == "http" and not any(
            worker.has_websockets for worker in workers
        ):
            quiet_s = FIRST_PAUSE_S
        else:
            quiet_s = 0
        unseen = self._sockets.requests(self.listening, quiet_s=quiet_s, pauses=False)
        return requests + (unseen or [])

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
