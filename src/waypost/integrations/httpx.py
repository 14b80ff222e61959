"""Lets httpx call services by name: ``httpx.Client(transport=waypost.httpx.Transport())``."""

import httpx

from waypost.integrations._outbound.httpx_transports import (
    AsyncHttpxTransport,
    SyncHttpxTransport,
    TransportOptions,
)

__all__ = ["AsyncTransport", "Transport", "TransportOptions"]


class Transport(SyncHttpxTransport, httpx.BaseTransport, library=httpx):
    """For an ``httpx.Client``.  A service without an instance is an ``httpx.ConnectError``."""


class AsyncTransport(AsyncHttpxTransport, httpx.AsyncBaseTransport, library=httpx):
    """The same for an ``httpx.AsyncClient`` under asyncio."""
