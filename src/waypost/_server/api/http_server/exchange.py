"""Adapt one HTTP request and its response to the ASGI interface.

Response header names are capitalized as Go's HTTP server does it, for example ``X-Consul-Index``,
because some scripts match them case-sensitively.
"""

import asyncio
import functools
import time
from collections.abc import Hashable, Iterable
from email.utils import formatdate
from http import HTTPStatus
from itertools import chain
from typing import TYPE_CHECKING, Final

from starlette.types import Message, Scope

from waypost._server.api.http_server.app import BufferedResponse, Header

if TYPE_CHECKING:
    from waypost._server.api.http_server.connection import HttpConnection

BODY_BYTES_HELD: Final = 65_536
"""The number of request body bytes that may be buffered before the connection stops reading.

Most bodies are smaller than this limit, so the application receives them in a single message.
"""
HEADER_BYTES: Final = 96
"""The approximate memory that a parsed header uses in addition to its text."""
_QUERY_FACTOR: Final = 8
"""The approximate memory that a parsed query or a compiled filter uses per byte of its text."""
_BODY_HEADERS: Final = (b"content-length", b"transfer-encoding")
_NOT_IN_VALUES: Final = bytes.maketrans(b"\r\n\0", b"   ")
_STATUS_LINES: Final = {each.value: each.phrase.encode() for each in HTTPStatus}


class Exchange:
    """One request and its response, providing the ASGI ``receive`` and ``send`` callables."""

    __slots__ = (
        "_body",
        "_body_size",
        "_connection",
        "_has_all",
        "_has_delivered_body",
        "_is_chunked",
        "_is_gone",
        "_is_responding",
        "_retained",
        "_start",
        "_waiter",
        "_wants_100",
        "has_body",
        "is_over",
        "keeps",
        "scope",
        "task",
    )  # fmt: skip

    def __init__(self, connection: "HttpConnection", scope: Scope, *, keeps: bool) -> None:
        self.scope = scope
        self.keeps = keeps
        """True if the connection stays open after the response."""
        self.has_body = not dict(scope["headers"]).keys().isdisjoint(_BODY_HEADERS)
        self.is_over = False
        self.task: asyncio.Future[None] | None = None
        """The task that handles the request, or the future that the request is waiting for."""
        self._connection = connection
        self._body = bytearray()
        self._body_size = 0
        self._has_all = self._has_delivered_body = False
        self._is_gone = False
        self._waiter: asyncio.Future[None] | None = None
        self._wants_100 = (b"expect", b"100-continue") in scope["headers"]
        self._start: Message | None = None
        self._is_chunked = self._is_responding = False
        self._retained: tuple[int, Hashable] = 0, None
        """The size and a unique key of the response, which stays in memory until it is sent."""

    # Request

    @property
    def is_full(self) -> bool:
        """True if the application must receive the buffered body before more is read."""
        return len(self._body) > BODY_BYTES_HELD

    @property
    def can_be_refused(self) -> bool:
        """True if the request has changed nothing and has no response yet."""
        has_begun = self._has_all or not self.has_body
        return not self._is_responding and (self.scope["method"] == "GET" or not has_begun)

    @property
    def held_bytes(self) -> int:
        """The approximate memory that the request uses until it has a response."""
        scope = self.scope
        headers = sum(map(len, chain.from_iterable(scope["headers"])))
        url = 2 * len(scope["raw_path"]) + _QUERY_FACTOR * len(scope["query_string"])
        return url + headers + HEADER_BYTES * len(scope["headers"]) + self._body_size

    def feed(self, body: bytes) -> None:
        self._body += body
        self._body_size += len(body)
        if self.is_full:
            self._connection.pause_reading()
        self._wake()

    def complete(self) -> None:
        self._has_all = True
        if len(self._body) == self._body_size <= BODY_BYTES_HELD:
            # Store the complete body in the scope, so that read_body can return it without waiting.
            self.scope["body"] = bytes(self._body)
        self._wake()

    def leave(self) -> None:
        """Mark the client as disconnected and wake the application."""
        self._is_gone = True
        self._wake()

    async def receive(self) -> Message:
        """Return the next chunk of the request body as an ASGI message.

        After the whole body has been returned, wait until the client disconnects or the response is
        complete, and return a disconnect message.
        """
        if self._wants_100 and not self._has_all and not self._body:
            self._connection.write([b"HTTP/1.1 100 Continue\r\n\r\n"])
        self._wants_100 = False
        while not (self._is_gone or self.is_over):
            if self._body or (self._has_all and not self._has_delivered_body):
                body, self._body = bytes(self._body), bytearray()
                self._has_delivered_body = self._has_all
                if not self._has_all:
                    self._connection.resume_reading()
                return {"type": "http.request", "body": body, "more_body": not self._has_all}
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        return {"type": "http.disconnect"}

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # Response

    def respond(self, response: BufferedResponse) -> None:
        """Send a complete response."""
        self.is_over = True
        head = self._head(response.status_code, response.headers, len(response.body))
        self._connection.write([head, response.body])
        self._connection.completed(self)

    async def send(self, message: Message) -> None:
        """Send one ASGI response message.

        If more of the body will follow, wait for the write buffer to drain.
        """
        if self._is_gone or self.is_over:
            return
        if message["type"] == "http.response.start":
            self._start, self._is_responding = message, True
            self._retained = message.get("retained", self._retained)
            return
        body, is_last = message.get("body", b""), not message.get("more_body", False)
        parts: list[bytes] = []
        if self._start is not None:
            status, headers = self._start["status"], self._start["headers"]
            parts.append(self._head(status, headers, len(body) if is_last else None))
            self._start = None
        if body and self.scope["method"] != "HEAD":
            parts += [b"%x\r\n" % len(body), body, b"\r\n"] if self._is_chunked else [body]
        if is_last and self._is_chunked:
            parts.append(b"0\r\n\r\n")
        self._connection.write(parts)
        if is_last:
            self.is_over = True
            self._wake()
            self._connection.completed(self)
        else:
            await self._connection.drained(*self._retained)

    def _head(self, status: int, headers: Iterable[Header], length: int | None) -> bytes:
        """Encode the response head. ``length`` is the body size, or None if it is not yet known."""
        scope = self.scope
        request = scope["method"], scope["http_version"], self.keeps
        head, self.keeps, self._is_chunked = _framed(status, tuple(headers), length, request)
        return head + _date(int(time.time()))


@functools.lru_cache(256)  # The result is cached, because many responses have identical headers.
def _framed(
    status: int, given: tuple[Header, ...], length: int | None, request: tuple[str, str, bool]
) -> tuple[bytes, bool, bool]:
    """Add the framing headers and encode the response head, without its Date header.

    Return the head, whether the connection stays open, and whether the body is chunked.
    """
    method, http_version, keeps = request
    headers, is_chunked = list(given), False
    has_length = any(name == b"content-length" for name, _ in headers)
    if not has_length and status >= 200 and status not in (204, 304):
        if length is not None:
            headers.append((b"content-length", b"%d" % length))
        elif http_version == "1.1":
            is_chunked = method != "HEAD"
            headers.append((b"transfer-encoding", b"chunked"))
        else:
            keeps = False
    if (b"connection", b"close") in headers:
        keeps = False
    elif not keeps:
        headers.append((b"connection", b"close"))
    elif http_version == "1.0":
        headers.append((b"connection", b"keep-alive"))
    return _encode_head(status, headers), keeps, is_chunked


class _Names(dict[bytes, bytes]):
    """A cache that maps lowercase header names to their capitalized wire form."""

    def __missing__(self, name: bytes) -> bytes:
        written = self[name] = name.title() + b": "
        return written


_names: Final = _Names()


@functools.lru_cache(1)
def _date(second: int) -> bytes:
    return b"Date: " + formatdate(second, usegmt=True).encode() + b"\r\n\r\n"


def head_of_repeated(response: BufferedResponse) -> bytes:
    """Encode the response head for an HTTP/1.1 GET request on a keep-alive connection."""
    headers, request = tuple(response.headers), ("GET", "1.1", True)
    return _framed(response.status_code, headers, len(response.body), request)[0] + _date(
        int(time.time())
    )


def head_of(status: int, headers: Iterable[Header]) -> bytes:
    """Encode a response head with the given headers and the current date."""
    return _encode_head(status, headers) + _date(int(time.time()))


def _encode_head(status: int, headers: Iterable[Header]) -> bytes:
    """Encode the status line and headers, without the Date header and the final blank line."""
    lines = [b"HTTP/1.1 %d %b" % (status, _STATUS_LINES.get(status, b""))]
    # Replace CR, LF and NUL, so that a value echoed from the request cannot inject headers.
    lines += [_names[name] + value.translate(_NOT_IN_VALUES) for name, value in headers]
    return b"\r\n".join([*lines, b""])
