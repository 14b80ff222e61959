"""Combines the reports of a program's worker processes into one server.

This module runs in the *owner*, the process that registers the instance. Each worker has an
*observer*, which reports the worker's address and requests, and the settings of its *hook*
(Waypost's code in the application). The owner polls the observers, and forwards their reports to
the registry.

If the program has several servers, ``ServerChoice`` picks one. All workers with that address form
the server, which can serve requests as long as one of them can.
"""

import asyncio
import socket
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Final

import msgspec

from waypost._balance.load_weights import REPORT_S
from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.registry import TTL_DEFAULT_S
from waypost._lifecycle.connections import FIRST_PAUSE_S, Connections
from waypost._lifecycle.messages import InFlight, Poll, Report
from waypost._lifecycle.observed_worker import Worker, workers_at
from waypost._lifecycle.replacement import ReplacementWait
from waypost._lifecycle.server import Server
from waypost._lifecycle.server_choice import ServerChoice
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._os.forks import close_in_children
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.native import wire
from waypost.model import LoadReport

log = SafeLogger("waypost.integrations")

_POLLS_PER_LEASE: Final = 4
"""How often to check a worker per TTL. It takes three checks to notice that one is frozen."""
_RESPONSE_S: Final = 0.25
"""How long a stop waits for a worker's report. A worker that takes longer is busy."""
UNIX_ONLY: Final = "it listens on no TCP port. Pass the port of its proxy with --port or port=."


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

        self._began_s = monotonic()
        self._choice = ServerChoice(settings, self.workers)
        self._replacement = ReplacementWait(self, on_expiry=self.update)
        self._is_stopping = False
        self._sockets = Connections()
        """The kernel's view of the server's connections, which a stop also consults."""

        self._reports_to: tuple[ClientCore, Registration] | None = None
        """The client and the instance for the workers' reports, or None until it is registered."""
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
        """Derive the attributes from the state of the workers."""
        if self._is_stopping:  # The address and the health no longer matter.
            self.selected = self._workers_of(self.listening) if self.listening else []
            return

        stated = self._choose_server()
        listening = self._locate(stated)
        if listening is not None:
            if self.listening is None:
                self._replacement.allow_for_start(monotonic() - self._began_s)
            self.listening = listening

        previous = self.selected
        self.selected = self._workers_of(listening) if listening else []
        for worker in set(self.selected) - set(previous):
            worker.poll()

        self.library = self.selected[-1].state.library if self.selected else ""
        self._update_health(is_listening=listening is not None)
        self.changed.set()

    def _choose_server(self) -> Listening | None:
        """Return the address of the best observed server, if any, and apply its settings."""
        serving = self.in_phase("serving")
        if not serving:
            imported = self.in_phase("imported")
            if imported and self._choice.address is None:
                self.settings = self._own_settings.with_hook(imported[-1].state.settings)
            return None

        stated = self._choice.choose(serving, may_wait=not self._replacement.has_expired)
        if stated is not None:
            newest = workers_at(stated, serving)[-1]
            self.settings = self._own_settings.with_hook(newest.state.settings)
        return stated

    def _locate(self, stated: Listening | None) -> Listening | None:
        """Return the address to register, given the one that the workers have stated, if any."""
        if stated is not None and not self.settings.get("port", stated.port):
            self.why_waiting = UNIX_ONLY
            return None
        return stated

    def in_phase(self, phase: str) -> list[Worker]:
        """Return the workers whose application is "imported", "starting" or "serving"."""
        return [worker for worker in self.workers if worker.state.phase == phase]

    def _workers_of(self, listening: Listening) -> list[Worker]:
        """Return the workers that form the server at an address.

        If none listens there, they are the workers without a TCP port, which a proxy must serve. If
        there are none either, they are those that have only imported the application.
        """
        serving = self.in_phase("serving")
        workers = workers_at(listening, serving)
        if workers:
            return workers

        behind_proxy = [worker for worker in serving if not worker.ports]
        return behind_proxy or self.in_phase("imported")

    def _update_health(self, *, is_listening: bool) -> None:
        """Set ``is_frozen`` and ``why_unable``, and start or end the wait for a working worker."""
        workers = self.selected
        has_settled = not workers or any(worker.is_settled for worker in workers)
        if is_listening and has_settled:
            self._replacement.reset()
        elif self.listening is not None:
            self._replacement.begin()

        responding = [worker for worker in workers if not worker.is_frozen]
        self.is_frozen = bool(workers) and not responding

        reasons = [worker.state.why_unable for worker in responding]
        if self._replacement.has_expired:
            why = "the server does not accept requests"
        else:
            why = min(reasons, default="")  # A worker that can serve has "", which sorts first.
        if why and why != self.why_unable:
            log.error("Marking %s as critical, because %s.", self.settings.name, why)
        self.why_unable = why

    # Reports

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        self._reports_to = core, registration
        if core.traffic is not None:
            core.traffic.source = "provider"
        for worker in self.selected:
            worker.poll()

    def poll_for(self, worker: Worker) -> Poll:
        """Build the next poll for a worker. It names the instance only for a selected one."""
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
        """Send a load report. The registry responds with the milliseconds until the next one."""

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
        """Return the requests in flight, from the workers' reports and from the kernel."""
        assert self.listening is not None
        await self._poll_all()
        workers = workers_at(self.listening, self.selected)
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
        # buffers, so the sockets are examined too.
        quiet_s = _quiet_s(self.listening, workers, requests)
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


def _quiet_s(listening: Listening, workers: list[Worker], requests: list[InFlight]) -> float:
    """Return how long a client may have been silent for its socket to count as a request."""
    if any(request.stream_s is None for request in requests):
        return inf  # While one request has no response, others may be queued for any time.

    has_websockets = any(worker.has_websockets for worker in workers)
    if listening.protocol == "http" and not has_websockets:
        return FIRST_PAUSE_S  # Only an upload counts, whose client keeps sending data.
    return 0  # The messages of a WebSocket or of gRPC could be mistaken for an upload.
