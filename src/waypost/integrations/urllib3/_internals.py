"""All uses of the private and undocumented attributes of urllib3."""

import weakref
from functools import partial
from typing import Any

import urllib3

from waypost._client.calls.mutual_tls import MutualTls
from waypost.integrations._library_changes import warn_of_missing

# This is urllib3's real class. The test tool vcrpy may replace the one in ``urllib3.connection``.
PlainConnection: Any = vars(urllib3.connectionpool)["HTTPConnection"]


class RedirectedPool(urllib3.HTTPConnectionPool):
    """A pool whose connections keep its host and port, but open their sockets to ``address``."""

    waypost_is_instance = True

    def __init__(self, address: tuple[str, int], *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.address = address

    def _new_conn(self) -> Any:
        # Set attributes instead of overriding a method, because the connection may be vcrpy's stub,
        # which passes them on.
        connection: Any = super()._new_conn()
        connection.address = self.address
        # The proxy avoids a reference cycle, which would keep a dropped connection open.
        connection._new_conn = partial(_open_socket, weakref.proxy(connection))
        return connection


def _open_socket(connection: Any) -> Any:
    """Return a socket to the instance, which may already have mutual TLS."""
    context = getattr(connection, "ssl_context", None)
    if type(context) is not MutualTls:
        return _open_tcp(connection)

    way = connection.address, repr((connection.source_address, connection.socket_options))
    timeout_s = urllib3.Timeout.resolve_default_timeout(connection.timeout)
    return context.connect(way, partial(_open_tcp, connection), timeout_s)


def _open_tcp(connection: Any) -> Any:
    """Connect to the instance, using a temporary connection object with its address."""
    return PlainConnection(
        *connection.address,
        timeout=connection.timeout,
        source_address=connection.source_address,
        socket_options=connection.socket_options,
    )._new_conn()


def use_pools(manager: Any, **by_scheme: Any) -> bool:
    """Make a ``PoolManager`` create ``RedirectedPool`` objects. Return False if it cannot."""
    required_attributes = (
        (manager, "PoolManager.pool_classes_by_scheme"),
        (urllib3.HTTPConnectionPool, "HTTPConnectionPool.ConnectionCls"),
        (urllib3.HTTPConnectionPool, "HTTPConnectionPool._new_conn"),
        (PlainConnection, "HTTPConnection._new_conn"),
        (PlainConnection, "HTTPConnection._send_output"),  # urllib3-future lacks ``http.client``.
    )
    for parent, name in required_attributes:
        _, _, attribute = name.partition(".")
        if not hasattr(parent, attribute):
            warn_of_missing(
                urllib3,
                name,
                "calls through urllib3 and requests fail if their instance is "
                "unreachable, and show its address to tracers and mocks",
            )
            return False
    manager.pool_classes_by_scheme = by_scheme
    return True
