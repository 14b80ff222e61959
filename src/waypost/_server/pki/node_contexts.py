"""Build the TLS contexts with which a node accepts native connections and connects to its peers.

The node has one certificate for each cluster secret that it knows, and it knows several while the
secret is being rotated. The server name (SNI) in a handshake selects the certificate. Another node
sends the ``peer_name`` of its secret, and a client sends the secret's ``fingerprint``.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._net.tls import load_chain
from waypost._protocol.access.certificates import key_pem, node_certificate
from waypost._server.pki.cluster_secret import ClusterSecret


class NodeContexts:
    """The TLS contexts of one node. There are none until the node has a secret."""

    def __init__(self, name: str, own_key: Callable[[], ec.EllipticCurvePrivateKey]) -> None:
        """``own_key`` returns the node's private key. It is called only once a secret exists."""
        self._name = name
        self._own_key = own_key
        self.server_context: ssl.SSLContext | None = None
        """The context for incoming connections. Only nodes need to present a certificate."""
        self.dial_arguments: dict[str, Any] = {}
        """The TLS arguments to pass to ``create_connection`` when connecting to a peer."""
        self._by_server_name: dict[str | None, ssl.SSLContext] = {}
        """Two server contexts per secret, one for peers and one for clients."""
        self._for_unknown_names: ssl.SSLContext | None = None

    def rebuild(
        self,
        present: ClusterSecret | None,
        trusted: list[ClusterSecret],
        previous: ClusterSecret | None,
    ) -> None:
        """Replace the contexts after the node's secrets have changed.

        Args:
            present: The secret with which this node authenticates to its peers.
            trusted: The secrets that peers may authenticate with, starting with ``present``.
            previous: The secret before the last rotation, if clients may still use it.
        """
        served = trusted if previous is None else [*trusted, previous]
        self._by_server_name = {}
        for secret in served:
            self._by_server_name[secret.peer_name] = self._new_server_context(secret, trusted)
            # The context for clients trusts no CA. With a CA loaded, OpenSSL would build and verify
            # the server's certificate chain in every handshake. It would also send the CA
            # certificate, which the client would have to parse.
            self._by_server_name[secret.fingerprint] = self._new_server_context(secret, trusted=[])

        if served:
            first = served[0]
            self._for_unknown_names = self._by_server_name[first.peer_name]
            # Each handshake starts with the context for clients. Most connections come from
            # clients, and switching to another context in ``_choose_certificate`` is slow.
            self.server_context = self._by_server_name[first.fingerprint]
        else:
            self._for_unknown_names = None
            self.server_context = None

        if present is not None:
            context = self._new_context(ssl.PROTOCOL_TLS_CLIENT, present, trusted)
            context.set_ecdh_curve("prime256v1")
            self.dial_arguments = {"ssl": context, "server_hostname": present.peer_name}

    def _new_server_context(
        self, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        context = self._new_context(ssl.PROTOCOL_TLS_SERVER, secret, trusted)
        context.verify_mode = ssl.CERT_OPTIONAL
        # Disable session resumption, because a resumed session skips certificate verification.
        context.num_tickets = 0
        context.sni_callback = self._choose_certificate
        return context

    def _choose_certificate(self, tls: Any, name: str | None, initial_context: object) -> None:
        """Switch a handshake to the context that matches its server name."""
        context = self._by_server_name.get(name, self._for_unknown_names)
        if context is not initial_context:
            tls.context = context

    def _new_context(
        self, protocol: int, secret: ClusterSecret, trusted: list[ClusterSecret]
    ) -> ssl.SSLContext:
        """Build a context whose certificate ``secret`` signs, and which trusts ``trusted``."""
        context = _ContextOfSecret(protocol)
        context.fingerprint = secret.fingerprint
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Nodes are identified by key, not by address.

        for authority in trusted:
            context.load_verify_locations(cadata=authority.certificate.decode())

        key = self._own_key()
        certificate = node_certificate(self._name, key, secret.registry_key)
        load_chain(context, key_pem(key), certificate.public_bytes(Encoding.PEM))
        return context


class _ContextOfSecret(ssl.SSLContext):
    """A context that remembers the fingerprint of its secret, for ``fingerprint_of``."""

    fingerprint: str


def fingerprint_of(transport: asyncio.BaseTransport) -> str:
    """Return the fingerprint with which a client has connected, or "" if it has used none."""
    tls = transport.get_extra_info("ssl_object")
    return "" if tls is None else getattr(tls.context, "fingerprint", "")
