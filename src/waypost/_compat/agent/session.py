"""Combine the parts that connect an agent to the registry, and tell its APIs how things stand.

When the agent starts or returns from an outage, these parts take their steps in order:

1. ``connections`` reaches a node. Requests can now be forwarded through its tunnels.
2. ``reporter`` sends a report, which opens the agent's session.
3. ``reconciler`` finds the registrations that the registry lacks.
4. ``replay`` sends those registrations, and the agent is then in sync.

A failed report or a lost connection takes the agent out of sync again (see ``SyncState``).
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable

from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.health_checks import SESSION_TTL_MS
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import ReportCheck
from waypost._client.link.connection import NodeConnection
from waypost._compat.agent.accounts import Accounts
from waypost._compat.agent.checks import CheckExchange
from waypost._compat.agent.connections import NeededApis, NodeConnections
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.reconciler import Reconciler
from waypost._compat.agent.replay import Replay
from waypost._compat.agent.reporter import BATCH_S, LEAVING, REPORT_S, Departure, Reporter
from waypost._compat.agent.sync_state import Phase, SyncState
from waypost._compat.agent.tunnels import NotSent, Request
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.transport.dialer import Dialer
from waypost.errors import Denied, Unauthenticated, WaypostError

log = logging.getLogger("waypost.agent")


class AgentSession:
    def __init__(
        self,
        connection_string: ConnectionString,
        name: str,
        key: bytes,
        advertise: str,
        journal: Journal,
        default_token: Callable[[], str],
        dialer: Dialer,
        namespace: AgentNamespace,
        needed_apis: tuple[str, ...],
    ) -> None:
        self.name = name
        self.namespace = namespace
        self.default_token = default_token  # Returns the token for the clients that send none.
        self.sync = SyncState()
        self.departure = Departure()
        self._journal = journal
        self._wake_up = asyncio.Event()

        self.connections = NodeConnections(
            connection_string,
            machine=name,
            advertise=advertise,
            namespace=namespace,
            default_token=default_token,
            sync=self.sync,
            on_tunnels_open=self._on_tunnels_open,
        )
        self._channel = self.connections.channel
        # The connection for sending check results and for looking up accounts.
        self._small_requests = self.connections.add_extra()

        self.apis = NeededApis(needed_apis, fail_over=self._channel.leave)
        self._checks = CheckExchange(dialer, self._log_check_failure)
        self.accounts = Accounts(self._account_of, default_token)
        self.replay = Replay(journal, self.accounts, self.send, default_token, self._on_replayed)
        self.reporter = Reporter(
            machine=name,
            key=key,
            connections=self.connections,
            checks=self._checks,
            departure=self.departure,
            journal=journal,
            namespace=namespace,
            apis=self.apis,
            sync=self.sync,
            on_failure=self._wake_waiters,
        )
        self._reconciler = Reconciler(
            machine=name,
            connections=self.connections,
            reporter=self.reporter,
            checks=self._checks,
            journal=journal,
            replay=self.replay,
            sync=self.sync,
            on_in_sync=self._wake_waiters,
        )

    # The state of the agent

    @property
    def cluster(self) -> str:
        return self._channel.cluster

    @property
    def is_revoked(self) -> bool:
        """Whether the agent has lost its access: the registry that once accepted it now refuses it.

        A refusal by another registry proves nothing, because that registry may have been restored
        from a backup that predates the agent.
        """
        # The registry can refuse the login of the connection, or a report after the login.
        login_refusal = self._channel.refusal
        if isinstance(login_refusal, Unauthenticated):
            refused_by = login_refusal.cluster
        elif isinstance(self.reporter.refusal, Denied):
            refused_by = self.cluster
        else:
            return False

        # The journal remembers across restarts which registry has accepted the agent. If none has
        # done so yet, a refusal by any registry counts.
        return bool(refused_by) and self._journal.cluster in ("", refused_by)

    @property
    def is_in_sync(self) -> bool:
        return self.sync.phase is Phase.IN_SYNC

    @property
    def outage_s(self) -> float:
        return 0 if self.is_in_sync else time.monotonic() - self.sync.lost_at_s

    @property
    def problem(self) -> str:
        """The reason why the agent is not in sync or cannot use its node, or else ""."""
        return self.apis.problem if self.is_in_sync else self.sync.reason

    def is_in_sync_for(self, request: Request) -> bool:
        """Return True if the registry is known to have all registrations with a request's token."""
        has_reconciled = self.sync.phase is not Phase.OUT_OF_SYNC
        is_connected = self.connections.tunnels is not None
        return has_reconciled and is_connected and not self.replay.has_pending(request.token)

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait until the state may have changed, or until the timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wake_up.wait()

    def _wake_waiters(self) -> None:
        """Wake the tasks that are now in ``wait_for_change``. Later calls wait again."""
        self._wake_up.set()
        self._wake_up.clear()

    # Requests of the clients

    async def send(self, request: Request, account: str | None = None) -> BufferedResponse:
        """Send a request to the agent's node, by default for the account of its token.

        See ``Tunnels.send`` for the errors.
        """
        tunnels = self.connections.tunnels
        if tunnels is None:
            raise NotSent(self.sync.reason)
        is_write = request.method != "GET"
        if is_write and self.departure.is_leaving:
            raise NotSent(LEAVING)

        if is_write:
            self.departure.writes_in_progress += 1
        try:
            token = request.token or self.default_token()
            if account is None:
                account = self.accounts.of(request)
            return await tunnels.send(request, token, account)
        finally:
            if is_write:
                self.departure.writes_in_progress -= 1

    def leave_registry(self) -> None:
        """Refuse further writes, and remove the machine as soon as the registry responds."""
        self.departure.begin()
        self.reporter.is_session_open = False
        self.sync.lose(LEAVING)
        self.reporter.report_soon()

    async def _account_of(self, token_hash: bytes, jwt: str = "") -> str:
        request = wire.encode(agent_wire.AgentAccount(self.name, token_hash, jwt))
        return wire.decode_text(await self._small_requests.request(wire.AGENT_ACCOUNT, request))

    async def account_of_login(self, jwt: str, sender: str, timeout_s: float) -> str:
        """Return the identity that a JWT would log in as, or else the account of its sender."""
        with contextlib.suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(timeout_s), self.accounts.slots.hold(sender):
                return await self._account_of(token_hash=b"", jwt=jwt) or sender
        return sender

    # Calls from the channel and from the parts

    def connected(self, connection: NodeConnection) -> None:
        self.connections.close_tunnels()
        self.reporter.start_over()

        connection.lease_ms = SESSION_TTL_MS
        self.connections.derive_own_address(connection)
        self.connections.open_tunnels(connection)
        self.reporter.report_soon()

    def disconnected(self) -> None:
        self.reporter.is_session_open = False
        self.apis.missing = ()
        self.connections.close_tunnels()
        self.sync.lose("The agent has lost its connection to the registry.")

    def _on_tunnels_open(self) -> None:
        self._checks.are_results_due.set()
        self._wake_waiters()

    def _on_replayed(self) -> None:
        self.reporter.report_soon()
        self._reconciler.finish_catching_up()

    def _log_check_failure(self, error: WaypostError) -> None:
        # Without an open session, the reports fail too, and their error is logged.
        if self.reporter.is_session_open:
            self.sync.reason = f"The agent cannot update its checks. {error.message}"
            log.warning("%s", self.sync.reason)

    # Background tasks

    async def run(self) -> None:
        self._channel.limit_reconnect_delay(round(REPORT_S * 1000))
        self._channel.open(listener=self)
        loops = (
            self.reporter.run(),
            self._keep_sending_results(),
            self._reconciler.run(),
            self.replay.run(),
        )
        tasks = [asyncio.create_task(loop) for loop in loops]

        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            self._checks.local.update({})  # Stop all probes.
            self.connections.close_tunnels()
            await self._channel.close()
            await asyncio.wait(tasks)
            await self.accounts.stop()

    async def _keep_sending_results(self) -> None:
        """Send the new results of the agent's health checks, whenever a node is reachable."""
        checks = self._checks
        while True:
            await checks.are_results_due.wait()
            checks.are_results_due.clear()
            while self.connections.tunnels is not None:
                results = checks.local.take_batch()
                if not results:
                    break
                await self._send_results(results)
            checks.stop_sending_results()

    async def _send_results(self, results: list[ReportCheck]) -> None:
        """Send one batch of results, and wait until the next one may be sent."""
        batch = agent_wire.AgentResults(self.reporter.base_report(), results)
        is_stored = await self._checks.send_results(self._small_requests, batch)
        if is_stored and not self.reporter.is_session_open:
            # The node does not reopen an expired session while it lacks the results of failed
            # checks. It may have them now, so try again.
            self.reporter.report_soon()
        await asyncio.sleep(BATCH_S if is_stored else REPORT_S)
