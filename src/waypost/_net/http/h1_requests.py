"""Parses the HTTP/1.1 requests of a connection (RFC 9112), without I/O.

The parser is llhttp, the C library behind ``httptools``. A *head* is the first line and the headers
of a message. A *part* is the piece of a message that one read has delivered (see ``stream.Part``).

An *upgrade offer* is a request that asks to switch to another protocol, such as WebSocket. llhttp
stops after the head of an offer. It calls ``on_headers_complete``, and the base class then calls
``_after_upgrade_offer`` with the remaining input. There are two cases:

- The offer is supported, and becomes a request. Only its response shows whether the input after it
  is HTTP, so that input is stored unparsed until then.
- The offer is not supported, such as one of HTTP/2. The base class rebuilds the head with
  ``_take_lines_without_upgrade``, and it is parsed again as an ordinary request.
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

    The base class owns ``_parser``, and feeds it. It collects the current target in ``_url``, keeps
    a method that llhttp does not know in ``unknown_method``, and sets ``is_in_request`` when a
    request begins. This class resets those three, and counts the requests in ``_parsed_count``.

    Attributes:
        error: The message for the client once the input has been invalid, or "". The parts before
            the invalid input are still returned, and all later input is ignored.
        rejected_method: The method of the request whose head has the error, if it is known.
        unparsed: The input that has arrived after an upgrade offer that waits for its response.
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
        self._has_pending_offer = False
        """Whether a supported upgrade offer waits for its response."""
        self.unparsed = b""

    def read(self, data: bytes) -> list[Part[Http1Request]]:
        """Return the parts that this input completes."""
        if self._has_pending_offer:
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
        unparsed = self.unparsed
        self.unparsed = b""
        self._has_pending_offer = False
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
        is_http_11 = version == "1.1"

        # Recognize an upgrade offer. An unsupported one continues in ``_after_upgrade_offer``.
        upgrade = b""
        if parser.should_upgrade():
            is_supported = is_http_11 and method != b"CONNECT" and self._may_upgrade()
            if not is_supported:
                return
            upgrade = per_hop[b"upgrade"]
            self._has_pending_offer = True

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
        """Set ``error``, unless an earlier call has set it."""
        self.error = self.error or why

    def _may_upgrade(self) -> bool:
        """Return True if the request has no body, and offers only protocols other than HTTP."""
        if self._collector.announces_body:
            return False
        offers = self._collector.per_hop.get(b"upgrade", b"").lower().split(b",")
        return all(offer and not offer.strip().startswith(_HTTP_UPGRADES) for offer in offers)

    def _after_upgrade_offer(self, rest: bytes) -> bytes | None:
        """Handle the input after the head of an offer. Return the input to parse next, if any."""
        if self._has_pending_offer:
            self.unparsed = rest
            return None
        # The base class rejects CONNECT, and returns any other request without its offer.
        return super()._after_upgrade_offer(rest)

    def _take_lines_without_upgrade(self) -> list[bytes]:
        """Return the header lines other than ``Upgrade``, and forget the current head.

        The base class calls this method to rebuild the head of an unsupported offer.
        """
        collector = self._collector
        self._url = b""
        collector.per_hop.pop(b"upgrade", None)
        headers = [*collector.headers, *collector.per_hop.items()]
        lines = [join_header(header) for header in headers]
        collector.forget_headers()
        return lines
