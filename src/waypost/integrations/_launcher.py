"""The hooks' side of ``instrument`` and ``waypost run``. See ``_instrument.launch``.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import os
from typing import Any, Final

CLAIMS_VARIABLE = "_WAYPOST_CLAIMS"
"""The "PORT SECRET" for claims, or "". The secret keeps other users from sending a claim."""
defaults: Final[dict[str, dict[str, Any]]] = {}
"""The options of ``instrument`` by service name. They apply where a hook sets none."""


def claim_message(secret: str, service: str, *, is_final: bool) -> bytes:
    return f"{secret} {service} {is_final:d}".encode()


def claim(service: str, *, is_final: bool) -> None:
    """Notify ``waypost run``, if it has started the program, that a hook registers the service."""
    if receiver := os.environ.get(CLAIMS_VARIABLE):
        import socket
        from contextlib import suppress

        port, _, secret = receiver.partition(" ")
        # A process in another network namespace cannot reach the port.
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(
                claim_message(secret, service, is_final=is_final), ("127.0.0.1", int(port))
            )
