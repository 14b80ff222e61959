"""Load balancing for httpx2 clients.

Example::

    client = httpx2.Client(transport=waypost.httpx2.Transport())
    client.get("http://orders/items")
"""

import httpx2

from waypost.integrations.httpx._transports import (
    AsyncHttpxTransport,
    SyncHttpxTransport,
    TransportOptions,
)

__all__ = ["AsyncTransport", "Transport", "TransportOptions"]


class Transport(SyncHttpxTransport, httpx2.BaseTransport, library=httpx2):
    """A transport for ``httpx2.Client`` that balances requests over the instances of a service.

    Requests raise ``httpx2.ConnectError`` if the service has no available instance. Requests to
    other hosts are sent as usual.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
            ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``, ``local_address``,
            ``retries`` and ``socket_options``. Pass these options to the transport, because the
            client ignores them when it uses a custom transport. See ``TransportOptions``.
    """


class AsyncTransport(AsyncHttpxTransport, httpx2.AsyncBaseTransport, library=httpx2):
    """A transport for ``httpx2.AsyncClient`` that balances requests over a service's instances.

    It requires asyncio. Requests raise ``httpx2.ConnectError`` if the service has no available
    instance. Requests to other hosts are sent as usual.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
            ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``, ``local_address``,
            ``retries`` and ``socket_options``. Pass these options to the transport, because the
            client ignores them when it uses a custom transport. See ``TransportOptions``.
    """
