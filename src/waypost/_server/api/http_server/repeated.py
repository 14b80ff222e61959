"""Requests that are known by their bytes.

Clients that poll send the same bytes again and again, and to read those takes longer than to answer
them.
"""

from typing import Final

from starlette.types import Scope

REPEATED_BYTES_MAX: Final = 1_024
_REPEATED_MAX: Final = 1_024
_OF_CONNECTION: Final = ("client", "server", "client_info", "is_exposed", "operator")
"""The next connection that sends the same bytes may be somebody else's."""
_HEAD_END: Final = b"\r\n\r\n"


class RepeatedRequests:
    """Requests as they came, each a whole chunk, that were read before and answered at once."""

    def __init__(self) -> None:
        self._scopes: dict[bytes, Scope] = {}
        self.get = self._scopes.get

    def keep(self, data: bytes, scope: Scope) -> None:
        """Keep what a chunk was read as, if it holds one request and nothing else."""
        is_one = data.endswith(_HEAD_END) and data.count(_HEAD_END) == 1
        if is_one and scope["http_version"] == "1.1":
            if len(self._scopes) >= _REPEATED_MAX:
                self._scopes.clear()
            self._scopes[data] = {
                name: value for name, value in scope.items() if name not in _OF_CONNECTION
            }
