"""The owner's end of the connection to one worker process of a server.

The *owner* is the process that registers the instance. Each worker has an *observer*, a thread that
connects to the owner and sends a secret as its first line. The observer then sends its ``State``
after each change, and a ``Report`` in response to each ``Poll``.
"""

import asyncio
import hmac
from typing import Final, Protocol, cast

import msgspec

from waypost._client.provider.check import Check
from waypost._decoding import UNDECODABLE
from waypost._lifecycle.channel import foreign_peer
from waypost._lifecycle.messages import InFlight, Poll, Report, State, decode_observation, encode
from waypost._lifecycle.processes import cpu_time, is_descendant
from waypost._lifecycle.settings import BLOCKED_S, InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._os.concealed import conceal, reveal
from waypost._os.forks import close_in_children
from waypost._os.safe_logging import SafeLogger

log = SafeLogger("waypost.integrations")

SETTLE_S: Final = 1.0
"""How long a worker without requests must live to count as working, which excludes a crash loop."""
_LINE_BYTES_MAX: Final = 16 << 20
"""The size of a message, which allows for a list of 100,000 requests in flight."""


class WorkerServer(Protocol):
    """The server to which a ``Worker`` belongs. See ``ObservedServer``."""

    connections: set["Worker"]
    workers: list["Worker"]

    def update(self) -> None: ...

    def poll_for(self, worker: "Worker") -> Poll: ...

    def forward(self, worker: "Worker", report: Report) -> None: ...


class Worker(asyncio.Protocol):
    """The connection to one observer.

    Attributes:
        state: The latest state that the observer has sent.
        is_settled: Whether the worker has completed a request, or has lived for ``SETTLE_S``.
        is_frozen: Whether the worker has stopped responding to polls. See ``check``.
        requests: The requests in flight, which a report lists only during a stop.
        has_responded: An event that is clear while a poll waits for its report.
    """

    state: State

    def __init__(self, server: WorkerServer, secret: str) -> None:
        self._server = server
        self._secret = secret
        self._buffer = b""
        self._is_authenticated = False
        self._is_foreign = False
        """Whether the worker runs as another user."""
        self._timer: asyncio.TimerHandle | None = None
        """The one pending timer. Until the secret arrives, it aborts the connection after a while.

        From then on, it is the timer of ``poll_later``.
        """
        self._silent_s = 0.0
        """How long the current poll has had no response."""
        self._cpu_time: float | None = None
        """The CPU time at the previous check of a silent worker, or None before the first one."""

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
        """Give the decoded settings their original types."""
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


def workers_at(address: Listening, workers: list[Worker]) -> list[Worker]:
    """Return the workers that listen at an address."""
    return [worker for worker in workers if address in worker.state.addresses]
