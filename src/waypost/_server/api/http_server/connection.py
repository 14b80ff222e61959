"""An HTTP/1.1 server connection that passes requests to an ASGI application in order.

Requests are parsed by ``httptools``, which wraps llhttp, the strict parser from Node.js. The
connection is hand-written because no existing ASGI server fits. Granian lowercases response header
names, which breaks some scripts (see ``exchange``). Uvicorn does not limit the size of the request
head, drops the body of requests that offer an HTTP/2 upgrade (as Java's client does), and makes a
read about 20% more expensive.

Responses are sent in request order. The unread part of a request is never parsed as the next
request. A client that stops reading only delays its own responses. Trailers are discarded, as RFC
9110, section 6.5.1, allows.
"""

import asyncio
import logging
import re
import time
from collections import deque
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote_to_bytes

import httptools
from starlette.types import Scope

from waypost._server.api.http_server.app import BufferedResponse
from waypost._server.api.http_server.exchange import (
    HEADER_BYTES,
    Exchange,
    head_of,
    head_of_repeated,
)
from waypost._server.api.http_server.repeated import REPEATED_BYTES_MAX
from waypost._server.registry.auth.connections import host_of
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.auth.unread import write_to_tls
from waypost._server.registry.chunking import pause
from waypost._server.registry.operations.agents import ForwardingAgent
from waypost._server.registry.scheduler import Priority, scheduler
from waypost.errors import Overloaded
from waypost.model._limits import HEAD_BYTES_MAX, HEAD_TIMEOUT_S, HEADER_FIELDS_MAX

if TYPE_CHECKING:
    from waypost._server.api.http_server.server import HttpServer

log = logging.getLogger("waypost.api.http")

LINGER_S: Final = 2.0
"""How long the server keeps reading and discarding input before it closes a connection.

Closing a socket that has unread input sends a TCP reset, which could prevent the client from
reading the response.
"""
LINGER_BYTES: Final = 2 << 20
"""The maximum number of input bytes to discard while closing a connection.

The value is twice the default body limit, so that a client whose body is slightly too large still
receives the error response.
"""
_PARSED_AT_ONCE: Final = 4_096
"""The maximum number of bytes to parse in one step.

One read can return 256 KB, which may be thousands of pipelined requests or body chunks.
"""
_FREE_BYTES: Final = 4_096
"""The size up to which a request in progress counts only toward the limit on connections.

Ordinary requests and blocking queries are smaller.
"""
_QUEUED_BYTES: Final = 2_048
"""The approximate memory that a small request uses while it waits for an earlier one."""
_NOT_READ: Final = (
    b"HTTP/1.1 421 Misdirected Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
)
"""Tells an agent that a request that crosses the closing of its connection is safe to repeat."""
_UNKNOWN_METHOD: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) /")


class HttpConnection(asyncio.Protocol):
    """The server side of one HTTP connection."""

    def __init__(
        self,
        server: "HttpServer",
        *,
        is_tls: bool = False,
        operator: Principal | None = None,
        agent: ForwardingAgent | None = None,
    ) -> None:
        """Create a connection.

        If ``operator`` is set, all requests run as that principal. If ``agent`` is set, all
        requests come from that agent's machine.
        """
        self._server = server
        self._scheme = "https" if is_tls else "http"
        self._dispatcher = server.dispatcher
        self._loop = asyncio.get_running_loop()
        self._scheduler = scheduler()
        self._unparsed: deque[bytes] = deque()
        """The input that is waiting for a time slice or for earlier requests to finish."""
        self._is_deferred = False
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._common: dict[str, Any] = {"operator": operator, "agent": agent}
        """The ASGI scope entries that all requests on this connection share."""
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._method = b""
        """The request's original method, if the parser does not support it."""
        self._head_bytes = 0
        """The approximate size of the unfinished head, chunk header or trailers."""
        self._head_timer: asyncio.TimerHandle | None = None
        self._held_bytes = 0
        self._unread = b""
        """The body that the client has not read. The reference keeps its ``id`` unique."""
        self._is_in_request = False
        self._chunk = b""
        """The most recently received chunk, if the chunk is short and starts a new request.

        These bytes are the key under which the parsed request is stored in the ``RepeatedRequests``
        cache.
        """
        self._replays = False
        self._reading: Exchange | None = None
        """The request whose body is still being received."""
        self._exchanges: deque[Exchange] = deque()
        """The pending requests, in order. Only the first is being handled."""
        self._is_discarding = False
        """True if the connection is closing and further input is discarded."""
        self._linger_bytes_left = LINGER_BYTES
        self._drained: asyncio.Future[None] | None = None
        self._idle_since_s = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    # Lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        client_info = self._dispatcher.connection_tracker.enter_by("http", transport)
        self._common |= {
            "client": (client_info.address, 0),
            "client_info": client_info,
            "is_exposed": client_info.is_exposed,
            "own_host": host_of(transport.get_extra_info("sockname")),
        }
        if self._server.is_full:
            self._refuse(503, "This node has reached its connection limit. Try another node.")
            return
        if self._common["operator"] is None:
            self._common["server"] = transport.get_extra_info("sockname")[:2]
            try:
                client_info.count_as_unauthenticated()
            except Overloaded as error:
                self._refuse(429, error.message)
                return
        self._server.connections.add(self)
        self._timer = self._loop.call_later(self._server.idle_s, self._check_idle)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._is_discarding = True
        self._unparsed.clear()
        self._scheduler.call(self._release, Priority.INPUT)

    def eof_received(self) -> bool:
        """Close the connection, in a later slice if there is unparsed input or no time left."""
        if self._transport is None or self._scheme == "https":
            return False  # A TLS transport always closes itself.
        if self._scheduler.has_time() and not self._is_deferred:
            return False
        self._scheduler.defer(self._transport.close, Priority.INPUT)
        return True

    def _release(self) -> None:
        self._server.connections.discard(self)
        if "client_info" in self._common:
            self._common["client_info"].leave()
        if self._timer is not None:
            self._timer.cancel()
        self._stop_head_timer()
        for exchange in self._exchanges:
            exchange.leave()
        self.resume_writing()
        # Break the reference cycles, because full garbage collections are rare on a busy node.
        self._exchanges.clear()
        self._reading, self._parser = None, httptools.HttpRequestParser(None)

    def close(self) -> None:
        """Close the connection unless a request is in progress."""
        transport = self._transport
        if transport is not None and not self._exchanges and not transport.is_closing():
            if self._common["agent"] is not None:
                self._is_discarding = True
                transport.write(_NOT_READ)
            transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long, or schedule the next check."""
        left_s = self._server.idle_s
        if not self._exchanges:
            left_s += self._idle_since_s - self._loop.time()
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._check_idle)
        elif self._transport is not None:
            self._transport.close()

    # Requests

    def data_received(self, data: bytes) -> None:
        if self._unparsed:
            self.pause_reading()
        elif self._is_discarding or (len(data) <= _PARSED_AT_ONCE and self._scheduler.has_time()):
            self._parse(data)
            return
        steps = range(0, len(data), _PARSED_AT_ONCE)
        self._unparsed.extend(data[at : at + _PARSED_AT_ONCE] for at in steps)
        self._defer()

    def _defer(self) -> None:
        if not self._is_deferred:
            self._is_deferred = True
            self._scheduler.defer(self._continue, self._priority())

    def _priority(self) -> Priority:
        """Return the priority of the next request. Writes and probes must not wait for reads."""
        if self._exchanges:
            scope = self._exchanges[0].scope
            is_read = scope["method"] == "GET" and scope["path"] not in ("/healthz", "/readyz")
        else:
            start = self._unparsed[0] if self._unparsed else b""
            is_read = start.startswith(b"GET") and not start.startswith(
                (b"/healthz", b"/readyz"), 4
            )
        return Priority.INPUT if is_read else Priority.URGENT

    def _continue(self) -> None:
        """Handle the requests and the input that were left over from an earlier slice."""
        self._is_deferred = False
        self._process_pending()
        while self._unparsed and (len(self._exchanges) < 2 or self._is_discarding):
            self._parse(self._unparsed.popleft())
            if not self._scheduler.has_time():
                break
        is_full = len(self._exchanges) > 1 or (self._reading is not None and self._reading.is_full)
        if self._is_discarding or not is_full:
            self.resume_reading()
        self._count_input()

    def _parse(self, data: bytes) -> None:
        if self._is_discarding:
            self._linger_bytes_left -= len(data)
            if self._linger_bytes_left < 0:
                self.abort()
            return
        was_in_request, read = self._is_in_request, len(self._exchanges)
        is_between = not (was_in_request or read or self._drained)
        if is_between and self._respond_to_repeated(data):
            return
        self._chunk = data if is_between and len(data) <= REPEATED_BYTES_MAX else b""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            self._replay(data[upgrade.args[0] :])
        except httptools.HttpParserInvalidMethodError as error:
            found = _UNKNOWN_METHOD.match(data)
            if found is None or was_in_request or len(self._exchanges) != read:
                self._refuse(400, f"The request is not valid HTTP/1.1 ({error}).")
                return
            self._method = found[1]
            self._parser = httptools.HttpRequestParser(self)
            self._parse(b"PATCH" + data[found.end(1) :])
        except httptools.HttpParserError as error:
            self._refuse(400, f"The request is not valid HTTP/1.1 ({error}).")
        if self._is_in_request and not self._is_discarding:
            self._check_head(len(data))
        if self._is_in_request or self._exchanges or self._held_bytes:
            self._count_input()

    def _check_head(self, received: int) -> None:
        """Limit the size of an unfinished head or of trailers, and the time to receive a head."""
        self._head_bytes += received
        if self._head_bytes > self._server.head_bytes_max or len(self._headers) > HEADER_FIELDS_MAX:
            self._refuse(
                431,
                f"The request headers exceed the limit of {HEAD_BYTES_MAX} bytes or "
                f"{HEADER_FIELDS_MAX} fields. Send fewer headers.",
            )
        elif self._reading is None and self._head_timer is None:
            self._head_timer = self._loop.call_later(HEAD_TIMEOUT_S, self._head_timed_out)

    def _head_timed_out(self) -> None:
        if self._exchanges or self._unparsed or self._drained:  # The server has stopped reading.
            self._head_timer = self._loop.call_later(HEAD_TIMEOUT_S, self._head_timed_out)
        else:
            self._refuse(408, f"The request headers did not arrive within {HEAD_TIMEOUT_S:g} s.")

    def _stop_head_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _count_input(self) -> None:
        """Count the requests that are unfinished or waiting toward the client's limit."""
        size = self._head_bytes + HEADER_BYTES * len(self._headers) if self._head_timer else 0
        if self._exchanges:
            first = self._exchanges[0]
            size += max(first.held_bytes - _FREE_BYTES, 0)
            if first.task is not None or self._drained is not None:
                if len(self._exchanges) > 1:
                    size += _QUEUED_BYTES * len(self._exchanges) + self._exchanges[1].held_bytes
                if len(self._exchanges) > 1 or first.is_full:
                    size += _PARSED_AT_ONCE * len(self._unparsed)
        if size == self._held_bytes or self._is_discarding or self._common["operator"] is not None:
            return
        try:
            self._common["client_info"].hold(UNFINISHED, size)
            self._held_bytes = size
        except Overloaded as error:
            # A write that has arrived completely is already running, and needs its response.
            if len(self._exchanges) != 1 or self._head_timer or self._exchanges[0].can_be_refused:
                self._refuse(429, error.message)

    def _respond_to_repeated(self, data: bytes) -> bool:
        """Handle a request without parsing it if it is byte-identical to an earlier request.

        Polling clients send the same request repeatedly, and parsing a request takes longer than
        sending a cached response. Return True if the request was handled.
        """
        scope = self._server.repeated.get(data)
        if scope is None:
            return False
        if self._dispatcher.mode != "open":
            scope = {**scope, **self._common}
        response = self._dispatcher.at_once(scope)
        if isinstance(response, BufferedResponse):
            self.write([head_of_repeated(response), response.body])
            self._idle_since_s = self._loop.time()
        elif response is not None:
            exchange = Exchange(self, {**scope, **self._common}, keeps=True)
            exchange.complete()
            self._exchanges.append(exchange)
            self._process_after(response)
        return response is not None

    def on_message_begin(self) -> None:
        self._url, self._headers = b"", []
        self._is_in_request, self._head_bytes = True, 0

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._reading is None:  # The parser also reports trailers through this callback.
            self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        if self._head_timer is not None:
            self._stop_head_timer()
        if self._parser.should_upgrade():
            self._replays = True
            return
        exchange = Exchange(self, self._scope(), keeps=self._parser.should_keep_alive())
        self._reading = exchange
        self._exchanges.append(exchange)
        if exchange.has_body:
            self._process_pending()

    def on_body(self, body: bytes) -> None:
        if self._reading is not None:
            self._head_bytes = 0
            self._reading.feed(body)

    def on_message_complete(self) -> None:
        if self._reading is not None:
            self._reading.complete()
        self._reading, self._is_in_request = None, False
        if not self._replays:  # An idle connection must not keep the head of its last request.
            self._url, self._headers = b"", []
        self._process_pending()

    def _replay(self, rest: bytes) -> None:
        """Parse a request again without its ``Upgrade`` header.

        Java's HTTP client offers an upgrade to HTTP/2 in its first requests. The parser skips the
        body of any upgrade request, so the body would otherwise be lost.
        """
        if not self._replays or self._parser.get_method() == b"CONNECT":
            self._refuse(405, "This server is not a proxy.")
            return
        self._replays = False
        target = self._parser.get_method() + b" " + self._url
        head = [target + b" HTTP/" + self._parser.get_http_version().encode()]
        head += [name + b": " + value for name, value in self._headers if name != b"upgrade"]
        self._parser = httptools.HttpRequestParser(self)
        self._parse(b"\r\n".join(head) + b"\r\n\r\n" + rest)

    def _scope(self) -> Scope:
        url = self._url
        if not url.startswith(b"/") and url != b"*":
            url = url[url.find(b"/", url.find(b"//") + 2) :]  # Strip "http://host".
        raw_path, _, query = url.partition(b"?")
        method, self._method = self._method or self._parser.get_method(), b""
        decoded = unquote_to_bytes(raw_path) if b"%" in raw_path else raw_path
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": self._parser.get_http_version(),
            "method": method.decode(),
            "scheme": self._scheme,
            "path": decoded.decode("utf-8", "replace"),
            "raw_path": raw_path,
            "query_string": query,
            "root_path": "",
            "headers": self._headers,
            **self._common,
        }

    def _process_pending(self) -> None:
        """Handle pending requests in order until a request cannot finish immediately.

        No requests are handled while the write buffer is full, because their responses would
        accumulate in memory.
        """
        while self._exchanges and self._drained is None and not self._is_discarding:
            exchange = self._exchanges[0]
            if exchange.task is not None:
                break
            if len(self._exchanges) > 1 and not self._scheduler.has_time():
                self._defer()
                break
            response = None if exchange.has_body else self._dispatcher.at_once(exchange.scope)
            if response is None:
                exchange.task = self._loop.create_task(self._respond(exchange))
                break
            if exchange.keeps and "awaited" not in exchange.scope:
                self._server.repeated.keep(self._chunk, exchange.scope)
            if isinstance(response, BufferedResponse):
                exchange.respond(response)
            else:
                self._process_after(response)
        if len(self._exchanges) > 1:
            self.pause_reading()
            self._count_input()

    def _process_after(self, future: "asyncio.Future[None]") -> None:
        """Suspend the first pending request until ``future`` is done."""
        exchange = self._exchanges[0]
        exchange.task = exchange.scope["awaited"] = future
        exchange.scope["awaited_since"] = time.perf_counter()
        future.add_done_callback(self._end_wait)

    def _end_wait(self, _: object) -> None:
        if self._is_discarding:
            return
        self._exchanges[0].task = None
        if self._scheduler.has_time():
            self.resume_reading()
            self._process_pending()
        else:
            self._defer()

    async def _respond(self, exchange: Exchange) -> None:
        try:
            await pause(self._priority())
            await self._dispatcher(exchange.scope, exchange.receive, exchange.send)
        except Exception as error:
            log.error("A request failed with an unexpected error.", exc_info=error)
        finally:
            if not exchange.is_over:
                self.abort()

    # Responses

    def write(self, parts: list[bytes]) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._scheme == "https":
            write_to_tls(transport, b"".join(parts))
        else:
            transport.writelines(parts)
        if self._drained is not None:
            # Without TLS, the transport refers to the body, which other connections may share.
            self._unread = max(parts, key=len, default=b"") if self._scheme == "http" else b""
            shared = id(self._unread) if self._unread else None
            self._common["client_info"].note_unread(transport.get_write_buffer_size(), shared)

    async def drained(self, size: int = 0, response: Hashable = None) -> None:
        """Wait until the write buffer has been flushed to the socket.

        ``size`` is the size of the response that stays in memory meanwhile, and ``response`` is
        equal for the connections that share it.
        """
        if self._transport is None or self._transport.is_closing():
            return
        # Use a high-water mark of 1 instead of 0. With a mark of 0, a TLS transport never resumes
        # writing.
        self._transport.set_write_buffer_limits(1, 0)
        if self._drained is not None:
            if size:
                self._common["client_info"].note_unread(size, response)
            await self._drained

    def pause_writing(self) -> None:
        """Stop handling requests until the client has read the buffered responses."""
        if self._drained is None:
            self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """Resume handling requests now that the write buffer has drained."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        if self._drained is not None:
            self._common["client_info"].note_unread(0)
        self._drained, self._unread = None, b""
        self._process_pending()
        if len(self._exchanges) < 2:
            self.resume_reading()

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Continue with the unparsed input, or read from the socket if there is none."""
        if self._unparsed:
            self._defer()
        elif self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def completed(self, exchange: Exchange) -> None:
        """Finish the current request, then start the next request or close the connection."""
        self._exchanges.popleft()
        if self._held_bytes:
            self._held_bytes = 0
            self._common["client_info"].hold(UNFINISHED, 0)
        if not exchange.keeps or self._server.is_closing or exchange is self._reading:
            self._end()
            return
        self._idle_since_s = self._loop.time()
        # A request without a task was handled inside the loop in _process_pending, and that loop
        # starts the next request. After a request with a task, the loop must be restarted here.
        if exchange.task is not None:
            self.resume_reading()
            self._process_pending()

    def _refuse(self, status: int, why: str) -> None:
        """Send a plain-text error response and close the connection.

        The error is omitted if the client could mistake it for the outcome of an earlier write, or
        if a response has already begun.
        """
        is_about_first = len(self._exchanges) == 1 and (status == 429 or self._reading is not None)
        if not self._exchanges or (is_about_first and self._exchanges[0].can_be_refused):
            body = why.encode("ascii", "replace")
            headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
            self.write([head_of(status, [*headers, (b"connection", b"close")]), body])
        self._end()

    def _end(self) -> None:
        """Close the connection.

        If the client is still sending a request, first read and discard the remaining input for up
        to ``LINGER_S`` seconds.
        """
        assert self._transport is not None
        is_whole = not self._is_in_request
        self._is_discarding = True
        self._url, self._headers = b"", []
        self._stop_head_timer()
        for exchange in self._exchanges:
            exchange.leave()
        if is_whole or self._transport.is_closing():
            self._transport.close()
        else:
            # Close the sending side only if the transport supports it. TLS transports do not.
            if self._transport.can_write_eof():
                self._transport.write_eof()
            self.resume_reading()
            self._loop.call_later(LINGER_S, self._transport.close)
