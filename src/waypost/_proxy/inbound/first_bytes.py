"""Inspects the first bytes that a caller sends to an inbound proxy.

``needs_more`` tells whether they suffice to recognize a TLS hello or a GET request.
``OpenRequests`` checks whether a plaintext caller requests only *open paths*, which anyone may
request with GET even while mutual TLS is enforced.
"""

import re
from collections.abc import Collection
from typing import Final

from waypost._net.tls_hello import may_become_tls_hello

GET: Final = re.compile(rb"GET (?P<path>\S+) (?P<version>HTTP/1\.[01])\r\n")
_GET_PREFIX: Final = b"GET /"
_GET_PREFIX_BYTES: Final = len(_GET_PREFIX)
_LINE_BYTES_MAX: Final = 2_048
"""The length at which a request line can no longer be that of an open path."""
_HEAD_END: Final = re.compile(rb"\n\r?\n")
"""Many servers also accept a line feed without a carriage return (RFC 9112, section 2.2)."""


def needs_more(received: bytes) -> bool:
    """Return True if the bytes may still become a TLS hello, or the request line of a GET."""
    return may_become_tls_hello(received) or _may_become_get(received)


def _may_become_get(received: bytes) -> bool:
    is_incomplete = b"\n" not in received and len(received) < _LINE_BYTES_MAX
    return is_incomplete and _GET_PREFIX.startswith(received[:_GET_PREFIX_BYTES])


class OpenRequests:
    """Checks that a plaintext connection carries only GET requests for open paths."""

    def __init__(self, open_paths: Collection[bytes]) -> None:
        self._open_paths = open_paths
        self._rest = b""
        """The start of a request head whose end has not arrived yet."""

    def feed_and_check(self, data: bytes) -> bool:
        """Read more input. Return False if it has anything but GET requests for open paths."""
        *heads, rest = _HEAD_END.split(self._rest + data)
        self._rest = _shortened(rest)

        # An incomplete head can be judged once its request line is complete, or cannot be a GET.
        if not _may_become_get(rest):
            heads.append(rest)
        return all(self._is_open(head) for head in heads)

    def _is_open(self, head: bytes) -> bool:
        get = GET.match(head + b"\n")  # The split has removed the line feed of the last line.
        return get is not None and get["path"] in self._open_paths


def _shortened(head: bytes) -> bytes:
    """Drop the headers of an incomplete head, so that it takes little memory.

    The request line stays. So do the last two bytes, which may begin the empty line at the end.
    """
    request_line, newline, headers = head.partition(b"\n")
    if len(headers) <= 2:
        return head

    # The dash stands for the omitted headers, so that no empty line appears in their place.
    return request_line + newline + b"-" + headers[-2:]
