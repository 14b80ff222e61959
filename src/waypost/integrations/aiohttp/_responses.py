"""Reads, adjusts and follows the aiohttp responses of instances.

An *attempt* is one request to one instance. It lasts until its response body ends, and an
``OpenBody`` reports that end to the balancer.
"""

import asyncio
import sys
from functools import cache
from typing import Any

import aiohttp
from aiohttp import ClientResponse

from waypost._calls.open_body import OpenBody
from waypost.integrations.aiohttp._internals import total_timeout


def end_attempt(content: aiohttp.StreamReader, body: OpenBody) -> None:
    """End an attempt whose response has released its connection."""
    error = content.exception()
    if content.is_eof():
        body.complete()  # The whole duration counts as the response time.
        return

    # aiohttp sets a plain ClientConnectionError when the caller closes the response. Any other
    # error means that the body broke.
    if error is not None and type(error) is not aiohttp.ClientConnectionError:
        body.fail(error)
        return

    # The caller has closed the response early. The exception that it is handling tells why.
    cause = sys.exception()
    if not isinstance(cause, asyncio.CancelledError | TimeoutError):
        body.close()  # It needs no more of the body.
    elif isinstance(cause, TimeoutError) or not content.total_bytes:
        body.fail(asyncio.CancelledError())  # It has given up waiting.
    else:
        body.complete()  # It may merely have stopped a stream that was still flowing.


def set_location(response: Any, location: str) -> None:
    """Replace the ``Location`` header, although aiohttp makes a response's headers read-only."""
    read_only = response.headers.__class__
    headers = response.headers.copy()
    headers["Location"] = location
    response.__class__ = _with_writable_headers(response.__class__)
    response.headers = read_only(headers)


@cache
def _with_writable_headers(kind: type) -> type:
    """Return a subclass of a response class in which ``headers`` is an ordinary attribute."""
    return type(kind.__name__, (kind,), {"headers": None})


async def read_ahead(response: ClientResponse) -> None:
    """Wait for the complete response body, if the body fits in the read buffer.

    This detects a truncated response while the request can still be retried.
    """
    body = response.content
    length = response.content_length
    buffer_bytes, _ = body.get_read_buffer_limits()
    if length is None or length > buffer_bytes or "Content-Encoding" in response.headers:
        return
    timeout = total_timeout(response)
    if timeout is None:
        return

    try:
        error = body.exception()
        if error is not None:
            raise error
        with timeout:  # Unlike read(), wait_eof() ignores the session's total timeout.
            await body.wait_eof()
    except BaseException:
        response.close()
        raise
