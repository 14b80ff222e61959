"""A cache of parsed HTTP requests, keyed by their raw bytes.

Polling clients send the same bytes repeatedly, and parsing a request takes longer than sending a
cached response.
"""

from typing import Final

from waypost._server.api.http_server.request import RequestHead

REPEATED_BYTES_MAX: Final = 1_024
"""The maximum size of a request that may be cached.

Polling requests are short. With this limit, the keys of a full cache take at most 1 MiB.
"""
_REPEATED_MAX: Final = 1_024
"""The maximum number of cached requests.

Clients can send any number of different requests, so the cache is cleared when it is full.
"""
_HEAD_END: Final = b"\r\n\r\n"


class RepeatedRequests:
    """A cache that maps the raw bytes of a request without a body to its parsed head."""

    def __init__(self) -> None:
        self._heads: dict[bytes, RequestHead] = {}
        self.get = self._heads.get

    def keep(self, data: bytes, head: RequestHead) -> None:
        """Cache the head if ``data`` is exactly one request."""
        if data.endswith(_HEAD_END) and data.count(_HEAD_END) == 1:
            if len(self._heads) >= _REPEATED_MAX:
                self._heads.clear()
            self._heads[data] = head
