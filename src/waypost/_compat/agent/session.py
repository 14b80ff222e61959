"""Connect an agent to the cluster, renew its session, and keep the registry in sync with it.

The client library's ``Channel`` chooses the node and fails over. On the channel's connection, the
agent sends a heartbeat every second, which is called a *report*. The first report opens the agent's
session, and the later ones renew it.

After each report, the agent *reconciles*: it compares the registrations that its clients have made
(the *journal*) with the instances and checks that the catalog has on this machine (the *listing*).
It sends again what the registry lacks, and is then *in sync*.

The channel's connection carries only the reports, which are always small, so no client can delay
them and make the session expire. All other work uses further connections to the same node:
*tunnels* for HTTP requests, and *links* for native requests.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import Callable
from typing import Final

from msgspec import structs

from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, open_connection
from waypost._client.link.login import UnreadableJwt
from waypost._client.settings.options import CONNECT_TIMEOUT_S, ConnectOptions
from waypost._compat.agent.accounts import Accounts
from waypost._compat.agent.check_exchange import CheckExchange
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.link import Link
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.needed_apis import NeededApis
from waypost._compat.agent.replay import Replay
from waypost._compat.agent.sync_state import Phase, SyncState
from waypost._compat.agent.tunnels import NotSent, Request, Tunnels
from waypost._net.ip import is_loopback
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.access.identities import sha256_of
from waypost._protocol.health_checks import SESSION_TTL_MS
from waypost._protocol.native import agent_wire, wire
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.transport.dialer import Dialer
from waypost.errors import (
    Denied,
    Invalid,
    Rejected,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
)

log = logging.getLogger("waypost.agent")

REPORT_S: Final = 1.0
"""The time between reports, which is a sixth of the session's TTL."""
REPORT_TIMEOUT_S: Final = 2.0
"""The timeout for a report, after which the session's TTL leaves time for another one."""
BATCH_S: Final = 0.02
"""The minimum time between reports or batches of results, so that changes can share one."""
REOPENING_DELAY_S: Final = 2.0
"""How long the reopening of an expired session may wait for the results of failed checks.

If a check has failed during an outage, the catalog still has its old status. Reopening the session
at once would make the instance look healthy. Sending the results takes less than this time.
"""
LISTED_BYTES_PER_S: Final = 4 << 20
"""The maximum rate of listings, which bounds a node's work if checks change constantly."""
LOST_CHECKS_S: Final = 30.0
"""How long results or listings may fail before the reports themselves name the failed checks."""
_OTHER_NODE_S: Final = LOST_CHECKS_S / 3
"""How long results or listings may fail before the agent tries another node."""
CATCH_UP_S: Final = 2.0
"""How long pending registrations keep the agent out of sync. Hundreds are sent in this time."""
RECONCILED_PER_S: Final = 50_000
"""The limit on journal entries that are compared with listings, which takes a tenth of a core."""
LAST_WRITES_S: Final = 5.0
"""How long a leaving agent waits for writes. A commit is faster, but a transaction can block."""
_CATCHING_UP: Final = "The agent is sending its registrations to the registry."
_LEAVING: Final = "The agent is leaving."


class AgentSession:
    """The connection and session of one agent.

    When the agent starts or returns from an outage, it takes these steps:

    1. ``connected`` opens the ``tunnels``, so that requests can be forwarded.
    2. ``_report`` receives the node's response to a report, which means that the session is open.
    3. ``_reconcile`` finds the registrations that the registry lacks, and ``replay`` sends them.
    4. ``_finish_catching_up`` declares the agent in sync when they are sent, or after a timeout.

    A failed report or a lost connection takes the agent out of sync again (see ``SyncState``).
    """

    def __init__(
        self,
        registry: ConnectionString,
        name: str,
        key: bytes,
        advertise: str,
        journal: Journal,
        default_token: Callable[[], str],
        dialer: Dialer,
        namespace: AgentNamespace,
        needed_apis: tuple[str, ...],
    ) -> None:
        # The agent's identity.
        self.name = name
        self.namespace = namespace
        self.default_token = default_token
        self.address = advertise
        self._advertise = advertise
        """The configured address of this machine, or "" to derive it from each connection."""
        self._key = key
        """The secret from which the registry derives the agent's id."""
        self._run = secrets.token_hex(8)
        """A random value by which the registry tells the agent's processes apart."""

        # The connections to the current node.
        self._registry = registry
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self.tunnels: Tunnels | None = None
        """The HTTP connections to the current node, or None while disconnected."""
        self._links: list[Link] = []
        self._link = self.new_link()
        """The connection for results and accounts, whose requests and responses are small."""
        self.apis = NeededApis(needed_apis, self._channel.leave)

        # The reports and their outcome.
        self._is_report_due = asyncio.Event()
        self._is_open = False
        """Whether the latest report has succeeded."""
        self.refusal: WaypostError | None = None
        """The reason why the registry rejects this agent, unless it is an expired login."""
        self._accepted_by = ""
        """The id of the latest registry that has accepted a report from this process."""
        self._delay_reopening_until_s = 0.0
        self._state: agent_wire.AgentState | None = None
        """The response to the latest report on this connection."""
        self._state_mark = 0
        """The journal's position when that report was sent (see ``Journal.mark``)."""
        self._is_state_new = asyncio.Event()
        self.changes = b""
        """The node's latest summary of changes (see ``change_counters``)."""

        # The registrations and checks of the clients.
        self.sync = SyncState()
        self._changed = asyncio.Event()
        self._journal = journal
        self._listing = agent_wire.AgentEntries(instances=[], ttls_ms={}, probed={})
        self._listing_version = b""
        self._checks = CheckExchange(dialer, self._log_check_failure)
        self.accounts = Accounts(self._account_of, default_token)
        self.replay = Replay(journal, self.accounts, self.send, default_token, self._replayed)

        # The removal of this machine from the registry.
        self.is_leaving = False
        self.has_left = asyncio.Event()
        self._writes = 0
        """The number of forwarded writes in progress."""
        self._wait_for_writes_until_s = math.inf

    @property
    def connection(self) -> NodeConnection | None:
        """The native connection, or None while disconnected."""
        return self._channel.connection if self.tunnels is not None else None

    @property
    def cluster(self) -> str:
        """The id of the registry, which a restore changes."""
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
        elif isinstance(self.refusal, Denied):
            refused_by = self.cluster
        else:
            return False

        # Unlike ``_accepted_by``, the journal remembers the registry across restarts. If none has
        # accepted the agent yet, a refusal by any registry counts.
        return bool(refused_by) and self._journal.cluster in ("", refused_by)

    @property
    def has_current_node(self) -> bool:
        """Whether the node is known to have all writes from before the agent connected to it.

        That is known once the node has responded to the first report, even with a refusal.
        """
        return bool(self._state or self.refusal)

    @property
    def is_in_sync(self) -> bool:
        return self.sync.phase is Phase.IN_SYNC

    @property
    def outage_s(self) -> float:
        """The time since the agent was last in sync, in seconds."""
        return 0 if self.is_in_sync else time.monotonic() - self.sync.lost_at_s

    @property
    def problem(self) -> str:
        """The reason why the agent is not in sync or cannot use its node, or else ""."""
        return self.apis.problem if self.is_in_sync else self.sync.reason

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait until the state may have changed, or until the timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()

    def report_soon(self) -> None:
        self._is_report_due.set()

    async def send(self, request: Request, account: str | None = None) -> BufferedResponse:
        """Send a request to the current node, by default for the account of its token.

        See ``Tunnels.send`` for the errors.
        """
        if self.tunnels is None:
            raise NotSent(self.sync.reason)
        is_write = request.method != "GET"
        if is_write and self.is_leaving:
            raise NotSent(_LEAVING)

        if is_write:
            self._writes += 1
        try:
            token = request.token or self.default_token()
            if account is None:
                account = self.accounts.of(request)
            return await self.tunnels.send(request, token, account)
        finally:
            if is_write:
                self._writes -= 1

    def leave(self) -> None:
        """Refuse further writes, and remove the machine as soon as the registry responds."""
        self.is_leaving = True
        self._is_open = False
        self._wait_for_writes_until_s = min(
            self._wait_for_writes_until_s, time.monotonic() + LAST_WRITES_S
        )
        self.sync.lose(_LEAVING)
        self.report_soon()

    async def report_stop(self) -> None:
        """Notify the registry that the agent stops on purpose, if a node responds promptly."""
        if self._is_open and (connection := self.connection) is not None:
            report = structs.replace(self._base_report(), is_stopping=True)
            with contextlib.suppress(TimeoutError, WaypostError):
                async with asyncio.timeout(REPORT_S):  # A restart must fit into the session's TTL.
                    await connection.request(wire.AGENT_REPORT, wire.encode(report))

    def is_current_for(self, request: Request) -> bool:
        """Return True if the registry is known to have all registrations with a request's token."""
        has_reconciled = self.sync.phase is not Phase.OUT_OF_SYNC
        return has_reconciled and self.tunnels is not None and not self._has_pending(request.token)

    def _has_pending(self, token: str | None = None) -> bool:
        """Return True if the journal has a request to send with this token (None: any token)."""
        return self._journal.has_pending(sha256_of(self.default_token()), token)

    async def _account_of(self, token_hash: bytes, jwt: str = "") -> str:
        request = wire.encode(agent_wire.AgentAccount(self.name, token_hash, jwt))
        return wire.decode_text(await self._link.request(wire.AGENT_ACCOUNT, request))

    async def account_of_login(self, jwt: str, sender: str, timeout_s: float) -> str:
        """Return the identity that a JWT would log in as, or else the account of its sender."""
        with contextlib.suppress(TimeoutError, WaypostError):
            async with asyncio.timeout(timeout_s), self.accounts.slots.hold(sender):
                return await self._account_of(token_hash=b"", jwt=jwt) or sender
        return sender

    def new_link(self) -> Link:
        """Return another connection to the current node, which follows a failover."""
        self._links.append(Link(self._connect_again))
        return self._links[-1]

    async def _connect_again(self) -> NodeConnection:
        if (connection := self.connection) is None:
            raise NotSent(self.sync.reason)
        return await open_connection(connection.address, CONNECT_TIMEOUT_S, self._channel.identity)

    # Calls from the channel

    def connected(self, connection: NodeConnection) -> None:
        self._close_tunnels()
        self._state = None
        self._is_open = False
        self.refusal = None
        self._delay_reopening_until_s = time.monotonic() + REOPENING_DELAY_S

        connection.lease_ms = SESSION_TTL_MS
        self.address = self._advertise or connection.local_host
        # A loopback address is useless to other machines. It means that the node runs on this
        # machine, so the node's public host is also the agent's.
        if is_loopback(self.address) and not self._advertise:
            self.address = connection.welcome.public_host or self.address

        self._open_tunnels(connection)
        self.report_soon()

    def disconnected(self) -> None:
        self._is_open = False
        self.apis.missing = ()
        self._close_tunnels()
        self.sync.lose("The agent has lost its connection to the registry.")

    def _open_tunnels(self, connection: NodeConnection) -> None:
        with contextlib.suppress(Unavailable):  # Keep the old token while its file is replaced.
            self._registry = self._registry.present()
        self.tunnels = Tunnels(connection.address, self._registry.fingerprint, self._hello)
        self._checks.are_results_due.set()
        self._notify()

    def _hello(self) -> agent_wire.AgentTunnel:
        """Build the first frame of a tunnel, which identifies the agent to the node."""
        token = self._registry.token or self._channel.identity.login.token
        default_hash = sha256_of(self.default_token())
        return agent_wire.AgentTunnel(
            name=self.name,
            address=self.address,
            token=token,
            api="consul",
            namespace=self.namespace.name,
            default_hash=default_hash,
        )

    def _close_tunnels(self) -> None:
        if self.tunnels is not None:
            self.tunnels.close()
        self.tunnels = None
        for link in self._links:
            link.close()

    def _notify(self) -> None:
        """Wake the tasks that are now in ``wait_for_change``. Later calls wait again."""
        self._changed.set()
        self._changed.clear()

    # Reports

    async def run(self) -> None:
        """Connect and send reports until the task is canceled."""
        self._channel.hurry(round(REPORT_S * 1000))
        self._channel.open(self)
        loops = (
            self._keep_reporting(),
            self._keep_sending_results(),
            self._keep_reconciling(),
            self.replay.run(),
        )
        tasks = [asyncio.create_task(loop) for loop in loops]

        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            self._checks.local.update({})  # Stop all probes.
            self._close_tunnels()
            await self._channel.close()
            await asyncio.wait(tasks)
            await self.accounts.stop()

    async def _keep_reporting(self) -> None:
        # Each problem is logged when it first appears. The initial one counts as logged, because it
        # is normal that the first connection takes a moment.
        logged = self.sync.reason
        while not self.has_left.is_set():
            self._is_report_due.clear()
            next_s = time.monotonic() + REPORT_S
            if why := await self._try_report():
                self._is_open = False
                self._checks.reset_failing_time()
                self.sync.lose(why)
                self._notify()
                if why != logged:
                    log.warning("%s", why)
            elif logged:
                log.info("The session of %s is open.", self.name)
            logged = why

            await asyncio.sleep(BATCH_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(next_s - time.monotonic()):
                    await self._is_report_due.wait()

    async def _try_report(self) -> str:
        """Send a report. Return the reason why it failed, or "" if it succeeded."""
        connection = self._channel.connection
        if connection is None:
            self.refusal = _unless_expired(self._channel.refusal)
            if self._channel.refusal is not None:
                return self._channel.refusal.message
            return self._channel.why_unreachable or self.sync.reason

        why = ""
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                await self._report(connection)
        except TimeoutError:
            why = f"The node at {connection.address} did not confirm the agent's session in time."
            # The session may expire while the node hangs, as it may during a lost connection.
            self._delay_reopening_until_s = time.monotonic() + REOPENING_DELAY_S
        except (Denied, Invalid, Rejected, Unauthenticated) as error:
            self.refusal = _unless_expired(error)
            why = error.message
        except WaypostError as error:
            why = error.message

        if connection is self._channel.connection:
            self._adjust_tunnels(connection, is_node_hanging=bool(why) and connection.is_silent)
        return why

    def _adjust_tunnels(self, connection: NodeConnection, *, is_node_hanging: bool) -> None:
        """Close the tunnels to a node that hangs, and open them again when it has recovered.

        The channel may stay with such a node for a while, and requests should not wait for it.
        """
        if is_node_hanging:
            self._close_tunnels()
        elif self.tunnels is None:
            self._open_tunnels(connection)

    def _base_report(self) -> agent_wire.AgentReport:
        """Build a report that only identifies the agent."""
        return agent_wire.AgentReport(
            self.name, self.address, key=self._key, run=self._run, accepted_by=self._accepted_by
        )

    def _next_report(self) -> agent_wire.AgentReport:
        now_s = time.monotonic()
        may_delay_reopening = now_s < self._delay_reopening_until_s
        # A leaving agent first waits for its writes in progress. A registration that arrived after
        # the machine's removal would stay in the catalog, because no session could expire.
        may_leave = not self._writes or now_s >= self._wait_for_writes_until_s
        report = structs.replace(
            self._base_report(),
            is_first=self._state is None,
            has_unsent_failures=may_delay_reopening and self._checks.local.has_unsent_failures,
            is_leaving=self.is_leaving and may_leave,
        )

        if self._checks.failing_for_s > LOST_CHECKS_S:
            failed = self._checks.failed_checks()
            report = structs.replace(report, has_lost_checks=True, failed_checks=failed)
        return report

    async def _report(self, connection: NodeConnection) -> None:
        """Send a report, and apply the node's response."""
        if self._checks.failing_for_s > _OTHER_NODE_S:
            self._channel.leave()  # Fail over, as another node may handle the checks.

        mark = self._journal.mark()
        report = self._next_report()
        body = await connection.request(wire.AGENT_REPORT, wire.encode(report))
        if report.is_leaving:
            log.info("The machine %s has left.", self.name)
            self.has_left.set()
            return
        if connection is not self._channel.connection:
            # The agent has moved to another node meanwhile. Ignore the old node's response, which
            # may lack the writes that were sent to the new one.
            return

        self._state = agent_wire.decode_agent_state(body)
        self._state_mark = mark
        self.refusal = None
        self.changes = self._state.changes
        self._is_open = not self.is_leaving
        self._accepted_by = connection.welcome.cluster

        self.namespace.learn(self._state.namespace)
        registry = connection.registry
        has_identity = registry and (registry.token or registry.jwt_file)
        if has_identity:
            self.namespace.warn_if_foreign(self._state.namespace)

        self.apis.compare(connection.address, self._state.apis)
        self._is_state_new.set()

    # The results of checks

    async def _keep_sending_results(self) -> None:
        checks = self._checks
        while True:
            await checks.are_results_due.wait()
            checks.are_results_due.clear()
            while self.tunnels is not None and (results := checks.local.take_batch()):
                batch = agent_wire.AgentResults(self._base_report(), results)
                if not await checks.send_results(self._link, batch):
                    await asyncio.sleep(REPORT_S)
                    continue
                if not self._is_open:
                    self.report_soon()  # The session may have waited for these results to reopen.
                await asyncio.sleep(BATCH_S)
            checks.stop_sending_results()

    def _log_check_failure(self, error: WaypostError) -> None:
        if self._is_open:  # Otherwise the reports fail too, and their error is logged.
            self.sync.reason = f"The agent cannot update its checks. {error.message}"
            log.warning("%s", self.sync.reason)

    # Reconciliation

    async def _keep_reconciling(self) -> None:
        """After each report, fetch the listing if it has changed, and reconcile the journal."""
        link = self.new_link()
        while True:
            await self._is_state_new.wait()
            self._is_state_new.clear()
            state = self._state
            mark = self._state_mark
            if state is None:
                continue

            fetching_pause_s = 0.0
            if state.version != self._listing_version:
                size = await self._update_listing(link, state)
                if size is None:
                    continue
                fetching_pause_s = size / LISTED_BYTES_PER_S

            self._reconcile(state.session, mark)
            comparing_pause_s = len(self._journal) / RECONCILED_PER_S
            await asyncio.sleep(fetching_pause_s + comparing_pause_s)

    async def _update_listing(self, link: Link, state: agent_wire.AgentState) -> int | None:
        """Fetch the listing and return its size in bytes, or None if no usable one has arrived."""
        connection = self.connection
        body = await self._checks.fetch_listing(link, self.name)
        if body is None or connection is not self.connection:
            return None

        listing = agent_wire.decode_agent_entries(body)
        if listing.session != state.session:
            # The machine was removed after the report. The listing lacks its services, so a
            # comparison under the old session would drop them from the journal.
            return None

        self._listing = listing
        self._listing_version = state.version
        self._checks.use_listing(listing)
        return len(body)

    def _reconcile(self, session_id: str, mark: int) -> None:
        """Compare the journal with the listing, and start to send what the registry lacks."""
        is_new_session = self._journal.reconcile(session_id, self._listing, mark)
        if is_new_session and self._has_pending():
            self.sync.lose(_CATCHING_UP)  # The registry may have lost the registrations.

        if self._is_open and self.sync.phase is Phase.OUT_OF_SYNC:
            self.sync.start_catching_up(_CATCHING_UP)
        self.replay.resume(self._listing, mark)
        self._finish_catching_up()

    def _replayed(self) -> None:
        self.report_soon()
        self._finish_catching_up()

    def _finish_catching_up(self) -> None:
        """Declare the agent in sync if no registration is pending, or ``CATCH_UP_S`` has passed."""
        if self.sync.phase is not Phase.CATCHING_UP or self.tunnels is None:
            return

        has_timed_out = time.monotonic() - self.sync.catching_up_since_s >= CATCH_UP_S
        if has_timed_out or not self._has_pending():
            self.sync.finish_catching_up()
            self._notify()


def _unless_expired(error: WaypostError | None) -> WaypostError | None:
    """Return None for a login that only needs a new token or JWT, and otherwise the error."""
    return None if isinstance(error, TokenExpired | UnreadableJwt) else error
