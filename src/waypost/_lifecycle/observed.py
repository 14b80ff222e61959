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

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.registry import TTL_DEFAULT_S
from waypost._lifecycle.messages import InFlight, Poll, Report
from waypost._lifecycle.observed_worker import Worker, workers_at
from waypost._lifecycle.replacement import ReplacementWait
from waypost._lifecycle.report_forwarder import ReportForwarder
from waypost._lifecycle.server import Server
from waypost._lifecycle.server_choice import ServerChoice
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._lifecycle.worker_requests import WorkerRequests
from waypost._os.forks import close_in_children
from waypost._os.safe_logging import SafeLogger

log = SafeLogger("waypost.integrations")

_POLLS_PER_LEASE: Final = 4
"""How often to check a worker per TTL. It takes three checks to notice that one is frozen."""
_RESPONSE_S: Final = 0.25
"""How long a stop waits for a worker's report. A worker that takes longer is busy."""
UNIX_ONLY: Final = "it listens on no TCP port. Pass the port of its proxy with --port or port=."


class ObservedServer(Server):
    """A server whose workers have observers.

    Each ``Worker`` calls ``update`` when it changes. That method derives the inherited attributes,
    which the lifecycle reads: the ``settings``, the address in ``listening``, the ``library``, and
    the health in ``is_frozen`` and ``why_unable``. It then sets the event ``changed``.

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
        self._requests = WorkerRequests()
        self._forwarder = ReportForwarder()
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

        chosen = self._choose_server()
        self._apply_hook_settings(chosen)
        address = self._locate(chosen)  # This depends on the new settings.

        # Without a current address, the last one stays registered while workers are replaced.
        if address is not None:
            is_first_address = self.listening is None
            if is_first_address:
                self._replacement.allow_for_start(monotonic() - self._began_s)
            self.listening = address

        self._select(self._workers_of(address) if address else [])
        self._update_replacement_wait(is_listening=address is not None)
        self._update_health()
        self.changed.set()

    def _choose_server(self) -> Listening | None:
        """Return the address of the best server among the serving workers, if there is one."""
        serving = self.in_phase("serving")
        if not serving:
            return None
        return self._choice.choose(serving, may_wait=not self._replacement.has_expired)

    def _apply_hook_settings(self, chosen: Listening | None) -> None:
        """Combine the owner's settings with those of the chosen server's newest worker.

        Until the first worker serves, a worker that has imported the application stands in.
        """
        serving = self.in_phase("serving")
        if chosen is not None:
            candidates = workers_at(chosen, serving)
        elif not serving and self._choice.address is None:
            candidates = self.in_phase("imported")
        else:
            return

        if candidates:
            self.settings = self._own_settings.with_hook(candidates[-1].state.settings)

    def _locate(self, stated: Listening | None) -> Listening | None:
        """Return the address to register, or None if there is none yet.

        ``stated`` is the address that the chosen server's workers report. This class accepts it if
        it has a port. The subclass for ``waypost run`` also searches the program's open sockets.
        """
        if stated is None:
            return None

        has_tcp_port = bool(self.settings.get("port", stated.port))  # A Unix socket has port 0.
        if not has_tcp_port:
            self.why_waiting = UNIX_ONLY
            return None
        return stated

    def _select(self, workers: list[Worker]) -> None:
        """Make these workers the registered server, and poll those that are new to it."""
        new_workers = set(workers) - set(self.selected)
        self.selected = workers
        for worker in new_workers:
            worker.poll()
        self.library = workers[-1].state.library if workers else ""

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

    def _update_replacement_wait(self, *, is_listening: bool) -> None:
        """Start or end the wait for a working worker, after which the server counts as down.

        A worker is known to work once it is *settled*, which means that it has completed a request
        or has not crashed at once. A server without observed workers only has to listen.
        """
        is_unobserved = not self.selected
        has_settled_worker = any(worker.is_settled for worker in self.selected)
        if is_listening and (is_unobserved or has_settled_worker):
            self._replacement.reset()
        elif self.listening is not None:  # The server has listened before.
            self._replacement.begin()

    def _update_health(self) -> None:
        """Set ``is_frozen`` and ``why_unable``."""
        workers = self.selected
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
        self._forwarder.report_to(core, registration)
        for worker in self.selected:
            worker.poll()

    def poll_for(self, worker: Worker) -> Poll:
        """Build the next poll for a worker. It names the instance only for a selected one."""
        destination = self._forwarder.destination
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
        """Send a worker's report to the registry, if the worker is a selected one."""
        if worker in self.selected:
            self._forwarder.forward(worker, report, self._own_settings)

    # Stopping

    async def requests(self) -> list[InFlight] | None:
        """Return the requests in flight, from the workers' reports and from the kernel."""
        assert self.listening is not None
        await self._poll_all()
        return self._requests.in_flight(self.listening, workers_at(self.listening, self.selected))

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
