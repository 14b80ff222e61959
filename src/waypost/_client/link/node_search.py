"""Connects to another node while the client's current connection is still open.

A client wants to leave its node if the node is stopping, is silent or keeps returning errors, or if
another node was recommended to balance the load. The client then searches for a node that has a
leader. The connection to that node becomes the successor of the current one.

Searches fail for as long as the cluster has no quorum, and their TLS handshakes load the nodes that
are trying to elect a leader. After a failed search, the client therefore waits longer before each
further search, and gives up at the first node that has no leader.

A node that is only late (see ``liveness``) may just be busy. The client leaves it only if another
node confirms that the cluster has lost contact with it, and works without it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.access.addresses import Address, parse_addresses
from waypost._base.protocol.native import wire
from waypost._client.link.connection import NodeConnection
from waypost._client.link.failover import (
    SEARCH_BACKOFF,
    NodeFailover,
    describe_failures,
    search_wait_ms,
)
from waypost.errors import Invalid, Unavailable, WaypostError

log = SafeLogger("waypost.client")

# The longest random delay before switching to another node. It keeps the clients of a stopping node
# from all reconnecting at the same moment.
MOVE_WITHIN_S: Final = 0.1

# The pauses before each time that the client asks about a late node. The other node first has to
# probe it, and may have to wait for an election.
ASKING_WAITS_S: Final = (0, 0.05, 0.05, 0.05, 0.1, 0.1, 0.2, 0.2, 0.25, 0.25)

# The time limit for asking about a late node, so that the questions do not delay the search after a
# silence. A distant client gets `_ASKING_ROUND_TRIPS` on top, for the handshakes and one question.
ASK_WITHIN_S: Final = 1.5
_ASKING_ROUND_TRIPS: Final = 4


class NodeSearch:
    """Finds other nodes for one client, and counts its failed searches."""

    def __init__(
        self,
        failover: NodeFailover,
        connect: Callable[[Address], Awaitable[NodeConnection]],
        random: Callable[[], float],
    ) -> None:
        self._failover = failover
        self._connect = connect
        self._random = random
        self._loop = asyncio.get_running_loop()
        self._failures = 0  # The number of consecutive searches that have found no node.
        self._last_failed_at = 0.0

    def reset(self) -> None:
        self._failures = 0

    def backoff_s(self, current: NodeConnection) -> float:
        """Return how long the client must stay on its node before it searches again."""
        return search_wait_ms(self._failures, current.lease_ms, self._random()) / 1000

    async def find_successor(self, current: NodeConnection) -> NodeConnection | None:
        """Return a connection to another node, or None if the client should stay on its node."""
        if not self._failover.has_choice:
            return None
        self._forget_earlier_outage()

        was_silent = current.is_silent
        await asyncio.wait([current.closed], timeout=MOVE_WITHIN_S * self._random())
        try:
            successor = await self._connect_to_first(
                self._successor_addresses(current), current, needs_leader=True
            )
        except Unavailable as error:
            self._note_failure(current, error)
            current.decline_redirect()
            return None

        if _should_finish_drain(current):
            current.decline_redirect()
            successor.abort("a drain is in progress")
            self.reset()
            return None

        has_recovered = was_silent and current.is_open and not current.is_silent
        if has_recovered:
            successor.abort("the previous node is responding again")
            current.was_only_slow()
            return None
        return successor

    async def replace_if_lost(self, current: NodeConnection) -> NodeConnection | None:
        """Return a connection to another node, if the cluster has lost the late ``current``.

        This opens at most one connection, and does not count as a failed search.
        """
        successor = other = None
        try:
            with suppress(WaypostError, TimeoutError):
                limit_s = ASK_WITHIN_S + _ASKING_ROUND_TRIPS * current.round_trip_s
                async with asyncio.timeout(limit_s):
                    other = await self.connect_to_other_node(current)
                    if await _should_move(current, other):
                        successor = other
        finally:
            if other is not None and successor is None:
                other.abort("the cluster has not lost the node")
        return successor

    async def connect_to_other_node(self, current: NodeConnection) -> NodeConnection:
        """Connect to any other node, even one without a leader. The caller must close the result.

        Raises:
            Unavailable: No other node has accepted a connection.
        """
        addresses = _recommended_addresses(current) + self._other_addresses(current)
        return await self._connect_to_first(addresses, current, needs_leader=False)

    def _forget_earlier_outage(self) -> None:
        """Forget the failed searches if the last one is too old to be part of this outage."""
        since_failure_s = self._loop.time() - self._last_failed_at
        if since_failure_s > 2 * SEARCH_BACKOFF.cap_ms / 1000:
            self.reset()

    def _note_failure(self, current: NodeConnection, error: Unavailable) -> None:
        # The search is repeated throughout an outage, so only its first failure is worth INFO.
        level = logging.INFO if self._failures == 0 else logging.DEBUG
        log.log(level, "Cannot fail over from %s. %s", current.address, error)
        self._failures += 1
        self._last_failed_at = self._loop.time()

    def _successor_addresses(self, current: NodeConnection) -> list[Address]:
        """Return the addresses that a search tries, in order."""
        recommended = _recommended_addresses(current)

        # While the current node works, try only the node that it recommends, because any other node
        # would redirect the client there too. This does not apply if the client uses an address
        # that is not advertised, as it may be unable to reach the recommended address.
        is_advertised = str(current.address) in current.welcome.members
        is_working = current.is_open and not current.is_silent
        if recommended and is_advertised and is_working:
            return recommended
        return recommended + self._other_addresses(current)

    def _other_addresses(self, current: NodeConnection) -> list[Address]:
        others = [address for address in self._failover.addresses if address != current.address]
        if not others:
            return []

        # A repeated search may give up at its first node. Start one node later after each failure,
        # so that every node is tried eventually.
        start = self._failures % len(others)
        return others[start:] + others[:start]

    async def _connect_to_first(
        self, addresses: list[Address], current: NodeConnection, *, needs_leader: bool
    ) -> NodeConnection:
        """Try each address once, and return the first connection to another suitable node."""
        whys: dict[Address, str] = {}
        for address in dict.fromkeys(addresses):
            try:
                other = await self._connect(address)
            except WaypostError as error:
                whys[address] = error.message
                continue

            if _is_same_node(other, current):
                other.abort("same node at a different address")
            elif needs_leader and _lacks_leader(other):
                other.abort("the node has no leader")
                whys[address] = "it has no leader"
                if self._failures > 0:
                    break  # The previous search failed too, so there is probably no quorum.
            else:
                return other

        failures = describe_failures("Could not use the node", whys)
        raise Unavailable(f"No other node is available. {failures}".rstrip())


async def _should_move(late: NodeConnection, other: NodeConnection) -> bool:
    """Ask ``other`` until it has lost the late node. Return False if that node recovers first."""
    for wait_s in ASKING_WAITS_S:
        await asyncio.sleep(wait_s)
        # The client must leave anyway, and another handshake can cost a distant one its lock.
        is_sent_away = late.is_going_away and not late.redirect_address
        if (is_sent_away or late.is_silent or not late.is_open) and not _lacks_leader(other):
            return True
        if not (late.is_open and late.is_late):
            break
        if await _has_lost(other, late):
            return late.is_late
    return False


async def _has_lost(other: NodeConnection, late: NodeConnection) -> bool:
    name = late.welcome.node
    if other.welcome.knows_contact:
        return await other.request(wire.CONTACT, wire.encode(name)) == wire.encode(True)

    # A crowded node, or one of 1.2.0, can only show that it follows a new leader.
    if not late.is_leader:
        return False
    status = wire.decode_status(await other.request(wire.STATUS))
    return status.leader not in ("", name)


def _lacks_leader(connection: NodeConnection) -> bool:
    return bool(connection.welcome.members) and not connection.welcome.leader


def _should_finish_drain(current: NodeConnection) -> bool:
    """Return True if the client should ignore a recommendation to move, because of a drain.

    A drain request waits until the consumers have confirmed that they no longer call an instance.
    After a move, the request would start again, and miss the consumers that have been disconnected
    in the meantime.
    """
    return current.has_pending_drain and not current.is_silent and bool(current.redirect_address)


def _recommended_addresses(current: NodeConnection) -> list[Address]:
    if not current.redirect_address:
        return []
    return parse_node_addresses([current.redirect_address])


def parse_node_addresses(texts: Sequence[str]) -> list[Address]:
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
