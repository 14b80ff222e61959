"""The hooks' side of ``instrument`` and ``waypost run``. See ``_instrument.launch``.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import os
from typing import Any, Final, Literal

CLAIMS_VARIABLE = "_WAYPOST_CLAIMS"
"""The "PORT SECRET" for claims, or "". The secret keeps other users from sending a claim."""
defaults: Final[dict[str, dict[str, Any]]] = {}
"""The options of ``instrument`` by service name. They apply where a hook sets none."""
helper_until_s = 0.0
"""Until this monotonic time, this process lets the server that the command names go first."""
DATAGRAM_BYTES: Final = 65536
"""Windows raises an error unless the buffer can hold any datagram."""
_REPLY_S: Final = 2.0
"""The receiver replies within milliseconds, unless it has exited or is suspended."""


def parse_claim(message: bytes, secret: str, service: str) -> tuple[str, str]:
    """Return the step and the address of a claim, or empty strings for any other message."""
    _, _, rest = message.decode(errors="replace").partition(f"{secret} {service} ")
    step, _, address = rest.partition(" ")
    return step, address


def claim(
    service: str, step: Literal["start", "ask", "withdraw", "final"], address: str = ""
) -> str:
    """Send a claim to ``waypost run``, if it has started the program.

    The reply to "ask" is the selected "HOST PORT", or "". The first address is selected.
    """
    if receiver := os.environ.get(CLAIMS_VARIABLE):
        import _socket  # Gevent does not patch it.
        from contextlib import closing, suppress

        port, _, secret = receiver.partition(" ")
        # A process in another network namespace cannot reach the port.
        with suppress(OSError), closing(_socket.socket(type=_socket.SOCK_DGRAM)) as sender:
            sender.settimeout(_REPLY_S)
            sender.connect(("127.0.0.1", int(port)))
            sender.send(f"{secret} {service} {step} {address}".encode())
            if step == "ask":
                return sender.recv(DATAGRAM_BYTES).decode()
    return ""
