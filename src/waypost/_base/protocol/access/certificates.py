"""Derive keys and certificates from the cluster secret.

All nodes of a cluster derive the same registry key from the secret. Each node generates its own key
and signs a certificate for it with the registry key. Nodes that share only the secret can therefore
authenticate each other with mutual TLS. Node certificates never expire, so a node can rejoin after
a long downtime or with a wrong clock.

A node certificate also embeds the registry's public key, so that a client can verify it with only
the fingerprint (see ``verify_node``). No other certificate signed by the registry key may contain
this extension, because it identifies a node.
"""

import contextlib
import datetime
import hashlib
import ipaddress
from collections.abc import Iterable
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.backends import default_backend
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from waypost._base.protocol.access.verify_node import fingerprint_of
from waypost.errors import Invalid

SigningKey = ec.EllipticCurvePrivateKey

# The OID of the certificate extension that contains the registry's public key. OIDs under 2.25 are
# UUIDs and need no registration (X.667). The OID is stored as a string because clients may use a
# version of the `cryptography` package older than 44, whose `ObjectIdentifier` class rejects such
# large numbers.
REGISTRY_OF_NODE: Final = "2.25.319923966416164619129701922861794796112"

# The group order of the P-256 curve (FIPS 186-5).
_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551

# The number of random bytes used to derive a private key. This is 16 bytes longer than the curve's
# group order, so reducing the number modulo the order introduces negligible bias (FIPS 186-5,
# A.2.1).
_RANDOM_BYTES: Final = 48

# The default start of a certificate's validity period. A machine without a clock battery may boot
# with its clock set to 1970, and must still accept the certificate.
_BEGINS: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

# The end of validity for a certificate that never expires (RFC 5280, section 4.1.2.5).
_ENDS: Final = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)

# The length of a certificate serial number in bytes. RFC 5280 allows at most 20.
_SERIAL_BYTES: Final = 16

# The key usage extension for CA certificates. Strict verifiers, such as Python's `ssl` module,
# reject CA certificates that lack this extension.
_SIGNS_CERTIFICATES: Final = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)

# The key usage "digital signature" alone, which SPIFFE requires of a leaf certificate.
_SIGNS_HANDSHAKES: Final = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


def derive(secret: bytes, label: bytes, length: int) -> bytes:
    """Derive bytes from a secret with HKDF (RFC 5869). Different labels give independent ones."""
    return HKDF(hashes.SHA256(), length, salt=None, info=label).derive(secret)


def registry_key(secret: bytes) -> SigningKey:
    """Derive the key that signs the cluster's node certificates."""
    return _derived_key(secret, b"waypost registry")


def clients_key(secret: bytes) -> SigningKey:
    """Derive the key that signs the cluster's client certificates."""
    return _derived_key(secret, b"waypost clients")


def services_key(secret: bytes) -> SigningKey:
    """Derive the key that signs the certificates with which services authenticate each other."""
    return _derived_key(secret, b"waypost services")


def _derived_key(secret: bytes, label: bytes) -> SigningKey:
    random = int.from_bytes(derive(secret, label, _RANDOM_BYTES), "big")
    number = random % (_ORDER - 1) + 1  # A private key is a number from 1 to the order minus 1.
    return ec.derive_private_key(number, ec.SECP256R1())


def generate_key() -> SigningKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: SigningKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def registry_certificate(key: SigningKey, issuer: SigningKey | None = None) -> x509.Certificate:
    """Create the CA certificate for a key.

    The certificate is self-signed by default. During a rotation, pass the key of the previous
    secret as ``issuer`` to cross-sign it.
    """
    public = key.public_key()
    issuer = issuer or key
    number = int.from_bytes(key_hash(public)[:_SERIAL_BYTES], "big")

    # Sign deterministically, so that all nodes produce the same certificate and exported files do
    # not change needlessly.
    is_repeatable = default_backend().ecdsa_deterministic_supported()
    return (
        _certificate(_name_of(key), public, issuer, number=number)
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .sign(issuer, hashes.SHA256(), ecdsa_deterministic=is_repeatable)
    )


def node_certificate(name: str, key: SigningKey, registry: SigningKey) -> x509.Certificate:
    """Issue a node certificate, signed by the registry key."""
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    oid = x509.ObjectIdentifier(REGISTRY_OF_NODE)
    registry_extension = x509.UnrecognizedExtension(oid, _encoded(registry.public_key()))
    builder = (
        _certificate(_name(name), key.public_key(), registry)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(registry_extension, critical=False)
    )
    return builder.sign(registry, hashes.SHA256())


def server_certificate(
    names: Iterable[str],
    key: SigningKey,
    registry: SigningKey,
    begins: datetime.datetime,
    ends: datetime.datetime,
) -> x509.Certificate:
    """Issue a server certificate for third-party clients, which verify names and dates.

    ``names`` may contain host names and IP addresses.
    """
    alternative_names = [_alternative_name(name) for name in sorted(names)]
    builder = (
        _certificate(_name("waypost"), key.public_key(), registry, begins=begins, ends=ends)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
    )
    return builder.sign(registry, hashes.SHA256())


def client_certificate(
    token_sha256: bytes, key: ec.EllipticCurvePublicKey, clients: SigningKey
) -> x509.Certificate:
    """Issue a client certificate that can be used in place of a token.

    The certificate contains the token's hash, so it is accepted only while the token is valid.
    """
    return (
        _certificate(_name(token_sha256.hex()), key, clients)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .sign(clients, hashes.SHA256())
    )


def service_certificate(
    spiffe_id: str,
    stamp: str,
    server_name: str,
    key: ec.EllipticCurvePublicKey,
    services: SigningKey,
    begins: datetime.datetime,
    ends: datetime.datetime,
) -> x509.Certificate:
    """Issue an X.509-SVID (SPIFFE). Without ``server_name``, it is valid only for a caller.

    The subject has only the identity's stamp, which is a value that changes when the identity's
    certificates are revoked. The stamp is stored as a serial number attribute, because some
    verifiers would take a common name for a host name.
    """
    subject = x509.Name([x509.NameAttribute(x509.NameOID.SERIAL_NUMBER, stamp)])
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(spiffe_id)]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if server_name:
        names.append(x509.DNSName(server_name))
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)

    return (
        _certificate(subject, key, services, begins=begins, ends=ends)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_SIGNS_HANDSHAKES, critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(services, hashes.SHA256())
    )


def signing_request(key: SigningKey, purpose: bytes) -> bytes:
    """Create a certificate signing request (RFC 2986) whose subject is the hash of ``purpose``.

    The receiver checks the subject, so the request cannot be reused for a different purpose.
    """
    builder = x509.CertificateSigningRequestBuilder().subject_name(_name_of_purpose(purpose))
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def requested_key(request: bytes, purpose: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a request created by ``signing_request`` and return its public key.

    Raises:
        Invalid: The request is malformed, has another purpose or is not signed by its own key.
    """
    with contextlib.suppress(Exception):  # Malformed input can raise many exception types.
        parsed = x509.load_der_x509_csr(request)
        key = parsed.public_key()
        is_meant = parsed.subject == _name_of_purpose(purpose)
        if is_meant and isinstance(key, ec.EllipticCurvePublicKey) and parsed.is_signature_valid:
            return key
    raise Invalid(
        "The certificate signing request is not signed by the key that it contains.", field="key"
    )


def is_signed_by(certificate: x509.Certificate, key: ec.EllipticCurvePublicKey) -> bool:
    signed = certificate.tbs_certificate_bytes
    try:
        key.verify(certificate.signature, signed, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def registry_of_node(certificate: x509.Certificate) -> str:
    """Return the fingerprint of the registry that signed a node certificate.

    Return "" if the certificate is not a valid node certificate.
    """
    for extension in certificate.extensions:
        if extension.oid.dotted_string == REGISTRY_OF_NODE:
            encoded = extension.value.public_bytes()
            key = load_der_public_key(encoded)
            if isinstance(key, ec.EllipticCurvePublicKey) and is_signed_by(certificate, key):
                return fingerprint_of(encoded)
    return ""


def fingerprint(key: SigningKey) -> str:
    """Return the first 128 bits of the public key's SHA-256 hash as 32 hexadecimal digits."""
    return fingerprint_of(_encoded(key.public_key()))


def key_hash(key: ec.EllipticCurvePublicKey) -> bytes:
    """Return the SHA-256 hash of a public key."""
    return hashlib.sha256(_encoded(key)).digest()


def _encoded(key: ec.EllipticCurvePublicKey) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _name_of(key: SigningKey) -> x509.Name:
    return _name(f"waypost {fingerprint(key)}")


def _name_of_purpose(purpose: bytes) -> x509.Name:
    return _name(hashlib.sha256(purpose).hexdigest())


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _certificate(
    subject: x509.Name,
    key: ec.EllipticCurvePublicKey,
    issuer: SigningKey,
    *,
    number: int = 0,
    begins: datetime.datetime = _BEGINS,
    ends: datetime.datetime = _ENDS,
) -> x509.CertificateBuilder:
    """Begin a certificate. ``number`` is its serial number, or 0 for a random one."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(_name_of(issuer))
        .public_key(key)
        .serial_number(number or x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()), critical=False
        )
    )
