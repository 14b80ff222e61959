"""The special values in the address and the metadata of an instance."""

from collections.abc import Container
from typing import Final

from waypost.errors import Invalid
from waypost.model import MTLS_KEY

# The port of an instance that does not listen on any port, such as a Celery worker. Port 9 belongs
# to the Discard Protocol, so it is a harmless placeholder.
PLACEHOLDER_PORT: Final = 9

EVERYWHERE: Final = ("0.0.0.0", "::")


def refuse_mtls_key(meta: Container[str]) -> None:
    """Raise ``Invalid`` if a user's metadata claims that the instance has an inbound proxy."""
    if MTLS_KEY in meta:
        raise Invalid(
            f"The metadata key {MTLS_KEY!r} is reserved. Remove it, because Waypost sets it for "
            "each program that runs with mutual TLS.",
            field="meta",
        )


def refuse_wildcard(host: str | None) -> None:
    """Raise ``Invalid`` for a host on which a server can listen, but which nobody can call."""
    if host in EVERYWHERE:
        raise Invalid(
            f"The host {host} is a wildcard address that consumers cannot connect to. Pass a "
            "reachable address, or omit the host.",
            field="host",
        )
