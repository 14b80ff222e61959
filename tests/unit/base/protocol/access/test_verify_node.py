"""The client's DER reader accepts a genuine node certificate, and rejects every altered one."""

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.verify_node import check_node
from waypost.errors import Unavailable

pytestmark = pytest.mark.slow

REGISTRY = certificates.registry_key(b"secret")
FINGERPRINT = certificates.fingerprint(REGISTRY)
CERTIFICATE = certificates.node_certificate("a", certificates.generate_key(), REGISTRY)
GENUINE = CERTIFICATE.public_bytes(Encoding.DER)


def test_genuine_certificate_is_accepted() -> None:
    check_node(GENUINE, FINGERPRINT)


def test_truncated_certificate_is_rejected() -> None:
    for length in range(len(GENUINE)):
        with pytest.raises(Unavailable):
            check_node(GENUINE[:length], FINGERPRINT)


@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_altered_certificate_is_rejected(mask: int) -> None:
    for part in (CERTIFICATE.tbs_certificate_bytes, CERTIFICATE.signature):
        start = GENUINE.index(part)
        for position in range(start, start + len(part)):
            altered = bytearray(GENUINE)
            altered[position] ^= mask
            with pytest.raises(Unavailable):
                check_node(bytes(altered), FINGERPRINT)
