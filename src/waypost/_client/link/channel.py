"""Maintains a client's connection to the registry, across node failures.

The channel connects in the background and reconnects until it is closed, in the order that
``failover`` chooses. When a node announces its shutdown, the channel connects to another node
before it closes the old connection, so a provider never appears disconnected. It does the same when
a node becomes unresponsive, well before the connection times out.

Each node advertises the members and the usable learners. A client that discovers new nodes on its
first connection may move once to one of them. Otherwise, all clients would stay on the addresses
that they were configured with.

The listener's ``connected`` method runs as soon as a connection is established, so its requests are
sent first and in one batch. ``disconnected`` runs when the connection is lost.

A *search* is an attempt to find another node while the current connection is still open. The
*successor* is the connection that a search has found. A client is *static* if its address lists
instances instead of a registry, and such a client never connects.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Protocol

from waypost._client.link.connection import ClientOrigin, NodeConnection, open_connection
from waypost._client.link.failover import (
    SEARCH_BACKOFF,
    Attempt,
    NodeFailover,
    describe_failures,
    search_wait_ms,
    unreachable,
)
from waypost._client.link.node_tls import SlowHandshake, WrongRegistry
from waypost._client.settings.options import ConnectOptions
from waypost._net.host_names import server_names
from waypost._os.client_thread import CLOSED
from waypost._os.rng import random
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost._protocol.access.addresses import Address, parse_addresses
from waypost._protocol.access.credentials import WARN_OF_END_MS
from waypost._protocol.durations import format_time_left
from waypost.errors import (
    CutOff,
    Invalid,
    TimedOut,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
    with_cause,
)
from waypost.model import Revision

log = SafeLogger("waypost.client")

RETIRE_S: Final = 1.0
"""How long to keep the old connection open for outstanding responses after switching nodes.

Responses normally arrive within milliseconds, so one second is enough.
"""
HAND_OVER_S: Final = 5.0
"""How long the old connection stays open while the client moves its session to the new node.

The timeout is long enough for a leader election to finish.
"""
CLOSE_S: Final = 1.0
"""How long ``close`` waits for buffered data to be sent.

The timeout is short so that closing the client does not delay process exit.
"""
MOVE_WITHIN_S: Final = 0.1
"""The maximum random delay before switching to another node.

The delay keeps the clients of a stopping node from all reconnecting at the same moment.
"""
CACHE_AFTER_S: Final = 0.7
"""How long a lookup that could use the cache waits for a connection, or for a silent node.

The time allows for a TLS handshake and a login, and still lets the lookup end within a second.
"""
SKIP_AFTER_S: Final = 0.3
"""How long such a lookup waits for the first node of a new client, if there is another node.

One node that drops packets would otherwise make a third of all new clients use an outdated cache.
"""
SPREAD_S: Final = 2.0
"""The average delay before a new client reconnects to a randomly chosen node.

Reconnecting spreads clients evenly across the nodes. The delay lets short-lived clients exit
without opening a second connection.
"""


class ChannelListener(Protocol):
    """Receives connection events from a ``Channel``."""

    def connected(self, connection: NodeConnection) -> None:
        """Start using a new connection."""
        ...

    def disconnected(self) -> None:
        """Handle the loss of the connection."""
        ...


class Channel:
    """Maintains one connection to a registry between ``open`` and ``close``.

    One task runs ``_run``, which alternates between two phases. While the channel is disconnected,
    ``_connect`` tries one address after another. While it is connected, ``_use_until_lost`` waits
    until the connection closes or ``leave`` is called. After ``leave``, it searches for a successor
    and switches to it, or else stays and backs off.
    """

    def __init__(self, options: ConnectOptions, *, random: Callable[[], float] = random) -> None:
        self.identity = ClientOrigin(options.registry)
        self.seen: Revision = 0
        """The highest revision that this client has seen. Reads must not return older data."""
        self.cluster = ""
        self._is_static = options.static is not None
        self._random = random

        self._spreading: asyncio.TimerHandle | None = None
        """The timer for ``_spread``, which only the first connection can start."""
        self._failed_searches = 0
        """The number of consecutive attempts to leave the current connection that have failed."""
        self._searched_at = 0.0
        """The event loop's time at which the last failed search ended."""
        self._retiring: set[NodeConnection] = set()
        """The earlier connections that are still open after a failover."""
        self._token_warning: asyncio.TimerHandle | None = None

        self._failover = NodeFailover(options.addresses, random)
        self._listener: ChannelListener
        self._connect_timeout_s = options.connect_timeout_s
        self._connection: NodeConnection | None = None
        self._attempt: asyncio.Timeout | None = None
        """The handle that interrupts the current connection attempt, or the delay before it."""
        self._has_connected = False
        self._has_skipped = False
        """Whether a lookup has given up on the first node, which it may do only once."""

        self.refusal: Unavailable | None = None
        """The latest rejection of the connection string since the last successful connection."""
        self._is_closed = False
        self._is_suspended = False

        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._leave: asyncio.Future[None] = self._loop.create_future()
        """A future that resolves when a failover is requested."""
        self._task: asyncio.Task[None]
        self._disconnected_at = self._loop.time()

    def open(self, listener: ChannelListener) -> None:
        """Start connecting in the background."""
        self._listener = listener
        self._task = start_task("connection", self._run)

    @property
    def connection(self) -> NodeConnection | None:
        """The open connection, or None while disconnected."""
        connection = self._connection
        return connection if connection is not None and connection.is_open else None

    @property
    def has_choice(self) -> bool:
        """Whether there is another address to fail over to."""
        return self._failover.has_choice

    @property
    def has_connected(self) -> bool:
        """Whether the channel has ever been connected."""
        return self._has_connected

    @property
    def is_starting(self) -> bool:
        """Whether the channel has never been connected, but has not tried every address yet."""
        return not (self._is_static or self._has_connected or self._failover.has_tried_all)

    @property
    def why_unreachable(self) -> str:
        """The failure reason for each address, or "" until all addresses have failed."""
        if not self._failover.has_tried_all:
            return ""
        return describe_failures("Could not connect to the registry", self._failover.whys)

    async def connected(self, *, patient: bool = True, insist: bool = False) -> NodeConnection:
        """Wait for an open connection and return it.

        Args:
            patient: Keep waiting after all addresses have failed, provided that the channel has
                been connected before. The caller must apply its own timeout.
            insist: Keep waiting even if the channel has never been connected.

        Raises:
            Unavailable: The channel is closed, or all addresses have failed.
        """
        while True:
            if self._is_closed:
                raise Unavailable(CLOSED)
            if (connection := self.connection) is not None:
                return connection

            keeps_waiting = insist or (patient and self._has_connected)
            has_failed = self._failover.has_tried_all and not keeps_waiting
            if self._is_static or has_failed:
                raise self.unavailable()
            await self._changed.wait()

    async def connected_promptly(self) -> NodeConnection:
        """Return a connection to a caller that can use cached data instead.

        Raises:
            Unavailable: The channel is closed, all addresses have failed, or the channel has been
                disconnected for ``CACHE_AFTER_S``.
        """
        if self.has_choice and not self._has_connected:
            if connection := await self._connected_within(SKIP_AFTER_S):
                return connection
            if not self._has_skipped:
                self._has_skipped = True
                self._skip_node()

        if connection := await self._connected_within(CACHE_AFTER_S):
            return connection
        raise self.unavailable()

    @asynccontextmanager
    async def unless_silent(self, is_cached: Callable[[], bool]) -> AsyncGenerator[None]:
        """Interrupt a lookup that can use the cache once the node is silent for ``CACHE_AFTER_S``.

        Raises:
            TimedOut: The lookup was interrupted.
        """
        timer: asyncio.TimerHandle

        def check_silence(since: float) -> None:
            """Check again later if the node has sent data after ``since``, or else interrupt."""
            nonlocal timer
            connection = self.connection
            if connection is not None and connection.last_contact_at > since:
                contact_at = connection.last_contact_at
                timer = self._loop.call_at(contact_at + CACHE_AFTER_S, check_silence, contact_at)
            elif is_cached():
                limit.reschedule(0)  # A deadline in the past expires at once.

        timer = self._loop.call_later(CACHE_AFTER_S, check_silence, self._loop.time())
        try:
            async with asyncio.timeout(None) as limit:
                yield
        except TimeoutError:
            raise TimedOut("The registry does not respond. Try again.") from None
        finally:
            timer.cancel()

    async def _connected_within(self, outage_s: float) -> NodeConnection | None:
        """Wait for a connection, or return None once the outage has lasted for ``outage_s``."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._disconnected_at + outage_s):
                return await self.connected(patient=False)
        return None

    async def reconnected(self, skip_after_s: float) -> NodeConnection:
        """Return a connection after a pause of the process, which may have outlasted an outage.

        A call is waiting, so the first node gets only ``skip_after_s`` if there is another one.

        Raises:
            Unavailable: The channel is closed, or all addresses have failed again.
        """
        # A connection that is closing remains set until ``_run`` has handled its loss.
        while not self._is_closed and self._connection is not None and not self._connection.is_open:
            await self._changed.wait()

        if self._connection is None:
            self._failover.start_over()
            self._interrupt_attempt()  # Its packets may have been lost during the pause.

        with suppress(TimeoutError):
            async with asyncio.timeout(skip_after_s if self.has_choice else None):
                return await self.connected(patient=False)

        self._skip_node()
        return await self.connected(patient=False)

    def _skip_node(self) -> None:
        if self._connection is None:
            self._failover.skip()
            self._interrupt_attempt()

    def _interrupt_attempt(self) -> None:
        """Make the current ``_connect`` raise ``TimeoutError``, so that ``_run`` starts again."""
        if self._attempt is not None and not self._attempt.expired():
            self._attempt.reschedule(0)

    def unavailable(self) -> Unavailable:
        """Build an error that explains why there is no connection."""
        if self._is_static:
            return Unavailable(
                "A 'static:' address has no registry and only provides the listed instances. Add "
                "NAME=HOST:PORT to $WAYPOST, or use the address of a registry."
            )
        if isinstance(self.refusal, Unauthenticated):
            return type(self.refusal)(self.refusal.message)
        return unreachable(self._failover.whys)

    async def elsewhere(self, than: NodeConnection, *, able: bool = False) -> NodeConnection:
        """Open a second connection to a different node. The caller must close the new connection.

        If the current node has recommended another node, that node is tried first. If ``able`` is
        True, nodes that have no leader are skipped, because they cannot serve requests that need a
        quorum.

        If the previous search has failed, the cluster probably has no quorum, and more handshakes
        would delay its election. This search then ends at the first node without a leader. Each
        search starts at a different node, so all nodes are tried in time.
        """
        whys: dict[Address, str] = {}
        for address in self._alternatives(than, able=able):
            try:
                other = await open_connection(address, self._connect_timeout_s, self.identity)
            except WaypostError as error:
                whys[address] = error.message
                continue

            lacks_leader = bool(other.welcome.members) and not other.welcome.leader
            if _is_same_node(other, than):
                other.abort("same node at a different address")
            elif able and lacks_leader:
                other.abort("the node has no leader")
                whys[address] = "it has no leader"
                if self._failed_searches:
                    break
            else:
                return other

        failures = describe_failures("Could not use the node", whys)
        raise Unavailable(f"No other node is available. {failures}".rstrip())

    def _alternatives(self, current: NodeConnection, *, able: bool) -> list[Address]:
        """Return the addresses that ``elsewhere`` tries, in order."""
        others = [address for address in self._failover.others if address != current.address]
        if others:
            start = self._failed_searches % len(others)
            others = others[start:] + others[:start]

        recommended = _addresses([current.redirect_address]) if current.redirect_address else []

        # While the current node works, try only the node that it recommends, because any other node
        # would pass the client on to that one too. This does not apply if the client uses an
        # address that is not advertised, as it may be unable to reach the recommended address.
        is_advertised = str(current.address) in current.welcome.members
        is_usable = current.is_open and not current.is_silent
        if recommended and able and is_advertised and is_usable:
            others = []

        return list(dict.fromkeys(recommended + others))

    def saw(self, revision: Revision) -> None:
        """Update the highest revision that this client has seen."""
        self.seen = max(self.seen, revision)

    def leave(self) -> None:
        """Request a failover to another node, if one is available."""
        if not self._leave.done():
            self._leave.set_result(None)

    def suspend(self, why: str) -> None:
        """Disconnect for a reason, so that the registry sees silence. Pass "" to connect again."""
        if self._is_suspended != bool(why):
            self._is_suspended = bool(why)
            self._interrupt_attempt()
            self._notify_waiters()
        if why and (connection := self.connection) is not None:
            connection.abort(why)

    def hurry(self, within_ms: int) -> None:
        """Cap the delay between reconnection attempts at ``within_ms``."""
        self._failover.hurry(within_ms)

    async def close(self) -> None:
        """Flush and close the connection, and stop reconnecting."""
        self._is_closed = True
        self._cancel_token_warning()
        if self._spreading is not None:
            self._spreading.cancel()

        self._task.cancel()
        await asyncio.wait([self._task])
        self._notify_waiters()

        for retiring in list(self._retiring):
            retiring.abort("closed by this client")
        if (connection := self._connection) is not None:
            self._connection = None
            connection.close()
            await asyncio.wait([connection.closed], timeout=CLOSE_S)
            connection.abort("closed by this client")

    def _prefetch_names(self) -> None:
        """Resolve all addresses in advance, so that a failover does not wait for a name server."""
        for address in self._failover.others:
            server_names().prefetch(address.host)

    async def _run(self) -> None:
        self._prefetch_names()
        while not self._is_static:
            while self._is_suspended:
                await self._changed.wait()

            attempt = self._failover.next()
            try:
                connection = await self._connect(attempt)
            except TimeoutError:  # ``_interrupt_attempt`` was called.
                continue
            except WaypostError as error:
                self._note_failed_attempt(attempt.address, error)
            except Exception as error:
                self._failover.failed(attempt.address, repr(error))
                self._notify_waiters()
                raise
            else:
                await self._use_until_lost(connection)

    def _note_failed_attempt(self, address: Address, error: WaypostError) -> None:
        is_busy = isinstance(error, SlowHandshake)
        is_refused = isinstance(error, Unauthenticated | WrongRegistry | CutOff)
        self._failover.failed(address, str(error), is_busy=is_busy, is_refused=is_refused)

        has_warned = isinstance(self.refusal, TokenExpired)
        if isinstance(error, TokenExpired) and not has_warned:
            log.warning(with_cause("Cannot connect to the registry", error))
        if isinstance(error, Unauthenticated | WrongRegistry):
            self.refusal = error

        log.debug("%s: %s", address, error)
        self._notify_waiters()

    async def _connect(self, attempt: Attempt) -> NodeConnection:
        try:
            async with asyncio.timeout(None) as self._attempt:
                await asyncio.sleep(attempt.wait_ms / 1000)
                timeout_s = self._connect_timeout_s * attempt.timeout_factor
                return await open_connection(attempt.address, timeout_s, self.identity)
        finally:
            self._attempt = None

    async def _use_until_lost(self, connection: NodeConnection) -> None:
        """Use ``connection``, and return when the client is disconnected.

        If a failover is requested in the meantime, switch to another node without disconnecting.
        """
        try:
            self._use(connection)
            while True:
                events: list[asyncio.Future[Any]] = [connection.closed, self._leave]
                await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
                if connection.closed.done():
                    break

                successor = await self._find_successor(connection)
                if successor is None:
                    await self._back_off(connection)
                else:
                    self._use(successor)
                    self._hand_over(connection, successor)
                    connection = successor
        except Exception as error:
            # The listener's state is unknown, and a new connection restores all of it.
            connection.abort(repr(error))
            if self._connection is not None:  # This may already be the successor.
                self._connection.abort(repr(error))
            self._note_lost(connection, repr(error))
            raise

        self._note_lost(connection, connection.closed.result())

    def _note_lost(self, connection: NodeConnection, why: str) -> None:
        self._connection = None
        self._disconnected_at = self._loop.time()

        lived_ms = int((self._loop.time() - connection.opened_at) * 1000)
        self._failover.lost(connection.address, why, lived_ms)
        log.warning(with_cause(f"Lost the connection to the registry at {connection.address}", why))
        self._listener.disconnected()
        self._notify_waiters()

    async def _find_successor(self, connection: NodeConnection) -> NodeConnection | None:
        """Return a connection to another node, or None if the client stays on this one."""
        if not self.has_choice:
            return None

        since_search_s = self._loop.time() - self._searched_at
        if since_search_s > 2 * SEARCH_BACKOFF.cap_ms / 1000:
            self._failed_searches = 0  # The earlier searches belonged to another outage.

        was_silent = connection.is_silent
        await asyncio.wait([connection.closed], timeout=MOVE_WITHIN_S * self._random())
        try:
            other = await self.elsewhere(connection, able=True)
        except Unavailable as error:
            # The attempt is repeated for as long as the node has no quorum.
            level = logging.DEBUG if self._failed_searches else logging.INFO
            log.log(level, "Cannot fail over from %s. %s", connection.address, error)
            self._failed_searches += 1
            self._searched_at = self._loop.time()
            connection.decline_redirect()
            return None

        # Moving would restart a drain, which would then miss the watchers that were disconnected
        # meanwhile.
        prefers_to_stay = connection.has_pending_drain and not connection.is_silent
        if prefers_to_stay and connection.decline_redirect():
            other.abort("a drain is in progress")
            self._failed_searches = 0
            return None

        has_recovered = was_silent and connection.is_open and not connection.is_silent
        if has_recovered:
            other.abort("the previous node is responding again")
            connection.was_only_slow()
            return None
        return other

    def _hand_over(self, connection: NodeConnection, successor: NodeConnection) -> None:
        """Close the old connection once the session is attached to the new connection.

        Until then, the old connection keeps the session alive, so consumers see no interruption.
        """

        def end(_: object = None) -> None:
            deadline.cancel()
            if connection.is_silent:
                connection.abort("failed over from an unresponsive node")
            else:
                connection.retire(RETIRE_S)

        self._retiring.add(connection)
        connection.closed.add_done_callback(lambda _: self._retiring.discard(connection))
        deadline = self._loop.call_later(HAND_OVER_S, end)
        # The listener sends its first requests on the new connection later in this event loop
        # iteration. Call wait_for_responses() in the next iteration, so that it also waits for
        # those requests.
        self._loop.call_soon(lambda: successor.wait_for_responses().add_done_callback(end))

    async def _back_off(self, connection: NodeConnection) -> None:
        """Back off after a failed search, and ignore the requests to leave that arrive meanwhile.

        Ignoring them is safe, because most are repeated while their cause lasts. The exception is a
        stopping node, which asks only once, so this method renews that request.
        """
        wait_ms = search_wait_ms(self._failed_searches, connection.lease_ms, self._random())
        await asyncio.wait([connection.closed], timeout=wait_ms / 1000)
        self._leave = self._loop.create_future()
        if self.has_choice and connection.is_going_away:
            self.leave()

    def _use(self, connection: NodeConnection) -> None:
        """Make a connection the current one, and pass it to the waiters and the listener."""
        self._connection = connection
        self._failed_searches = 0
        self._note_cluster(connection)

        self._leave = self._loop.create_future()
        connection.on_going = self.leave
        connection.on_silent = self.leave
        connection.on_nodes = self._learn

        self._failover.moved(connection.address)
        discovered = self._learn(connection.welcome.members)
        if discovered and not self._has_connected:
            wait_s = SPREAD_S * (0.5 + self._random())
            self._spreading = self._loop.call_later(wait_s, self._spread, discovered)

        self._cancel_token_warning()
        is_token_renewed = bool(self.identity.login.token)
        if connection.welcome.token_left_ms and not is_token_renewed:
            self._schedule_token_warning(connection.welcome.token_left_ms)

        self._has_connected = True
        self.refusal = None
        log.info("Connected to the registry at %s.", connection.address)

        # Wake the waiters first, so that their requests are sent together with the listener's.
        self._notify_waiters()
        self._listener.connected(connection)
        if connection.is_going_away:  # GOING arrived before the callback was set.
            connection.on_going()

    def _note_cluster(self, connection: NodeConnection) -> None:
        """Store the cluster's id. The revisions of an earlier cluster no longer apply."""
        cluster = connection.welcome.cluster
        if cluster == self.cluster:
            return

        if self.cluster:
            log.warning(
                "The id of the registry at %s has changed from %s to %s, so the registry may "
                "have lost data. Instances that are not registered again will be removed.",
                connection.address,
                self.cluster,
                cluster,
            )
        self.cluster = cluster
        self.seen = 0

    def _schedule_token_warning(self, left_ms: int) -> None:
        """Schedule a warning shortly before the token expires in ``left_ms``."""
        notice_ms = min(left_ms, WARN_OF_END_MS)
        delay_s = (left_ms - notice_ms) / 1000
        text = "The token in $WAYPOST expires in %s. Ask an admin for a new one."
        self._token_warning = self._loop.call_later(
            delay_s, log.warning, text, format_time_left(notice_ms)
        )

    def _cancel_token_warning(self) -> None:
        if self._token_warning is not None:
            self._token_warning.cancel()

    def _learn(self, nodes: Sequence[str]) -> list[Address]:
        """Store the addresses of the nodes, and return the new ones."""
        fresh = self._failover.learn(_addresses(nodes))
        self._prefetch_names()
        return fresh

    def _spread(self, fresh: list[Address]) -> None:
        """Switch to each discovered node with probability 1/n, to spread clients over n nodes."""
        # Draw one of all n nodes. The first numbers stand for the discovered nodes, and any other
        # number means that the client stays.
        index = int(self._random() * len(self._failover.others))
        connection = self.connection
        if connection is None or connection.address in fresh or self._leave.done():
            return  # The client is already changing nodes, or has done so.
        if index < len(fresh):
            connection.redirect_address = str(fresh[index])
            self.leave()

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()


def _addresses(texts: Sequence[str]) -> list[Address]:
    """Parse the addresses that a node has sent, and skip the invalid ones."""
    addresses: list[Address] = []
    for text in texts:
        try:
            addresses += parse_addresses(text)
        except Invalid as error:
            log.info("Ignoring an invalid node address from the registry. %s", error)
    return addresses


def _is_same_node(first: NodeConnection, second: NodeConnection) -> bool:
    is_same_cluster = first.welcome.cluster == second.welcome.cluster
    return is_same_cluster and first.welcome.node == second.welcome.node
