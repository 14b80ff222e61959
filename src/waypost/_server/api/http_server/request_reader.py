"""Turn the input of one HTTP connection into requests, and refuse invalid or oversized input.

The *head* of a request is its request line and its headers.
"""

import asyncio
from collections import deque
from typing import Final, Protocol

from waypost._net.http.request_parser import MalformedRequest, ProxyRequest
from waypost._server.api.http_server.input_memory import UNCOUNTED_BYTES, InputMemory
from waypost._server.api.http_server.input_queue import InputQueue
from waypost._server.api.http_server.repeated import RepeatedRequests
from waypost._server.api.http_server.request import (
    HEADER_BYTES,
    HttpClient,
    Request,
    RequestHead,
    Stream,
)
from waypost._server.api.http_server.request_parser import RequestParser
from waypost.model._limits import HEAD_BYTES_MAX, HEAD_TIMEOUT_S, HEADER_FIELDS_MAX, URL_BYTES_MAX

_UNFINISHED_HEAD_BYTES_MAX: Final = 3 * (URL_BYTES_MAX + HEAD_BYTES_MAX) // 2
"""The size at which an unfinished head is cut off. It includes separators and slack."""
LINGER_BYTES: Final = 2 << 20
"""The maximum number of input bytes to discard while closing a connection.

The value is twice the default body limit, so that a client whose body is slightly too large still
receives the error response.
"""


class Connection(Stream, Protocol):
    """The part of ``HttpConnection`` that a reader and its requests need."""

    def process_pending(self) -> None: ...

    def refuse(self, status: int, why: str) -> None: ...

    def abort(self) -> None: ...


class RequestReader:
    """Parses a connection's input, appends each request to a queue, and has it processed.

    ``parse`` feeds the input to the parser, which calls ``head_received``, ``body_received`` and
    ``message_ended`` for each request. A request whose headers were seen before skips the parser,
    and comes from the ``RepeatedRequests`` cache.
    """

    def __init__(
        self,
        connection: Connection,
        client: HttpClient,
        requests: deque[Request],
        input_queue: InputQueue,
        memory: InputMemory,
        repeated: RepeatedRequests,
    ) -> None:
        self._connection = connection
        self._client = client
        self._requests = requests
        self._input = input_queue
        self._memory = memory
        self._repeated = repeated

        self._parser = RequestParser(self)
        self.receiving: Request | None = None
        """The last of the requests, while its body is still being received."""
        self._cache_key = b""
        """The input under which ``head_received`` caches the next head, or b"" to cache nothing."""
        self._head_timer: asyncio.TimerHandle | None = None
        self._linger_bytes_left = LINGER_BYTES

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
        if self._input.is_discarding:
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
            if requests and requests[0].held_bytes > UNCOUNTED_BYTES:
                self._memory.recount()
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
        if parser.is_in_request and not self._input.is_discarding:
            self._limit_unfinished_request(len(data))

        if parser.is_in_request or requests or self._memory.held_bytes:
            self._memory.recount()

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
            self._memory.unfinished_head_bytes = parser.unfinished_bytes + overhead_bytes
            if self._head_timer is None:
                self._start_head_timer()

    def _start_head_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._head_timer = loop.call_later(HEAD_TIMEOUT_S, self._head_timed_out)

    def _head_timed_out(self) -> None:
        connection = self._connection
        is_server_delaying = self._requests or self._input.chunks or connection.output.is_full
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
            self._memory.unfinished_head_bytes = 0
