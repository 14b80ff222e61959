"""The cluster secret and the keys that are derived from it."""

import secrets
from functools import cached_property
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.serialization import Encoding

from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.credentials import (
    HEX_DIGITS_MIN,
    INVITE_PREFIX,
    SECRET_BYTES,
    fault_of_secret,
    is_complete,
    secret_text,
    without_misplaced_secret,
)
from waypost._base.user_files import read_user_file
from waypost.errors import Invalid

_PREFIX: Final = "wps_"


class ClusterSecret:
    """A cluster secret. All nodes with the same secret derive the same keys."""

    def __init__(self, text: str) -> None:
        """Validate the secret and derive its keys.

        Raise ``Invalid`` if it is truncated or easy to guess. The message never contains the
        secret.
        """
        _validate(text)
        self.text = text

        # The key that signs node certificates and API server certificates.
        self.registry_key = certificates.registry_key(text.encode())

        # The 32 hexadecimal digits that identify the registry.
        self.fingerprint = certificates.fingerprint(self.registry_key)

        # The key that signs client certificates. A separate key is used for clients, so that a
        # client certificate cannot be used to impersonate a node.
        self.clients_key = certificates.clients_key(text.encode())

        self.operator_key = certificates.derive(text.encode(), b"waypost operators", SECRET_BYTES)

        # The TLS server name (SNI) that nodes send when they connect to each other. The accepting
        # node uses it to queue the handshakes of peers separately from those of clients.
        self.peer_name = certificates.derive(text.encode(), b"waypost peers", 16).hex()

    @cached_property
    def services_key(self) -> certificates.SigningKey:
        """The key that signs the certificates for mutual TLS, which the registry never accepts."""
        return certificates.services_key(self.text.encode())

    @cached_property
    def certificate(self) -> bytes:
        """The PEM-encoded CA certificate that third-party clients use to verify the registry."""
        return certificates.registry_certificate(self.registry_key).public_bytes(Encoding.PEM)


def generate_cluster_secret() -> str:
    return secret_text(_PREFIX, secrets.token_bytes(SECRET_BYTES))


def generate_invite() -> str:
    """Generate an invite code, which a joining node can exchange for the cluster secret."""
    return secret_text(INVITE_PREFIX, secrets.token_bytes(SECRET_BYTES))


def read_cluster_secret(file: str | Path) -> ClusterSecret:
    """Load a cluster secret from a file.

    Raise ``Invalid`` if the file cannot be read, or the secret is truncated or easy to guess.
    """
    try:
        return ClusterSecret(read_user_file(file).strip())
    except OSError as error:
        path = without_misplaced_secret(str(file))
        raise Invalid(
            f"The secret file {path} cannot be read: {error.strerror}.", field="secret"
        ) from None


def _validate(secret: str) -> None:
    if secret.startswith(_PREFIX):
        if not is_complete(_PREFIX, secret):
            raise Invalid(
                "The cluster secret is incomplete or contains a typo. Copy it again.",
                field="secret",
            )
    elif fault := fault_of_secret(secret):
        raise Invalid(
            f"The cluster secret {fault}. Use the output of 'waypost cluster "
            f"secret', or at least {HEX_DIGITS_MIN} random hexadecimal digits.",
            field="secret",
        )
