"""Lets any client library connect to an instance that has an inbound proxy.

A caller reaches such an instance only with mutual TLS. The user's own TLS settings do not apply.
"""

import ssl
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Self

from msgspec.structs import replace

from waypost._client.consumer.service import LiveService
from waypost._net.tls import StandardContext
from waypost._protocol.access.mutual_tls import HTTP1, has_mutual_tls, server_name_of
from waypost._protocol.calls.destinations import Destination
from waypost.model import Instance

if TYPE_CHECKING:
    from waypost._client.consumer.certificate import Certificate


class MutualTls(StandardContext):
    """A context that presents a certificate, and verifies the name of one service.

    Libraries change the contexts that they are given. For example, requests adds its public roots.
    This object therefore ignores all changes, and passes each connection to the certificate's own
    context. It trusts no certificate itself, so a handshake that bypassed it would fail.
    """

    def __new__(cls, *_args: Any, **_options: Any) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, certificate: "Certificate", server_name: str) -> None:
        self.certificate = certificate
        self.server_name = server_name

    def wrap_socket(self, sock: Any, *_args: Any, **_options: Any) -> ssl.SSLSocket:
        return self.certificate.context(HTTP1).wrap_socket(sock, server_hostname=self.server_name)

    def wrap_bio(self, incoming: Any, outgoing: Any, *_args: Any, **_options: Any) -> ssl.SSLObject:
        return self.certificate.context(HTTP1).wrap_bio(incoming, outgoing, False, self.server_name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in ("certificate", "server_name"):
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
def _context_for(certificate: "Certificate", service: str) -> MutualTls:
    return MutualTls(certificate, server_name_of(service))


def context_for(instance: Instance, service: LiveService) -> MutualTls | None:
    """Return the context for an instance of a service's pool, or None without an inbound proxy."""
    if not has_mutual_tls(instance):
        return None
    assert service.tls.certificate is not None, (
        "Without a certificate, the pool has no such instance."
    )
    return _context_for(service.tls.certificate, instance.service)


def secured(to: Destination, instance: Instance, service: LiveService) -> Destination:
    """Return a destination unchanged, or with mutual TLS if its instance has an inbound proxy."""
    context = context_for(instance, service)
    return replace(to, port=instance.port, uses_tls=True, mutual_tls=context) if context else to
