"""Verify that a TLS server is a node of the registry with a given fingerprint.

The TLS handshake has already proved that the server owns the key in its certificate. Since anyone
can create a certificate, three checks remain. The certificate must embed a registry's public key,
that key must match the fingerprint, and that key must have signed the certificate. No certificate
authority or clock is involved. A proxy between the client and the node is harmless, because it
cannot decrypt the traffic.

This module parses the certificate's DER encoding itself, because cryptography before version 44
cannot parse the OID of the registry key extension. The parser need not be strict. OpenSSL has
already parsed the certificate, and the registry must have signed the bytes that hold both keys.

Every client process imports this module. It avoids the ``x509`` and ``serialization`` modules of
cryptography, which would triple the time of that import.
"""

import hashlib
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from waypost.errors import Unavailable

# The most verified certificates to cache. Each node has one, so this is enough for several
# clusters.
_NODE_CACHE_MAX: Final = 64

# The DER encoding of `certificates.REGISTRY_OF_NODE`.
_REGISTRY_OF_NODE: Final = bytes.fromhex("06146983e1af8ed6ffbbaab6f583c2b686fffa94c450")


def fingerprint_of(encoded: bytes) -> str:
    """Return the fingerprint of a DER-encoded public key."""
    return hashlib.sha256(encoded).hexdigest()[:32]


@lru_cache(_NODE_CACHE_MAX)
def check_node(certificate: bytes, fingerprint: str) -> None:
    """Raise ``Unavailable`` unless the certificate belongs to a node of the given registry."""
    try:
        signed, signature, registry = _parse(certificate)
    except ValueError:
        raise _impostor(fingerprint, "it is not a node certificate") from None
    if fingerprint_of(registry) != fingerprint:
        raise _impostor(fingerprint, f"it belongs to the registry {fingerprint_of(registry)}")

    # The fingerprint matches, so these bytes are the registry's own P-256 key (RFC 5480).
    _algorithm, point = _children(registry)
    key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), _bits(point))
    try:
        key.verify(signature, signed, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        raise _impostor(fingerprint, "it is not signed by the registry") from None


def _parse(certificate: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the signed part, the signature and the registry's public key (RFC 5280, section 4.1).

    Raises:
        ValueError: The certificate is malformed or does not contain a registry key.
    """
    signed, _algorithm, signature = _children(certificate)
    *_, last_field = _children(signed)
    (extensions,) = _children(last_field)
    for extension in _children(extensions):
        oid, *_, value = _children(extension)
        if oid == _REGISTRY_OF_NODE:
            return signed, _bits(signature), _content(value)
    raise ValueError("The certificate has no registry key.")


def _children(element: bytes) -> list[bytes]:
    """Split the content of a DER element into the elements that it contains."""
    children: list[bytes] = []
    rest = _content(element)
    while rest:
        _, end = _bounds(rest)
        children.append(rest[:end])
        rest = rest[end:]
    return children


def _content(element: bytes) -> bytes:
    start, end = _bounds(element)
    return element[start:end]


def _bits(element: bytes) -> bytes:
    """Return the content of a DER bit string, without the byte that counts its unused bits."""
    return _content(element)[1:]


def _bounds(data: bytes) -> tuple[int, int]:
    """Return the start and end of the first DER element's content (X.690, section 8.1.3)."""
    _tag, length = data[:2]
    start = 2
    if length == 0x80:
        raise ValueError("DER does not allow an indefinite length.")
    if length > 0x80:  # The low 7 bits are the size of the length field.
        start += length - 0x80
        length = int.from_bytes(data[2:start], "big")

    if start + length > len(data):
        raise ValueError("The DER element is truncated.")
    return start, start + length


def _impostor(fingerprint: str, why: str) -> Unavailable:
    return Unavailable(
        f"The server's certificate does not match fingerprint {fingerprint}, because {why}. "
        "No credentials were sent. Check the address, or ask an admin for the current connection "
        "string."
    )
