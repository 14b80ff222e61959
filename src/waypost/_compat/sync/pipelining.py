"""Send many GET requests on one connection using HTTP/1.1 pipelining.

Syncing a Consul catalog with a thousand services takes a thousand requests after each change. With
Python 3.15 and Consul 1.7.3, they cost 0.6 s of CPU time with httpx, and 0.024 s with pipelining.
Eight connections without httpx or pipelining are cheap too, but with a round trip of 4 ms, a change
among 300 services then arrives about twice as late. No maintained client library supports
pipelining, so it is implemented here.

Source: RFC 9112, section 9.3.2.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, cast

import httpx2
import msgspec

from waypost._base.net.host_names import lookup_allowance_s
from waypost._base.net.http.h1_parsers import ResponseReader
from waypost._compat.sync.backend import TIMEOUT_S
from waypost.errors import Unavailable

# The maximum number of requests per connection. Some proxies close a connection after 100 requests.
AHEAD_MAX: Final = 100

# The size of the read buffer. A large buffer lets one read return many responses.
_READ_BYTES: Final = 1 << 20

# The read size below which the client pauses, so that more responses can accumulate.
_FEW_BYTES: Final = 16_384

# How long the client pauses after a small read. The pause is much shorter than the poll interval.
_GATHER_S: Final = 0.02


class PipelinedResponse(msgspec.Struct):
    status: int = 0
    headers: dict[bytes, bytes] = {}
    body: bytearray = msgspec.field(default_factory=bytearray)


async def get_each(
    base: httpx2.URL,
    tls: ssl.SSLContext,
    headers: Mapping[str, str],
    paths: Sequence[str],
    take: Callable[[int, PipelinedResponse], None],
) -> None:
    """GET each path, and call ``take`` with the path's index and the response.

    The paths must already be escaped and be relative to ``base``.
    """
    fields = {"Host": base.netloc.decode(), **headers}
    ending = "".join(f"{name}: {value}\r\n" for name, value in fields.items()) + "\r\n"
    root = base.raw_path.decode()
    has_tls = base.scheme == "https"

    # Each pass uses a new connection, and starts at the first path that has no response yet.
    done = 0
    while ahead := paths[done : done + AHEAD_MAX]:
        async with asyncio.timeout(TIMEOUT_S + lookup_allowance_s(base.host)):
            reader, writer = await asyncio.open_connection(
                base.host,
                base.port or (443 if has_tls else 80),
                ssl=tls if has_tls else None,
                limit=_READ_BYTES,
            )

        requests = [f"GET {root}{path} HTTP/1.1\r\n{ending}" for path in ahead]
        answered = await _exchange(reader, writer, requests, take, first_index=done)
        if not answered:
            raise Unavailable("The server closed the connection without a response.")
        done += answered


async def _exchange(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    requests: list[str],
    take: Callable[[int, PipelinedResponse], None],
    *,
    first_index: int,
) -> int:
    """Send the requests on one connection, pass each response to ``take``, and disconnect.

    Return the number of responses, which is too low if the server closes the connection early.
    """
    responses = ResponseReader()
    response = PipelinedResponse()
    for _ in requests:
        responses.expect(b"GET")

    answered = 0
    try:
        writer.write("".join(requests).encode())

        while answered < len(requests):
            data = await _read(reader)
            if not data:
                break
            for part in responses.read(data):
                if part.head is not None:
                    response = PipelinedResponse(part.head.status, part.head.by_name)
                response.body += part.data
                if part.is_last:
                    take(first_index + answered, response)
                    answered += 1

            if responses.error:
                raise Unavailable(
                    f"The server's response is not valid HTTP/1.1 ({responses.error}). Check "
                    "the address and its scheme."
                )

            if len(data) < _FEW_BYTES and answered < len(requests):
                await _let_responses_gather(writer)
    finally:
        writer.transport.abort()
        responses.close()
    return answered


async def _read(reader: asyncio.StreamReader) -> bytes:
    # If the server closes the connection before it has read all requests, the connection is reset.
    # Treat a reset as the end of the stream.
    with suppress(ConnectionResetError):
        async with asyncio.timeout(TIMEOUT_S):
            return await reader.read(_READ_BYTES)
    return b""


async def _let_responses_gather(writer: asyncio.StreamWriter) -> None:
    """Pause reading briefly, so that the next read returns several responses.

    Waking up the event loop for each small response would cost more CPU time than parsing the
    response.
    """
    transport = cast("asyncio.Transport", writer.transport)
    transport.pause_reading()
    await asyncio.sleep(_GATHER_S)
    transport.resume_reading()
