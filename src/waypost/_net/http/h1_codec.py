"""Reads and writes HTTP/1.1 messages (RFC 9112), without I/O.

The readers return only what llhttp has parsed, without the headers that describe the connection.
The writers frame each body themselves. A peer therefore cannot disagree with a proxy about where a
forwarded message ends.

llhttp is the C parser behind ``httptools``. A *head* is the first line and the headers of a
message. A *part* is the piece of a message that one read has delivered (see ``stream.Part``).
"""

import re
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final, Generic, Literal, TypeVar

import httptools

from waypost._net.http.request_parser import BaseRequestParser, MalformedRequest, ProxyRequest
from waypost._net.http.stream import (
    FIELDS_MAX,
    HEAD_BYTES_MAX,
    Head,
    Header,
    Part,
    Request,
    Response,
    without,
)

_PER_HOP: Final = frozenset((
    b"connection", b"keep-alive", b"proxy-authorization", b"proxy-connection", b"te",
    b"transfer-encoding", b"upgrade", b"host",
))  # fmt: skip
"""The hop-by-hop headers and ``Host``, which become attributes of a head or are dropped."""
_CHUNKED: Final = b"Transfer-Encoding: chunked"
_HTTP_UPGRADES: Final = (b"h2", b"http/", b"tls")
"""Offers to change HTTP itself. After such an upgrade, all requests would go to one server."""
_RAW_TARGET: Final = re.compile(rb"[A-Z]+ (/[!-~\x80-\xff]*) ")
_join_header: Final = b": ".join

Framing = Literal["none", "length", "chunks", "close"]
"""How the end of a body is marked (RFC 9112, section 6.3)."""
_H = TypeVar("_H", bound=Head)


class Http1Request(Request, gc=False):
    is_http_10: bool = False
    keeps_alive: bool = False


class Http1Response(Response, gc=False):
    framing: Framing = "none"
    keeps_alive: bool = False


def encode_request(request: Request, framing: Framing) -> bytes:
    """Return the head of a request."""
    start = b"%s %s HTTP/1.1\r\nHost: %s" % (
        request.method,
        request.target,
        request.authority or b"",
    )
    lines = [start, *map(_join_header, request.headers)]
    if framing == "chunks":
        lines.append(_CHUNKED)
    if request.upgrade:
        lines += b"Connection: Upgrade", b"Upgrade: " + request.upgrade
    elif request.accepts_trailers:
        lines += b"Connection: TE", b"TE: trailers"
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def encode_response(response: Response, framing: Framing = "none", option: bytes = b"") -> bytes:
    """Return the head of a response. ``option`` is the value of its ``Connection`` header."""
    start = b"HTTP/1.1 %d %s" % (response.status, response.reason)
    lines = [start, *map(_join_header, response.headers)]
    if framing == "chunks":
        lines.append(_CHUNKED)
    if response.upgrade:
        lines += b"Connection: Upgrade", b"Upgrade: " + response.upgrade
    elif option:
        lines.append(b"Connection: " + option)
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def encode_chunk(part: Part[Head]) -> bytes:
    """Return the data of a part in the chunked coding. A last part also ends the body."""
    chunk = b"%x\r\n%s\r\n" % (len(part.data), part.data) if part.data else b""
    if part.is_last:
        chunk += b"\r\n".join((b"0", *map(_join_header, part.trailers), b"\r\n"))
    return chunk


def has_no_body(method: bytes, status: int) -> bool:
    """Return True if a final response ends with its head, whatever its headers announce."""
    return method == b"HEAD" or status in (204, 304)


class _Messages(Generic[_H]):
    """Collects the headers and bodies that ``httptools`` reports, and turns them into parts.

    ``on_header`` collects headers until the reader builds a head from them and calls ``begin``.
    ``on_body`` then collects data until ``on_message_complete``. Headers that arrive after
    ``begin`` are trailers. After each read, ``take_parts`` returns what has been collected.

    Attributes:
        headers: The end-to-end headers so far, in their original order and case.
        by_name: The values of ``headers``, by lowercase name.
        per_hop: The values of the headers in ``_PER_HOP``, by lowercase name.
        is_in_body: Whether a message has begun and not ended. Otherwise, data is discarded.
    """

    def __init__(self, fields_max: float = FIELDS_MAX) -> None:
        self._fields_max = fields_max
        self.headers: list[Header] = []
        self.by_name: dict[bytes, bytes] = {}
        self.per_hop: dict[bytes, bytes] = {}
        self.is_in_body = False
        self._head: _H | None = None
        """The head of the current message, until it is put into a part."""
        self._chunks: list[bytes] = []
        self._parts: list[Part[_H]] = []
        self._unfinished_bytes = 0
        """The total size of the reads since the latest one that produced a part."""
        self.field_count = 0
        self.repeats: dict[bytes, list[bytes]] = {}
        """The further values of repeated names, until ``join_repeats``."""

    def on_header(self, name: bytes, value: bytes) -> None:
        key = name.lower()
        value = value.rstrip()
        if key in _PER_HOP:
            index = self.per_hop
        else:
            index = self.by_name
            self.headers.append((name, value))

        if key in index:
            self.repeats.setdefault(key, []).append(value)
        else:
            index[key] = value

        self.field_count += 1
        if self.field_count > self._fields_max:
            raise ValueError(f"it has more than {FIELDS_MAX:,} headers")

    def join_repeats(self) -> None:
        """Append the values in ``repeats`` to the first value of their name, with commas.

        This happens once per head, because joining after each header would take quadratic time.
        """
        for key, values in self.repeats.items():
            index = self.per_hop if key in _PER_HOP else self.by_name
            index[key] = b",".join((index[key], *values))
        self.repeats = {}

    def forget_headers(self) -> None:
        self.headers = []
        self.by_name = {}
        self.per_hop = {}
        self.repeats = {}
        self.field_count = 0

    def begin(self, head: _H) -> None:
        """Start a message with a head that the caller has built from the headers so far.

        The headers that ``Connection`` names are hop-by-hop, so they are removed from the head.
        """
        options = self.per_hop.get(b"connection")
        if options and options != b"keep-alive":
            names = {option.strip() for option in options.lower().split(b",")}
            # Without its length, a body would be read as the next message.
            names.discard(b"content-length")
            head.headers = without(head.headers, names)

        self._head = head
        self.is_in_body = True
        self.headers = []
        self.by_name = {}
        self.per_hop = {}
        self.field_count = 0

    def on_body(self, data: bytes) -> None:
        if self.is_in_body:
            self._chunks.append(data)

    def on_message_complete(self) -> None:
        if self.is_in_body:
            trailers: Sequence[Header] = ()
            if self.headers or self.per_hop:
                trailers = without(self.headers, (b"content-length",))
                self.forget_headers()
            is_last = True
            self._parts.append(Part(self._head, b"".join(self._chunks), is_last, trailers))
            self._head = None
            self._chunks = []
            self.is_in_body = False

    def end_part(self) -> None:
        """Make a part of the head and the data of a message that continues."""
        self._parts.append(Part(self._head, b"".join(self._chunks)))
        self._head = None
        self._chunks = []

    def take_parts(self, size: int) -> list[Part[_H]]:
        """Return the parts from a read of this many bytes."""
        if self._head is not None or self._chunks:
            self.end_part()
        parts = self._parts
        self._parts = []
        self._unfinished_bytes = 0 if parts else self._unfinished_bytes + size
        return parts

    @property
    def has_long_head(self) -> bool:
        """Whether the unfinished head, chunk header or trailers exceed the limit."""
        return self._unfinished_bytes > HEAD_BYTES_MAX

    @property
    def is_chunked(self) -> bool:
        """Whether chunks alone delimit the body. The message must have ``Transfer-Encoding``."""
        coding = self.per_hop[b"transfer-encoding"]
        return coding.lower() == b"chunked" and b"content-length" not in self.by_name

    @property
    def announces_body(self) -> bool:
        length = self.by_name.get(b"content-length", b"0")
        return length != b"0" or b"transfer-encoding" in self.per_hop


class RequestReader(BaseRequestParser):
    """Reads the requests on one connection. ``httptools`` calls the ``on_*`` methods.

    Attributes:
        error: The problem and the fix, if invalid input follows the parts so far. The reader then
            ignores further input.
        rejected_method: The method of the request whose head has the error, if it is known.
        unparsed: The input after an upgrade offer, or None if no offer waits for its response.
    """

    def __init__(self) -> None:
        self._messages = messages = _Messages[Http1Request]()
        self.on_header = messages.on_header
        self.on_body = messages.on_body
        super().__init__()
        self.error = ""
        self.rejected_method = b""
        self._raw_target = b""
        """The real target of the current request if llhttp was given "/" instead, or b""."""
        self.unparsed: bytes | None = None

    def read(self, data: bytes) -> list[Part[Http1Request]]:
        """Return the parts that this input completes."""
        if self.unparsed is not None:
            self.unparsed += data
            return []
        if self.error:
            return []

        size = len(data)
        if not self.is_in_request and not data.isascii():
            data = self._set_aside_raw_target(data)

        try:
            while rewritten_input := self.feed(data):
                data = rewritten_input
        except ProxyRequest:
            self._fail("This port leads to one service. Use it as the URL, not as $HTTP_PROXY.")
        except MalformedRequest as error:
            if self._messages.field_count > FIELDS_MAX:
                self._fail(f"The request has more than {FIELDS_MAX:,} headers. Send fewer.")
            self._fail(f"{error} Fix the request, or use tcp:// for another protocol.")

        parts = self._messages.take_parts(size)
        if not parts and self._messages.has_long_head:
            self._fail("The request's headers exceed 1 MiB. Send the data in the body.")
        return parts

    def _set_aside_raw_target(self, data: bytes) -> bytes:
        """Return the input with "/" in place of the request's target.

        llhttp rejects a target that is not ASCII, which curl sends and Go accepts.
        """
        line = _RAW_TARGET.match(data)
        if line is None:
            return data
        self._raw_target = line.group(1)
        return data.replace(self._raw_target, b"/", 1)

    def time_out(self, limit_s: int) -> None:
        """Fail the request whose head is incomplete."""
        self._fail(f"The request's headers took over {limit_s} s. Send them without a pause.")

    def decline_upgrade(self) -> list[Part[Http1Request]]:
        """Read the input after an upgrade offer as HTTP."""
        unparsed = self.unparsed or b""
        self.unparsed = None
        return self.read(unparsed)

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        del self._parser

    def on_headers_complete(self) -> None:
        parser = self._parser
        messages = self._messages
        per_hop = self._messages.per_hop
        if messages.repeats:
            messages.join_repeats()

        version = parser.get_http_version()
        method = self.unknown_method or parser.get_method()
        is_http_10 = version != "1.1"
        host = per_hop.get(b"host", b"")
        upgrade = b""
        has_coding = b"transfer-encoding" in per_hop

        if parser.should_upgrade():
            if is_http_10 or method == b"CONNECT" or not self._may_upgrade():
                # ``_after_upgrade_offer`` is called next. It fails the request, or has it parsed
                # again without the offer.
                return
            upgrade = per_hop[b"upgrade"]
            self.unparsed = b""

        if has_coding and (is_http_10 or not messages.is_chunked):
            self._fail("The body has no clear end. Send Content-Length, or chunks in HTTP/1.1.")
        elif is_http_10 and version != "1.0":
            self._fail(f"The request line names HTTP/{version}. Use HTTP/1.1.")
        if self.error:
            self.rejected_method = self.rejected_method or method
            return

        target = self._raw_target or self._url
        authority = None if is_http_10 and not host else host
        has_body = has_coding or b"content-length" in messages.by_name
        accepts_trailers = b"te" in per_hop and b"trailers" in per_hop[b"te"].lower()
        request = Http1Request(
            messages.headers,
            messages.by_name,
            method,
            target,
            authority,
            has_body,
            accepts_trailers,
            upgrade,
            is_http_10,
            parser.should_keep_alive(),
        )

        self._url = b""
        self._raw_target = b""
        self.unknown_method = b""
        messages.begin(request)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._parsed_count += 1
        self._messages.on_message_complete()

    def _fail(self, why: str) -> None:
        """Set ``error``, unless an earlier call has set it."""
        self.error = self.error or why

    def _may_upgrade(self) -> bool:
        """Return True if the request has no body, and offers only protocols other than HTTP."""
        if self._messages.announces_body:
            return False
        offers = self._messages.per_hop.get(b"upgrade", b"").lower().split(b",")
        return all(offer and not offer.strip().startswith(_HTTP_UPGRADES) for offer in offers)

    def _after_upgrade_offer(self, rest: bytes) -> bytes | None:
        """Store the input after a valid offer in ``unparsed``. The base class handles others."""
        if self.unparsed is None:
            return super()._after_upgrade_offer(rest)
        self.unparsed = rest
        return None

    def _take_lines_without_upgrade(self) -> list[bytes]:
        messages = self._messages
        self._url = b""
        messages.per_hop.pop(b"upgrade", None)
        headers = [*messages.headers, *messages.per_hop.items()]
        lines = [_join_header(header) for header in headers]
        messages.forget_headers()
        return lines


class ResponseReader:
    """Reads the responses on one connection. ``httptools`` calls the ``on_*`` methods.

    After the status 101, all input is the response's body.

    Attributes:
        error: The reason why the input after the parts so far is invalid. The reader then ignores
            further input.
    """

    def __init__(self, *, is_lenient: bool = False) -> None:
        """Start without a request.

        A lenient reader accepts common mistakes, and returns a head even if a header is malformed.
        Use it only for a connection that carries one response, which is not forwarded.
        Its owner must limit the size of the head.
        """
        self._messages = messages = _Messages[Http1Response](inf if is_lenient else FIELDS_MAX)
        self.on_header = messages.on_header
        self.on_body = messages.on_body
        self.on_message_complete = messages.on_message_complete
        self._parser = httptools.HttpResponseParser(self)
        self._parser.set_dangerous_leniencies(
            # Without this option, llhttp would reject the final response after an interim one that
            # has HTTP/1.0 or "Connection: close". The option is safe, because ``on_message_begin``
            # rejects a response that has no request.
            lenient_keep_alive=True,
            lenient_headers=is_lenient,
            lenient_chunked_length=is_lenient,
            lenient_optional_cr_before_lf=is_lenient,
        )
        self.error = ""
        self._reason = b""
        self._is_lenient = is_lenient
        self._has_switched = False
        """Whether the status 101 has arrived, after which the input is no longer HTTP."""
        self._requests = deque[tuple[bytes, bool]]()
        """The method of each request without a response, and whether it offers an upgrade."""

    def expect(self, method: bytes, offers_upgrade: bool = False) -> None:
        """Announce a request. A response without one is an error."""
        self._requests.append((method, offers_upgrade))

    def read(self, data: bytes) -> list[Part[Http1Response]]:
        """Return the parts that this input completes."""
        messages = self._messages
        if self._has_switched:
            return [Part(None, data)]
        if self.error:
            return []

        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            messages.is_in_body = True
            body_start = upgrade.args[0]
            messages.on_body(data[body_start:])
        except httptools.HttpParserCallbackError as error:
            self.error = str(error.__context__)
        except httptools.HttpParserError as error:
            self.error = str(error)
            if self._is_lenient:
                self._keep_broken_head()

        parts = messages.take_parts(len(data))
        if not parts and messages.has_long_head:
            self.error = "its headers exceed 1 MiB"
        return parts

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        vars(self).pop("_parser", None)

    def _keep_broken_head(self) -> None:
        """Begin a response with the status and the headers that preceded a parse error."""
        messages = self._messages
        status = self._parser.get_status_code()
        messages.join_repeats()
        has_status_line = self._reason or messages.headers or messages.per_hop
        if has_status_line and status >= 200 and self._requests:
            messages.begin(Http1Response(messages.headers, messages.by_name, status, self._reason))

    def on_message_begin(self) -> None:
        if not self._requests:
            raise ValueError("it has no request")

        self._reason = b""
        messages = self._messages
        # Headers are left over if the previous response had a forbidden body with trailers.
        if messages.headers or messages.per_hop:
            messages.forget_headers()

    def on_status(self, reason: bytes) -> None:
        self._reason += reason

    def on_headers_complete(self) -> None:
        parser = self._parser
        messages = self._messages
        if messages.repeats:
            messages.join_repeats()

        status = parser.get_status_code()
        keeps_alive = parser.should_keep_alive()
        has_coding = b"transfer-encoding" in messages.per_hop
        if has_coding and not (self._is_lenient or messages.is_chunked):
            raise ValueError("its Transfer-Encoding is not chunked")
        if status < 200:
            self._begin_informational(status)
            return

        framing: Framing = "none"
        method, _ = self._requests.popleft()
        if has_no_body(method, status):
            # If the headers announce a body, the connection cannot be reused. After HEAD, llhttp
            # would take the next response for that body. Some servers also send the body although
            # it is forbidden, and it must not be taken for the next response.
            if messages.announces_body:
                keeps_alive = False
        elif b"content-length" in messages.by_name:
            framing = "length"
        else:
            framing = "chunks" if has_coding else "close"

        ends_upload = not keeps_alive
        upgrade = b""
        response = Http1Response(
            messages.headers,
            messages.by_name,
            status,
            self._reason,
            ends_upload,
            upgrade,
            framing,
            keeps_alive,
        )
        messages.begin(response)
        if framing == "none":
            messages.on_message_complete()

    def _begin_informational(self, status: int) -> None:
        messages = self._messages
        if status < 100 or (status == 101 and not self._parser.should_upgrade()):
            raise ValueError(f"it has the unexpected status {status}")

        response = Http1Response(messages.headers, messages.by_name, status, self._reason)
        if status == 101:
            _, offers_upgrade = self._requests[0]
            if not offers_upgrade:
                raise ValueError("it switches protocols without an offer")
            response.upgrade = messages.per_hop[b"upgrade"]
            self._has_switched = True

        messages.begin(response)
        messages.is_in_body = False  # llhttp ends the message here, but the response continues.
        if not self._has_switched:
            messages.end_part()
