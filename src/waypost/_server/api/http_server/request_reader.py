"""Turn the input of one HTTP connection into requests, and refuse invalid or oversized input.

Trailers are discarded, as RFC 9110, section 6.5.1, allows.
"""

import asyncio
from collections import deque
from typing import Final, Protocol
from urllib.parse import unquote_to_bytes

from waypost._base.net.http.request_parser import BaseRequestParser, MalformedRequest, ProxyRequest
from waypost._server.api.http_server.repeated import RepeatedRequests
from waypost._server.api.http_server.request import (
    HEADER_BYTES,
    Connection,
    HttpClient,
    Request,
    RequestHead,
)
from waypost._server.api.http_server.tokens import sent_token, unparsed_token
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.scheduler import Priority
from waypost.errors import Overloaded
from waypost.model._limits import HEAD_BYTES_MAX, HEAD_TIMEOUT_S, HEADER_FIELDS_MAX, URL_BYTES_MAX

# How much is parsed in one step. One read can return 256 KB, which may be thousands of pipelined
# requests or body chunks.
CHUNK_BYTES: Final = 4_096

# This much of a request does not count toward the client's memory limit. Ordinary requests and
# blocking queries are smaller.
_UNCOUNTED_BYTES: Final = 4_096

# The approximate memory of a small request that waits for an earlier one.
_QUEUED_BYTES: Final = 2_048

_PERCENT: Final = ord("%")

# An unfinished head is cut off at this size, which includes separators and slack.
_UNFINISHED_HEAD_BYTES_MAX: Final = 3 * (URL_BYTES_MAX + HEAD_BYTES_MAX) // 2

# How much input is discarded while a connection closes. It is twice the default body limit, so that
# a client whose body is slightly too large still receives the error response.
LINGER_BYTES: Final = 2 << 20


class Receiver(Protocol):
    """The methods of ``RequestReader`` that receive the parts of each request."""

    def head_received(self, head: RequestHead) -> None: ...

    def body_received(self, body: bytes) -> None: ...

    def message_ended(self) -> None: ...


class RequestParser(BaseRequestParser):
    """The parser of one connection. ``httptools`` calls the methods that start with ``on_``.

    A request that offers a protocol upgrade is parsed twice, because ``httptools`` would skip its
    body. The first pass delivers no head. The base class then rebuilds the request without the
    ``Upgrade`` header, and the second pass treats it as an ordinary request.
    """

    def __init__(self, receiver: Receiver) -> None:
        super().__init__()
        self._receiver = receiver
        self._headers: dict[str, str] = {}
        self.header_count = 0
        self._header_bytes = 0
        self._is_in_body = False
        # The approximate size of the unfinished head, chunk header or trailers. The receiver adds
        # to it, and the parser resets it.
        self.unfinished_bytes = 0

    def forget_head(self) -> None:
        """Free the part of a head that has been parsed."""
        self._url = b""
        self._headers = {}
        self.header_count = 0
        self._header_bytes = 0

    def close(self) -> None:
        """Break the reference cycles with llhttp and the receiver."""
        del self._parser, self._receiver

    def on_message_begin(self) -> None:
        self.is_in_request = True
        self.unfinished_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._is_in_body:  # The parser also reports trailers through this callback.
            return

        self.header_count += 1
        self._header_bytes += len(name) + len(value)

        key = name.decode().lower()
        text = value.rstrip(b" \t").decode("latin-1")
        # Join the values of a repeated header (RFC 9110, section 5.3), unless they are identical.
        stored = self._headers.setdefault(key, text)
        if stored != text:
            separator = "; " if key == "cookie" else ", "
            self._headers[key] = f"{stored}{separator}{text}"

    def on_headers_complete(self) -> None:
        self.unfinished_bytes = 0
        if self._parser.should_upgrade():
            return  # The head is delivered in the second pass, without the offer.
        self._is_in_body = True
        self._receiver.head_received(self._take_head())

    def on_body(self, body: bytes) -> None:
        self.unfinished_bytes = 0
        self._receiver.body_received(body)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        self._is_in_body = False
        self._parsed_count += 1
        self._receiver.message_ended()

    def _take_lines_without_upgrade(self) -> list[bytes]:
        """Return the header lines for the second pass over a request that offers an upgrade."""
        headers = self._headers
        upgrade_header = headers.pop("upgrade", None)
        if upgrade_header is None:
            # The offer came in the trailers, so the head has been delivered and cannot be parsed
            # again. Refuse the request like CONNECT, the other attempt to switch protocols.
            raise ProxyRequest("This server is not a proxy.")
        self.forget_head()
        return [f"{name}: {value}".encode("latin-1") for name, value in headers.items()]

    def _take_head(self) -> RequestHead:
        """Return the head that has been parsed, and prepare for the next one."""
        url = self._url
        headers = self._headers
        parser = self._parser

        if not url.startswith(b"/") and url != b"*":
            host_at = url.find(b"//") + 2
            url = url[url.find(b"/", host_at) :]  # Strip "http://host".
        raw_path, _, query = url.partition(b"?")
        method = self.unknown_method or parser.get_method()
        self.unknown_method = b""
        decoded = unquote_to_bytes(raw_path) if _PERCENT in raw_path else raw_path

        has_body = headers.get("content-length", "0") != "0" or "transfer-encoding" in headers
        head = RequestHead(
            method.decode(),
            decoded.decode("utf-8", "replace"),
            raw_path,
            query,
            headers,
            self.header_count,
            self._header_bytes,
            has_body,
            parser.get_http_version(),
            parser.should_keep_alive(),
        )
        self.forget_head()
        return head


class _ReadingConnection(Connection, Protocol):
    """The part of ``HttpConnection`` that a reader and its requests need."""

    def process_pending(self) -> None: ...

    def refuse(self, status: int, why: str) -> None: ...

    def refuse_input(self, why: str) -> bool: ...

    def abort(self) -> None: ...


class RequestReader:
    """The receiving side of a connection, which appends each request to the connection's queue.

    ``parse`` feeds the input to the parser, which calls ``head_received``, ``body_received`` and
    ``message_ended`` for each request. A request whose headers were seen before skips the parser,
    and comes from the ``RepeatedRequests`` cache. Input that cannot be parsed yet waits in
    ``chunks``.

    Input that has no response yet counts toward its client's memory limit. ``count_memory`` is
    called after each step that may leave input waiting. ``release_memory`` is called when a request
    starts or ends, because the requests of one connection may come from different identities.
    """

    def __init__(
        self,
        connection: _ReadingConnection,
        transport: asyncio.Transport,
        client: HttpClient,
        requests: deque[Request],
        repeated: RepeatedRequests,
    ) -> None:
        self._connection = connection
        self._transport = transport
        self._client = client
        self._requests = requests
        self._repeated = repeated
        self._parser = RequestParser(self)

        # The unparsed input after `requests`, in pieces of at most CHUNK_BYTES.
        self.chunks: deque[bytes] = deque()
        self.is_reading_paused = False

        # True once the connection is closing. Input is then dropped instead of parsed.
        self.is_discarding = False

        self._linger_bytes_left = LINGER_BYTES

        self.receiving: Request | None = None  # The last request, while its body is still arriving.
        # The input under which `head_received` caches the next head, or b"" to cache nothing.
        self._cache_key = b""
        self._head_timer: asyncio.TimerHandle | None = None
        self._unfinished_head_bytes = 0

        self.held_bytes = 0  # The size that currently counts toward the client's limit.

    @property
    def is_in_request(self) -> bool:
        """True if a request has begun to arrive, and has not arrived completely."""
        return self._parser.is_in_request

    @property
    def has_unfinished_head(self) -> bool:
        """True while the reader waits for the rest of a head."""
        return self._head_timer is not None

    def parse(self, data: bytes) -> None:
        """Turn input into requests, or discard it if the connection is closing."""
        if self.is_discarding:
            self._discard(data)
            return

        connection = self._connection
        parser = self._parser
        requests = self._requests

        # The cache is only used for input that starts a request on an otherwise quiet connection.
        # It is skipped if the parser has replaced an unknown method in ``data`` with a known one,
        # because ``data`` then looks like a different request.
        is_busy = parser.is_in_request or requests or connection.output.is_full
        may_use_cache = not is_busy and not parser.unknown_method
        cached = self._repeated.find(data) if may_use_cache else None
        if cached is not None:
            head, body = cached
            requests.append(Request.of(connection, self._client, head, body))
            connection.process_pending()
            if requests and requests[0].held_bytes > _UNCOUNTED_BYTES:
                self.count_memory()
            return

        self._cache_key = data if may_use_cache else b""
        try:
            rewritten = parser.feed(data)
        except ProxyRequest as error:
            connection.refuse(405, str(error))
            return
        except MalformedRequest as error:
            self._refuse_malformed(error)
        else:
            # The parser stops at an unknown method or an offer to upgrade the protocol. It then
            # returns the input without them, to be parsed again.
            if rewritten is not None:
                self.parse(rewritten)
                return
        self._cache_key = b""

        # The input may have ended in the middle of a request.
        if self.receiving is not None:  # Authenticate the client before it sends the whole body.
            connection.process_pending()
        if parser.is_in_request and not self.is_discarding:
            self._limit_unfinished_request(len(data))

        if parser.is_in_request or requests or self.held_bytes:
            self.count_memory()

    def _discard(self, data: bytes) -> None:
        self._linger_bytes_left -= len(data)
        if self._linger_bytes_left < 0:
            self._connection.abort()

    def _refuse_malformed(self, error: MalformedRequest) -> None:
        if self._requests and self.receiving is None:
            # The earlier requests are valid, so respond to them and close after the last one.
            self._requests[-1].keeps_alive = False
        else:
            self._connection.refuse(400, str(error))

    def forget_head(self) -> None:
        """Free an unfinished head, because the connection is closing."""
        self._parser.forget_head()
        self.stop_waiting_for_head()

    def close(self) -> None:
        """Break the reference cycles. No more input may be parsed."""
        self.receiving = None
        self._parser.close()
        del self._connection

    # Calls from the parser

    def head_received(self, head: RequestHead) -> None:
        if self._head_timer is not None:
            self.stop_waiting_for_head()
        self.receiving = Request.of(self._connection, self._client, head)
        self._requests.append(self.receiving)
        if self._cache_key:
            self._repeated.keep(self._cache_key, head)
            self._cache_key = b""

    def body_received(self, body: bytes) -> None:
        if self.receiving is not None:
            self.receiving.feed(body)

    def message_ended(self) -> None:
        if self.receiving is None:  # The head offers an upgrade, and will be parsed again.
            self.stop_waiting_for_head()
        else:
            self.receiving.complete()
            self.receiving = None
        self._connection.process_pending()

    # Input that waits to be parsed

    def queue(self, data: bytes) -> None:
        """Queue input. If earlier input is still waiting, stop reading more."""
        if self.chunks:
            self.pause_reading()
        for at in range(0, len(data), CHUNK_BYTES):
            self.chunks.append(data[at : at + CHUNK_BYTES])

    def pause_reading(self) -> None:
        self.is_reading_paused = True
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again. Call this only while ``is_reading_paused`` is true."""
        if not self._transport.is_closing():
            self.is_reading_paused = False
            self._transport.resume_reading()

    def next_token(self) -> str:
        """Return the token of the next request, parsed or not, or "" if none is found."""
        if self._requests:
            return sent_token(self._requests[0].headers)
        if self.chunks:
            return unparsed_token(self.chunks[0])
        return ""

    def next_priority(self) -> Priority:
        """Return the priority of the next request. Writes and probes must not wait for reads."""
        if self._requests:
            first = self._requests[0]
            is_read = first.method == "GET" and first.path not in ("/healthz", "/readyz")
        else:
            start = self.chunks[0] if self.chunks else b""
            is_probe = start.startswith((b"GET /healthz", b"GET /readyz"))
            is_read = start.startswith(b"GET") and not is_probe
        return Priority.INPUT if is_read else Priority.URGENT

    # The memory of input that has no response yet

    def count_memory(self) -> None:
        """Measure the waiting input, and count it toward the client's limit."""
        is_operator = self._client.operator is not None  # An operator has no limits.
        if self.is_discarding or is_operator:
            return

        size = self._unfinished_head_bytes
        requests = self._requests
        if requests:
            first = requests[0]
            size += max(first.held_bytes - _UNCOUNTED_BYTES, 0)

            # The input behind the first request only counts if that request is blocking it. If it
            # merely waits for the scheduler, the client is not at fault.
            is_blocked = first.task is not None or self._connection.output.is_full
            has_backlog = len(requests) > 1
            if is_blocked and has_backlog:
                size += _QUEUED_BYTES * len(requests) + requests[1].held_bytes
            if is_blocked and (has_backlog or first.is_full):
                size += CHUNK_BYTES * len(self.chunks)

        if size == self.held_bytes:
            return
        try:
            self._client.info.set_bytes(UNFINISHED, size)
        except Overloaded as error:
            self._connection.refuse_input(error.message)
        else:
            self.held_bytes = size

    def release_memory(self) -> None:
        """Count nothing toward the client's limit until the next ``count_memory``."""
        self._client.info.set_bytes(UNFINISHED, 0)
        self.held_bytes = 0

    # Limits for a request that arrives in several parts

    def _limit_unfinished_request(self, received_bytes: int) -> None:
        """Limit the size of an unfinished head or of trailers, and the time to receive a head."""
        parser = self._parser
        parser.unfinished_bytes += received_bytes
        is_too_long = parser.unfinished_bytes > _UNFINISHED_HEAD_BYTES_MAX
        if is_too_long or parser.header_count > HEADER_FIELDS_MAX:
            self._connection.refuse(
                431,
                f"The request headers exceed the limit of {HEAD_BYTES_MAX} bytes or "
                f"{HEADER_FIELDS_MAX} fields. Send fewer headers.",
            )
            return

        is_in_head = self.receiving is None
        if is_in_head:
            overhead_bytes = HEADER_BYTES * parser.header_count
            self._unfinished_head_bytes = parser.unfinished_bytes + overhead_bytes
            if self._head_timer is None:
                self._start_head_timer()

    def _start_head_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._head_timer = loop.call_later(HEAD_TIMEOUT_S, self._head_timed_out)

    def _head_timed_out(self) -> None:
        connection = self._connection
        is_server_delaying = self._requests or self.chunks or connection.output.is_full
        if is_server_delaying:  # The client may have sent the rest, so give it more time.
            self._start_head_timer()
        else:
            why = f"The request headers did not arrive within {HEAD_TIMEOUT_S:g} s."
            connection.refuse(408, why)

    def stop_waiting_for_head(self) -> None:
        """Cancel the timeout of an unfinished head, and stop counting its memory."""
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None
            self._unfinished_head_bytes = 0
