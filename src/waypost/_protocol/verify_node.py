"""How a client that knows a registry's fingerprint finds out whether it speaks to one of its nodes.

TLS has proved already that the other side owns the key in its certificate.  Anybody can make a
certificate, so three things are left to check: it has a registry's public key, that key has the
fingerprint, and it has signed the certificate.  No authority and no clock is asked.

It does not matter who carried the bytes: whoever passes them on cannot read them.
"""

from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_der_public_key

from waypost._protocol.certificates import REGISTRY_OF_NODE, fingerprint_of, is_signed_by
from waypost.errors import Unavailable

_NODES_KEPT: Final = 64


@lru_cache(_NODES_KEPT)
def check_node(certificate: bytes, fingerprint: str) -> None:
    """Raise ``Unavailable`` unless this certificate is of a node of that registry."""
    try:
        shown = x509.load_der_x509_certificate(certificate)
        registry = shown.extensions.get_extension_for_oid(REGISTRY_OF_NODE).value.public_bytes()
    except Exception:  # noqa: BLE001 - a stranger has sent it, and it may be wrong in any way
        raise _impostor(fingerprint, "it shows no certificate of a node") from None
    if fingerprint_of(registry) != fingerprint:
        raise _impostor(fingerprint, f"it is of the registry {fingerprint_of(registry)}")
    key = load_der_public_key(registry)
    assert isinstance(key, ec.EllipticCurvePublicKey), "the registry with this fingerprint made it"
    if not is_signed_by(shown, key):
        raise _impostor(fingerprint, "the registry has not signed its certificate")


def _impostor(fingerprint: str, why: str) -> Unavailable:
    return Unavailable(
        f"it has not proved that it is of the registry {fingerprint}, and was told nothing: {why}: "
        "see that the address is right, or ask an admin for the present line"
    )
