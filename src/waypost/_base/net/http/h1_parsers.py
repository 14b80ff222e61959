"""Parses the HTTP/1.1 requests or responses of a connection into parts (RFC 9112), without I/O.

The parser is llhttp, the C library behind ``httptools``. Hop-by-hop headers describe one connection
and are not forwarded, so the ``PartCollector`` keeps them apart from the end-to-end headers.

llhttp stops after the head of a request that asks for an upgrade, such as to WebSocket. It calls
``on_headers_complete``, and ``BaseRequestParser`` then calls ``_after_upgrade_request`` with the
remaining input. There are two cases:

- The upgrade is supported, and the request is delivered. Only its response shows whether the input
  after it is HTTP, so that input is stored unparsed until then.
- The upgrade is not supported, such as one to HTTP/2. The base class rebuilds the head with
  ``_take_lines_without_upgrade``, and it is parsed again as an ordinary request.
"""

import re
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final

import httptools

from waypost._base.net.http.h1_codec import (
    Framing,
    Http1Request,
    Http1Response,
    has_no_body,
    join_header,
)
from waypost._base.net.http.request_parser import BaseRequestParser, MalformedRequest, ProxyRequest
from waypost._base.net.http.stream import FIELDS_MAX, HEAD_BYTES_MAX, Head, Header, Part, without

# The hop-by-hop headers and Host, which become attributes of a head or are dropped.
_PER_HOP: Final = frozenset((
    b"connection", b"keep-alive", b"proxy-authorization", b"proxy-connection", b"te",
    b"transfer-encoding", b"upgrade", b"host",
))  # fmt: skip

# Offers to change HTTP itself. After such an upgrade, all requests would go to one server.
_HTTP_UPGRADES: Final = (b"h2", b"http/", b"tls")
# The start of a request line. The group is its target, which may have non-ASCII bytes.
_RAW_TARGET: Final = re.compile(rb"[A-Z]+ (/[!-~\x80-\xff]*) ")


class PartCollector[H: Head]:
    """Collects the headers and bodies that ``httptools`` reports, and turns them into parts.

    ``on_header`` collects headers until the reader builds a head from them and calls ``begin``.
    ``on_body`` then collects data until ``on_message_complete``. Headers that arrive after
    ``begin`` are trailers. After each read, ``take_parts`` returns what has been collected.
    """

    def __init__(self, fields_max: float = FIELDS_MAX) -> None:
        self._fields_max = fields_max

        # The end-to-end headers so far, in their original order and case.
        self.headers: list[Header] = []

        self.by_name: dict[bytes, bytes] = {}  # The values of `headers`, by lowercase name.

        # The values of the headers in `_PER_HOP`, by lowercase name.
        self.per_hop: dict[bytes, bytes] = {}

        # Whether a message has begun and not ended. Otherwise, data is discarded.
        self.is_in_body = False

        self._head: H | None = None  # The head of the current message, until it is put into a part.
        # The data since the latest part. The list is never replaced, because of `on_body`.
        self._chunks: list[bytes] = []
        # llhttp calls this for each chunk, so a method in Python would slow down small chunks.
        self.on_body = self._chunks.append
        self._parts: list[Part[H]] = []

        # The total size of the reads since the latest one that produced a part.
        self._bytes_since_part = 0

        # The number of headers or trailers so far, including the hop-by-hop ones.
        self.field_count = 0

        # The further values of repeated names, until `join_repeats`.
        self.repeats: dict[bytes, list[bytes]] = {}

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

    def begin(self, head: H) -> None:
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
        if self._chunks:  # The body of a message that was rejected, or that may not have one.
            self._chunks.clear()

        # The head now owns the collected headers. Start again, to collect the trailers.
        self.headers = []
        self.by_name = {}
        self.per_hop = {}
        self.field_count = 0

    def on_message_complete(self) -> None:
        if self.is_in_body:
            trailers: Sequence[Header] = ()
            if self.headers or self.per_hop:
                trailers = without(self.headers, (b"content-length",))
                self.forget_headers()
            is_last = True
            self._parts.append(Part(self._head, b"".join(self._chunks), is_last, trailers))
            self._head = None
            self._chunks.clear()
            self.is_in_body = False

    def end_part(self) -> None:
        """Make a part of the head and the data of a message that continues."""
        self._parts.append(Part(self._head, b"".join(self._chunks)))
        self._head = None
        self._chunks.clear()

    def take_parts(self, size: int) -> list[Part[H]]:
        """Return the parts from a read of this many bytes."""
        if self._chunks and not self.is_in_body:
            self._chunks.clear()
        if self._head is not None or self._chunks:
            self.end_part()
        parts = self._parts
        self._parts = []
        self._bytes_since_part = 0 if parts else self._bytes_since_part + size
        return parts

    @property
    def has_long_head(self) -> bool:
        """Whether the unfinished head, chunk header or trailers exceed the limit."""
        return self._bytes_since_part > HEAD_BYTES_MAX

    @property
    def is_chunked(self) -> bool:
        """Whether chunks alone delimit the body. The message must have ``Transfer-Encoding``."""
        coding = self.per_hop[b"transfer-encoding"]
        return coding.lower() == b"chunked" and b"content-length" not in self.by_name

    @property
    def announces_body(self) -> bool:
        """Whether the headers so far say that a body follows, other than one of length 0."""
        length = self.by_name.get(b"content-length", b"0")
        return length != b"0" or b"transfer-encoding" in self.per_hop


class RequestReader(BaseRequestParser):
    """Reads the requests on one connection. ``httptools`` calls the ``on_*`` methods.

    The base class owns ``_parser``, and feeds it. It collects the current target in ``_url``, keeps
    a method that llhttp does not know in ``unknown_method``, and sets ``is_in_request`` when a
    request begins. This class resets those three, and counts the requests in ``_parsed_count``.
    """

    def __init__(self) -> None:
        collector = PartCollector[Http1Request]()
        self._collector = collector
        self.on_header = collector.on_header
        self.on_body = collector.on_body
        super().__init__()  # This creates the parser, which looks up the callbacks above.
        # The message for the client once the input has been invalid, or "". The parts before the
        # invalid input are still returned, and all later input is ignored.
        self.error = ""

        # The method of the request whose head has the error, if it is known.
        self.rejected_method = b""

        # The real target of the current request if llhttp was given "/" instead, or b"".
        self._raw_target = b""

        self._has_pending_upgrade = False  # Whether a supported upgrade waits for its response.

        # The input that has arrived after an upgrade request that waits for its response.
        self.unparsed = b""

    def read(self, data: bytes) -> list[Part[Http1Request]]:
        if self._has_pending_upgrade:
            self.unparsed += data
            return []
        if self.error:
            return []

        size = len(data)
        if not self.is_in_request and not data.isascii():
            data = self._set_aside_raw_target(data)

        try:
            # ``feed`` returns a rewritten input if llhttp cannot parse the original one.
            rewritten_input = self.feed(data)
            while rewritten_input:
                rewritten_input = self.feed(rewritten_input)
        except ProxyRequest:
            self._fail("This port leads to one service. Use it as the URL, not as $HTTP_PROXY.")
        except MalformedRequest as error:
            if self._collector.field_count > FIELDS_MAX:
                self._fail(f"The request has more than {FIELDS_MAX:,} headers. Send fewer.")
            else:
                self._fail(f"{error} Fix the request, or use tcp:// for another protocol.")

        parts = self._collector.take_parts(size)
        if not parts and self._collector.has_long_head:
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
        """Read the input after an upgrade request as HTTP."""
        unparsed = self.unparsed
        self.unparsed = b""
        self._has_pending_upgrade = False
        return self.read(unparsed)

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        del self._parser

    def on_headers_complete(self) -> None:
        """Validate the head that llhttp has parsed, and begin a request with it."""
        parser = self._parser
        collector = self._collector
        per_hop = collector.per_hop
        if collector.repeats:
            collector.join_repeats()

        version = parser.get_http_version()
        method = self.unknown_method or parser.get_method()
        is_http_11 = version == "1.1"

        # Recognize an upgrade request. An unsupported one continues in ``_after_upgrade_request``.
        upgrade = b""
        if parser.should_upgrade():
            is_supported = is_http_11 and method != b"CONNECT" and self._may_upgrade()
            if not is_supported:
                return
            upgrade = per_hop[b"upgrade"]
            self._has_pending_upgrade = True

        # Validate the head.
        has_transfer_encoding = b"transfer-encoding" in per_hop
        if has_transfer_encoding and not (is_http_11 and collector.is_chunked):
            self._fail("The body has no clear end. Send Content-Length, or chunks in HTTP/1.1.")
        elif not is_http_11 and version != "1.0":
            self._fail(f"The request line names HTTP/{version}. Use HTTP/1.1.")
        if self.error:
            self.rejected_method = self.rejected_method or method
            return

        # Build the request. This runs for every request, and keyword arguments would be slower, so
        # each value has the name of its field instead.
        target = self._raw_target or self._url
        is_http_10 = not is_http_11
        host = per_hop.get(b"host", b"")
        authority = None if is_http_10 and not host else host
        has_body = has_transfer_encoding or b"content-length" in collector.by_name
        accepts_trailers = b"te" in per_hop and b"trailers" in per_hop[b"te"].lower()
        keeps_alive = parser.should_keep_alive()
        request = Http1Request(
            collector.headers,
            collector.by_name,
            method,
            target,
            authority,
            has_body,
            accepts_trailers,
            upgrade,
            is_http_10,
            keeps_alive,
        )

        self._url = b""
        self._raw_target = b""
        self.unknown_method = b""
        collector.begin(request)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._parsed_count += 1
        self._collector.on_message_complete()

    def _fail(self, why: str) -> None:
        self.error = self.error or why

    def _may_upgrade(self) -> bool:
        """Return True if the request has no body, and offers only protocols other than HTTP."""
        if self._collector.announces_body:
            return False
        offers = self._collector.per_hop.get(b"upgrade", b"").lower().split(b",")
        return all(offer and not offer.strip().startswith(_HTTP_UPGRADES) for offer in offers)

    def _after_upgrade_request(self, rest: bytes) -> bytes | None:
        """Handle the input after an upgrade request's head. Return the input to parse next."""
        if self._has_pending_upgrade:
            self.unparsed = rest
            return None
        # The base class rejects CONNECT, and returns any other request without its offer.
        return super()._after_upgrade_request(rest)

    def _take_lines_without_upgrade(self) -> list[bytes]:
        collector = self._collector
        self._url = b""
        collector.per_hop.pop(b"upgrade", None)
        headers = [*collector.headers, *collector.per_hop.items()]
        lines = [join_header(header) for header in headers]
        collector.forget_headers()
        return lines


class ResponseReader:
    """Reads the responses on one connection. ``httptools`` calls the ``on_*`` methods.

    Call ``expect`` for each request that is sent, and ``read`` for all input. After the status 101,
    all input is the response's body. A callback rejects a response by raising ``ValueError``, whose
    text becomes ``error``.
    """

    def __init__(self, *, is_lenient: bool = False) -> None:
        """Start without a request.

        A lenient reader accepts common mistakes, and returns a head even if a header is malformed.
        Use it only for a connection that carries one response, which is not forwarded.
        The caller must limit the size of the head.
        """
        collector = PartCollector[Http1Response](fields_max=inf if is_lenient else FIELDS_MAX)
        self._collector = collector
        self.on_header = collector.on_header
        self.on_body = collector.on_body
        self.on_message_complete = collector.on_message_complete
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

        # The reason why the input after the parts so far is invalid. The reader then ignores
        # further input.
        self.error = ""

        self._reason = b""
        self._is_lenient = is_lenient

        # Whether the status 101 has arrived, after which the input is no longer HTTP.
        self._has_switched = False

        # The method of each request without a response, and whether it offers an upgrade.
        self._unanswered = deque[tuple[bytes, bool]]()

    def expect(self, method: bytes, offers_upgrade: bool = False) -> None:
        """Announce a request. A response without one is an error."""
        self._unanswered.append((method, offers_upgrade))

    def read(self, data: bytes) -> list[Part[Http1Response]]:
        collector = self._collector
        if self._has_switched:
            return [Part(None, data)]
        if self.error:
            return []

        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:  # The status is 101.
            # llhttp stops here. The rest of the input belongs to the new protocol, and is passed on
            # as the body, which ``_begin_informational`` has suspended until now.
            collector.is_in_body = True
            body_start = upgrade.args[0]
            collector.on_body(data[body_start:])
        except httptools.HttpParserCallbackError as error:  # An ``on_*`` method has raised.
            self.error = str(error.__context__)
        except httptools.HttpParserError as error:
            self.error = str(error)
            if self._is_lenient:
                self._keep_broken_head()

        parts = collector.take_parts(len(data))
        if not parts and collector.has_long_head:
            self.error = "its headers exceed 1 MiB"
        return parts

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        vars(self).pop("_parser", None)

    def _keep_broken_head(self) -> None:
        """Begin a response with the status and the headers that preceded a parse error."""
        collector = self._collector
        status = self._parser.get_status_code()
        collector.join_repeats()
        has_status_line = self._reason or collector.headers or collector.per_hop
        if has_status_line and status >= 200 and self._unanswered:
            response = Http1Response(collector.headers, collector.by_name, status, self._reason)
            collector.begin(response)

    def on_message_begin(self) -> None:
        if not self._unanswered:
            raise ValueError("it has no request")

        self._reason = b""
        collector = self._collector
        # Headers are left over if the previous response had a forbidden body with trailers.
        if collector.headers or collector.per_hop:
            collector.forget_headers()

    def on_status(self, reason: bytes) -> None:
        self._reason += reason

    def on_headers_complete(self) -> None:
        """Decide how the body ends, and begin a response with the head that llhttp has parsed."""
        parser = self._parser
        collector = self._collector
        if collector.repeats:
            collector.join_repeats()

        status = parser.get_status_code()
        keeps_alive = parser.should_keep_alive()
        has_transfer_encoding = b"transfer-encoding" in collector.per_hop
        if has_transfer_encoding and not (self._is_lenient or collector.is_chunked):
            raise ValueError("its Transfer-Encoding is not chunked")
        if status < 200:
            self._begin_informational(status)
            return

        framing: Framing = "none"
        method, _ = self._unanswered.popleft()
        if has_no_body(method, status):
            # If the headers announce a body, the connection cannot be reused. After HEAD, llhttp
            # would take the next response for that body. Some servers also send the body although
            # it is forbidden, and it must not be taken for the next response.
            if collector.announces_body:
                keeps_alive = False
        elif b"content-length" in collector.by_name:
            framing = "length"
        else:
            framing = "chunks" if has_transfer_encoding else "close"

        ends_upload = not keeps_alive
        upgrade = b""
        response = Http1Response(
            collector.headers,
            collector.by_name,
            status,
            self._reason,
            ends_upload,
            upgrade,
            framing,
            keeps_alive,
        )
        collector.begin(response)
        if framing == "none":
            collector.on_message_complete()

    def _begin_informational(self, status: int) -> None:
        """Handle a 1xx status: either 101, or an interim response that precedes the final one."""
        collector = self._collector
        if status < 100 or (status == 101 and not self._parser.should_upgrade()):
            raise ValueError(f"it has the unexpected status {status}")

        response = Http1Response(collector.headers, collector.by_name, status, self._reason)
        if status == 101:
            _, offers_upgrade = self._unanswered[0]
            if not offers_upgrade:
                raise ValueError("it switches protocols without an offer")
            response.upgrade = collector.per_hop[b"upgrade"]
            self._has_switched = True

        collector.begin(response)
        # llhttp calls ``on_message_complete`` next. The response continues, so that call must not
        # produce a last part.
        collector.is_in_body = False
        if not self._has_switched:
            collector.end_part()
