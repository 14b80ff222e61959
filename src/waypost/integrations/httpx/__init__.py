"""Load balancing for httpx clients.

Example::

    client = httpx.Client(transport=waypost.httpx.Transport())
    client.get("http://orders/items")
"""

from typing import TYPE_CHECKING

from waypost.integrations._lazy_names import lazy_names

__all__ = ["AsyncTransport", "Transport", "TransportOptions"]

if TYPE_CHECKING:
    from waypost.integrations.httpx._public import AsyncTransport, Transport
    from waypost.integrations.httpx._transports import TransportOptions
else:
    __getattr__ = lazy_names(
        __name__, AsyncTransport="._public", Transport="._public", TransportOptions="._transports"
    )
