"""The one connection that a client always has to its registry, to whichever node it leads.

It connects in the background and stays connected until it is closed, moving from address to address
by ``failover``.  When a node announces that it will stop, the next connection is made before this
one ends, so that no provider's connection ever breaks because of it.  The same happens when a node
has fallen silent and another one answers, long before the silent node's deadline.

Each node names the other members.  A client that was given fewer addresses than there are members
moves once, to any of them; otherwise all clients would stay at the address that they have in
common.

The listener is told ``connected`` as soon as a connection stands (what it sends then travels first,
and together) and ``disconnected`` when the connection is lost.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from waypost._client.connection import ClientOrigin, Connection, open_connection
from waypost._client.failover import Failover
from waypost._client.options import ConnectOptions
from waypost._client.rng import random
from waypost._protocol.addresses import Address, parse_addresses
from waypost._protocol.identities import WARN_OF_END_MS
from waypost.errors import Invalid, Unauthenticated, Unavailable, WaypostError
from waypost.model import Revision

log = logging.getLogger("waypost.client")

RETIRE_S: Final = 1.0
HAND_OVER_S: Final = 5.0
"""For how long the next node may take to answer the first requests."""
CLOSE_S: Final = 1.0
MOVE_WITHIN_S: Final = 0.1
"""Clients that a stopping node sends away arrive at the others at random within this time."""
STILL_HERE_S: Final = 1.0
"""About how long a client that could not leave a stopping node waits before it tries again."""
SPREAD_S: Final = 2.0


class ChannelListener(Protocol):
    """The part of a client that is told of each new connection."""

    def connected(self, connection: Connection) -> None:
        """From now on everything is sent over this connection."""
        ...

    def disconnected(self) -> None:
        """There is no connection now."""
        ...


class Channel:
    """Keeps one connection to a registry of one address or several, from ``open`` to ``close``."""

    def __init__(self, options: ConnectOptions, *, random: Callable[[], float] = random) -> None:
        self.identity = ClientOrigin(options.registry)
        self.seen: Revision = 0
        """The highest revision that this client has seen; no later answer may be older."""
        self.cluster = ""
        self._is_static = options.static is not None
        self._random = random
        self._spreading: asyncio.TimerHandle | None = None
        self._token_warning: asyncio.TimerHandle | None = None
        self._failover = Failover(options.addresses, random)
        self._listener: ChannelListener
        self._connect_timeout_s = options.connect_timeout_s
        self._connection: Connection | None = None
        self._has_connected = False
        self._refusal: Unauthenticated | None = None
        """What the last node said, if it does not know this client's token."""
        self._is_closed = False
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._leave: asyncio.Future[None] = self._loop.create_future()
        self._task: asyncio.Task[None]

    def open(self, listener: ChannelListener) -> None:
        """Connect, and stay connected."""
        self._listener = listener
        self._task = self._loop.create_task(self._run(), name="waypost channel")

    @property
    def connection(self) -> Connection | None:
        """The connection, if there is one now."""
        connection = self._connection
        return connection if connection is not None and connection.is_open else None

    @property
    def has_choice(self) -> bool:
        """Whether the registry has several addresses."""
        return self._failover.has_choice

    @property
    def why_unreachable(self) -> str:
        """Why each address has failed; empty until all of them have."""
        return self._failover.whys() if self._failover.has_tried_all else ""

    async def connected(self, *, patient: bool = True, insist: bool = False) -> Connection:
        """Wait for a connection.

        Raises ``Unavailable`` as soon as every address has failed, unless it is ``patient`` and
        has been connected before: then the registry is expected to return, and the caller waits
        until its own deadline.  With ``insist`` it always does.
        """
        while True:
            if self._is_closed:
                raise Unavailable("this client is closed: open another one")
            if (connection := self.connection) is not None:
                return connection
            is_expected = insist or (patient and self._has_connected)
            if self._is_static or (self._failover.has_tried_all and not is_expected):
                raise self.unavailable()
            await self._changed.wait()

    def unavailable(self) -> Unavailable:
        """Make the error that says why there is no connection."""
        if self._is_static:
            return Unavailable(
                "with 'static:' there is no registry, and only the instances listed there: add "
                "NAME=HOST:PORT to $WAYPOST, or give the address of a registry"
            )
        if self._refusal is not None:
            return Unauthenticated(self._refusal.message)
        whys = self._failover.whys() or "not connected yet"
        return Unavailable(
            f"no registry could be reached ({whys}): start one with 'waypost serve', or give the "
            "address of yours, as an argument or as $WAYPOST"
        )

    async def elsewhere(self, than: Connection, *, able: bool = False) -> Connection:
        """Open a second connection, to another node; the caller closes it.

        With ``able``, only a node that knows a leader will do, because others cannot serve what
        needs a majority.  The node that the present one has recommended is tried first.
        """
        whys: list[str] = []
        others = self._failover.others
        others.sort(key=lambda address: str(address) != than.redirect_address)
        for address in others:
            if address == than.address:
                continue
            try:
                other = await open_connection(address, self._connect_timeout_s, self.identity)
            except WaypostError as error:
                whys.append(f"{address}: {error}")
                continue
            if _is_same_node(other, than):
                other.abort("it is the same node under another name")
            elif able and other.welcome.members and not other.welcome.leader:
                other.abort("it knows of no leader")
                whys.append(f"{address}: it knows of no leader")
            else:
                return other
        raise Unavailable("no other node answers: " + ("; ".join(whys) or "there is none"))

    def saw(self, revision: Revision) -> None:
        """Note the revision of an answer."""
        self.seen = max(self.seen, revision)

    def leave(self) -> None:
        """Move to another node, if there is one, because this one cannot do its work."""
        if not self._leave.done():
            self._leave.set_result(None)

    def hurry(self, within_ms: int) -> None:
        """After a lost connection, never wait longer than that before the next attempt."""
        self._failover.hurry(within_ms)

    async def close(self) -> None:
        """End the connection after everything that was sent, and make no other."""
        self._is_closed = True
        self._warn_of_end(0)
        if self._spreading is not None:
            self._spreading.cancel()
        self._task.cancel()
        await asyncio.wait([self._task])
        self._notify_waiters()
        if (connection := self._connection) is not None:
            self._connection = None
            connection.close()
            await asyncio.wait([connection.closed], timeout=CLOSE_S)
            connection.abort("closed by this client")

    async def _run(self) -> None:
        while not self._is_static:
            attempt = self._failover.next()
            await asyncio.sleep(attempt.wait_ms / 1000)
            try:
                timeout_s = self._connect_timeout_s * attempt.patience
                connection = await open_connection(attempt.address, timeout_s, self.identity)
            except WaypostError as error:
                self._failover.failed(attempt.address, str(error))
                self._refusal = error if isinstance(error, Unauthenticated) else None
                log.debug("%s: %s", attempt.address, error)
                self._notify_waiters()
            else:
                await self._stay(connection)

    async def _stay(self, connection: Connection) -> None:
        """Use a connection, and its successors, until one is lost."""
        self._use(connection)
        while True:
            first: list[asyncio.Future[str] | asyncio.Future[None]]
            first = [connection.closed, self._leave]
            await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
            if connection.closed.done():
                break
            self._leave = self._loop.create_future()
            successor = await self._successor(connection)
            if successor is None:
                if self.has_choice and connection.is_going_away:
                    wait_s = STILL_HERE_S * (0.5 + self._random())
                    self._loop.call_later(wait_s, self._still_here, connection)
            else:
                self._use(successor)
                self._hand_over(connection, successor)
                connection = successor
        self._connection = None
        why = connection.closed.result()
        lived_ms = int((self._loop.time() - connection.opened_at) * 1000)
        self._failover.lost(connection.address, why, lived_ms)
        log.warning("lost the registry at %s: %s", connection.address, why)
        self._listener.disconnected()
        self._notify_waiters()

    async def _successor(self, connection: Connection) -> Connection | None:
        if not self.has_choice:
            return None
        was_silent = connection.is_silent
        await asyncio.wait([connection.closed], timeout=MOVE_WITHIN_S * self._random())
        try:
            other = await self.elsewhere(connection, able=True)
        except Unavailable as error:
            log.info("%s is to be left, and %s", connection.address, error)
            return None
        if was_silent and connection.is_open and not connection.is_silent:
            other.abort("the node that was silent has spoken")
            connection.was_only_slow()
            return None
        return other

    def _hand_over(self, connection: Connection, successor: Connection) -> None:
        """End the old connection once the session is attached over the new one.

        Until then the old one keeps the session alive, so that no consumer sees its instances go.
        """

        def end(_: object = None) -> None:
            late.cancel()
            if connection.is_silent:
                connection.abort("it is silent, and another node took over")
            else:
                connection.retire(RETIRE_S)

        late = self._loop.call_later(HAND_OVER_S, end)
        # Not at once: the listener sends its first requests at the end of this turn of the loop.
        self._loop.call_soon(lambda: successor.wait_for_responses().add_done_callback(end))

    def _still_here(self, connection: Connection) -> None:
        if connection is self.connection:
            self.leave()

    def _use(self, connection: Connection) -> None:
        self._connection = connection
        if connection.welcome.cluster != self.cluster:
            self.cluster = connection.welcome.cluster
            self.seen = 0
        self._leave = self._loop.create_future()
        connection.on_going = connection.on_silent = self.leave
        self._failover.moved(connection.address)
        self._learn(connection)
        self._warn_of_end(connection.welcome.token_left_ms)
        self._has_connected = True
        self._refusal = None
        log.info("connected to the registry at %s", connection.address)
        self._listener.connected(connection)
        self._notify_waiters()

    def _warn_of_end(self, left_ms: int) -> None:
        """Log in good time that the token ends, unless it never does."""
        if self._token_warning is not None:
            self._token_warning.cancel()
        if left_ms:
            early_ms = min(left_ms, WARN_OF_END_MS)
            text = "the token in $WAYPOST ends in %.0f h: ask an admin for a new one"
            self._token_warning = self._loop.call_later(
                (left_ms - early_ms) / 1000, log.warning, text, early_ms / 3_600_000
            )

    def _learn(self, connection: Connection) -> None:
        members: list[Address] = []
        for text in connection.welcome.members:
            try:
                members += parse_addresses(text)
            except Invalid as error:
                log.info("%s names a member that cannot be: %s", connection.address, error)
        has_found = bool(self._failover.learn(members))
        if has_found and not self._has_connected:
            wait_s = SPREAD_S * (0.5 + self._random())
            self._spreading = self._loop.call_later(wait_s, self._spread)

    def _spread(self) -> None:
        """Move to another node, unless this client is in the share that should stay at this one."""
        if self._random() * len(self._failover.others) >= 1:
            self.leave()

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()


def _is_same_node(a: Connection, b: Connection) -> bool:
    return (a.welcome.cluster, a.welcome.node) == (b.welcome.cluster, b.welcome.node)
