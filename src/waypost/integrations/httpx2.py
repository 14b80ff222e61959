"""Lets httpx2 call services by name: ``httpx2.Client(transport=waypost.httpx2.Transport())``."""

import httpx2

from waypost.integrations._outbound.httpx_transports import (
    AsyncHttpxTransport,
    SyncHttpxTransport,
    TransportOptions,
)

__all__ = ["AsyncTransport", "Transport", "TransportOptions"]


class Transport(SyncHttpxTransport, httpx2.BaseTransport, library=httpx2):
    """For an ``httpx2.Client``.  A service without an instance is an ``httpx2.ConnectError``."""


class AsyncTransport(AsyncHttpxTransport, httpx2.AsyncBaseTransport, library=httpx2):
    """The same for an ``httpx2.AsyncClient`` under asyncio."""
