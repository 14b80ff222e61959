"""A cache of parsed HTTP requests, keyed by their raw bytes.

Polling clients send the same bytes repeatedly, and parsing a request takes longer than sending a
cached response.
"""

from typing import Final

from starlette.types import Scope

REPEATED_BYTES_MAX: Final = 1_024
"""The maximum size of a request that may be cached.

Polling requests are short. With this limit, the keys of a full cache take at most 1 MiB.
"""
_REPEATED_MAX: Final = 1_024
"""The maximum number of cached requests.

Clients can send any number of different requests, so the cache is cleared when it is full.
"""
_CONNECTION_KEYS: Final = ("client", "server", "client_info", "is_exposed", "own_host", "operator")
"""The scope entries that are specific to one connection.

They are not cached, because another client may send an identical request.
"""
_HEAD_END: Final = b"\r\n\r\n"


class RepeatedRequests:
    """A cache that maps the raw bytes of a request to its parsed ASGI scope.

    Only requests that arrived in one chunk and were handled without a task are cached.
    """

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
