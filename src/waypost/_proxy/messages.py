"""HTTP/1.1 messages and their parsers (RFC 9112).

The proxy forwards only what llhttp has parsed, and writes the framing of each body itself. An
instance therefore cannot disagree with the proxy about where a request ends.
"""

import re
from collections import deque
from collections.abc import Container
from http import HTTPStatus
from typing import Final

import httptools
import msgspec

from waypost._net.http.request_parser import BaseRequestParser, MalformedRequest, ProxyRequest
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost._proxy.errors import ProxyError, bad_request

HEAD_BYTES_MAX: Final = 1 << 20
"""The limit on an unfinished head or trailers. Go's server has this limit, and most have less."""
CHUNKED: Final = b"Transfer-Encoding: chunked"
_REMOVED: Final = frozenset((
    b"connection", b"keep-alive", b"proxy-authorization", b"proxy-connection", b"te",
    b"transfer-encoding", b"upgrade", b"host", TARGET_HEADER.encode(),
))  # fmt: skip
"""The hop-by-hop headers, and the other headers that the proxy writes itself."""
_READ: Final = _REMOVED | {
    b"baggage", b"content-length", b"content-type", b"expect", b"location", b"origin",
    b"sec-fetch-site",
}  # fmt: skip
_HTTP_UPGRADES: Final = (b"h2", b"http/", b"tls")
"""Offers to change HTTP itself. After such an upgrade, all requests would go to one instance."""
_RAW_TARGET: Final = re.compile(rb"[A-Z]+ (/[!-~\x80-\xff]*) ")
_NO_HTTP_2: Final = "This port does not serve HTTP/2. Use HTTP/1.1, or xDS for gRPC."


class Message(msgspec.Struct, eq=False):
    """A request or a response whose head has arrived."""

    lines: list[bytes]
    """The end-to-end headers, in their original order and case."""
    fields: dict[bytes, bytes]
    """The values of the headers that the proxy reads, by their lowercase names."""
    keeps_alive: bool
    body: list[bytes] = []
    size: int = 0
    """The number of bytes of the body that have arrived."""
    trailers: list[bytes] | tuple[()] = ()
    is_complete: bool = False
    error: ProxyError | None = None
    """The reason why the message cannot be forwarded to its end."""

    def items(self) -> list[tuple[bytes, bytes]]:
        return [(name, value[1:]) for name, _, value in (e.partition(b":") for e in self.lines)]

    @property
    def headers(self) -> dict[str, str]:
        return {name.lower().decode(): value.decode("latin-1") for name, value in self.items()}

    def in_chunks(self, data: bytes) -> bytes:
        """Encode the latest part of the body, followed by the body's end if that has arrived."""
        chunk = b"%x\r\n%s\r\n" % (len(data), data) if data else b""
        return chunk + b"\r\n".join((b"0", *self.trailers, b"\r\n")) if self.is_complete else chunk


class Request(Message):
    method: bytes = b""
    target: bytes = b""
    is_http_10: bool = False
    upgrade: bytes = b""
    """The protocols to which the caller offers to switch."""
    has_continued: bool = False
    """Whether the caller has received the status 100."""
    is_last: bool = False
    """Whether the caller has closed its sending side after this request."""

    @property
    def awaits_continue(self) -> bool:
        return b"expect" in self.fields and not (self.has_continued or self.size)


class Response(Message):
    status: int = 0
    reason: bytes = b""
    has_known_end: bool = True
    """Whether the head tells the caller where the response ends."""

    @property
    def content_type(self) -> str:
        return self.fields.get(b"content-type", b"").decode("latin-1")

    def head(self, *more: bytes) -> bytes:
        first = b"HTTP/1.1 %d %s" % (self.status, self.reason)
        return b"\r\n".join((first, *self.lines, *more, b"\r\n"))


def response_of(error: ProxyError, request: Request) -> Response:
    """Return the proxy's own response for an error."""
    text = f"{error.text}\n".encode(errors="replace")
    lines = [
        b"Proxy-Status: waypost; error=" + error.kind.encode(),
        b"Content-Type: text/plain; charset=utf-8",
        b"X-Content-Type-Options: nosniff",
        b"Content-Length: %d" % len(text),
    ]
    body, reason = [] if request.method == b"HEAD" else [text], HTTPStatus(error.status).phrase
    return Response(
        lines, {}, False, body, is_complete=True, status=error.status, reason=reason.encode()
    )


def without(lines: list[bytes], names: Container[bytes]) -> list[bytes]:
    """Return the header lines, except for those with one of these lowercase names."""
    return [each for each in lines if each.partition(b":")[0].lower() not in names]


def replaced(lines: list[bytes], name: bytes, value: bytes) -> list[bytes]:
    return [*without(lines, (name.lower(),)), b"%s: %s" % (name, value)]


class _Parser:
    """The callbacks of ``httptools`` that are the same for requests and responses."""

    def __init__(self) -> None:
        super().__init__()
        self._lines: list[bytes] = []
        self._fields: dict[bytes, bytes] = {}
        self._message: Message | None = None
        """The message whose body is being parsed."""
        self.unfinished_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        if (key := name.lower()) in _READ:
            fields, value = self._fields, value.rstrip()
            fields[key] = fields[key] + b"," + value if key in fields else value
            if key in _REMOVED:
                return
        self._lines.append(b": ".join((name, value)))

    def on_body(self, data: bytes) -> None:
        self.unfinished_bytes = 0
        if (message := self._message) is not None:
            message.body.append(data)
            message.size += len(data)

    def on_message_complete(self) -> None:
        if (message := self._message) is not None:
            self._message, message.is_complete = None, True
            if self._lines or self._fields:
                message.trailers = without(self._lines, _READ)
                self._lines, self._fields = [], {}

    def _begin_body(self, message: Message) -> None:
        self._message, self._lines, self._fields, self.unfinished_bytes = message, [], {}, 0
        if (options := message.fields.get(b"connection")) and options != b"keep-alive":
            # Without its length, a body would be read as the next message.
            names = {each.strip() for each in options.lower().split(b",")} - {b"content-length"}
            message.lines = without(message.lines, names)


class RequestParser(_Parser, BaseRequestParser):
    """Parses a caller's input. Invalid input becomes a last request that has an error."""

    def __init__(self) -> None:
        super().__init__()
        self.requests = deque[Request]()
        self.unparsed: bytes | None = None
        """The input after an upgrade offer, or None if no offer waits for its response."""
        self._has_failed, self._raw_target = False, b""

    def parse(self, data: bytes) -> None:
        if self.unparsed is not None:
            self.unparsed += data
        elif not self._has_failed:
            self.unfinished_bytes += len(data)
            if not (self.is_in_request or data.isascii()) and (line := _RAW_TARGET.match(data)):
                # llhttp rejects a target that is not ASCII, which curl sends and Go accepts.
                self._raw_target, data = line[1], data.replace(line[1], b"/", 1)
            try:
                while again := self.feed(data):
                    data = again
                if self.unfinished_bytes > HEAD_BYTES_MAX:
                    self._fail("The request's headers exceed 1 MiB. Send the data in the body.")
            except ProxyRequest:
                self._fail("This port leads to one service. Use it as the URL, not as $HTTP_PROXY.")
            except MalformedRequest as error:
                self._fail(
                    _NO_HTTP_2
                    if data.startswith(b"PRI * ")
                    else f"{error} Fix the request, or use tcp:// for another protocol."
                )

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        del self._parser

    def on_headers_complete(self) -> None:
        parser, fields = self._parser, self._fields
        version, method = parser.get_http_version(), self.unknown_method or parser.get_method()
        request = Request(self._lines, fields, parser.should_keep_alive())
        request.method, request.is_http_10 = method, version != "1.1"
        request.target = self._raw_target or self._url
        if parser.should_upgrade():
            if not _may_upgrade(request):
                return
            request.upgrade, self.unparsed = fields[b"upgrade"], b""
        self._url = self._raw_target = self.unknown_method = b""
        self._begin_body(request)
        self.requests.append(request)
        if b"transfer-encoding" in fields and (request.is_http_10 or not _is_chunked(fields)):
            self._fail("The body has no clear end. Send Content-Length, or chunks in HTTP/1.1.")
        elif version not in ("1.1", "1.0"):
            self._fail(f"This port does not serve HTTP/{version}. Use HTTP/1.1.")

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._parsed_count += 1
        _Parser.on_message_complete(self)

    def _fail(self, why: str) -> None:
        if (request := self._message) is None:
            self.requests.append(request := Request([], {}, False))
        request.error, request.keeps_alive, self._has_failed = bad_request(why), False, True

    def _after_upgrade_offer(self, rest: bytes) -> bytes | None:
        if self.unparsed is None:
            return super()._after_upgrade_offer(rest)
        self.unparsed = rest
        return None

    def _take_lines_without_upgrade(self) -> list[bytes]:
        lines, fields = self._lines, self._fields
        self._lines, self._fields, self._url = [], {}, b""
        fields.pop(b"upgrade", None)
        return lines + [b"%s: %s" % each for each in fields.items() if each[0] in _REMOVED]


class ResponseParser(_Parser):
    """Parses the responses on one connection to an instance."""

    def __init__(self) -> None:
        super().__init__()
        self._parser = httptools.HttpResponseParser(self)
        # llhttp would accept nothing after an interim response with HTTP/1.0 or Connection: close.
        # ``has_excess`` detects input after the final response.
        self._parser.set_dangerous_leniencies(lenient_keep_alive=True)
        self._reason = b""
        self.is_for_head = False
        self.interim: list[Response] = []
        self.response: Response | None = None
        """The final response. The connection resets it for each request."""
        self.has_excess = False
        """Whether more input has followed the final response."""

    def parse(self, data: bytes) -> str:
        """Parse input, and return its fault, or "". After the status 101, all input is the body."""
        if self.response is not None and self.response.status == 101:
            self.response.body.append(data)
            return ""
        self.unfinished_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            if self.response is not None and not self.has_excess:
                self.response.body.append(data[upgrade.args[0] :])
        except httptools.HttpParserCallbackError as error:
            return str(error.__context__)
        except httptools.HttpParserError as error:
            return str(error)
        return "its headers exceed 1 MiB" if self.unfinished_bytes > HEAD_BYTES_MAX else ""

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        del self._parser

    def on_message_begin(self) -> None:
        self._reason, self.has_excess = b"", self.response is not None

    def on_status(self, reason: bytes) -> None:
        self._reason += reason

    def on_headers_complete(self) -> None:
        if self.has_excess:
            return
        fields, status = self._fields, self._parser.get_status_code()
        if b"transfer-encoding" in fields and not _is_chunked(fields):
            raise ValueError("its Transfer-Encoding is not chunked")
        if status < 100 or (status == 101 and not self._parser.should_upgrade()):
            raise ValueError(f"it has the unexpected status {status}")
        response = Response(self._lines, fields, self._parser.should_keep_alive())
        response.status, response.reason = status, self._reason
        self._begin_body(response)
        if status < 200 and status != 101:
            self.interim.append(response)
            return
        self.response = response
        if self.is_for_head or status in (101, 204, 304):
            # llhttp expects a body after HEAD. Some servers also send a body that is not allowed,
            # and the next caller must not receive it.
            response.keeps_alive &= not _announces_body(fields)
            self.on_message_complete()
        else:
            response.has_known_end = b"content-length" in fields


def _is_chunked(fields: dict[bytes, bytes]) -> bool:
    return fields[b"transfer-encoding"].lower() == b"chunked" and b"content-length" not in fields


def _announces_body(fields: dict[bytes, bytes]) -> bool:
    return b"transfer-encoding" in fields or fields.get(b"content-length", b"0") != b"0"


def _may_upgrade(request: Request) -> bool:
    offers = request.fields.get(b"upgrade", b"").lower().split(b",")
    return not (
        request.method == b"CONNECT"
        or request.is_http_10
        or _announces_body(request.fields)
        or any(not each or each.strip().startswith(_HTTP_UPGRADES) for each in offers)
    )
