"""Recognizes the first bytes of a TLS connection."""

import re
from typing import Final

_TLS_HELLO: Final = re.compile(
    rb"\x16\x03[\x00-\x03][\x00-\x40].\x01\x00..\x03[\x00-\x03]", re.DOTALL
)
"""The start of a record with a ClientHello (RFC 8446, sections 4.1.2 and 5.1).

The first byte alone proves nothing, because a message of MongoDB begins with its length.
"""
_SOME_HELLO: Final = b"\x16\x03\x01\x01\x00\x01\x00\x00\xfc\x03\x03"
"""A match of that pattern, which completes bytes that are too few for it."""


def is_tls_hello(received: bytes) -> bool:
    return _TLS_HELLO.match(received) is not None


def may_become_tls_hello(received: bytes) -> bool:
    """Return True if the bytes are the start of a hello, but too few to prove that."""
    missing = _SOME_HELLO[len(received) :]
    return bool(missing) and is_tls_hello(received + missing)
