"""Maintains a client's connection to the registry, across node failures.

The channel connects in the background and reconnects until it is closed, in the order that
``failover`` chooses. When a node announces its shutdown or stops responding, the channel connects
to another node first (see ``node_search``), and only then closes the old connection. A provider
therefore does not appear disconnected. A new client may also move once to even out the load on the
nodes (``_spread``).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, Literal, Protocol

from waypost._base.net.host_names import server_names
from waypost._base.os.client_thread import CLOSED
from waypost._base.os.rng import random
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.os.tasks import start_task
from waypost._base.protocol.access.addresses import Address
from waypost._base.protocol.access.credentials import WARN_OF_END_MS
from waypost._base.protocol.durations import format_time_left
from waypost._client.link.connection import (
    ClientOrigin,
    NodeConnection,
    open_connection,
)
from waypost._client.link.failover import NodeFailover, describe_failures, unreachable
from waypost._client.link.login import ReplacedToken, UnreadableJwt
from waypost._client.link.node_search import NodeSearch, parse_node_addresses
from waypost._client.link.node_tls import SlowHandshake, WrongRegistry
from waypost._client.link.parallel_attempts import ParallelAttempts
from waypost._client.link.registry_silence import SILENCE_S, RegistrySilence
from waypost._client.link.remembered_members import (
    former_members,
    known_addresses,
    remember_members,
)
from waypost._client.settings.options import ConnectOptions
from waypost.errors import (
    CutOff,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
    with_cause,
)
from waypost.model import Revision

log = SafeLogger("waypost.client")

# The longest time for which the old connection waits for the first responses on the new one. It is
# enough for a leader election to finish.
HAND_OVER_S: Final = 5.0

# How much longer the old connection then stays open for its own outstanding responses, which
# normally arrive within milliseconds.
RETIRE_S: Final = 1.0

# The average delay before a new client reconnects to a randomly chosen node. It lets short-lived
# clients exit without opening a second connection.
SPREAD_S: Final = 2.0

# How long `close` waits for buffered data to be sent. The timeout is short so that closing the
# client does not delay process exit.
CLOSE_S: Final = 1.0

# How long callers wait after a pause, beyond two round trips, if the registry was silent before it.
# A serverless function is paused before every request, so an outage must not cost it the whole
# `SILENCE_S` each time.
OUTAGE_WAIT_S: Final = 0.2

# Whether a wait for a connection raises an error once every address has failed.
GiveUp = Literal["always", "if_never_connected", "never"]


class ChannelListener(Protocol):
    """Receives connection events from a ``Channel``."""

    def connected(self, connection: NodeConnection) -> None:
        """Start using a new connection. Requests that this method sends go out in one batch."""
        ...

    def disconnected(self) -> None: ...


class Channel:
    """Maintains one connection to a registry between ``open`` and ``close``.

    One task runs ``_run``, which alternates between two phases. While the channel is disconnected,
    ``ParallelAttempts`` tries the addresses. While it is connected, ``_use_until_lost`` waits
    until the connection closes or ``leave`` is called. After ``leave``, it switches to another
    node, or stays and backs off if it finds none.

    Other tasks wait for a connection with ``connected``. They check the state again whenever the
    background task calls ``_notify_waiters``.
    """

    def __init__(self, options: ConnectOptions, *, random: Callable[[], float] = random) -> None:
        self._loop = asyncio.get_running_loop()
        self._random = random
        self.is_static = options.static is not None
        self._connect_timeout_s = options.connect_timeout_s
        self.identity = ClientOrigin(options.registry)
        self._token_warning: asyncio.TimerHandle | None = None
        self._expiry = LastingWarning(log)
        self._outage = LastingWarning(log)
        self._listener: ChannelListener
        self._task: asyncio.Task[None]

        # Called after the listener has restored its state on a new connection.
        self.on_connected: Callable[[], None] = lambda: None

        # Information from the registry
        self.cluster = ""

        # The highest revision that this client has seen. Reads must not return older data.
        self.seen: Revision = 0

        # The latest rejection of the connection string since the last successful connection.
        self.refusal: Unavailable | None = None

        # The state of the connection

        # The latest connection. Unlike `connection`, this keeps a closed one until `_run` handles
        # its loss.
        self._latest_connection: NodeConnection | None = None

        self.has_connected = False
        self._is_suspended = False
        self._is_closed = False
        self._changed = asyncio.Event()

        # Connecting
        self._failover = NodeFailover(options.addresses, random)
        self._given = options.addresses
        if options.registry is not None:
            known = known_addresses(options.registry)
            self._failover.recall(known, former_members(options.registry))
        self._remembered = set(self._failover.addresses).difference(self._given)

        self._silence = RegistrySilence()
        self._hello_s = SILENCE_S  # That of the latest connection. Until then, any is possible.

        self._attempts = ParallelAttempts(
            self._failover,
            self._silence,
            open_connection=self._open_connection,
            on_failure=self._note_failed_attempt,
            extends_last_timeout=self._extends_last_timeout,
        )

        # Moving to another node while connected
        self.node_search = NodeSearch(self._failover, self._open_connection, random)
        self._old_connections: set[NodeConnection] = set()

        # A future that is done from a call of `leave` until that has been handled. Its result is
        # `if_lost`.
        self._leave_request: asyncio.Future[bool] = self._loop.create_future()

        self._spread_timer: asyncio.TimerHandle | None = None

    def open(self, listener: ChannelListener) -> None:
        self._listener = listener
        self._task = start_task("connection", self._run)

    async def close(self) -> None:
        """Flush and close the connection, and stop reconnecting."""
        self._is_closed = True
        for timer in self._token_warning, self._spread_timer:
            if timer is not None:
                timer.cancel()

        self._task.cancel()
        await asyncio.wait([self._task])
        self._notify_waiters()

        for old in list(self._old_connections):
            old.abort("closed by this client")
        connection = self._latest_connection
        if connection is not None:
            self._latest_connection = None
            connection.close()
            await asyncio.wait([connection.closed], timeout=CLOSE_S)
            connection.abort("closed by this client")

    # State

    @property
    def connection(self) -> NodeConnection | None:
        """The open connection, or None while disconnected."""
        connection = self._latest_connection
        return connection if connection is not None and connection.is_open else None

    @property
    def has_choice(self) -> bool:
        """Whether there is another address to fail over to."""
        return self._failover.has_choice

    @property
    def is_starting(self) -> bool:
        """Whether the channel has never been connected, but has not tried every address yet."""
        return not (self.is_static or self.has_connected or self._failover.has_tried_all)

    @property
    def is_turned_away(self) -> bool:
        """Whether a node has refused the credential, and none has ever admitted this client.

        A missing JWT or an expiry does not count, because the issuer of the next credential may
        only be down. A token that has expired after a rotation counts.
        """
        if self.has_connected:
            return False
        if isinstance(self.refusal, TokenExpired | UnreadableJwt):
            return isinstance(self.refusal, ReplacedToken)
        return isinstance(self.refusal, Unauthenticated)

    @property
    def why_unreachable(self) -> str:
        """The failure reason for each address, or "" until all addresses have failed."""
        if not self._failover.has_tried_all:
            return ""
        return describe_failures("Could not connect to the registry", self._failover.whys)

    def unavailable(self) -> Unavailable:
        """Build an error that explains why there is no connection."""
        if self.is_static:
            return Unavailable(
                "A 'static:' address has no registry and only provides the listed instances. Add "
                "NAME=HOST:PORT to $WAYPOST, or use the address of a registry."
            )
        if isinstance(self.refusal, Unauthenticated):
            return type(self.refusal)(self.refusal.message)
        registry = self.identity.registry
        return unreachable(self._failover.whys, registry.origin if registry else "")

    def timeout_message(self, problem: str, last_error: WaypostError | None = None) -> str:
        """Follow a sentence about a timeout with its cause, as far as the client knows one."""
        cause = self.unavailable() if self.connection is None else last_error
        return f"{problem} {cause or "Check 'waypost status'."}"

    def saw(self, revision: Revision) -> None:
        self.seen = max(self.seen, revision)

    # Waiting for a connection

    async def connected(self, *, give_up: GiveUp = "if_never_connected") -> NodeConnection:
        """Wait for an open connection and return it. The caller must apply its own timeout.

        Raises:
            Unavailable: The channel is closed, or all addresses have failed.
        """
        while True:
            if self._is_closed:
                raise Unavailable(CLOSED)
            connection = self.connection
            if connection is not None:
                return connection

            is_first_connection = not self.has_connected
            may_give_up = give_up == "always" or (give_up != "never" and is_first_connection)
            has_failed = may_give_up and self._failover.has_tried_all
            if self.is_static or has_failed:
                raise self.unavailable()
            await self._changed.wait()

    def unless_silent(
        self, has_fallback: Callable[[], bool] = lambda: True
    ) -> AbstractAsyncContextManager[None]:
        """Return a context that raises ``TimeoutError`` once no node has responded for a while.

        Use it around a wait whose caller can do without the registry (see ``registry_silence``).
        """
        return self._silence.limit(has_fallback)

    def note_pause(self) -> None:
        """Give the registry a new chance, because an outage may have ended during a pause."""
        limit_s = SILENCE_S
        if self._silence.has_lasted:
            limit_s = min(limit_s, OUTAGE_WAIT_S + 2 * self._hello_s)
        self._silence.begin_again(limit_s)

        if self._latest_connection is None:
            self._start_over()  # The packets of the attempts may have been lost during the pause.

    async def reconnect(self, *, give_up: GiveUp = "always") -> NodeConnection:
        """Like ``connected``, but first try the addresses that have failed again, without delay.

        Raises:
            Unavailable: The channel is closed, or all addresses have failed again.
        """
        # If the connection has just closed, let ``_run`` record the loss first. The check below
        # would otherwise take the channel for connected, and not restart the attempts.
        while self._has_unhandled_loss and not self._is_closed:
            await self._changed.wait()

        if self._latest_connection is None and self._failover.has_failures:
            self._start_over()
        return await self.connected(give_up=give_up)

    @property
    def _has_unhandled_loss(self) -> bool:
        """Whether the connection is no longer open, but ``_run`` has not reacted to that yet."""
        return self._latest_connection is not None and not self._latest_connection.is_open

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()

    # Controlling the background task

    def leave(self, *, if_lost: bool = False) -> None:
        """Request a failover to another node, if one is available.

        This is called if the node is stopping or silent, or if requests to it keep failing. With
        ``if_lost``, the client leaves a late node only if the cluster has lost contact with it.
        """
        if not self._leave_request.done():
            self._leave_request.set_result(if_lost)

    def suspend(self, why: str) -> None:
        """Drop the connection, and stay disconnected until ``resume`` is called."""
        self._set_suspended(is_suspended=True)
        connection = self.connection
        if connection is not None:
            connection.abort(why)

    def resume(self) -> None:
        self._set_suspended(is_suspended=False)

    def _set_suspended(self, *, is_suspended: bool) -> None:
        if self._is_suspended != is_suspended:
            self._is_suspended = is_suspended
            self._attempts.drop()
            self._notify_waiters()

    def limit_reconnect_delay(self, delay_ms: int) -> None:
        """Cap the delay between attempts, for a client that must reconnect before a lease ends."""
        self._failover.limit_delay(delay_ms)

    def _start_over(self) -> None:
        self._failover.start_over()
        self._attempts.drop()

    # The background task

    async def _run(self) -> None:
        """Connect, use the connection until it is lost, and repeat.

        If this method raises an unexpected exception, ``start_task`` logs it and restarts the
        method after a delay.
        """
        self._prefetch_names()
        if self.is_static:
            return

        while True:
            while self._is_suspended:
                await self._changed.wait()

            connection = await self._attempts.connect()
            if connection is not None:
                await self._use_until_lost(connection)

    def _extends_last_timeout(self) -> bool:
        # Once its last address has failed, a new client uses its cache. By default, that attempt
        # must therefore not time out before ``SILENCE_S``. With TLS, it has more time anyway.
        registry = self.identity.registry
        is_plaintext = not (registry and registry.fingerprint)
        return self.is_starting and is_plaintext

    def _note_failed_attempt(self, address: Address, error: Exception) -> None:
        """Record why an address has failed, and raise the error if it is unexpected."""
        if not isinstance(error, WaypostError):
            self._failover.failed(address, repr(error))
            self._notify_waiters()
            raise error

        is_busy = isinstance(error, SlowHandshake)
        is_refused = isinstance(error, Unauthenticated | WrongRegistry | CutOff)
        self._failover.failed(address, str(error), is_busy=is_busy, is_refused=is_refused)

        has_warned = isinstance(self.refusal, TokenExpired)
        if isinstance(error, TokenExpired) and not has_warned:
            self._outage.warn(with_cause("Cannot connect to the registry", error))
        # Another registry at one address must not hide the refusal of this one.
        would_hide_refusal = isinstance(error, WrongRegistry) and self.is_turned_away
        if isinstance(error, Unauthenticated | WrongRegistry) and not would_hide_refusal:
            self.refusal = error

        log.debug("%s: %s", address, error)
        self._notify_waiters()

    async def _open_connection(self, address: Address, timeout_factor: int = 1) -> NodeConnection:
        return await open_connection(
            address,
            self._connect_timeout_s * timeout_factor,
            self.identity,
            is_remembered=address in self._remembered,
            on_response=self._silence.begin_again,
        )

    async def _use_until_lost(self, connection: NodeConnection) -> None:
        """Use ``connection``, and return when the client is disconnected.

        If a failover is requested in the meantime, switch to another node without disconnecting.
        """
        try:
            self._use(connection)
            while True:
                events: list[asyncio.Future[Any]] = [connection.closed, self._leave_request]
                await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
                if connection.closed.done():
                    break

                if self._leave_request.result() and not connection.is_going_away:
                    self._leave_request = self._loop.create_future()
                    successor = await self.node_search.replace_if_lost(connection)
                    if successor is None:
                        continue
                else:
                    successor = await self.node_search.find_successor(connection)
                if successor is None:
                    await self._back_off(connection)
                else:
                    self._use(successor)
                    self._hand_over(old=connection, new=successor)
                    connection = successor
        except Exception as error:
            # The listener may have failed halfway through its work. Disconnect, so that the
            # restarted ``_run`` opens a new connection, on which the listener restores its state.
            connection.abort(repr(error))
            if self._latest_connection is not None:  # This may already be the successor.
                self._latest_connection.abort(repr(error))
            self._note_lost(connection, repr(error))
            raise

        self._note_lost(connection, connection.closed.result())

    def _note_lost(self, connection: NodeConnection, why: str) -> None:
        self._latest_connection = None
        self._silence.restart_timer()  # The next connection needs the whole limit.

        lived_ms = int((self._loop.time() - connection.opened_at) * 1000)
        self._failover.lost(connection.address, why, lived_ms)
        problem = f"Lost the connection to the registry at {connection.address}"
        self._outage.warn(with_cause(problem, why))
        self._listener.disconnected()
        self._notify_waiters()

    async def _back_off(self, connection: NodeConnection) -> None:
        """Stay on the node for a while, and ignore the calls of ``leave`` that arrive meanwhile."""
        await asyncio.wait([connection.closed], timeout=self.node_search.backoff_s(connection))
        self._leave_request = self._loop.create_future()

        # A silent or failing node causes further calls of ``leave`` for as long as the problem
        # lasts. A stopping node asks the client to leave only once, so repeat that request.
        if self.has_choice and connection.is_going_away:
            self.leave()

    def _use(self, connection: NodeConnection) -> None:
        """Make a connection the current one, and pass it to the waiters and the listener."""
        self._latest_connection = connection
        self._hello_s = connection.hello_s
        self.node_search.reset()
        self._note_cluster(connection)

        self._leave_request = self._loop.create_future()
        connection.on_going = self.leave
        connection.on_silent = self.leave
        connection.on_late = partial(self.leave, if_lost=True)
        connection.on_nodes = partial(self._learn_nodes, connection)

        self._failover.moved(connection.address)
        discovered = self._learn_nodes(connection, connection.welcome.members)
        if discovered and not self.has_connected:
            wait_s = SPREAD_S * (0.5 + self._random())
            self._spread_timer = self._loop.call_later(wait_s, self._spread, discovered)

        self._plan_token_warning(connection.welcome.token_left_ms)

        self.has_connected = True
        self.refusal = None
        report = self._outage.end if self._outage.is_active else log.info
        report("Connected to the registry at %s.", connection.address)

        # Wake the waiters first, so that their requests are sent together with the listener's.
        self._notify_waiters()
        self._listener.connected(connection)
        self.on_connected()
        if connection.is_going_away:  # The node asked the client to leave before on_going was set.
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

    def _plan_token_warning(self, token_left_ms: int) -> None:
        """Warn ``WARN_OF_END_MS`` before the token expires, or at once if less time is left."""
        if self._token_warning is not None:
            self._token_warning.cancel()

        # A client that has logged in with a JWT renews its token by itself, and needs no warning.
        expires = bool(token_left_ms) and not self.identity.login.token
        if not expires or token_left_ms > WARN_OF_END_MS:
            self._expiry.end("The client now uses a token that does not expire soon.")

        if expires:
            notice_ms = min(token_left_ms, WARN_OF_END_MS)
            delay_s = (token_left_ms - notice_ms) / 1000
            text = "The token in $WAYPOST expires in %s. Ask an admin for a new one."
            self._token_warning = self._loop.call_later(
                delay_s, self._expiry.warn, text, format_time_left(notice_ms)
            )

    # Moving to another node

    def _hand_over(self, old: NodeConnection, new: NodeConnection) -> None:
        """Close ``old`` once the node has responded to the client's first requests on ``new``.

        Until then, ``old`` keeps the session alive. If the client closed it earlier, the registry
        would see the provider disconnect.
        """

        def close_old(_responses: object = None) -> None:
            deadline.cancel()
            if old.is_silent or old.is_late:
                old.abort("failed over from an unresponsive node")
            else:
                old.retire(RETIRE_S)

        # These would make the client leave ``new``. A node that is cut off repeats its GOING.
        old.on_going = old.on_silent = old.on_late = lambda: None
        self._old_connections.add(old)
        old.closed.add_done_callback(lambda _: self._old_connections.discard(old))
        deadline = self._loop.call_later(HAND_OVER_S, close_old)

        # The client sends its first requests on the new connection later in this event loop
        # iteration. Call wait_for_responses() in the next iteration, so that it also waits for
        # those requests.
        self._loop.call_soon(lambda: new.wait_for_responses().add_done_callback(close_old))

    def _spread(self, discovered: list[Address]) -> None:
        """Move to each discovered node with probability 1/n, to spread clients over n nodes.

        For example, a client with one configured address discovers two more nodes. It then moves to
        either of them, or stays, with a probability of 1/3 each. Without this, all clients would
        stay on the addresses that they were configured with.
        """
        index = int(self._random() * len(self._failover.addresses))
        connection = self.connection
        if connection is None or connection.address in discovered or self._leave_request.done():
            return  # The client is already changing nodes, or has done so.

        if index < len(discovered):
            connection.redirect_address = str(discovered[index])
            self.leave()

    # The addresses of the nodes

    def _learn_nodes(self, connection: NodeConnection, nodes: Sequence[str]) -> list[Address]:
        """Store the addresses that a node has advertised, and return those that were not given."""
        members = parse_node_addresses(nodes)
        self._failover.learn(members)
        if connection.registry is not None:
            remember_members(connection.registry, members)
        self._prefetch_names()
        return [address for address in dict.fromkeys(members) if address not in self._given]

    def _prefetch_names(self) -> None:
        """Resolve all addresses in advance, so that a failover does not wait for a name server."""
        for address in self._failover.addresses:
            server_names().prefetch(address.host)
