"""Count the files and the memory that client connections hold, and enforce the limits on them.

``connections`` decides which account a connection counts toward. A connection holds three things,
which are counted separately:

- One unit of each resource in ``Holdings.connection_limits``, such as one file descriptor.
- The bytes of its unfinished requests (the resource ``UNFINISHED``) and its watches (``WATCHED``).
- The unread responses that wait in its write buffer (see ``unread``).

Between two requests, a connection has no identity, but its units still count toward the account of
the last request. The next request usually has the same account, and moving the units twice for each
request would be slow.

If an account reaches a limit, the node tries to make room in two ways before it refuses:

1. It releases the units of all connections that are between two requests.
2. It closes a connection of the address that holds the most. The clients without a token share one
   tenant, to which every client belongs until it has authenticated. If that tenant stayed full,
   nobody could connect.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from typing import Final, cast

from waypost._server.indexes import discard_from
from waypost._server.registry.auth.limits import FILES, UNFINISHED, WATCHED, Ledger, Limits, Usage
from waypost._server.registry.auth.unread import UnreadResponses
from waypost._server.tenants import account_at, is_address, tenant_of
from waypost._server.transport.fd_limits import Files
from waypost.errors import Overloaded

_CONNECTIONS: Final = "connections"

# The resources whose limit applies to each tenant separately. Tenants share all other limits.
_PER_TENANT: Final = (_CONNECTIONS, UNFINISHED, WATCHED)

_TOKENLESS_TENANT: Final = tenant_of(account_at(""))


class Holder(ABC):
    """The resources that one connection holds.

    New bytes and unread responses are counted toward ``usage``, which belongs to the client's
    current account. That account can change, as when the client authenticates. Each of the three
    holdings therefore remembers the ``Usage`` that counts it, and stays there until it is moved:

    - Units are moved by ``_count_units_toward``.
    - Bytes are moved by ``_count_bytes_toward``. ``set_bytes`` and ``add_bytes`` update their size.
    - Unread responses are never moved. ``note_unread`` updates their size, and 0 releases them.

    ``leave`` releases everything when the connection has closed.
    """

    __slots__ = (
        "_has_left",
        "_held_bytes",
        "_holdings",
        "_units_usage",
        "_unread_usage",
        "is_dropped",
        "protocol",
        "transport",
        "try_refuse_request",
    )

    def __init__(self, holdings: Holdings, protocol: str) -> None:
        self._holdings = holdings

        # Whether `leave` has been called, after which nothing is counted any more.
        self._has_left = False

        # The usage that counts this connection's units, if any.
        self._units_usage: Usage | None = None

        # For `UNFINISHED` and `WATCHED`, the usage that counts this connection's bytes, and the
        # number of those bytes.
        self._held_bytes: dict[str, tuple[Usage, int]] = {}

        # The usage that counts the client's unread responses, or None if none are counted.
        self._unread_usage: Usage | None = None

        self.protocol = protocol
        self.transport: asyncio.BaseTransport | None = None
        # Refuses the current request, closes the connection and returns True, or returns False if
        # it cannot do that now. Only HTTP connections have such a function.
        self.try_refuse_request: Callable[[], bool] | None = None

        # Whether the connection has ended in a way that the client may not have noticed. The client
        # may then still call the instances that it knows, so a drain waits for it.
        self.is_dropped = False

    @property
    @abstractmethod
    def usage(self) -> Usage | None:
        """The counters that this client's memory counts toward, or None if it has no limits."""

    @property
    def is_http(self) -> bool:
        """Whether this is an open connection of the HTTP server."""
        return self.try_refuse_request is not None

    def _count_units_toward(self, usage: Usage | None) -> None:
        """Count the connection's units toward ``usage``, or release them if it is None."""
        if usage is not self._units_usage:
            is_release = usage is None
            if is_release or not self._has_left:  # After ``leave``, no new units are taken.
                self._move_units(usage)

        # The connection must stay in `between_requests` until the move is done. If the move reaches
        # a limit, the old units of this connection are then released with those of the others in
        # that set. That calls this method again with None, so ``_move_units`` finds no previous
        # units to return.
        self._holdings.between_requests.discard(self)

    def _move_units(self, usage: Usage | None) -> None:
        """Take the units from ``usage``, then return the previous ones.

        If ``usage`` has no room for one of the units, the connection keeps its previous units.
        """
        limits = self._holdings.connection_limits(self.protocol)
        if usage is not None:
            for position, (resource, limit) in enumerate(limits):
                try:
                    self._adjust(usage, resource, limit, 1)
                except Overloaded:
                    for taken, _ in limits[:position]:
                        self._release_all(usage, taken, 1)
                    raise

        if self._units_usage is not None:
            for resource, _ in limits:
                self._release_all(self._units_usage, resource, 1)
        self._units_usage = usage

    def stop_counting(self) -> None:
        """Release the connection's units, but not its bytes."""
        self._count_units_toward(None)

    def _adjust(self, usage: Usage, resource: str, limit: int, count: int) -> None:
        """Reserve ``count`` units or bytes, or release some if ``count`` is negative.

        Raises:
            Overloaded: A limit is reached, and neither releasing the units between requests nor
                displacing others has made room.
        """
        while True:
            try:
                usage.take(resource, limit, count, is_node_wide=resource not in _PER_TENANT)
                break
            except Overloaded:
                holdings = self._holdings
                if holdings.between_requests:
                    holdings.release_between_requests()
                elif not holdings.displace(self, usage.account, resource, count):
                    raise

        if is_address(usage.account):
            self._holdings.displaceable.setdefault((usage.account, resource), {})[self] = None

    def _release_all(self, usage: Usage, resource: str, count: int) -> None:
        """Release a resource completely. ``count`` must be all that the connection holds of it.

        Unlike ``_adjust``, this also removes the connection from ``Holdings.displaceable``.
        """
        usage.give_back(resource, count)
        discard_from(self._holdings.displaceable, (usage.account, resource), self)

    def _count_bytes_toward(self, usage: Usage | None) -> None:
        """Move the held bytes to another usage, or release them if ``usage`` is None."""
        for resource, (old_usage, size) in list(self._held_bytes.items()):
            if usage is old_usage:
                continue

            if usage is None:
                del self._held_bytes[resource]
            else:
                self._adjust(usage, resource, usage.bytes_max(resource), size)
                self._held_bytes[resource] = usage, size
            self._release_all(old_usage, resource, size)

    def set_bytes(self, resource: str, size: int) -> None:
        """Set the number of bytes that this connection holds for ``UNFINISHED`` or ``WATCHED``.

        Raises:
            Overloaded: The identity or network would exceed its limit. The size is unchanged.
        """
        if size or resource in self._held_bytes:
            _, held_size = self._held_bytes.get(resource, (None, 0))
            self.add_bytes(resource, size - held_size)

    def add_bytes(self, resource: str, size: int) -> None:
        """Hold ``size`` more bytes of a resource, or fewer if ``size`` is negative.

        Raises:
            Overloaded: The identity or network would exceed its limit.
        """
        usage: Usage | None
        if resource in self._held_bytes:
            usage, old_size = self._held_bytes[resource]
        else:
            usage = self.usage if size > 0 else None
            old_size = 0
        if usage is None:  # The client has no limits, or there is nothing to release.
            return
        if not size or self._has_left:  # A closed connection may still have running handlers.
            return

        if old_size + size > 0:
            self._adjust(usage, resource, usage.bytes_max(resource), size)
            self._held_bytes[resource] = usage, old_size + size
        else:
            self._release_all(usage, resource, old_size)
            del self._held_bytes[resource]

    def hold_watch(self, usage: Usage | None, size: int) -> None:
        """Count a watch of ``size`` bytes, or raise ``Overloaded``.

        The bytes are counted like the connection's other bytes. The watch itself counts toward the
        limit on watches of ``usage``, which belongs to the identity that opens it, if there is one.
        """
        self.add_bytes(WATCHED, size)
        try:
            if usage is not None:
                usage.take("watches", usage.limits.watches)
        except Overloaded:
            self.add_bytes(WATCHED, -size)
            raise

    def release_watch(self, usage: Usage | None, size: int) -> None:
        """Undo ``hold_watch``."""
        self.add_bytes(WATCHED, -size)
        if usage is not None:
            usage.give_back("watches")

    def note_unread(self, size: int, response: Hashable = None) -> None:
        """Record the size of the data that the client has not read yet, or 0 if it has caught up.

        The connection is aborted if its tenant has too much unread data. ``response`` is a key
        for data that is shared with other connections.
        """
        transport = cast("asyncio.WriteTransport | None", self.transport)
        if transport is None:
            return

        if not size:
            if self._unread_usage is not None:
                self._unread_usage.unread.remove(transport)
                self._unread_usage = None
            return

        if transport.is_closing():
            return
        usage = self._unread_usage or self.usage
        if usage is not None:
            self._unread_usage = usage
            self._holdings.with_unread.add(usage.unread)
            key = self if response is None else response
            usage.unread.add(transport, usage.account, key, size, self._holdings.clock())

    def give_way(self) -> bool:
        """Close the connection to make room for another. Return False if that is not possible."""
        if self.transport is None:
            return False

        if self.try_refuse_request is None:
            self.is_dropped = True
            cast("asyncio.WriteTransport", self.transport).abort()
        elif self.try_refuse_request():  # This closes an HTTP connection if it succeeds.
            self.is_dropped = True
        else:
            return False

        self.leave()
        return True

    def note_end(self, error: Exception | None, *, has_unsent_data: bool) -> None:
        """Record how the connection has ended. ``error`` is the argument of ``connection_lost``."""
        # A NAT gateway that has forgotten a connection resets it, although the client is running.
        if error is not None or has_unsent_data:
            self.is_dropped = True

    def leave(self) -> None:
        """Release all resources and the transport. The connection is no longer counted."""
        self._count_units_toward(None)
        self.note_unread(0)
        # This object may be part of a cycle, and wait minutes for the garbage collector. The TLS
        # state, which is most of a connection's memory, must not wait with it.
        self.transport = None

        while self._held_bytes:
            resource, (usage, size) = self._held_bytes.popitem()
            self._release_all(usage, resource, size)
        self._has_left = True


class Holdings:
    """The resources that all connections of one node or agent hold."""

    def __init__(self, limits: Limits, files: Files, clock: Callable[[], int]) -> None:
        self.limits = limits
        self.files = files
        self.clock = clock

        # The `UnreadResponses` of each tenant that may have any, which `tick` checks.
        self.with_unread: set[UnreadResponses] = set()

        self.capacities: dict[str, int] = {}  # The connection limit of each protocol that has one.
        # The connections without a token that hold each resource, by account and resource. Each
        # inner dict is an ordered set, with the oldest connection first.
        self.displaceable: dict[tuple[str, str], dict[Holder, None]] = {}
        # The connections whose units are still counted for a request that has ended.
        # `ClientInfo.forget` adds them. Their next request or `release_between_requests` removes
        # them.
        self.between_requests: set[Holder] = set()
        self._ledger = Ledger(clock)

    def tick(self, now_ns: int) -> None:
        """Close the stalled connections of the clients that have too much unread data."""
        for unread in list(self.with_unread):
            unread.close_stalled(now_ns)
            if not unread.total:
                self.with_unread.remove(unread)

    def release_between_requests(self) -> None:
        """Stop counting the connections whose requests have ended."""
        for holder in list(self.between_requests):
            holder.stop_counting()

    def connection_limits(self, protocol: str) -> list[tuple[str, int]]:
        """Return the resources of which a connection takes one unit, with their limits."""
        limits = [(_CONNECTIONS, self.limits.connections), (FILES, self.files.for_clients)]
        if protocol in self.capacities:
            limits.append((f"{protocol} connections", self.capacities[protocol]))
        return limits

    def displace(self, client: Holder, account: str, resource: str, count: int) -> bool:
        """Close an older connection without a token, and return True if there was one.

        ``client`` needs ``count`` more units or bytes of ``resource`` for ``account``.
        """
        far_larger = self._far_larger_account(account, resource, count)
        # Several clients may share one address behind a proxy or an agent. Slow uploads from one of
        # them must not block the others, so an HTTP request may also displace an unfinished request
        # from its own address.
        may_displace_own = resource == UNFINISHED and client.is_http

        if far_larger is not None and self._close_oldest(far_larger, resource, before=client):
            return True
        return may_displace_own and self._close_oldest(account, resource, before=client)

    def _far_larger_account(self, account: str, resource: str, count: int) -> str | None:
        """Return the account without a token that holds the most of a resource, or None.

        That account must hold at least twice as much as ``account`` would with ``count`` more. The
        result is always None if ``account`` itself belongs to another tenant.
        """
        counts = self._ledger.resources[resource]
        if tenant_of(account) != _TOKENLESS_TENANT or not counts.held_by_tenant(_TOKENLESS_TENANT):
            return None

        largest = counts.largest(_TOKENLESS_TENANT)
        # The factor keeps two busy addresses from closing each other's connections in turn.
        holds_far_more = counts.held(largest) >= 2 * (counts.held(account) + count)
        return largest if holds_far_more else None

    def _close_oldest(self, account: str, resource: str, *, before: Holder) -> bool:
        """Close an account's oldest connection that can give way. Return True if there was one.

        If ``before`` is one of the account's connections, only older ones may be closed.
        """
        for holder in self.displaceable.get((account, resource), ()):
            if holder is before:  # The connections are listed oldest first, so the rest are newer.
                return False
            if holder.give_way():
                return True
        return False
