"""Accept TLS connections at a limited rate, so that handshakes cannot starve existing clients.

A handshake costs one to five milliseconds of CPU time, and any unauthenticated client can start
one. A new connection therefore goes through these steps:

1. The listener waits for the client's first bytes, and reads them without consuming them.
2. If they start a TLS handshake, the connection waits for its turn in a ``HandshakeQueue``. All
   ports share one queue for clients. Cluster nodes have a separate queue.
3. The socket is passed to asyncio, which performs the handshake and starts the protocol.

The number of connections in these steps is limited. Above the limit, the oldest connections of the
busiest client network are dropped.
"""

import asyncio
import logging
import select
import socket
import ssl
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple

from waypost._base.net.ip import is_loopback
from waypost._base.os.open_files import files_max
from waypost._server.indexes import add_count
from waypost._server.transport.allowed_addresses import network_of
from waypost._server.transport.fd_limits import RESERVE_SHARE

log = logging.getLogger("waypost.server")

# How often to look for a client's first bytes on Windows, which has no `SO_RCVLOWAT`.
_PEEK_EVERY_S: Final = 0.02

# The number of TLS handshakes to start before pausing to serve existing clients. A pause lasts at
# least two event loop iterations, which can take longer than a handshake on a busy node. Pausing
# after every handshake would therefore be too slow.
_HANDSHAKES_AT_ONCE: Final = 4

# The wait before a batch of handshakes has its CPU time measured, which gives them time to run.
_MEASURE_AFTER_S: Final = 0.001

# The share of the time that handshakes may use. The rest is for the clients that are connected.
_CPU_SHARE: Final = 1 / 3

# A large backlog absorbs bursts of reconnecting clients. This is the default maximum on Linux.
BACKLOG: Final = 4096

# The timeout for the ClientHello, and for the TLS handshake once it has started. Without it, idle
# clients could fill up the queue of pending connections.
BEGIN_S: Final = 5.0

# The longest wait for a turn in the handshake queue, which exceeds the longest connect timeout of a
# client. Closing the connection sooner would only cause another attempt, when the node is already
# busy with the clients of a failed node.
QUEUED_S: Final = 30.0

# The most connections to accept per event loop iteration, so that a flood cannot block the loop.
_ACCEPTS_AT_ONCE: Final = 16

# The delay before retrying a failed `accept`. The socket remains readable, so retrying at once
# would be a busy loop.
_ACCEPT_AGAIN_S: Final = 0.1

# How long Linux holds back a connection that has sent nothing. This is the shortest value. The node
# then wakes up once for a connection and its ClientHello.
_DEFER_S: Final = 1

_TLS: Final = b"\x16"  # The first byte of a TLS handshake record (RFC 8446, section 5.1).
_RECORD_HEAD_BYTES: Final = 5  # The size of a TLS record header (RFC 8446, section 5.1).

# The type of client, as declared in the ClientHello. It is not verified, so it only selects a queue
# for the handshake.
Rank = Literal["node", "client", "unauthenticated"]


def _has_disconnected(client: socket.socket) -> bool:
    """Return True if the client has disconnected.

    A handshake with a disconnected client would waste CPU time and delay the other queued clients,
    which could then time out as well.
    """
    if not hasattr(select, "poll"):  # Windows, and the Python that Apple ships
        return False
    poll = select.poll()
    poll.register(client, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))


async def _peek(client: socket.socket, size: int, until_s: float) -> bytes:
    """Wait for the first ``size`` bytes from a client, and return them without consuming them."""
    data = _peek_now(client, size)
    if data is not None:
        return data
    async with asyncio.timeout_at(until_s):
        return await _peek_later(client, size)


async def _peek_later(client: socket.socket, size: int) -> bytes:
    if sys.platform == "win32":
        while (data := _peek_now(client, size)) is None:  # noqa: ASYNC110
            await asyncio.sleep(_PEEK_EVERY_S)
        return data

    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    # With this option, the socket becomes readable only when it has ``size`` bytes or is closed.
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
    loop.add_reader(client, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(client)

    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    data = _peek_now(client, size)
    if data is None:
        raise ConnectionResetError("The client closed the connection.")
    return data


def _peek_now(client: socket.socket, size: int) -> bytes | None:
    """Return the first ``size`` bytes from a client, or None if they have not all arrived."""
    try:
        data = client.recv(size, socket.MSG_PEEK)
    except BlockingIOError:
        return None
    if not data:
        raise ConnectionResetError("The client closed the connection.")
    return data if len(data) == size else None


class _Waiter(NamedTuple):
    turn: asyncio.Future[None]  # Completes when the connection may start its handshake.
    has_left: Callable[[], bool]  # Returns whether the client has disconnected.


class HandshakeQueue:
    """Schedules TLS handshakes fairly and limits the CPU time that they use.

    Handshakes start in batches of ``_HANDSHAKES_AT_ONCE``. After each batch, the queue pauses until
    the batch's CPU time is at most ``_CPU_SHARE`` of the elapsed time. Meanwhile, connections wait
    in several lanes, which take turns. ``TlsListener`` uses one lane for each source network and
    type of client. Within a lane the newest connection goes first, because its client is the most
    likely to still be waiting.
    """

    def __init__(self) -> None:
        # The waiters of each lane, oldest first. The first lane is next.
        self._lanes: dict[Hashable, deque[_Waiter]] = {}

        # The number of handshakes that may still start before the next pause.
        self._room = _HANDSHAKES_AT_ONCE

        self._began_s = time.monotonic()
        self.spent_s = 0.0  # The handshakes' CPU time since `_began_s`, when the last pause ended.

        queue = self  # ``TimedTls`` has its own ``self``.

        class TimedTls(ssl.SSLObject):
            def do_handshake(self) -> None:
                began_s = time.thread_time()
                try:
                    super().do_handshake()
                finally:
                    queue.spent_s += time.thread_time() - began_s

        # An `SSLObject` subclass that adds the CPU time of its handshakes to `spent_s`.
        self.timed_tls: type[ssl.SSLObject] = TimedTls

    def admit(self) -> bool:
        """Take a place in the current batch. Return False if the handshake must ``wait``."""
        if not self._room:
            return False
        self._room -= 1
        if not self._room:
            asyncio.get_running_loop().call_later(_MEASURE_AFTER_S, self._schedule_resume)
        return True

    async def wait(self, lane: Hashable, has_left: Callable[[], bool] = lambda: False) -> None:
        """Wait for this connection's turn to start its TLS handshake.

        If ``has_left`` returns True when the turn comes, the client has disconnected and the wait
        is canceled.
        """
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._lanes.setdefault(lane, deque())
        waiting.append(_Waiter(turn, has_left))
        self._fill_batch()

        try:
            await turn
        finally:
            # Remove the waiters that have finished or timed out. Only the front of the queue needs
            # to be checked, because the oldest waiters time out first.
            while waiting and waiting[0].turn.done():
                waiting.popleft()

    def _schedule_resume(self) -> None:
        """Schedule the next batch for when the last one has used only its share of the time."""
        pause_s = self._began_s + self.spent_s / _CPU_SHARE - time.monotonic()
        asyncio.get_running_loop().call_later(max(0.0, pause_s), self._resume)

    def _resume(self) -> None:
        self._room = _HANDSHAKES_AT_ONCE
        self._began_s = time.monotonic()
        self.spent_s = 0.0
        self._fill_batch()

    def _fill_batch(self) -> None:
        """Fill the batch with the newest waiter of each lane in turn."""
        while self._lanes and self._room:
            lane = next(iter(self._lanes))
            waiting = self._lanes.pop(lane)
            if not waiting:
                continue

            turn, has_left = waiting.pop()
            if turn.done() or has_left():
                turn.cancel()
            elif self.admit():
                turn.set_result(None)
            if waiting:
                self._lanes[lane] = waiting  # The lane moves to the end of the order.


class TlsListener:
    """Accepts connections on one socket and runs their TLS handshakes through a queue."""

    def __init__(
        self,
        listener: socket.socket,
        queue: HandshakeQueue,
        context: Callable[[], ssl.SSLContext | None],
        make_protocol: Callable[[], asyncio.Protocol],
        *,
        rank: Callable[[bytes], Rank] = lambda _: "unauthenticated",
        takes_plain: bool = False,
    ) -> None:
        """Start accepting connections.

        Args:
            listener: The listening socket.
            queue: The handshake queue for all clients other than cluster nodes.
            context: Returns the current TLS context.
            make_protocol: Creates the protocol for a connection.
            rank: Classifies a client by the bytes of its ClientHello message.
            takes_plain: Whether connections without TLS are accepted too.
        """
        self.address: tuple[str, int] = listener.getsockname()[:2]
        self._listener = listener
        self._queue = queue
        self._context = context
        self._make_protocol = make_protocol
        self._rank = rank
        self._takes_plain = takes_plain

        self._queue_of_nodes = HandshakeQueue()
        # The source network of each connection that is still being set up, oldest first.
        self._setups: dict[asyncio.Task[None], str] = {}
        self._setups_by_network: Counter[str] = Counter()
        self._files_max = files_max()
        self._loop = asyncio.get_running_loop()

        listener.setblocking(False)
        if sys.platform == "linux":
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, _DEFER_S)
        self._listen()

    def close(self) -> None:
        """Stop accepting connections, and drop those that are still being set up."""
        if self._listener.fileno() >= 0:
            self._loop.remove_reader(self._listener)
            self._listener.close()
        for task in self._setups:
            task.cancel()

    def _listen(self) -> None:
        if self._listener.fileno() >= 0:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_AT_ONCE):
            try:
                client, address = self._listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:  # For example, the process is out of file descriptors.
                log.warning("Cannot accept connections: %s", error)
                self._loop.remove_reader(self._listener)
                self._loop.call_later(_ACCEPT_AGAIN_S, self._listen)
                return
            self._start(client, network_of(address[0]))

    def _start(self, client: socket.socket, network: str) -> None:
        """Begin to set up a connection, and drop older ones if too many are being set up."""
        excess = len(self._setups) + 1 - self._setups_max(client)
        if excess > 0:
            for _ in range(min(2, excess)):  # Drop two for each new one, so that an excess shrinks.
                self._drop_oldest_of_busiest_network()

        task = self._loop.create_task(self._set_up(client, network))
        self._setups[task] = network
        self._setups_by_network[network] += 1
        task.add_done_callback(self._forget)
        task.add_done_callback(lambda _: client.close())

    def _setups_max(self, newest_client: socket.socket) -> int:
        """Return how many connections may be in setup, given the free file descriptors."""
        # A new descriptor is always the lowest free one, so a high number shows that few are left.
        # The node reserves some descriptors for its log files and peers. The stricter limit begins
        # one reserve's size before those are reached, and lets setups hold only a small part of it.
        reserve = self._files_max // RESERVE_SHARE
        are_descriptors_scarce = newest_client.fileno() >= self._files_max - 2 * reserve
        if are_descriptors_scarce:
            return min(BACKLOG, reserve // 4)

        # Let a whole backlog wait, because every client that is dropped comes back at once.
        return BACKLOG

    def _drop_oldest_of_busiest_network(self) -> None:
        busiest, _ = self._setups_by_network.most_common(1)[0]
        oldest = next(task for task, network in self._setups.items() if network == busiest)
        self._forget(oldest)
        oldest.cancel()

    def _forget(self, task: asyncio.Task[None]) -> None:
        network = self._setups.pop(task, None)
        if network is not None:
            add_count(self._setups_by_network, network, -1)

    async def _set_up(self, client: socket.socket, network: str) -> None:
        """Detect TLS, wait for a turn if it is used, and pass the socket to a new protocol."""
        try:
            client.setblocking(False)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            until_s = self._loop.time() + BEGIN_S
            head = await _peek(client, _RECORD_HEAD_BYTES, until_s)
            context = None
            if head.startswith(_TLS):
                queue = await self._wait_for_turn(client, network, head, until_s)
                context = self._context()
                assert context is not None, "A TLS listener must always have a TLS context."
                context.sslobject_class = queue.timed_tls
            elif not self._takes_plain:
                return

            await self._loop.connect_accepted_socket(
                self._make_protocol,
                socket.socket(fileno=client.detach()),  # The transport now owns the socket.
                ssl=context,
                ssl_handshake_timeout=None if context is None else BEGIN_S,
            )
        except OSError as error:
            log.debug("Connection setup failed: %s", error)

    async def _wait_for_turn(
        self, client: socket.socket, network: str, head: bytes, until_s: float
    ) -> HandshakeQueue:
        """Wait until a client may start its handshake, and return the queue that admitted it.

        ``head`` is the header of the ClientHello record, whose rest must arrive by ``until_s``.
        """
        # Wait for the whole ClientHello record before queueing. Otherwise, an attacker could get
        # many connections through the queue with partial records and then complete all their
        # handshakes at the same time.
        record_bytes = int.from_bytes(head[3:], "big")  # The length follows the type and version.
        client_hello_size = _RECORD_HEAD_BYTES + record_bytes
        rank = self._rank(await _peek(client, client_hello_size, until_s))

        queue = self._queue_of_nodes if rank == "node" else self._queue
        if not queue.admit():
            lane = (network, rank)
            async with asyncio.timeout(QUEUED_S):
                await queue.wait(lane, lambda: _has_disconnected(client))
        return queue


def listen(host: str, port: int) -> socket.socket:
    """Open a listening socket.

    Raises:
        OSError: The address cannot be resolved or bound.
    """
    results = socket.getaddrinfo(
        host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    family, *_, address = results[0]
    return socket.create_server(address, family=family, backlog=BACKLOG)


def listen_on_loopback(host: str, port: int) -> list[socket.socket]:
    """Open the port on 127.0.0.1 too, if a listener that is bound to ``host`` does not cover it.

    Local programs look for the registry there by default. The list is empty if the port is taken,
    because another node or a Consul agent may run on the same machine.
    """
    if is_loopback(host) or host in ("0.0.0.0", "::"):
        return []
    try:
        return [listen("127.0.0.1", port)]
    except OSError as error:
        log.warning(
            "Cannot listen on 127.0.0.1:%d (%s). Point local programs at %s.", port, error, host
        )
        return []
