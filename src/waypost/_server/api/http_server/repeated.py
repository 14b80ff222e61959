"""A cache of parsed requests, keyed by their raw bytes.

Polling clients send the same bytes repeatedly, and parsing a request costs more than responding to
it from a cache.
"""

from typing import Final

from starlette.types import Scope

REPEATED_BYTES_MAX: Final = 1_024
"""The size of the largest request to cache.

Polling requests are short, and the limit keeps the cache keys within 1 MiB in total.
"""
_REPEATED_MAX: Final = 1_024
"""The maximum number of cached requests.

Clients can send any number of different requests, so the cache is cleared when it is full.
"""
_CONNECTION_KEYS: Final = ("client", "server", "client_info", "is_exposed", "operator")
"""The scope entries that are specific to one connection.

They are not cached, because another client may send an identical request.
"""
_HEAD_END: Final = b"\r\n\r\n"


class RepeatedRequests:
    """The ASGI scopes of requests that arrived in one chunk and were handled without a task."""

    def __init__(self) -> None:
        self._scopes: dict[bytes, Scope] = {}
        self.get = self._scopes.get

    def keep(self, data: bytes, scope: Scope) -> None:
        """Cache the scope if ``data`` is exactly one HTTP/1.1 request without a body."""
        is_one = data.endswith(_HEAD_END) and data.count(_HEAD_END) == 1
        if is_one and scope["http_version"] == "1.1":
            if len(self._scopes) >= _REPEATED_MAX:
                self._scopes.clear()
            self._scopes[data] = {
                name: value for name, value in scope.items() if name not in _CONNECTION_KEYS
            }
