"""Asks an HTTP server for one header of many paths, without waiting for each answer.

A Consul with a thousand services gets a thousand such questions after each change.  With httpx each
takes a millisecond of processor time, and no maintained client library sends requests ahead.

Source: RFC 9112, 9.3.2.
"""

import asyncio
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import httptools
import httpx2

from waypost.errors import Unavailable
from waypost.sync.side import TIMEOUT_S

AHEAD_MAX: Final = 100
"""For one connection.  Some proxies close it after as many."""
_READ_BYTES: Final = 65_536


class _HeaderValues:
    """Receives what the parser reads."""

    def __init__(self, header: str) -> None:
        self.values: list[str] = []
        self._header, self._value = header.lower().encode(), b""

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == self._header:
            self._value = value

    def on_message_complete(self) -> None:
        self.values.append(self._value.decode("latin-1"))
        self._value = b""


async def header_of_each(
    base: httpx2.URL,
    tls: ssl.SSLContext,
    headers: Mapping[str, str],
    paths: Sequence[str],
    header: str,
) -> list[str]:
    """GET each path, which is escaped and relative to ``base``.  A missing header is empty."""
    fields = {"Host": base.netloc.decode(), **headers}
    ending = "".join(f"{name}: {value}\r\n" for name, value in fields.items()) + "\r\n"
    root, values = base.raw_path.decode(), list[str]()
    while ahead := paths[len(values) : len(values) + AHEAD_MAX]:
        requests = [f"GET {root}{path} HTTP/1.1\r\n{ending}".encode() for path in ahead]
        async with asyncio.timeout(TIMEOUT_S):
            values += await _ask(base, tls, requests, _HeaderValues(header))
    return values


async def _ask(
    base: httpx2.URL, tls: ssl.SSLContext, requests: list[bytes], found: _HeaderValues
) -> list[str]:
    """Return the values for the first requests, as many as one connection answers."""
    has_tls = base.scheme == "https"
    reader, writer = await asyncio.open_connection(
        base.host, base.port or (443 if has_tls else 80), ssl=tls if has_tls else None
    )
    parser = httptools.HttpResponseParser(found)
    try:
        writer.write(b"".join(requests))
        with suppress(ConnectionResetError):  # it has closed with requests that it had not read
            while len(found.values) < len(requests) and (data := await reader.read(_READ_BYTES)):
                parser.feed_data(data)
    finally:
        writer.transport.abort()
    if not found.values:
        raise Unavailable("it closes connections without an answer")
    return found.values[: len(requests)]
