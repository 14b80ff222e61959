"""All uses of the private attributes of aiohttp."""

import sys
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import aiohttp

from waypost.integrations._library_changes import warn_of_missing
from waypost.integrations.aiohttp._spares import create_connection


def use_spares(connector: Any) -> None:
    """Let a connector save handshakes of mutual TLS, unless it opens sockets in its own way."""
    # The event loop of Windows cannot watch a socket that it does not own.
    if type(connector) is not aiohttp.TCPConnector or sys.platform == "win32":
        return
    private: Any = connector
    try:
        original = private._wrap_create_connection
        if not (private._local_addr_infos or private._socket_factory):
            private._wrap_create_connection = partial(create_connection, original)
    except AttributeError as error:
        consequence = "each connection with mutual TLS needs a handshake"
        warn_of_missing(aiohttp, f"TCPConnector.{error.name}", consequence)


def call_identity(request: Any) -> object | None:
    """Return an object that only a request and aiohttp's repeats of it share, or None."""
    try:
        timer: object = request._timer
    except AttributeError:
        warn_of_missing(
            aiohttp,
            "ClientRequest._timer",
            "a call that loses its connection may raise ClientConnectionError instead of a "
            "subclass",
        )
        return None
    return timer


def total_timeout(response: Any) -> AbstractContextManager[object] | None:
    """Return a context manager that enforces the total timeout of a response's call, or None."""
    try:
        timer: AbstractContextManager[object] = response._timer
    except AttributeError:
        warn_of_missing(aiohttp, "ClientResponse._timer", "truncated responses are not retried")
        return None
    return timer
