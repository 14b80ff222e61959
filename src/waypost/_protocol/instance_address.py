"""The special values in the address of an instance."""

from typing import Final

from waypost.errors import Invalid

PLACEHOLDER_PORT: Final = 9
"""The port of an instance that does not listen on any port, such as a Celery worker.

Port 9 belongs to the Discard Protocol, so it is a harmless placeholder.
"""
EVERYWHERE: Final = ("0.0.0.0", "::")


def refuse_wildcard(host: str | None) -> None:
    """Raise ``Invalid`` for a host on which a server can listen, but which nobody can call."""
    if host in EVERYWHERE:
        raise Invalid(
            f"The host {host} is a wildcard address that consumers cannot connect to. Pass a "
            "reachable address, or omit the host.",
            field="host",
        )
