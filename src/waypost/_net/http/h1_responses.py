"""Parses the HTTP/1.1 responses of a connection (RFC 9112), without I/O.

The parser is llhttp, the C library behind ``httptools``. A *head* is the first line and the headers
of a message. A *part* is the piece of a message that one read has delivered (see ``stream.Part``).
A ``PartCollector`` builds the parts. It keeps the hop-by-hop headers, which describe only this
connection, apart from the others in ``per_hop``.
"""

from collections import deque
from math import inf

import httptools

from waypost._net.http.h1_codec import Framing, Http1Response, has_no_body
from waypost._net.http.h1_parts import PartCollector
from waypost._net.http.stream import FIELDS_MAX, Part


class ResponseReader:
    """Reads the responses on one connection. ``httptools`` calls the ``on_*`` methods.

    Call ``expect`` for each request that is sent, and ``read`` for all input. After the status 101,
    all input is the response's body. A callback rejects a response by raising ``ValueError``, whose
    text becomes ``error``.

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
        self.error = ""
        self._reason = b""
        self._is_lenient = is_lenient
        self._has_switched = False
        """Whether the status 101 has arrived, after which the input is no longer HTTP."""
        self._unanswered = deque[tuple[bytes, bool]]()
        """The method of each request without a response, and whether it offers an upgrade."""

    def expect(self, method: bytes, offers_upgrade: bool = False) -> None:
        """Announce a request. A response without one is an error."""
        self._unanswered.append((method, offers_upgrade))

    def read(self, data: bytes) -> list[Part[Http1Response]]:
        """Return the parts that this input completes."""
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
        if collector.repeats:  # A header name has occurred more than once.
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
