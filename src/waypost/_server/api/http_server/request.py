"""One HTTP request, with the methods that read its body and send its response."""

import asyncio
from collections.abc import Coroutine, Generator, Hashable, Iterable
from contextlib import contextmanager
from time import time
from typing import Any, Final, Protocol

import msgspec

from waypost._server.api.http_server.output import Output
from waypost._server.api.http_server.responses import BufferedResponse, Header, framed_head
from waypost._server.features.agents.sessions import ForwardingAgent
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.principals import Principal

# How much of a body is buffered before the connection stops reading. Most bodies are smaller, so
# they are complete when their handler starts.
BODY_BYTES_HELD: Final = 65_536

HEADER_BYTES: Final = 160  # The approximate memory of a parsed header, in addition to its text.
# The approximate memory of a parsed query or a compiled filter, per byte of its text.
_QUERY_FACTOR: Final = 8


class ClientGone(Exception):
    """The client disconnected, so no response is needed."""


class HttpClient(msgspec.Struct, kw_only=True):
    """The client of a connection, or the client on whose behalf a trusted proxy sent a request."""

    address: str
    info: ClientInfo
    scheme: str = "http"
    is_exposed: bool = False  # True if the client is on another machine and does not use TLS.
    own_host: str = ""  # The address of this machine that the client connected to.
    operator: Principal | None = None  # The principal of all requests on the operator socket.
    agent: ForwardingAgent | None = None
    is_forwarded: bool = False  # True if this is a copy for one request from a trusted proxy.
    # The latest valid credentials and their authentication result, kept by ApiDispatcher.
    cached: tuple[object, Any] = None, None


class RequestHead(msgspec.Struct, frozen=True, gc=False):
    """The parsed request line and headers, which identical requests share."""

    method: str
    path: str  # The percent-decoded path.
    raw_path: bytes
    query_string: bytes

    # The values by lowercase name. The values of a repeated header are joined with commas.
    headers: dict[str, str]

    header_count: int = 0
    header_bytes: int = 0
    has_body: bool = False
    http_version: str = "1.1"
    keeps_alive: bool = True  # True if the client wants to keep the connection open.

    # True if the head is known to be short and to have no percent-encoded characters.
    is_ordinary: bool = False


class Connection(Protocol):
    """The part of ``HttpConnection`` that a request needs."""

    output: Output

    @property
    def is_stopping(self) -> bool: ...

    def note_activity(self) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def completed(self, request: Request) -> None: ...


class Request(msgspec.Struct, eq=False):
    """A request in progress. ``RequestHead`` describes the attributes that are copied from it.

    The body and the response advance independently:

    - The connection passes in the body with ``feed``, and then calls ``complete``, which sets
      ``is_complete``. The handler uses ``body`` if it is set, and otherwise ``read_chunk``.
    - The handler calls ``respond``, or ``start_response``, ``write`` and ``end_response``. The head
      of the response sets ``is_responding``, and its end sets ``is_over``.

    A request can end early through ``leave`` (the client has disconnected) or ``cancel``. Both set
    ``_is_gone``, after which nothing more is sent. If the client is still there, what happens next
    depends on whether the request may have had an effect:

    - A GET has no effect, and neither has a write whose body is still arriving or whose handler
      waits in ``held_back``. Until its response begins, such a request ``can_be_refused``.
    - If it also has no body, it ``can_be_repeated``. After a cancellation because of changed
      permissions (``is_revoked``), the connection replaces it with a new request, which has
      ``is_repeated`` set.
    """

    _connection: Connection
    client: HttpClient
    head: RequestHead
    method: str
    path: str
    query_string: bytes

    # The headers. Replace the dict to change them, because other requests may share it.
    headers: dict[str, str]

    keeps_alive: bool  # True if the connection stays open after the response.
    body: bytes | None  # The whole body, or None while `read_body` would have to wait for it.
    is_complete: bool  # True once the whole request has arrived.
    _buffer: bytes  # The part of the body that has arrived and that the handler has not read.
    _received_bytes: int  # The number of body bytes that have arrived.
    # The client's default namespace, which authentication sets for the handler.
    namespace: str = ""

    # The response
    is_responding: bool = False  # True once the response's head has been written.
    is_over: bool = False  # True once the whole response has been written.
    _is_chunked: bool = False

    # The size of the body that stays in memory while it is sent. See `start_response`.
    _retained_bytes: int = 0

    _retained_key: Hashable = None

    # Ending early
    _is_gone: bool = False  # True if the client has disconnected or the handler was canceled.

    # True while the handler waits before it has any effect. See `held_back`.
    is_held_back: bool = False

    # True if the handler was canceled because the principal's permissions have changed.
    is_revoked: bool = False

    # True if the request was restarted because the principal's permissions changed. A blocking
    # query must not wait for its full time again, which would exceed the client's timeout.
    is_repeated: bool = False

    # The progress of the handler. The connection sets these fields.

    # The work in progress, which `cancel` cancels: the handler's task, or `awaited`.
    task: asyncio.Future[None] | None = None
    # The future that `HttpApi.at_once` has returned in order to be called again later. Unlike
    # `task`, it stays set once it is done, so that the API can read its result.
    awaited: asyncio.Future[None] | None = None

    # The `perf_counter` time at which the wait for `awaited` began, or 0. Metrics use it.
    awaited_since: float = 0.0

    # The handler's waits for the client

    # The future on which `read_chunk` waits for more of the body.
    _body_waiter: asyncio.Future[None] | None = None

    _has_waited_for_body: bool = False
    _gone_future: asyncio.Future[None] | None = None  # The future that `disconnected` has returned.

    # True once the handler has called `disconnected`, after which it reads no more.
    _discards_body: bool = False

    @staticmethod
    def of(
        connection: Connection, client: HttpClient, head: RequestHead, body: bytes | None = None
    ) -> Request:
        """Create a request. ``body`` is None unless the whole request has arrived.

        The parser reports the end of a request separately from its head, even if there is no body.
        Such a request is briefly incomplete, although its body is already known to be empty.
        """
        is_complete = body is not None
        known_body = body if head.has_body else b""
        buffer = body or b""
        received_bytes = len(body) if body else 0

        # The arguments follow the order of the fields. Keywords would slow down every request.
        return Request(
            connection,
            client,
            head,
            head.method,
            head.path,
            head.query_string,
            head.headers,
            head.keeps_alive,
            known_body,
            is_complete,
            buffer,
            received_bytes,
        )

    def __repr__(self) -> str:
        return f"<Request {self.method} {self.path!r}>"  # The other fields can hold secrets.

    # Calls from the connection

    @property
    def is_full(self) -> bool:
        """True if the handler must read the buffered body before more is received."""
        return len(self._buffer) > BODY_BYTES_HELD

    @property
    def can_be_refused(self) -> bool:
        """True if the request has changed nothing and has no response yet."""
        if self.is_responding:
            return False
        if self.method == "GET":
            return True
        # A write can only take effect after its body has arrived.
        awaits_body = self.head.has_body and not self.is_complete
        return awaits_body or self.is_held_back

    @property
    def can_be_repeated(self) -> bool:
        """True if the connection can restart the handler without the client's help."""
        return self.can_be_refused and not self.head.has_body

    @property
    def held_bytes(self) -> int:
        """The approximate memory that the request uses until it has a response."""
        head = self.head
        path_bytes = 2 * len(head.raw_path)  # The raw path and the decoded one.
        query_bytes = _QUERY_FACTOR * len(head.query_string)
        header_bytes = head.header_bytes + HEADER_BYTES * head.header_count
        return path_bytes + query_bytes + header_bytes + self._received_bytes

    def feed(self, body: bytes) -> None:
        if self._discards_body:
            return

        self._buffer += body
        self._received_bytes += len(body)
        if len(self._buffer) > BODY_BYTES_HELD:
            self._connection.pause_reading()

        if self._body_waiter is not None:
            _wake(self._body_waiter)

    def complete(self) -> None:
        """Record the end of the body. Set ``body`` if it is small and none of it has been read."""
        self.is_complete = True
        is_all_buffered = len(self._buffer) == self._received_bytes
        if is_all_buffered and self._received_bytes <= BODY_BYTES_HELD:
            self.body = self._buffer
        if self._body_waiter is not None:
            _wake(self._body_waiter)

    def leave(self) -> None:
        """Mark the client as disconnected, and wake the handler."""
        self._is_gone = True
        self._buffer = b""
        _wake(self._body_waiter)
        _wake(self._gone_future)
        if self.is_held_back:
            self.cancel()

    def cancel(self, *, is_revoked: bool = False) -> None:
        """Cancel the handler, and send nothing more of its response."""
        self.is_revoked = is_revoked
        self._is_gone = True  # The handler's own tasks may run before the cancellation arrives.
        if self.task is not None:
            self.task.cancel()

    # Calls from the handler

    @contextmanager
    def held_back(self) -> Generator[None]:
        """Treat the connection as idle while the handler waits in this block.

        If the connection closes meanwhile, the handler is canceled. The request must therefore not
        have had any effect yet.
        """
        self.is_held_back = True
        self._connection.note_activity()
        try:
            yield
        finally:
            self.is_held_back = False
            self._connection.note_activity()

    async def read_chunk(self) -> bytes:
        """Return the next part of the body, or b"" at its end. It may raise ``ClientGone``."""
        has_body_begun = self._received_bytes or self.is_complete
        if not has_body_begun and not self._has_waited_for_body and self._expects_continue():
            self._connection.output.write([b"HTTP/1.1 100 Continue\r\n\r\n"])

        while not (self._buffer or self.is_complete or self._is_gone):
            self._has_waited_for_body = True
            self._body_waiter = asyncio.get_running_loop().create_future()
            await self._body_waiter
        if self._is_gone:
            raise ClientGone

        chunk = self._buffer
        self._buffer = b""
        if not self.is_complete:
            self._connection.resume_reading()
        return chunk

    def _expects_continue(self) -> bool:
        """Return True if the client waits for permission to send the body (RFC 9110, 10.1.1)."""
        expectation = self.headers.get("expect", "").lower()  # Java sends "100-Continue".
        return expectation == "100-continue" and self.head.http_version == "1.1"

    def disconnected(self) -> asyncio.Future[None]:
        """Discard the rest of the body, and return a future for the client's disconnection."""
        self._discards_body = True
        if self._gone_future is None or self._gone_future.cancelled():
            self._gone_future = asyncio.get_running_loop().create_future()
        if self._is_gone:
            _wake(self._gone_future)
        elif not self.is_complete:
            self._buffer = b""
            self._connection.resume_reading()
        return self._gone_future

    def respond(self, response: BufferedResponse) -> None:
        if self._is_gone:
            return

        body = response.body
        head = self._begin_response(response.status_code, response.headers, len(body))
        self.is_over = True
        self._connection.output.write([head] if self.method == "HEAD" else [head, body])
        self._connection.completed(self)

    def start_response(
        self,
        status: int,
        headers: Iterable[Header],
        length: int | None = None,
        *,
        retained_bytes: int = 0,
        retained_key: Hashable = None,
    ) -> None:
        """Send the head of a response whose body follows through ``write`` and ``end_response``.

        If the body stays in memory until it is sent, ``retained_bytes`` is its size, which counts
        toward the client's limit. Responses that share this memory have the same ``retained_key``.
        """
        self._retained_bytes = retained_bytes
        self._retained_key = retained_key
        if not self._is_gone:
            self._connection.output.write([self._begin_response(status, headers, length)])

    def _begin_response(self, status: int, headers: Iterable[Header], length: int | None) -> bytes:
        """Decide whether the connection stays open, and return the head that announces it.

        A proxy would otherwise send another client's request on a connection that is closing.
        """
        may_stay_open = self.keeps_alive and self.is_complete and not self._connection.is_stopping
        head, self.keeps_alive, self._is_chunked = framed_head(
            status,
            tuple(headers),
            length,
            self.method,
            self.head.http_version,
            may_stay_open,
            int(time()),
        )
        self.is_responding = True
        return head

    async def write(self, chunk: bytes) -> None:
        """Send a part of the body, and wait until the write buffer has drained."""
        if self._send_chunk(chunk):
            await self._connection.output.drained(self._retained_bytes, self._retained_key)

    def _send_chunk(self, chunk: bytes) -> bool:
        if not chunk or self._is_gone or self.method == "HEAD":
            return False
        framed = [b"%x\r\n" % len(chunk), chunk, b"\r\n"] if self._is_chunked else [chunk]
        self._connection.output.write(framed)
        return True

    def end_response(self, last_chunk: bytes = b"") -> None:
        """Finish the response that ``start_response`` began, if there is one."""
        if self._is_gone or not self.is_responding:
            return

        self._send_chunk(last_chunk)
        if self._is_chunked:
            self._connection.output.write([b"0\r\n\r\n"])
        self.is_over = True
        self._connection.completed(self)


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


async def run_until_disconnect(
    work: Coroutine[Any, Any, None], request: Request, *ends: Coroutine[Any, Any, object]
) -> None:
    """Run ``work`` until it finishes, the client disconnects, or one of ``ends`` returns.

    Exceptions from ``work`` propagate to the caller.
    """
    tasks: list[asyncio.Future[Any]] = [
        asyncio.create_task(coroutine) for coroutine in (work, *ends)
    ]
    tasks.append(request.disconnected())

    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        work_result, *_ = await asyncio.gather(*tasks, return_exceptions=True)

    if isinstance(work_result, Exception):
        raise work_result
