"""Load balancing for httpx clients.

Example::

    client = httpx.Client(transport=waypost.httpx.Transport())
    client.get("http://orders/items")
"""

lazy from waypost.integrations.httpx._public import AsyncTransport, Transport
lazy from waypost.integrations.httpx._transports import TransportOptions

__all__ = ["AsyncTransport", "Transport", "TransportOptions"]
