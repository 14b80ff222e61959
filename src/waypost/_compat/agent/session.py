"""Connect an agent to the cluster, renew its session, and repeat its pending registrations.

The client library's ``Channel`` chooses the node and fails over. The agent is in one of these
states:

- *Disconnected*: no node responds or the login fails, so reads come from the cache.
- *Connected*: a node responds and serves reads, but it may have no quorum.
- *In sync*: the session is open, and the registry has all registrations or ``CATCH_UP_S`` has
  passed. A client's writes wait only for the pending registrations with its own token.

This module uses the following terms:

- A *report* opens or renews the session. Its response has a version of the machine's listing.
- A *listing* is the catalog's list of the instances and checks on this machine.
- A *result* is the outcome of a check that the agent runs. It is *unsent* until a node confirms it.
- The *journal* holds the clients' registrations. To *reconcile* is to compare it with a listing.
- A *mark* is a position in the journal's sequence of events (see ``journal``).
- *Tunnels* are HTTP connections to the current node, and a *link* is a further native connection.

The channel's connection carries only the reports, which are always small. All work for clients has
other tasks and other connections to the same node, so no client can make the session expire.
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
from waypost._compat.agent.checks import LocalChecks
from waypost._compat.agent.journal import Journal
from waypost._compat.agent.link import Link
from waypost._compat.agent.namespace import AgentNamespace
from waypost._compat.agent.replay import Replay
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
RETURN_S: Final = 2.0
"""How long an expired session may stay expired while the agent sends its unsent failures.

Reopening the session at once would make instances look healthy whose checks failed during the
outage. Sending a few batches of results takes less than this time.
"""
LISTED_BYTES_PER_S: Final = 4 << 20
"""The maximum rate of listings, which bounds a node's work if checks change constantly."""
API_SEARCH_S: Final = 5.0
"""The time between two moves away from nodes that lack an API. Each costs a TLS handshake."""
LOST_CHECKS_S: Final = 30.0
"""How long results or listings may fail before the reports name the failed checks."""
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


def _unless_expired(error: WaypostError | None) -> WaypostError | None:
    """Return None for a login that only needs a new token or JWT, and otherwise the error."""
    return None if isinstance(error, TokenExpired | UnreadableJwt) else error


class AgentSession:
    """The connection and session of one agent.

    After each new connection, the agent takes these steps:

    1. ``connected`` opens ``tunnels``, so that requests can be forwarded.
    2. ``_report`` receives a response, stores it in ``_state`` and sets ``_is_open``.
    3. ``_keep_reconciling`` compares the journal with a listing, sets ``_reconciled_s``, and lets
       ``replay`` send the pending registrations.
    4. ``_update_sync`` sets ``is_in_sync`` when none is pending, or after ``CATCH_UP_S``.

    A failed report or a lost connection resets ``_is_open``, ``_reconciled_s`` and ``is_in_sync``.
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
        self._needed_apis = needed_apis
        self.missing_apis: tuple[str, ...] = ()
        """The ``needed_apis`` that the current node lacks."""
        self._why_missing = ""
        self._logged_missing = set[str]()
        self._next_search_s = 0.0
        """The earliest time at which the agent may again leave a node that lacks an API."""

        self.namespace = namespace
        self.name = name
        self._advertise = advertise
        """The configured address of this machine, or "" to derive it from each connection."""
        self.address = advertise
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
        self.is_leaving = False
        self.has_left = asyncio.Event()

        self._key = key
        """The secret from which the registry derives the agent's id."""
        self._run = secrets.token_hex(8)
        """A random value by which the registry tells the agent's processes apart."""
        self._accepted_by = ""
        """The id of the latest registry that has accepted a report from this process."""
        self._leaves_s = math.inf
        """The time at which a leaving agent stops waiting for its writes in progress."""
        self._writes = 0
        """The number of forwarded writes in progress."""
        self._why = "The agent has not reached the registry yet."
        """The latest reason why the agent is not in sync."""
        self._lost_s = time.monotonic()
        """The time at which the agent started or was last in sync."""

        self._registry = registry
        self._journal = journal
        self._channel = Channel(ConnectOptions(addresses=registry.addresses, registry=registry))
        self._links: list[Link] = []
        self._are_results_due = asyncio.Event()
        self._checks = LocalChecks(dialer, self._are_results_due.set)

        self._state: agent_wire.AgentState | None = None
        """The response to the latest report on this connection."""
        self._state_mark = 0
        """The journal's position when that report was sent."""
        self._is_state_new = asyncio.Event()
        self._is_open = False
        """Whether the latest report has succeeded."""
        self._returns_s = 0.0
        """The time until which reports ask to keep the session expired. See ``RETURN_S``."""
        self._failing_s: dict[int, float] = {}
        """The time since which each kind of request, for results or listings, has been failing."""
        self._has_listing = False
        """Whether this process has ever received a listing, which names the checks to run."""

        self._is_report_due = asyncio.Event()
        self._changed = asyncio.Event()
        self._reconciled_s: float | None = None
        """The time of the first comparison of the journal since the session was last lost."""

        self._link = self.new_link()
        """The connection for results and accounts, whose requests and responses are small."""
        self.accounts = Accounts(self._account_of, default_token)
        self.replay = Replay(journal, self.accounts, self.send, default_token, self._replayed)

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
        """Whether the registry that has accepted the agent confirms that it no longer does.

        A refusal by another registry proves nothing, because a backup can predate the agent.
        """
        login_refusal = self._channel.refusal
        if isinstance(login_refusal, Unauthenticated):
            refused_by = login_refusal.cluster
        elif isinstance(self.refusal, Denied):
            refused_by = self.cluster
        else:
            return False

        # If no registry has accepted the agent yet, a refusal by any registry counts.
        return bool(refused_by) and self._journal.cluster in ("", refused_by)

    @property
    def has_current_node(self) -> bool:
        """Whether the node is known to have all writes from before the agent connected to it.

        That is known once the node has responded to the first report, even with a refusal.
        """
        return bool(self._state or self.refusal)

    @property
    def outage_s(self) -> float:
        """The time since the agent was last in sync, in seconds."""
        return 0 if self.is_in_sync else time.monotonic() - self._lost_s

    @property
    def problem(self) -> str:
        """The reason why the agent is not in sync or cannot use its node, or else ""."""
        return self._why_missing if self.is_in_sync else self._why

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
            raise NotSent(self._why)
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
        self._leaves_s = min(self._leaves_s, time.monotonic() + LAST_WRITES_S)
        self._lose_sync(_LEAVING)
        self.report_soon()

    async def report_stop(self) -> None:
        """Notify the registry that the agent stops on purpose, if a node responds promptly."""
        if self._is_open and (connection := self.connection) is not None:
            report = structs.replace(self._base_report(), is_stopping=True)
            with contextlib.suppress(TimeoutError, WaypostError):
                async with asyncio.timeout(REPORT_S):  # A restart must fit into the session's TTL.
                    await connection.request(wire.AGENT_REPORT, wire.encode(report))

    def is_current_for(self, request: Request) -> bool:
        """Return True if the session is open and no earlier request with this token is pending."""
        is_open = self._reconciled_s is not None and self.tunnels is not None
        return is_open and not self._has_pending(request.token)

    def _has_pending(self, token: str | None = None) -> bool:
        """Return True if a request with this token, or by default with any token, is pending."""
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
            raise NotSent(self._why)
        return await open_connection(connection.address, CONNECT_TIMEOUT_S, self._channel.identity)

    def _lose_sync(self, why: str) -> None:
        """Record that the registry may miss some changes, until the next report succeeds."""
        if self.is_in_sync:
            self._lost_s = time.monotonic()
        self.is_in_sync = False
        self._why = why
        self._reconciled_s = None

    # ChannelListener

    def connected(self, connection: NodeConnection) -> None:
        self._close_tunnels()
        self._state = None
        self._is_open = False
        self.refusal = None
        self._returns_s = time.monotonic() + RETURN_S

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
        self.missing_apis = ()
        self._close_tunnels()
        self._lose_sync("The agent has lost its connection to the registry.")

    def _open_tunnels(self, connection: NodeConnection) -> None:
        with contextlib.suppress(Unavailable):  # Keep the old token while its file is replaced.
            self._registry = self._registry.present()
        self.tunnels = Tunnels(connection.address, self._registry.fingerprint, self._hello)
        self._are_results_due.set()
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
            self._checks.update({})  # Stop all probes.
            self._close_tunnels()
            await self._channel.close()
            await asyncio.wait(tasks)
            await self.accounts.stop()

    async def _keep_reporting(self) -> None:
        # Each problem is logged when it first appears. The initial one counts as logged, because it
        # is normal that the first connection takes a moment.
        logged = self._why
        while not self.has_left.is_set():
            self._is_report_due.clear()
            next_s = time.monotonic() + REPORT_S
            if why := await self._try_report():
                self._is_open = False
                self._failing_s.clear()
                self._lose_sync(why)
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
            self.refusal = _unless_expired(error)
            why = error.message
        except WaypostError as error:
            why = error.message

        if connection is self._channel.connection:
            # The channel may stay with a node that hangs for a while. Close the tunnels now, so
            # that no request waits for that node, and open them again if the node recovers.
            if why and connection.is_silent:
                self._close_tunnels()
            elif self.tunnels is None:
                self._open_tunnels(connection)
        return why

    def _base_report(self) -> agent_wire.AgentReport:
        """Build a report that only identifies the agent."""
        return agent_wire.AgentReport(
            self.name, self.address, key=self._key, run=self._run, accepted_by=self._accepted_by
        )

    def _next_report(self) -> agent_wire.AgentReport:
        """Build a report. If requests about checks keep failing, also move to another node."""
        now_s = time.monotonic()
        failing_s = now_s - min(self._failing_s.values(), default=now_s)
        if failing_s > _OTHER_NODE_S:
            self._channel.leave()

        # A leaving agent first waits for its writes in progress. A registration that arrived after
        # the machine's removal would stay in the catalog, because no session could expire.
        may_leave = not self._writes or now_s >= self._leaves_s
        report = structs.replace(
            self._base_report(),
            is_first=self._state is None,
            has_unsent_failures=now_s < self._returns_s and self._checks.has_unsent_failures,
            is_leaving=self.is_leaving and may_leave,
        )
        if failing_s > LOST_CHECKS_S:
            # An agent that has never received a listing probes nothing. It sends None, which
            # reports all of its checks as failed.
            failed = self._checks.unsent_failures() if self._has_listing else None
            report = structs.replace(report, has_lost_checks=True, failed_checks=failed)

        return report

    async def _report(self, connection: NodeConnection) -> None:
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
        if registry and (registry.token or registry.jwt_file):
            self.namespace.warn_if_foreign(self._state.namespace)
        self._check_apis(connection, self._state.apis)
        self._is_state_new.set()

    def _check_apis(self, connection: NodeConnection, apis: tuple[str, ...]) -> None:
        """Record which needed APIs the node lacks. If it lacks any, try another node."""
        message = ""
        missing = tuple(api for api in self._needed_apis if api not in apis)
        if missing:
            message = (
                f"The node at {connection.address} does not serve {' and '.join(missing)}, which "
                f"the agent needs. Start the nodes with '--with {','.join((*apis, *missing))}'."
            )
            if message not in self._logged_missing:
                self._logged_missing.add(message)
                log.error("%s", message)
            if time.monotonic() >= self._next_search_s:
                self._next_search_s = time.monotonic() + API_SEARCH_S
                self._channel.leave()
        else:
            self._logged_missing.clear()

        self.missing_apis = missing
        self._why_missing = message

    # Checks

    async def _request_about_checks(self, link: Link, kind: int, request: object) -> bytes | None:
        """Send a request about the checks. Return the response, or None after a failure."""
        began_s = time.monotonic()
        was_failing = kind in self._failing_s
        # The request counts as failing until it succeeds, so that one that hangs counts too.
        self._failing_s.setdefault(kind, began_s)

        try:
            body = await link.request(kind, wire.encode(request))
        except WaypostError as error:
            if self._is_open and not was_failing:
                self._why = f"The agent cannot update its checks. {error.message}"
                log.warning("%s", self._why)
            return None

        self._failing_s.pop(kind, None)
        return body

    async def _keep_sending_results(self) -> None:
        while True:
            await self._are_results_due.wait()
            self._are_results_due.clear()
            while self.tunnels is not None and (results := self._checks.results()):
                batch = agent_wire.AgentResults(self._base_report(), results)
                if await self._request_about_checks(self._link, wire.AGENT_RESULTS, batch) is None:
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
        listed = agent_wire.AgentEntries(instances=[], ttls_ms={}, probed={})
        listed_version = b""
        while True:
            await self._is_state_new.wait()
            self._is_state_new.clear()

            state = self._state
            mark = self._state_mark
            connection = self.connection
            body = None
            if state is None:
                continue

            if state.version != listed_version:
                body = await self._request_about_checks(link, wire.AGENT_ENTRIES, self.name)
                if body is None or connection is not self.connection:
                    continue
                latest = agent_wire.decode_agent_entries(body)
                if latest.session != state.session:
                    # The machine was removed after the report. The listing lacks its services, so
                    # a comparison under the old session would drop them from the journal.
                    continue
                listed = latest
                listed_version = state.version
                self._checks.update(listed.probed)
                self._has_listing = True
                self._are_results_due.set()  # A restored registry can have outdated results.

            is_new_session = self._journal.reconcile(state.session, listed, mark)
            if is_new_session and self._has_pending():
                self._lose_sync(_CATCHING_UP)
            if self._is_open and self._reconciled_s is None:
                self._reconciled_s = time.monotonic()
                self._why = _CATCHING_UP

            self.replay.resume(listed, mark)
            self._update_sync()

            # Pause in proportion to this round's work, to stay within both rate limits.
            listing_s = len(body or b"") / LISTED_BYTES_PER_S
            comparing_s = len(self._journal) / RECONCILED_PER_S
            await asyncio.sleep(listing_s + comparing_s)

    def _replayed(self) -> None:
        self.report_soon()
        self._update_sync()

    def _update_sync(self) -> None:
        """Enter the in-sync state if the journal was reconciled and catching up has ended."""
        if self.is_in_sync or self._reconciled_s is None or self.tunnels is None:
            return
        now_s = time.monotonic()
        if now_s - self._reconciled_s >= CATCH_UP_S or not self._has_pending():
            self.is_in_sync = True
            self.synced_s = now_s
            self._notify()
