"""Authenticate clients that use a certificate instead of a token, such as gRPC xDS clients.

A certificate issued by the registry represents a token. Its subject is the token's hash.
"""

import ssl

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._protocol.access.certificates import SigningKey, is_signed_by, registry_certificate
from waypost._server.pki.node_keys import NodeKeys


class ClientCertificates:
    def __init__(self, keys: NodeKeys) -> None:
        self._keys = keys

    @property
    def _signers(self) -> list[SigningKey]:
        return [keys.clients_key for keys in (self._keys.present, self._keys.previous) if keys]

    def request_certificate(self, context: ssl.SSLContext) -> None:
        own = [registry_certificate(key).public_bytes(Encoding.PEM) for key in self._signers]
        if authorities := b"".join(own).decode():
            context.load_verify_locations(cadata=authorities)
            context.verify_mode = ssl.CERT_OPTIONAL

    def token_hashes_of(self, verified: bytes) -> list[bytes]:
        """Return the hashes under which a client certificate is looked up in the identity table.

        ``verified`` is a DER-encoded certificate that passed verification in the TLS handshake.
        """
        certificate = x509.load_der_x509_certificate(verified)
        if any(is_signed_by(certificate, key.public_key()) for key in self._signers):
            return [bytes.fromhex(str(attribute.value)) for attribute in certificate.subject]
        return []
