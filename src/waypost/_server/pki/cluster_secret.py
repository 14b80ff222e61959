"""A cluster's secret, and the keys that follow from it."""

import secrets
from functools import cached_property
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding

from waypost._protocol import certificates
from waypost._protocol.credentials import (
    HEX_DIGITS_MIN,
    SECRET_BYTES,
    is_complete,
    is_random,
    secret_text,
)
from waypost._protocol.identities import INVITE_PREFIX
from waypost.errors import Invalid

_PREFIX: Final = "wps_"


class ClusterSecret:
    """One secret.  Every node that has it derives the same keys."""

    def __init__(self, text: str) -> None:
        """Raises ``Invalid``, without repeating it, for a text that was cut or might be guessed."""
        _validate(text)
        self.text = text
        self.registry_key = certificates.registry_key(text.encode())
        """Signs the certificates of nodes and of doors."""
        self.fingerprint = certificates.fingerprint(self.registry_key)
        """Which registry this is: 32 hexadecimal digits."""
        self.clients_key = certificates.clients_key(text.encode())
        """Signs the certificates of clients, so that none of them passes for the registry."""
        self.operator_key = certificates.derive(text.encode(), b"waypost operators", SECRET_BYTES)
        self.peer_name = certificates.derive(text.encode(), b"waypost peers", 16).hex()
        """The server name that nodes ask each other for.  Such handshakes have their own queue."""

    @cached_property
    def certificate(self) -> bytes:
        """The certificate by which other people's clients know the registry, as PEM."""
        return certificates.registry_certificate(self.registry_key).public_bytes(Encoding.PEM)


def generate_cluster_secret() -> str:
    """Draw a secret for a new cluster."""
    return secret_text(_PREFIX, secrets.token_bytes(SECRET_BYTES))


def generate_invite() -> str:
    """Draw what one machine can exchange for the secret."""
    return secret_text(INVITE_PREFIX, secrets.token_bytes(SECRET_BYTES))


def read_cluster_secret(file: str | Path) -> ClusterSecret:
    """Read a secret; raises ``Invalid`` for one that is weak or was cut."""
    try:
        return ClusterSecret(Path(file).read_text("ascii", "replace").strip())
    except OSError as error:
        raise Invalid(f"secret: {file} cannot be read: {error.strerror}", field="secret") from None


def _validate(secret: str) -> None:
    if secret.startswith(_PREFIX):
        if not is_complete(_PREFIX, secret):
            raise Invalid(
                "secret: it is not complete, or has a wrong letter: copy it again", field="secret"
            )
    elif not is_random(secret):
        raise Invalid(
            "secret: somebody might guess it: take what 'waypost cluster secret' prints, or at "
            f"least {HEX_DIGITS_MIN} random hexadecimal digits",
            field="secret",
        )
