"""Authenticate clients that use a certificate instead of a token, such as gRPC xDS clients.

A certificate issued by the registry represents a token. A certificate issued by the user's own CA
(``--client-ca``) represents its subject alternative names. In both cases the result is a hash,
which is looked up in the identity table like a token hash.
"""

import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._protocol.certificates import SigningKey, is_signed_by, registry_certificate
from waypost._protocol.identities import sha256_of_name
from waypost._server.pki.node_keys import NodeKeys
from waypost.errors import Invalid


class ClientCertificates:
    """The certificate authorities that a node trusts for client certificates."""

    def __init__(self, keys: NodeKeys, users_authority: str = "") -> None:
        self._keys = keys
        self._users = _read_authority(users_authority) if users_authority else ""

    @property
    def _signers(self) -> list[SigningKey]:
        return [each.clients_key for each in (self._keys.present, self._keys.previous) if each]

    def request_certificate(self, context: ssl.SSLContext) -> None:
        """Configure a server context to request an optional client certificate."""
        own = [registry_certificate(key).public_bytes(Encoding.PEM) for key in self._signers]
        if authorities := b"".join(own).decode() + self._users:
            context.load_verify_locations(cadata=authorities)
            context.verify_mode = ssl.CERT_OPTIONAL

    def token_hashes_of(self, verified: bytes) -> list[bytes]:
        """Return the hashes under which a client certificate is looked up in the identity table.

        ``verified`` is a DER-encoded certificate that passed verification in the TLS handshake.
        """
        certificate = x509.load_der_x509_certificate(verified)
        if any(is_signed_by(certificate, key.public_key()) for key in self._signers):
            return [bytes.fromhex(str(each.value)) for each in certificate.subject]
        return [
            sha256_of_name(name.value)
            for extension in certificate.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for name in extension.value
            if isinstance(name, x509.UniformResourceIdentifier | x509.DNSName)
        ]


def _read_authority(file: str) -> str:
    try:
        found = x509.load_pem_x509_certificates(Path(file).read_bytes())
    except ValueError:
        raise Invalid(
            f"The --client-ca file {file} contains no certificate. Use a PEM file that starts "
            "with '-----BEGIN CERTIFICATE-----'.",
            field="client-ca",
        ) from None
    return b"".join(each.public_bytes(Encoding.PEM) for each in found).decode()
