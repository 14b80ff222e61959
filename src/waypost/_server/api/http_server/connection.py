"""An HTTP/1.1 server connection that passes requests to a dispatcher in order.

The connection is hand-written because no ASGI server fits. Granian lowercases response header
names, which breaks some scripts (see ``responses``). Uvicorn drops the body of requests that offer
an HTTP/2 upgrade (as Java's client does), and makes a read about 20% more expensive.

The proxy's ``h1_server`` does not fit either, and shares only ``request_parser``. It parses all
input as it arrives, whereas this connection answers from a cache of parsed requests (``repeated``),
and parses a backlog in the turn of its client's account. A proxy must also pass on what a node
refuses or ignores, such as upgrades, heads of 1 MiB and targets that are not ASCII.

Responses are sent in request order. The unread part of a request is never parsed as the next
request. A client that stops reading only delays its own responses.

A proxy may send the requests of different principals on one connection. A connection therefore
counts toward a principal's limits only from the authentication of a request until its response
has been sent.
"""

import asyncio
import logging
from collections import deque
from contextvars import Context
from functools import partial
from time import monotonic, perf_counter
from typing import Final, cast

from waypost._server.api.http_server.open_connections import FULL, HttpConnections
from waypost._server.api.http_server.output import Output
from waypost._server.api.http_server.request import ClientGone, HttpClient, Request
from waypost._server.api.http_server.request_reader import CHUNK_BYTES, RequestReader
from waypost._server.api.http_server.responses import BufferedResponse, head_of
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.registry.auth.connections import host_of
from waypost._server.registry.auth.principals import Principal
from waypost._server.runtime.scheduler import Priority, scheduler
from waypost._server.tenants import is_address, tenant_of
from waypost.errors import Overloaded

log = logging.getLogger("waypost.api.http")

# How long a connection may stay idle between requests. If the server closes a connection just as
# the client sends a request, the request fails, and clients do not retry a PUT. To let the client
# close first, this timeout is longer than the idle timeouts of common clients: 90 s in Go, 5
# minutes in OkHttp and Prometheus, and 10 minutes in Google's load balancers. `CONNECTIONS_MAX`
# limits the cost of idle connections.
IDLE_MS: Final = 620_000

# How long input is discarded before a connection closes. Closing a socket that has unread input
# sends a TCP reset, which could prevent the client from reading the response.
LINGER_S: Final = 2.0

# The error for a request that is refused to make room for another.
_DISPLACED: Final = "Too many requests without a token are in progress. Send a token, or try again."

# The response that is sent to an agent before its idle connection is closed. If the agent has just
# sent a request, it learns that the request was not read and can be retried.
_RETRY_RESPONSE: Final = (
    b"HTTP/1.1 421 Misdirected Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
)


class HttpConnection(asyncio.Protocol):
    """The server side of one HTTP connection.

    The connection decides when input is parsed, runs the requests, and closes. An ordinary request
    takes this path:

    1. ``data_received`` keeps its bytes until the event loop has read from all sockets.
    2. ``_take_arrived`` passes them to the reader. If they are large, or the time slice is over, or
       earlier input is waiting, the reader queues them until ``_continue`` runs.
    3. The reader appends a ``Request`` to ``_requests``, and calls ``process_pending``.
    4. ``process_pending`` passes the first request to the dispatcher.
    5. The request writes its response to ``output`` and calls ``completed``, which removes it.

    Two conditions slow a client down. While several requests are pending, the connection stops
    reading. While the write buffer is full, it starts no request.
    """

    def __init__(
        self,
        connections: HttpConnections,
        *,
        is_tls: bool = False,
        operator: Principal | None = None,
        agent: ForwardingAgent | None = None,
    ) -> None:
        """Create a connection.

        If ``operator`` is set, all requests run as that principal. If ``agent`` is set, all
        requests come from that agent's machine.
        """
        self._connections = connections
        self._scheme = "https" if is_tls else "http"
        self._dispatcher = connections.dispatcher
        self._loop = asyncio.get_running_loop()
        self._scheduler = scheduler()
        self._transport: asyncio.Transport | None = None
        self.output = Output(self._count_toward_principal, is_tls=is_tls)

        # The client
        self._operator = operator
        self._agent = agent
        self._client: HttpClient
        # The `address` and `is_exposed` of the socket's other end, which may be a proxy.
        self._peer: tuple[str, bool]
        self._network = ""

        # Parsed requests

        # The pending requests, in order. Only the first is being handled.
        self._requests: deque[Request] = deque()

        # True inside `process_pending`, which a handler may cause to be called again.
        self._is_processing = False

        # Input
        self._arrived = b""  # The input from this iteration of the event loop.
        self._reader: RequestReader
        self._is_deferred = False  # True while `_continue` is waiting for a time slice.
        self._waiting_account = ""  # The account in whose turn the connection was last deferred.

        # Idleness
        self.active_at_s = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None

    # Lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        client_info = self._dispatcher.connection_tracker.enter_by("http", transport)
        self.output.attach(self._transport, client_info)
        self._client = HttpClient(
            address=client_info.address,
            info=client_info,
            scheme=self._scheme,
            is_exposed=client_info.is_exposed,
            own_host=host_of(transport.get_extra_info("sockname")),
            operator=self._operator,
            agent=self._agent,
        )

        self._reader = RequestReader(
            self, self._transport, self._client, self._requests, self._connections.repeated
        )

        self._peer = client_info.address, client_info.is_exposed
        client_info.try_refuse_request = self.refuse_input
        self._network = self._dispatcher.connection_tracker.accounts.network_of(client_info.address)

        # For an agent's connection, ``HttpServer.accept_tunnel`` has already made room.
        if self._agent is None and not self._connections.make_room(self._network):
            self.refuse(503, FULL)
            return

        self._connections.open[self] = None
        self.note_activity()
        self._idle_timer = self._loop.call_later(IDLE_MS / 1000, self._check_idle)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._take_arrived()
        self._reader.is_discarding = True
        self._reader.chunks.clear()
        self._scheduler.call(self._release, Priority.INPUT)

    def eof_received(self) -> bool:
        """Close the connection, in a later slice if there is unparsed input or no time left.

        As asyncio defines it, returning False closes the transport, and True keeps it open.
        """
        self._take_arrived()
        self.output.flush()

        if self._transport is None or self._scheme == "https":
            return False  # A TLS transport always closes itself.
        if self._scheduler.has_time() and not self._is_deferred:
            return False
        self._scheduler.defer(self._close_after_input, Priority.INPUT)
        return True

    def _close_after_input(self) -> None:
        """Close the connection once no request is waiting for a time slice."""
        if self._is_deferred:
            self._scheduler.defer(self._close_after_input, Priority.INPUT)
        elif self._transport is not None:
            self._transport.close()

    def _release(self) -> None:
        """Free the connection's state after its transport has closed."""
        self._client.info.leave()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._reader.stop_waiting_for_head()
        for request in self._requests:
            request.leave()
        self.resume_writing()  # Wake a handler that waits for the write buffer to drain.

        # Break the reference cycles, because full garbage collections are rare on a busy node.
        self._requests.clear()
        self._client.info.try_refuse_request = None
        self._reader.close()
        self.output.close()
        self._connections.remove(self)

    @property
    def is_stopping(self) -> bool:
        return self._connections.is_closing

    # Idle connections

    def note_activity(self) -> None:
        """Have the connection's ``idle_group`` evaluated again, and put it last for eviction."""
        self.active_at_s = monotonic()
        self._connections.note_change(self)

    @property
    def idle_group(self) -> str | None:
        """The group of idle connections that this one is in, or None if it is not idle.

        Evictions start in the largest group. The group is normally the client's network. If a
        deferred request has a valid token, the group is the token's tenant. Anonymous clients at
        the same address then cannot get the connection evicted.
        """
        is_running = False
        if self._requests and not self.output.is_full and not self._reader.is_discarding:
            # A request does not run while its body is arriving, or while its handler only waits.
            first = self._requests[0]
            is_running = first.is_complete and not first.is_held_back

        counts_toward_principal = self._client.info.is_counted
        if is_running or counts_toward_principal or self._operator is not None:
            return None

        account = self._waiting_account if self._is_deferred else ""
        if account and not is_address(account):  # The deferred request has a valid token.
            return tenant_of(account)
        return self._network

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long, or schedule the next check."""
        left_s = IDLE_MS / 1000
        if not self._requests:
            idle_s = monotonic() - self.active_at_s
            left_s -= idle_s
        if left_s > 0:
            self._idle_timer = self._loop.call_later(left_s, self._check_idle)
        else:
            self.close()

    # Receiving input, and deferring it

    def data_received(self, data: bytes) -> None:
        """Keep the data until the event loop has read from all sockets that are ready.

        Handling their requests one after another, with no system call or decryption in between,
        makes better use of the processor's caches. That saves about a tenth of the CPU time.
        """
        if self._arrived:
            self._take_arrived()
        self._arrived = data
        self._scheduler.call_together(self._take_arrived)

    def _take_arrived(self) -> None:
        """Parse the input that ``data_received`` has kept, or queue it for a later slice."""
        data = self._arrived
        self._arrived = b""
        try:
            if not data:
                return
            is_small_and_next = len(data) <= CHUNK_BYTES and not self._reader.chunks
            if self._reader.is_discarding or (is_small_and_next and self._scheduler.has_time()):
                self._reader.parse(data)
            else:
                self._parse_later(data)
        except Exception:
            # A transport closes itself if ``data_received`` raises, but it cannot see this error.
            self.abort()
            raise

    def _parse_later(self, data: bytes) -> None:
        self._reader.queue(data)
        has_earlier_work = self._reader.is_in_request or self._requests or self._is_deferred
        if not has_earlier_work:
            self.note_activity()  # A request that waits for its turn must not be evicted first.
        self._defer()

    def _defer(self) -> None:
        """Schedule ``_continue`` for a later slice, unless it is already scheduled."""
        if self._is_deferred:
            return
        self._is_deferred = True
        account = ""
        if self._operator is None:
            account = self._dispatcher.account_of(self._reader.next_token(), self._client.address)
        self._waiting_account = account

        # With a valid token, the connection moves to the ``idle_group`` of the token's tenant.
        is_noted = self in self._connections.changed
        if not is_noted and account and not is_address(account):
            self.note_activity()
        self._scheduler.defer(self._continue, self._reader.next_priority(), account)

    def _continue(self) -> None:
        """Handle the requests and the input that were left over from an earlier slice."""
        self._is_deferred = False
        if self._requests:
            self.process_pending()

        # Parse until a second request has to wait. A closing connection discards all its input.
        while self._reader.chunks and (len(self._requests) < 2 or self._reader.is_discarding):
            self._reader.parse(self._reader.chunks.popleft())
            if not self._scheduler.has_time():
                break

        needs_follow_up = (
            self._reader.chunks or self._reader.is_reading_paused or self._reader.held_bytes
        )
        if not needs_follow_up:
            return  # There is nothing to resume, and the reader has counted the input.

        has_backlog = len(self._requests) > 1
        receiving = self._reader.receiving
        has_full_body = receiving is not None and receiving.is_full
        if self._reader.is_discarding or not (has_backlog or has_full_body):
            self.resume_reading()
        self._reader.count_memory()

    # Handling requests

    def process_pending(self) -> None:
        """Handle pending requests in order until a request cannot finish immediately.

        No requests are handled while the write buffer is full, because their responses would
        accumulate in memory. A handler starts at once, so each request needs time in the slice.
        """
        if self._is_processing:
            return

        self._is_processing = True
        try:
            while self._requests and not self.output.is_full and not self._reader.is_discarding:
                request = self._requests[0]
                if request.task is not None:
                    break
                if not self._scheduler.has_time():
                    self._defer()
                    break
                self._process(request)
        finally:
            self._is_processing = False

        if self._requests:
            self._count_toward_principal()  # The first request has to wait for something.
            if len(self._requests) > 1:
                self._reader.pause_reading()
                self._reader.count_memory()

    def _process(self, request: Request) -> None:
        """Respond to a request from a cache, or start its task, or wait for a future."""
        was_holding = self._reader.held_bytes > 0
        if was_holding:
            # Authentication may change whose limit applies, so count the input again afterward.
            self._reader.release_memory()

        response = None if request.head.has_body else self._dispatcher.at_once(request)
        if response is None:
            self._start_handler(request)
        elif isinstance(response, BufferedResponse):
            request.respond(response)
        else:  # The result is a future, after which ``_end_wait`` handles the request again.
            request.task = response
            request.awaited = response
            request.awaited_since = perf_counter()
            response.add_done_callback(self._end_wait)

        if was_holding:
            self._reader.count_memory()

    def _start_handler(self, request: Request) -> None:
        """Run a request's handler until it first waits. Most handlers end before that."""
        # The empty contexts keep the next request from inheriting this one's principal.
        serving = self._dispatcher.serve(request)
        task = asyncio.Task(serving, loop=self._loop, context=Context(), eager_start=True)
        if task.done():
            self._handler_ended(request, task)
            return

        request.task = task
        task.add_done_callback(partial(self._handler_ended, request), context=Context())
        if request.is_revoked:  # That happened before the request had its task.
            task.cancel()

    def _end_wait(self, _: object) -> None:
        """Handle the first request again, now that the future from ``at_once`` is done."""
        if self._reader.is_discarding:
            return
        self._requests[0].task = None
        self.resume_reading()
        self.process_pending()

    def completed(self, request: Request) -> None:
        """Finish the current request, and close the connection if it was the last one."""
        self._requests.popleft()
        if self._reader.held_bytes:
            self._reader.release_memory()
        if not self.output.is_full:  # An unread response still counts toward its principal.
            self._forget_principal()
        if not request.keeps_alive:
            self._begin_close()

    def _handler_ended(self, request: Request, task: asyncio.Task[None]) -> None:
        """Continue with the next request after a handler has ended."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ClientGone):
            log.error("A request failed with an unexpected error.", exc_info=error)

        request.task = None  # This breaks a reference cycle.
        if not request.is_over:
            self._finish_interrupted(request)

        if self._reader.chunks or self._reader.is_reading_paused:
            self.resume_reading()
        if self._requests:
            self.process_pending()

    def _finish_interrupted(self, request: Request) -> None:
        """Finish a request whose handler has ended without a complete response.

        The request is restarted or gets an error response where that is possible. If the connection
        just closed, nginx would stop using this node for all of its clients.
        """
        if self._reader.is_discarding and not request.is_responding:
            return  # ``_begin_close`` closes the connection. Aborting it could destroy a refusal.

        if request.is_revoked and request.can_be_repeated:
            # The client's permissions have changed, so authenticate and handle the request anew.
            again = Request.of(self, self._client, request.head, b"")
            self._requests[0] = again
            again.keeps_alive = request.keeps_alive
            again.is_repeated = True
            self._reader.release_memory()
            self._forget_principal()
        elif request.is_responding or (self._agent is not None and request.is_revoked):
            # An error cannot follow a partial response. An agent needs no error, because it knows
            # which requests it may repeat.
            self._reader.is_discarding = True
            self.abort()
        elif request.can_be_refused:
            self._send_error(503, "The request was interrupted. Try again.")
            self._begin_close()
        else:
            self._send_error(
                504,
                "The request was interrupted, so its outcome is unknown. Read the current state "
                "before you retry.",
            )
            self._begin_close()

    # The principal of the current request

    def _count_toward_principal(self) -> None:
        """Count the connection toward the principal of a request that has not finished at once."""
        info = self._client.info
        try:
            if not info.is_counted:
                info.count_toward(info.principal)
        except Overloaded as error:
            # The dispatcher does not check the limit for a cached read, so it may be exceeded here.
            if self.output.is_full:
                self.abort()  # The client is not reading, so an error would not reach it.
            else:
                self.refuse_input(error.message)
        self.note_activity()

    def _forget_principal(self) -> None:
        """Drop the principal and the forwarded address of the request that has ended."""
        info = self._client.info
        info.forget()
        info.address, info.is_exposed = self._peer
        self.note_activity()

    # Flow control

    def pause_writing(self) -> None:
        """Stop handling requests until the client has read the buffered responses."""
        self.output.pause(self._loop)

    def resume_writing(self) -> None:
        was_full = self.output.is_full
        self.output.resume()
        is_handling = self._requests and self._requests[0].task is not None
        if was_full and not is_handling:
            self._forget_principal()  # ``completed`` has postponed this.

        self.process_pending()
        if len(self._requests) < 2:
            self.resume_reading()

    def pause_reading(self) -> None:
        self._reader.pause_reading()

    def resume_reading(self) -> None:
        """Continue with the unparsed input, or read from the socket if there is none."""
        if self._reader.chunks:
            self._defer()
        elif self._reader.is_reading_paused:
            self._reader.resume_reading()

    # Closing
    #
    # ``close`` and ``evict`` end a connection that is not in use, and ``refuse`` and
    # ``refuse_input`` end one with an error response. The transport itself is closed gracefully by
    # ``_begin_close``, or at once by ``abort``.

    def close(self) -> None:
        """Close the connection unless a request is in progress."""
        self._take_arrived()
        self.output.flush()

        if self._transport is None or self._requests:
            return
        if self._agent is None:
            self._transport.close()
        elif not self._reader.is_discarding:
            self.output.send_now([_RETRY_RESPONSE])
            self._begin_close(may_be_sending=True)

    def evict(self) -> None:
        """Close an idle connection, and free its file without waiting for the client."""
        self._connections.remove(self)
        if self._agent is not None and not self._requests:
            self.close()  # An agent closes its side at once.
            return

        if self._requests or self._reader.chunks:
            self.refuse_input()
        self._reader.is_discarding = True
        self.abort()

    def refuse_input(self, why: str = _DISPLACED) -> bool:
        """Refuse the input that is unfinished or waiting, and close the connection.

        Return True if the connection is closing. It stays open if its only input is a request that
        may already have had an effect, such as a running write, which needs its response.
        """
        if self._reader.is_discarding:
            return True

        has_only_one_request = len(self._requests) == 1 and not self._reader.has_unfinished_head
        must_finish = has_only_one_request and not self._requests[0].can_be_refused
        if not must_finish:
            self.refuse(429, why)
        return self._reader.is_discarding

    def refuse(self, status: int, why: str) -> None:
        """Send a plain-text error response and close the connection.

        The error is omitted if the client could mistake it for the outcome of an earlier write, or
        if a response has already begun.
        """
        if self._may_send_error(status):
            self._send_error(status, why)
        self._begin_close()

    def _may_send_error(self, status: int) -> bool:
        """Return True unless the client would misunderstand an error response.

        A client takes the next response as that of its oldest pending request.
        """
        if not self._requests:
            return True
        if len(self._requests) > 1:
            return False

        # The error concerns the pending request if a limit refuses it, or if its body is still
        # arriving. Otherwise, the error concerns the input that follows the request.
        concerns_pending_request = status == 429 or self._reader.receiving is not None
        return concerns_pending_request and self._requests[0].can_be_refused

    def _send_error(self, status: int, why: str) -> None:
        body = why.encode("ascii", "replace")
        headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
        head = head_of(status, [*headers, (b"connection", b"close")])
        is_head = self._requests and self._requests[0].method == "HEAD"
        self.output.write([head] if is_head else [head, body])

    def _begin_close(self, *, may_be_sending: bool = False) -> None:
        """Close the connection.

        If the client is still sending a request, or if ``may_be_sending`` is true, first read
        and discard the remaining input for up to ``LINGER_S`` seconds.
        """
        assert self._transport is not None
        self.output.flush()
        expects_input = self._reader.is_in_request or may_be_sending

        self._reader.is_discarding = True
        self.note_activity()
        self._reader.forget_head()
        for request in self._requests:
            request.leave()

        if not expects_input or self._transport.is_closing():
            self._transport.close()
        else:
            # Close the sending side only if the transport supports it. TLS transports do not.
            if self._transport.can_write_eof():
                self._transport.write_eof()
            self.resume_reading()
            self._loop.call_later(LINGER_S, self._transport.close)

    def abort(self) -> None:
        """Close the connection at once, even if the client has not read all responses."""
        self.output.flush()
        if self._transport is not None:
            self._transport.abort()
