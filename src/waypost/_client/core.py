"""The internals of a complete client, which adds a session and requests to ``consumer_core``.

``Registry`` and ``BlockingRegistry`` are the public interfaces to a ``ClientCore``. The server
hooks and the command line also use it directly.
"""

import asyncio

import msgspec
from msgspec.structs import replace

from waypost._base.os.client_thread import ClientLoop, on_client_loop, open_client
from waypost._base.os.loop_watchdog import LoopWatchdog
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import DrainHost, Refused, ServiceCommand
from waypost._base.protocol.native.key_list import ListedKey
from waypost._base.protocol.native.programs import ProgramHealth, ProgramList
from waypost._base.protocol.reports.attempts import AttemptReport, ReportReceipt, decode_receipt
from waypost._base.protocol.routing.readiness import ReadyRequest, ReadyStatus, decode_ready_status
from waypost._base.protocol.routing.rollouts import (
    RolloutRequest,
    RolloutStatus,
    decode_rollout_status,
)
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.keys.lock_attempt import Locks
from waypost._client.keys.store import KeyStore
from waypost._client.link.connection import NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender
from waypost._client.provider.desired_state import error_of
from waypost._client.provider.registration import Registration, drain_to_stop, withdraw
from waypost._client.provider.session import ClientSession
from waypost._client.settings.options import ConnectOptions
from waypost.errors import TimedOut, WaypostError

log = SafeLogger("waypost.client")


class ClientCore(ConsumerCore):
    """A client that also registers instances, and sends writes and other requests."""

    def __init__(
        self,
        options: ConnectOptions,
        *,
        client_loop: ClientLoop | None = None,
        program: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Start a client on ``client_loop``, which defaults to the running event loop.

        ``program`` is the application's event loop. The client reports its instances as critical
        while that loop is blocked, and closes itself when that loop is closed.
        """
        super().__init__(options, client_loop=client_loop)
        self.requests = RequestSender(self.channel, options.timeout_s)
        self.writes = WriteSender(self.channel)
        self.session = ClientSession(
            self.channel,
            self.writes,
            self.requests,
            self.views,
            client_loop=self._client_loop,
            timeout_s=options.timeout_s,
            registers=options.registers,
        )
        self.locks = Locks(
            self.channel, self.requests, self.namespace, self._client_loop, options.timeout_s
        )
        self.keys = KeyStore(self, self.requests, self.writes)
        self._watchdog: LoopWatchdog | None = None
        if program is not None:
            self._watchdog = LoopWatchdog(
                program, on_change=self.session.report_blocked_loop, on_closed=self._close_soon
            )

    @on_client_loop
    async def write(self, command: ServiceCommand) -> None:
        """Apply a command to a service, or to an instance that another client registered."""
        self.requests.check_open()
        command = replace(command, service=await self.full_name(command.service))
        written = await self.writes.write(command, self.timeout_s)
        if isinstance(written.outcome, Refused):
            raise error_of(written.outcome)

        # Wait until this client's own views of the service reflect the write.
        await self.session.wait_for_views(command.service)

    @on_client_loop
    async def drain_host(self, command: DrainHost) -> None:
        """Begin or end the drain of a host's future instances. The names must be full names."""
        self.requests.check_open()
        written = await self.writes.write(command, self.timeout_s)
        if isinstance(written.outcome, Refused):
            raise error_of(written.outcome)

    @on_client_loop
    async def inspect(self, request: wire.Inspect) -> bytes:
        """Request diagnostics, such as the history, and return them as JSON.

        See ``design/protocol.md`` for the format.
        """
        if request.service:
            request = replace(request, service=await self.full_name(request.service))
        body = await self.requests.send(
            wire.INSPECT, lambda: replace(request, namespace=self.namespace.name)
        )
        return wire.decode_bytes(body)

    @on_client_loop
    async def list_keys(self, prefix: str) -> list[ListedKey]:
        return await self.keys.listed(prefix)

    async def programs(self, name: str = "") -> list[ProgramHealth]:
        """Return the visible workers and jobs, or only the one with the given name."""
        body = await self.inspect(wire.Inspect("programs", name))
        return msgspec.json.decode(body, type=ProgramList).programs

    @on_client_loop
    async def rollout(self, request: RolloutRequest) -> RolloutStatus:
        """Control a service's rollout, and return its status."""
        request = replace(request, service=await self.full_name(request.service))
        return decode_rollout_status(await self.requests.send(wire.ROLLOUT, lambda: request))

    @on_client_loop
    async def readiness(self, request: ReadyRequest) -> ReadyStatus:
        """Return the registry's current verdict on an instance, which is never cached."""
        request = replace(request, service=await self.full_name(request.service))
        return decode_ready_status(await self.requests.send(wire.READY, lambda: request))

    @on_client_loop
    async def report_attempts(self, report: AttemptReport, timeout_s: float) -> ReportReceipt:
        """Send a gateway's report. It is never repeated, because it could be counted twice."""
        try:
            async with asyncio.timeout(timeout_s):
                connection = await self.channel.connected(give_up="never")
                qualify = self.namespace.qualify
                attempts = [
                    replace(attempt, service=qualify(attempt.service))
                    for attempt in report.attempts
                ]
                body = wire.encode(replace(report, attempts=attempts))
                return decode_receipt(await connection.request(wire.ATTEMPTS, body))
        except TimeoutError:
            if self.channel.connection is None:
                raise self.channel.unavailable() from None
            raise TimedOut("The node did not respond in time. Check 'waypost status'.") from None

    @on_client_loop
    async def remove_machine(self, name: str) -> None:
        """Remove the machine of a dead agent, together with its services."""
        report = agent_wire.AgentReport(name, address="", is_leaving=True)
        await self.requests.send(wire.AGENT_REPORT, lambda: report)

    def note_crash(self, crash: str) -> None:
        """Make ``close`` report a crash, unless ``crash`` is "". Any thread may call this."""
        self.session.desired_state.note_crash(crash)

    async def close(self, drain: float | None = None) -> None:
        """Deregister this client's instances and disconnect.

        If ``drain`` is set, first drain the instances for up to that many seconds.
        """
        await self._close_and_wait(lambda: self._leave(drain))

    @on_client_loop
    async def disconnect(self) -> None:
        """Close the client without deregistering its instances.

        The instances stay registered for the grace period, so that another process can take them
        over.
        """
        if self.traffic is not None:
            self.traffic.close()
        await self.channel.close()
        self.disconnected()
        await self.close()

    async def _leave(self, drain: float | None = None) -> None:
        if self._watchdog is not None:
            self._watchdog.stop()
        try:
            if drain is not None:
                drains = [
                    _drained(Registration(self.session, desired), drain)
                    for desired in self.session.desired_state
                ]
                await asyncio.gather(*drains)
            await super()._leave()
            self.requests.close()  # Refuse new requests while the session closes.
            await self.session.close()
        finally:
            self.requests.close()  # An error or a cancellation may have skipped the call above.
            self.locks.close()
            self.writes.close()
            await self.keys.close()

    def _close_soon(self) -> None:
        """Start closing the client, because the application's event loop has been closed."""
        self._start_closing(self._leave)

    def _restore(self, connection: NodeConnection) -> None:
        self.writes.connected(connection)
        self.session.connected(connection)
        self.keys.watches.connected(connection)
        super()._restore(connection)

    def _qualify_again(self) -> None:
        self.session.desired_state.qualify_again(self.namespace.qualify)
        super()._qualify_again()

    def disconnected(self) -> None:
        self.writes.disconnected()
        self.session.disconnected()
        self.keys.watches.disconnected()
        super().disconnected()


def open_core(
    options: ConnectOptions, program: asyncio.AbstractEventLoop | None = None
) -> ClientCore:
    """Open a client on the shared client thread."""
    return open_client(
        lambda client_loop: ClientCore(options, client_loop=client_loop, program=program)
    )


async def _drained(registration: Registration, deadline: float) -> None:
    try:
        if not await withdraw(registration):
            await drain_to_stop(registration, deadline)
    except WaypostError as error:  # A failed drain must not prevent deregistration.
        log.warning("Could not drain %s. %s", registration.instance.id, error)
