"""Tells from a caller's bytes whether more must arrive, and whether it requests only open paths."""

import re
from collections.abc import Collection
from typing import Final

from waypost._net.tls_hello import may_become_tls_hello

GET: Final = re.compile(rb"GET (\S+) (HTTP/1\.[01])\r\n")
_LINE_BYTES_MAX: Final = 2_048
"""The length at which a request line can no longer be that of an open path."""
_HEAD_END: Final = re.compile(rb"\n\r?\n")
"""Many servers also accept a line feed without a carriage return (RFC 9112, section 2.2)."""


def needs_more(received: bytes) -> bool:
    """Return True if the bytes may still become a TLS hello, or the request line of a GET."""
    return may_become_tls_hello(received) or _may_become_get(received)


def _may_become_get(received: bytes) -> bool:
    is_incomplete = b"\n" not in received and len(received) < _LINE_BYTES_MAX
    return is_incomplete and b"GET /".startswith(received[:5])


class OpenRequests:
    """Follows a plaintext connection for as long as enforcement would serve all its requests."""

    def __init__(self, open_paths: Collection[bytes]) -> None:
        self._open_paths = open_paths
        self._rest = b""

    def include(self, data: bytes) -> bool:
        """Read more input. Return False if it has anything but GET requests for open paths."""
        *heads, rest = _HEAD_END.split(self._rest + data)
        line, has_line, headers = rest.partition(b"\n")
        # Only the last bytes of the headers can be a part of their end.
        self._rest = rest if len(headers) < 3 else line + has_line + b"-" + headers[-2:]
        if not _may_become_get(rest):
            heads.append(rest)
        return all((get := GET.match(e + b"\n")) and get[1] in self._open_paths for e in heads)
