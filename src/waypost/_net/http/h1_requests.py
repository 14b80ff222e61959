"""Parses the HTTP/1.1 requests of a connection (RFC 9112), without I/O.

The parser is llhttp, the C library behind ``httptools``. A *head* is the first line and the headers
of a message. A *part* is the piece of a message that one read has delivered (see ``stream.Part``).

An *upgrade offer* is a request that asks to switch to another protocol, such as WebSocket. Only
the response shows whether the input after it is HTTP, so that input is stored unparsed until then.
If an offer is not supported, such as one of HTTP/2, the request is parsed again without it.
"""

import re
from typing import Final

from waypost._net.http.h1_codec import Http1Request, join_header
from waypost._net.http.h1_parts import PartCollector
from waypost._net.http.request_parser import BaseRequestParser, MalformedRequest, ProxyRequest
from waypost._net.http.stream import FIELDS_MAX, Part

_HTTP_UPGRADES: Final = (b"h2", b"http/", b"tls")
"""Offers to change HTTP itself. After such an upgrade, all requests would go to one server."""
_RAW_TARGET: Final = re.compile(rb"[A-Z]+ (/[!-~\x80-\xff]*) ")
"""The start of a request line. The group is its target, which may have non-ASCII bytes."""


class RequestReader(BaseRequestParser):
    """Reads the requests on one connection. ``httptools`` calls the ``on_*`` methods.

    Attributes:
        error: The problem and the fix, if invalid input follows the parts so far. The reader then
            ignores further input.
        rejected_method: The method of the request whose head has the error, if it is known.
        unparsed: The input after an upgrade offer, or None if no offer waits for its response.
    """

    def __init__(self) -> None:
        collector = PartCollector[Http1Request]()
        self._collector = collector
        self.on_header = collector.on_header
        self.on_body = collector.on_body
        super().__init__()  # This creates the parser, which looks up the callbacks above.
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
        """Read the input after an upgrade offer as HTTP."""
        unparsed = self.unparsed or b""
        self.unparsed = None
        return self.read(unparsed)

    def close(self) -> None:
        """Break the reference cycle with llhttp."""
        del self._parser

    def on_headers_complete(self) -> None:
        """Validate the head that llhttp has parsed, and begin a request with it."""
        parser = self._parser
        collector = self._collector
        per_hop = collector.per_hop  # The hop-by-hop headers and ``Host``, by lowercase name.
        if collector.repeats:  # A header name has occurred more than once.
            collector.join_repeats()

        version = parser.get_http_version()
        method = self.unknown_method or parser.get_method()
        is_http_10 = version != "1.1"  # Any version other than 1.0 and 1.1 is rejected below.
        host = per_hop.get(b"host", b"")
        upgrade = b""
        has_transfer_encoding = b"transfer-encoding" in per_hop

        if parser.should_upgrade():
            if is_http_10 or method == b"CONNECT" or not self._may_upgrade():
                # ``_after_upgrade_offer`` is called next. It fails the request, or has it parsed
                # again without the offer.
                return
            upgrade = per_hop[b"upgrade"]
            self.unparsed = b""  # Store further input until the offer has its response.

        if has_transfer_encoding and (is_http_10 or not collector.is_chunked):
            self._fail("The body has no clear end. Send Content-Length, or chunks in HTTP/1.1.")
        elif is_http_10 and version != "1.0":
            self._fail(f"The request line names HTTP/{version}. Use HTTP/1.1.")
        if self.error:
            self.rejected_method = self.rejected_method or method
            return

        target = self._raw_target or self._url
        authority = None if is_http_10 and not host else host
        has_body = has_transfer_encoding or b"content-length" in collector.by_name
        accepts_trailers = b"te" in per_hop and b"trailers" in per_hop[b"te"].lower()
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
            parser.should_keep_alive(),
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
        """Set ``error``, unless an earlier call has set it."""
        self.error = self.error or why

    def _may_upgrade(self) -> bool:
        """Return True if the request has no body, and offers only protocols other than HTTP."""
        if self._collector.announces_body:
            return False
        offers = self._collector.per_hop.get(b"upgrade", b"").lower().split(b",")
        return all(offer and not offer.strip().startswith(_HTTP_UPGRADES) for offer in offers)

    def _after_upgrade_offer(self, rest: bytes) -> bytes | None:
        """Store the input after a valid offer in ``unparsed``. The base class handles others."""
        if self.unparsed is None:
            return super()._after_upgrade_offer(rest)
        self.unparsed = rest
        return None

    def _take_lines_without_upgrade(self) -> list[bytes]:
        collector = self._collector
        self._url = b""
        collector.per_hop.pop(b"upgrade", None)
        headers = [*collector.headers, *collector.per_hop.items()]
        lines = [join_header(header) for header in headers]
        collector.forget_headers()
        return lines
