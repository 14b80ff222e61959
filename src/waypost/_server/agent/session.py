"""Connect an agent to the cluster, renew its session, and repeat its pending registrations.

The client library's ``Channel`` chooses the node and fails over. The agent is in one of these
states:

- *Disconnected*: no node responds or the login fails, so reads come from the cache.
- *Connected*: a node responds and serves reads, but it may have no quorum.
- *In sync*: the session is open and the registry has all registrations.

The channel's connection carries only the reports, which have a fixed size. All work for clients has
other tasks and other connections to the same node, so no client can make the session expire.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from msgspec import structs

from waypost._client.channel import Channel
from waypost._client.connection import Connection, open_connection
from waypost._client.login import UnreadableJwt
from waypost._client.options import CONNECT_TIMEOUT_S, ConnectOptions
from waypost._protocol import wire
from waypost._protocol.connection_string import ConnectionString
from waypost._protocol.health_checks import SESSION_TTL_MS
from waypost._protocol.identities import sha256_of
from waypost._protocol.ip import is_loopback
from waypost._server.agent.checks import LocalChecks
from waypost._server.agent.journal import Entry, Journal
from waypost._server.agent.link import Link
from waypost._server.agent.tunnels import NotSent, Request, Tunnels
from waypost._server.api.http_server.errors import ERROR_HEADER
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
RETURN_S: Final = 2.0
"""How long unsent results may keep a session expired. Sending a few batches takes less time."""
LISTED_BYTES_PER_S: Final = 4 << 20
"""The limit on listings, so that checks that change constantly cost a node little."""
LOST_CHECKS_S: Final = 30.0
"""How long results or listings may fail while the session is open, before the checks fail too.

The agent tries another node after a third of this time.
"""
ATTEMPTS_MAX: Final = 5
"""The maximum number of attempts for a pending request that fails with status 500.

That status covers temporary and permanent errors, and later requests wait meanwhile.
"""


def is_outage(response: BufferedResponse) -> bool:
    """Return True if a node rejected a request because it has no quorum."""
    return response.status_code == 503 or (
        response.status_code == 500 and response.body.startswith(b"No cluster leader")
    )


def has_expired_token(response: BufferedResponse) -> bool:
    """Return True if a node rejected a request because its token has expired."""
    return (ERROR_HEADER.encode(), TokenExpired.code.encode()) in response.headers


def _unless_expired(error: WaypostError | None) -> WaypostError | None:
    """Return None for a login that only needs a new token or JWT, and otherwise the error."""
    return None if isinstance(error, TokenExpired | UnreadableJwt) else error


class AgentSession:
    """The connection and session of one agent."""

    def __init__(
        self,
        registry: ConnectionString,
        name: str,
        advertise: str,
        journal: Journal,
        default_token: Callable[[], str],
        dialer: Dialer,
    ) -> None:
        self.name = name
        self.address = self._advertise = advertise
        self.tunnels: Tunnels | None = None
        """The HTTP connections to the current node, or None while disconnected."""
        self.is_in_sync = False
        self.refusal: WaypostError | None = None
        """The reason why the registry rejects this agent, unless it is an expired login."""
        self.synced_s = -math.inf
        """The time at which the latest outage ended."""
        self.changes = b""
        """The node's latest summary of changes (see ``change_counters``)."""
        self.default_token = default_token
        self._why = "The agent has not reached the registry yet."
        self._lost_s = time.monotonic()
        self._registry = registry
        self._journal = journal
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self._links: list[Link] = []
        self._are_results_due = asyncio.Event()
        self._checks = LocalChecks(dialer, self._are_results_due.set)
        self._state: wire.AgentState | None = None
        """The response to the latest report on this connection."""
        self._state_mark = 0
        """The journal's position when that report was sent."""
        self._is_state_new = asyncio.Event()
        self._is_open = False
        """Whether the latest report has succeeded."""
        self._returns_s = 0.0
        """The time until which unsent failures keep the session expired."""
        self._failing_s: dict[int, float] = {}
        """The time since which each kind of request about checks has been failing."""
        self._listed_version = b""
        self._listed = wire.AgentEntries([], {}, {})
        self._listed_mark = 0
        """The journal's position when ``_listed`` was last known to be current."""
        self._is_report_due = asyncio.Event()
        self._changed = asyncio.Event()
        self._replaying: asyncio.Task[None] | None = None

    @property
    def connection(self) -> Connection | None:
        """The native connection, or None while disconnected."""
        return self._channel.connection if self.tunnels is not None else None

    @property
    def cluster(self) -> str:
        """The id of the registry, which a restore changes."""
        return self._channel.cluster

    @property
    def is_revoked(self) -> bool:
        """Whether the registry that has accepted the agent confirms that it no longer does.

        A refusal by another registry proves nothing, because a backup can predate the agent.
        """
        cluster = self.cluster if isinstance(self.refusal, Denied) else ""
        if isinstance(refusal := self._channel.refusal, Unauthenticated):
            cluster = refusal.cluster
        return bool(cluster) and self._journal.cluster in ("", cluster)

    @property
    def has_current_node(self) -> bool:
        """Whether the node has all earlier writes, as its response to the first report shows."""
        return bool(self._state or self.refusal)

    @property
    def outage_s(self) -> float:
        """The time since the agent was last in sync, in seconds."""
        return 0 if self.is_in_sync else time.monotonic() - self._lost_s

    @property
    def problem(self) -> str:
        """The reason why the agent is not in sync, or "" if it is."""
        return "" if self.is_in_sync else self._why

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait until the state may have changed, or until the timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()

    def report_soon(self) -> None:
        self._is_report_due.set()

    async def send(self, request: Request) -> BufferedResponse:
        """Send a request to the current node. See ``Tunnels.send`` for the errors."""
        if self.tunnels is None:
            raise NotSent(self._why)
        return await self.tunnels.send(request, request.token or self.default_token())

    def new_link(self) -> Link:
        """Return another connection to the current node, which follows a failover."""
        self._links.append(Link(self._connect_again))
        return self._links[-1]

    async def _connect_again(self) -> Connection:
        if (connection := self.connection) is None:
            raise NotSent(self._why)
        return await open_connection(connection.address, CONNECT_TIMEOUT_S, self._channel.identity)

    def lose_sync(self, why: str) -> None:
        """Record that the registry may miss some changes, until the next report succeeds."""
        if self.is_in_sync:
            self._lost_s = time.monotonic()
        self.is_in_sync, self._why = False, why

    # ChannelListener

    def connected(self, connection: Connection) -> None:
        self._close_tunnels()
        self._state, self._is_open, self.refusal = None, False, None
        self._returns_s = time.monotonic() + RETURN_S
        connection.lease_ms = SESSION_TTL_MS
        self.address = self._advertise or connection.local_host
        if is_loopback(self.address) and not self._advertise:
            self.address = connection.welcome.public_host or self.address
        self._open_tunnels(connection)
        self.report_soon()

    def disconnected(self) -> None:
        self._close_tunnels()
        self.lose_sync("The agent has lost its connection to the registry.")

    def _open_tunnels(self, connection: Connection) -> None:
        with contextlib.suppress(Unavailable):  # Keep the old token while its file is replaced.
            self._registry = self._registry.present()
        self.tunnels = Tunnels(connection.address, self._registry.fingerprint, self._hello)
        self._are_results_due.set()
        self._notify()

    def _hello(self) -> wire.AgentTunnel:
        token = self._registry.token or self._channel.identity.login.token
        return wire.AgentTunnel(self.name, self.address, token)

    def _close_tunnels(self) -> None:
        if self.tunnels is not None:
            self.tunnels.close()
        self.tunnels = None
        for link in self._links:
            link.close()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    # Reports

    async def run(self) -> None:
        """Connect and send reports until the task is canceled."""
        self._channel.hurry(round(REPORT_S * 1000))
        self._channel.open(self)
        loops = self._keep_reporting(), self._keep_sending_results(), self._keep_reconciling()
        tasks = list(map(asyncio.create_task, loops))
        try:
            await asyncio.gather(*tasks)
        finally:
            tasks += filter(None, [self._replaying])
            for task in tasks:
                task.cancel()
            self._checks.update({})
            self._close_tunnels()
            await self._channel.close()
            await asyncio.wait(tasks)

    async def _keep_reporting(self) -> None:
        logged = self._why  # It is normal that the first connection takes a moment.
        while True:
            self._is_report_due.clear()
            next_s = time.monotonic() + REPORT_S
            if why := await self._try_report():
                self._is_open = False
                self._failing_s.clear()
                self.lose_sync(why)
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
            return self._channel.why_unreachable or self._why
        why = ""
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                await self._report(connection)
        except TimeoutError:
            why = f"The node at {connection.address} did not confirm the agent's session in time."
            self._returns_s = time.monotonic() + RETURN_S
        except (Denied, Invalid, Rejected, Unauthenticated) as error:
            self.refusal, why = _unless_expired(error), error.message
        except WaypostError as error:
            why = error.message
        if connection is self._channel.connection:
            # Requests must not wait for a node that hangs, even before the channel has left it.
            if why and connection.is_silent:
                self._close_tunnels()
            elif self.tunnels is None:
                self._open_tunnels(connection)
        return why

    def _sender(self) -> wire.AgentReport:
        return wire.AgentReport(self.name, self.address)

    async def _report(self, connection: Connection) -> None:
        mark, now_s = self._journal.mark(), time.monotonic()
        failing_s = now_s - min(self._failing_s.values(), default=now_s)
        if failing_s > LOST_CHECKS_S / 3:
            self._channel.leave()
        report = structs.replace(
            self._sender(),
            is_first=self._state is None,
            has_unsent_failures=now_s < self._returns_s and self._checks.has_unsent_failures,
            has_lost_checks=failing_s > LOST_CHECKS_S,
        )
        body = await connection.request(wire.AGENT_REPORT, wire.encode(report))
        if connection is not self._channel.connection:
            return  # The old node may not have the writes that were sent to the new one.
        self._state, self._state_mark, self.refusal = wire.decode_agent_state(body), mark, None
        self.changes, self._is_open = self._state.changes, True
        self._is_state_new.set()

    # Checks

    async def _about_checks(self, link: Link, kind: int, request: object) -> bytes | None:
        """Send a request about the checks. Return the response, or None after a failure."""
        began_s, is_failing = time.monotonic(), kind in self._failing_s
        self._failing_s.setdefault(kind, began_s)
        try:
            body = await link.request(kind, wire.encode(request))
        except WaypostError as error:
            if self._is_open and not is_failing:
                self._why = f"The agent cannot update its checks. {error.message}"
                log.warning("%s", self._why)
            return None
        self._failing_s.pop(kind, None)
        return body

    async def _keep_sending_results(self) -> None:
        link = self.new_link()
        while True:
            await self._are_results_due.wait()
            self._are_results_due.clear()
            while self.tunnels is not None and (results := self._checks.results()):
                batch = wire.AgentResults(self._sender(), results)
                if await self._about_checks(link, wire.AGENT_RESULTS, batch) is None:
                    await asyncio.sleep(REPORT_S)
                    continue
                self._checks.confirm(results)
                if not self._is_open:
                    self.report_soon()
                await asyncio.sleep(BATCH_S)
            self._failing_s.pop(wire.AGENT_RESULTS, None)

    async def _keep_reconciling(self) -> None:
        """After each report, list the machine's entries if they have changed, and compare them."""
        link = self.new_link()
        while True:
            await self._is_state_new.wait()
            self._is_state_new.clear()
            state, mark, connection, body = self._state, self._state_mark, self.connection, None
            if state is None:
                continue
            if state.version != self._listed_version:
                body = await self._about_checks(link, wire.AGENT_ENTRIES, self.name)
                if body is None or connection is not self.connection:
                    continue
                self._listed, self._listed_version = wire.decode_agent_entries(body), state.version
                self._checks.update(self._listed.probed)
                self._are_results_due.set()  # A restored registry can have outdated results.
            self._listed_mark = mark
            self._journal.reconcile(state.session, self._listed, mark)
            if self._replaying is None or self._replaying.done():
                self._replaying = asyncio.get_running_loop().create_task(self._replay())
            await asyncio.sleep(len(body or b"") / LISTED_BYTES_PER_S)

    # Registrations

    async def _replay(self) -> None:
        """Send the pending requests in order, and enter the state "in sync" if none is left."""
        for entry in self._journal.pending(sha256_of(self.default_token())):
            self.lose_sync("The agent is sending its registrations to the registry.")
            if not await self._repeat(entry):
                break
            self.report_soon()
        else:
            if not self.is_in_sync and self._is_open and self.tunnels is not None:
                self.is_in_sync, self.synced_s = True, time.monotonic()
                self._notify()
        try:
            await self._journal.save()
        except OSError as error:
            log.debug("Cannot save the registrations: %s", error)

    async def _repeat(self, entry: Entry) -> bool:
        """Send a pending request. Return False if it must be sent again after the next report."""
        if entry.kind == "status" and entry.has_expired(self._listed):
            if self._journal.has_changed_since(self._listed_mark):
                return False  # The next report lists a check that was just registered.
            self._journal.drop(entry)
            return True
        default_hash = sha256_of(self.default_token())
        try:
            response = await self.send(entry.request)
        except Unavailable:
            return False
        if response.status_code == 200 or (response.status_code == 404 and entry.is_removal):
            self._journal.confirm(entry)
            return True
        if is_outage(response) or response.status_code == 429:
            return False
        if has_expired_token(response) and not entry.request.token:
            entry.expired_hash = default_hash
            return False  # The next report skips this entry until the token is replaced.
        entry.attempts += 1
        if response.status_code >= 500 and entry.attempts < ATTEMPTS_MAX:
            return False
        why = response.body.decode(errors="replace")
        log.error("The registry rejected the saved %s %r. %s", entry.kind, entry.id, why)
        self._journal.drop(entry)
        return True
