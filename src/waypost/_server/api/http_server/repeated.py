"""A cache of parsed HTTP requests, keyed by their raw bytes.

Parsing a request takes longer than sending a cached response, and most of that time goes into the
headers. A client sends the same headers with every request, and a polling client repeats the whole
request. Only bytes that the parser has accepted are cached. Anything unusual goes to the parser.

Without the cache, a lookup or a renewal over HTTPS takes about 25% more CPU time, and a
registration about 7% more.
"""

import re
from typing import Final

from waypost._server.api.http_server.request import RequestHead
from waypost.model._limits import HEADER_FIELDS_MAX

# The largest head that is cached. The heads of API clients are short, and the keys of a full table
# take less than 2 MiB.
REPEATED_BYTES_MAX: Final = 1_024

# The maximum number of entries in each table. Clients can send any number of different requests, so
# a table is cleared when it is full.
_REPEATED_MAX: Final = 1_024

_HEAD_END: Final = b"\r\n\r\n"

# Matches a request line that is valid, is short and needs no decoding.
_match_line: Final = re.compile(
    rb"(GET|PUT|POST|DELETE) (/[A-Za-z0-9/._~:@-]{0,512})(?:\?([A-Za-z0-9=&._-]{1,128}))? HTTP/1\.1"
).fullmatch


class RepeatedRequests:
    """The heads of recent requests, in two tables.

    An exact repetition of a request without a body needs no parsing at all. If only the headers are
    the same, they are reused, and the request line is parsed with a regular expression.
    """

    def __init__(self) -> None:
        # The heads of requests without a body, by the whole request.
        self._by_request: dict[bytes, RequestHead] = {}
        # A head and its Content-Length, by the bytes of its header lines.
        self._by_headers: dict[bytes, tuple[RequestHead, int]] = {}

    def find(self, data: bytes) -> tuple[RequestHead, bytes] | None:
        """Return the head and the body if ``data`` is exactly one request with known headers."""
        head = self._by_request.get(data)
        if head is not None:
            return head, b""

        raw_head, separator, body = data.partition(_HEAD_END)
        line, _, headers = raw_head.partition(b"\r\n")
        entry = self._by_headers.get(headers)
        if entry is None or not separator:
            return None
        known, body_bytes = entry
        if body_bytes != len(body):
            return None
        match = _match_line(line)
        if match is None:
            return None

        method, path, query = match.groups(b"")
        head = RequestHead(
            method.decode(),
            path.decode(),
            path,
            query,
            known.headers,
            known.header_count,
            known.header_bytes,
            known.has_body,
            "1.1",
            known.keeps_alive,
            is_ordinary=True,
        )

        if not body:
            _put(self._by_request, data, head)
        return head, body

    def keep(self, data: bytes, head: RequestHead) -> None:
        """Cache the head of the request with which ``data`` starts."""
        raw_head, separator, rest = data.partition(_HEAD_END)
        if (
            not separator
            or len(raw_head) > REPEATED_BYTES_MAX
            or head.header_count > HEADER_FIELDS_MAX
        ):
            return

        if not (rest or head.has_body):
            _put(self._by_request, data, head)

        line, _, headers = raw_head.partition(b"\r\n")
        length = head.headers.get("content-length", "0")
        has_known_length = length.isdecimal() and "transfer-encoding" not in head.headers
        if has_known_length and _match_line(line):
            _put(self._by_headers, headers, (head, int(length)))


def _put[T](table: dict[bytes, T], key: bytes, value: T) -> None:
    if len(table) >= _REPEATED_MAX:
        table.clear()
    table[key] = value
