"""One connection: requests of HTTP/1.1, and what the application answers, one after the other.

llhttp reads the requests (``httptools``), which is Node's parser and strict.  No library serves
here: Granian writes all names of headers small (see ``exchange``), and uvicorn, which does not,
bounds no head, loses the bodies of Java's first requests, and costs a read a fifth more.

Always true: answers leave in the order of their requests; what is not read of a request is never
taken for the next one; a client that reads nothing holds back its own answers alone.
"""

import asyncio
import logging
import re
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote_to_bytes

import httptools
from starlette.types import Scope

from waypost._server.api.http_server.app import BufferedResponse
from waypost._server.api.http_server.exchange import Exchange, head_of, head_of_repeated
from waypost._server.api.http_server.repeated import REPEATED_BYTES_MAX
from waypost._server.registry.auth.principals import Principal
from waypost.errors import Overloaded

if TYPE_CHECKING:
    from waypost._server.api.http_server.server import HttpServer

log = logging.getLogger("waypost.api.http")

LINGER_S: Final = 2.0
"""How long a client may go on sending a body that is not read, before the connection is closed."""
LINGER_BYTES: Final = 2 << 20
"""How much of such a body it may send."""
_UNKNOWN_METHOD: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) /")


class HttpConnection(asyncio.Protocol):
    """A connection, from its first byte to its last."""

    def __init__(
        self, server: "HttpServer", *, is_tls: bool = False, operator: Principal | None = None
    ) -> None:
        """All requests are the ``operator``'s, if the connection has proved one."""
        self._server = server
        self._scheme = "https" if is_tls else "http"
        self._dispatcher = server.dispatcher
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport | None = None
        self._common: dict[str, Any] = {"operator": operator}
        """What the scopes of all its requests have."""
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._method = b""
        """The method of the request, if the parser does not know it."""
        self._head_bytes = 0
        """The size of a head that is not complete yet, without its first piece."""
        self._is_in_request = False
        self._chunk = b""
        """What came last, if it is short and began with a request."""
        self._replays = False
        self._reading: Exchange | None = None
        """The request whose body is still arriving."""
        self._exchanges: deque[Exchange] = deque()
        """Requests that are not answered yet; the first is being answered."""
        self._is_discarding = False
        """Incoming data is thrown away: the connection is about to end."""
        self._lingers_for = LINGER_BYTES
        self._drained: asyncio.Future[None] | None = None
        self._idle_since_s = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    # Life cycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        client_info = self._dispatcher.connection_tracker.enter_by("http", transport)
        self._common |= {
            "client": (client_info.address, 0),
            "client_info": client_info,
            "is_exposed": client_info.is_exposed,
        }
        if self._server.is_full:
            self._refuse(503, "this node has as many connections as it serves: try another node")
            return
        if self._common["operator"] is None:
            self._common["server"] = transport.get_extra_info("sockname")[:2]
            try:
                client_info.count_as_unauthenticated()
            except Overloaded as error:
                self._refuse(429, error.message)
                return
        self._server.connections.add(self)
        self._timer = self._loop.call_later(self._server.idle_s, self._look)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._is_discarding = True
        self._server.connections.discard(self)
        if "client_info" in self._common:
            self._common["client_info"].leave()
        if self._timer is not None:
            self._timer.cancel()
        for exchange in self._exchanges:
            exchange.leave()
        self.resume_writing()

    def close(self) -> None:
        """Close it once the present requests are answered."""
        if self._transport is not None and not self._exchanges:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _look(self) -> None:
        """Close it if it was idle for too long."""
        left_s = self._server.idle_s
        if not self._exchanges:
            left_s += self._idle_since_s - self._loop.time()
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._look)
        elif self._transport is not None:
            self._transport.close()

    # Requests

    def data_received(self, data: bytes) -> None:
        if self._is_discarding:
            self._lingers_for -= len(data)
            if self._lingers_for < 0:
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
                self._refuse(400, f"not HTTP/1.1: {error}")
                return
            self._method = found[1]
            self._parser = httptools.HttpRequestParser(self)
            self.data_received(b"PATCH" + data[found.end(1) :])
        except httptools.HttpParserError as error:
            self._refuse(400, f"not HTTP/1.1: {error}")
        if was_in_request and self._is_in_request and self._reading is None:
            self._head_bytes += len(data)
            if self._head_bytes > self._server.head_bytes_max:
                self._refuse(431, f"headers: at most {self._server.head_bytes_max} bytes are taken")

    def _respond_to_repeated(self, data: bytes) -> bool:
        """Answer a request at once that equals an earlier one, byte for byte, without reading it.

        Clients that poll send nothing else, and to read it takes longer than to answer it.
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
            self._go_on_after(response)
        return response is not None

    def on_message_begin(self) -> None:
        self._url, self._headers = b"", []
        self._is_in_request, self._head_bytes = True, 0

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        if self._parser.should_upgrade():
            self._replays = True
            return
        exchange = Exchange(self, self._scope(), keeps=self._parser.should_keep_alive())
        self._reading = exchange
        self._exchanges.append(exchange)
        if exchange.has_body:
            self._go_on()

    def on_body(self, body: bytes) -> None:
        if self._reading is not None:
            self._reading.feed(body)

    def on_message_complete(self) -> None:
        if self._reading is not None:
            self._reading.complete()
        self._reading, self._is_in_request = None, False
        self._go_on()

    def _replay(self, rest: bytes) -> None:
        """Read a request again that offers another protocol, without that offer.

        Java's client offers HTTP/2 with its first requests, and the parser leaves out their bodies.
        """
        if not self._replays or self._parser.get_method() == b"CONNECT":
            self._refuse(405, "this is no proxy")
            return
        self._replays = False
        target = self._parser.get_method() + b" " + self._url
        head = [target + b" HTTP/" + self._parser.get_http_version().encode()]
        head += [name + b": " + value for name, value in self._headers if name != b"upgrade"]
        self._parser = httptools.HttpRequestParser(self)
        self.data_received(b"\r\n".join(head) + b"\r\n\r\n" + rest)

    def _scope(self) -> Scope:
        url = self._url
        if not url.startswith(b"/") and url != b"*":
            url = url[url.find(b"/", url.find(b"//") + 2) :]  # http://host/path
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

    def _go_on(self) -> None:
        """Answer the next request, and those after it that can be answered at once.

        It waits while the client leaves earlier answers unread: they would pile up here.
        """
        while self._exchanges and self._drained is None and not self._is_discarding:
            exchange = self._exchanges[0]
            if exchange.task is not None:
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
                self._go_on_after(response)
        if len(self._exchanges) > 1:
            self.pause_reading()

    def _go_on_after(self, future: "asyncio.Future[None]") -> None:
        """Let the first request wait for what its door has asked."""
        exchange = self._exchanges[0]
        exchange.task = exchange.scope["awaited"] = future
        exchange.scope["awaited_since"] = time.perf_counter()
        future.add_done_callback(self._end_wait)

    def _end_wait(self, _: object) -> None:
        self._exchanges[0].task = None
        self.resume_reading()
        self._go_on()

    async def _respond(self, exchange: Exchange) -> None:
        try:
            await self._dispatcher(exchange.scope, exchange.receive, exchange.send)
        except Exception as error:
            log.error("a request failed by our own mistake", exc_info=error)
        finally:
            if not exchange.is_over:
                self.abort()

    # Answers

    def write(self, parts: list[bytes]) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(parts)

    async def drained(self) -> None:
        """Wait until the socket has taken what was written."""
        if self._transport is None or self._transport.is_closing():
            return
        self._transport.set_write_buffer_limits(1, 0)  # at 0, that of TLS waits for ever
        if self._drained is not None:
            await self._drained

    def pause_writing(self) -> None:
        """The client reads more slowly than it is sent."""
        if self._drained is None:
            self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """The client has caught up."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None
        self._go_on()
        if len(self._exchanges) < 2:
            self.resume_reading()

    def pause_reading(self) -> None:
        """Stop reading what the client sends."""
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def completed(self, exchange: Exchange) -> None:
        """An answer has left: go on with the next request, or end."""
        self._exchanges.popleft()
        if not exchange.keeps or self._server.is_closing or exchange is self._reading:
            self._end()
            return
        self._idle_since_s = self._loop.time()
        if exchange.task is not None:  # after an answer at once, the caller goes on itself
            self.resume_reading()
            self._go_on()

    def _refuse(self, status: int, why: str) -> None:
        """Answer something that is not a valid request, and end."""
        if not self._exchanges:
            body = why.encode("ascii", "replace")
            headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body))]
            self.write([head_of(status, [*headers, (b"connection", b"close")]), body])
        self._end()

    def _end(self) -> None:
        """Close it so that a client that is still sending gets its answer, too."""
        assert self._transport is not None
        is_whole = not self._is_in_request
        self._is_discarding = True
        for exchange in self._exchanges:
            exchange.leave()
        if is_whole or self._transport.is_closing():
            self._transport.close()
        else:
            if self._transport.can_write_eof():  # TLS ends in both directions at once
                self._transport.write_eof()
            self.resume_reading()
            self._loop.call_later(LINGER_S, self._transport.close)
