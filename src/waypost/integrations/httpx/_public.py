"""The public transports for httpx."""

import httpx

from waypost.integrations.httpx._transports import AsyncHttpxTransport, SyncHttpxTransport


class Transport(SyncHttpxTransport, httpx.BaseTransport, library=httpx):
    """A transport for ``httpx.Client`` that balances requests over the instances of a service.

    Requests raise ``httpx.ConnectError`` if the service has no available instance. Requests to
    other hosts are sent as usual.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
            ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``, ``local_address``,
            ``retries`` and ``socket_options``. Pass these options to the transport, because the
            client ignores them when it uses a custom transport. See ``TransportOptions``.
    """


class AsyncTransport(AsyncHttpxTransport, httpx.AsyncBaseTransport, library=httpx):
    """A transport for ``httpx.AsyncClient`` that balances requests over a service's instances.

    It requires asyncio. Requests raise ``httpx.ConnectError`` if the service has no available
    instance. Requests to other hosts are sent as usual.

    Args:
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        **options: The arguments of the library's ``HTTPTransport``: ``verify``, ``cert``,
            ``trust_env``, ``http1``, ``http2``, ``limits``, ``proxy``, ``uds``, ``local_address``,
            ``retries`` and ``socket_options``. Pass these options to the transport, because the
            client ignores them when it uses a custom transport. See ``TransportOptions``.
    """
