"""Write a certificate and key file pair, as a user with an external CA would provide."""

import datetime
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from waypost._base.protocol.access.certificates import (
    registry_certificate,
    registry_key,
    server_certificate,
)

AUTHORITY = registry_key(b"external authority")
AUTHORITY_PEM = registry_certificate(AUTHORITY).public_bytes(Encoding.PEM).decode()


def write_own(folder: Path, ends: datetime.datetime, name: str = "localhost") -> tuple[str, str]:
    """Write a currently valid certificate and its key, and return the paths of both files."""
    key = ec.generate_private_key(ec.SECP256R1())
    begins = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    signed = server_certificate([name], key, AUTHORITY, begins, ends)
    certificate, private = folder / "cert.pem", folder / "key.pem"
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    certificate.write_bytes(signed.public_bytes(Encoding.PEM))
    return str(certificate), str(private)


def in_days(days: float) -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
