"""Lets any client library connect to an instance that has an inbound proxy.

A caller reaches such an instance only with mutual TLS. The user's own TLS settings do not apply.
"""

import socket
import ssl
from collections.abc import Awaitable, Callable, Hashable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Self

from msgspec.structs import replace

from waypost._base.net.tls import standard_context
from waypost._base.protocol.access.mutual_tls import HTTP1, PROXIED, has_mutual_tls, server_name_of
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.consumer.service import LiveService
from waypost._client.consumer.spares import Spares, TlsConnection, Use
from waypost.model import Instance
lazy from waypost._client.consumer.certificate import Certificate

if TYPE_CHECKING:
    from ssl import SSLContext as StandardContext
else:
    StandardContext = standard_context()


class MutualTls(StandardContext):
    """A context that presents a certificate, and verifies the name of one service.

    Libraries change the contexts that they are given. For example, requests adds its public roots.
    This object therefore ignores all changes, and passes each connection to the certificate's own
    context. It trusts no certificate itself, so a handshake that bypassed it would fail.
    """

    def __new__(cls, *_args: Any, **_options: Any) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self, certificate: Certificate, server_name: str, spares: Spares | None = None
    ) -> None:
        self.certificate = certificate
        self.server_name = server_name
        self.spares = spares

    def connect(
        self, way: Hashable, open_socket: Callable[[], Any], timeout_s: float | None
    ) -> Any:
        """Return a blocking socket for ``wrap_socket``, which needs no handshake if possible.

        ``open_socket`` opens a TCP connection with the timeout ``timeout_s``. ``way`` has its
        address and options.
        """

        async def opened() -> Any:
            return open_socket()

        try:
            self.begin_use(way, opened, timeout_s, is_blocking=True).send(None)
        except StopIteration as result:
            tls: TlsConnection | None = result.value
        else:
            raise AssertionError("A blocking socket never suspends a coroutine.")

        if tls is None or self.spares is None:
            return open_socket()
        tls.sock.settimeout(timeout_s)
        return Use(tls, self.spares)

    async def begin_use(
        self,
        way: Hashable,
        open_socket: Callable[[], Awaitable[socket.socket]],
        timeout_s: float | None,
        *,
        is_blocking: bool,
    ) -> TlsConnection | None:
        """Call ``Spares.begin_use``. After None, the library must connect by itself."""
        # A socket of gevent belongs to one thread, and that of a mock may lead nowhere.
        if self.spares is None or socket.socket.__module__ != "socket":
            return None
        context = self.certificate.context(PROXIED)
        return await self.spares.begin_use(
            context, self.server_name, way, open_socket, timeout_s, is_blocking=is_blocking
        )

    def wrap_socket(self, sock: Any, *_args: Any, **_options: Any) -> Any:
        if isinstance(sock, Use):
            return sock
        return self.certificate.context(HTTP1).wrap_socket(sock, server_hostname=self.server_name)

    def wrap_bio(self, incoming: Any, outgoing: Any, *_args: Any, **_options: Any) -> ssl.SSLObject:
        return self.certificate.context(HTTP1).wrap_bio(incoming, outgoing, False, self.server_name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in ("certificate", "server_name", "spares"):
            super().__setattr__(name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass ``isinstance(context, ssl.SSLContext)`` in the client libraries.

        truststore replaces ``ssl.SSLContext`` with its own class, which is not a base of this one.
        """
        return ssl.SSLContext

    def _ignore(self, *_args: Any, **_options: Any) -> None:
        pass

    load_cert_chain = load_default_certs = load_verify_locations = _ignore


@lru_cache(1024)  # Equal destinations share their connections.
def _context_for(certificate: Certificate, service: str, spares: Spares | None) -> MutualTls:
    return MutualTls(certificate, server_name_of(service), spares)


def context_for(instance: Instance, service: LiveService) -> MutualTls | None:
    """Return the context for an instance of a service's pool, or None without an inbound proxy."""
    if not has_mutual_tls(instance):
        return None
    assert service.tls.certificate is not None, (
        "Without a certificate, the pool has no such instance."
    )
    return _context_for(service.tls.certificate, instance.service, service.tls.spares)


def secured(to: Destination, instance: Instance, service: LiveService) -> Destination:
    """Return a destination unchanged, or with mutual TLS if its instance has an inbound proxy."""
    context = context_for(instance, service)
    return replace(to, port=instance.port, uses_tls=True, mutual_tls=context) if context else to
