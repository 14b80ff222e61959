"""The messages that the hooks of a program send to ``waypost run``.

- "start": A hook has started, so the wrapper leaves the registration and the drain to it.
- "query": A detected server requests the selected "HOST PORT". The first one sent is selected.
- "withdraw": That server does not register, because another one is selected.
- "serving": A hook has found its server. The receiver warns if this message does not arrive.

The receiver is the wrapper, or else the program's main process. It has a UDP port on the loopback
address. Unlike a pipe or a file, a datagram works through any launcher and needs no directory.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import os
from typing import TYPE_CHECKING, Any, Final, Literal

if TYPE_CHECKING:
    from _socket import socket

RECEIVER_VARIABLE: Final = "_WAYPOST_RECEIVER"
"""The receiver's "PORT SECRET", or "". The secret keeps other users from sending messages."""
defer_until_s = 0.0
"""The monotonic time until which the queries of this process contain no address.

It is set in a subprocess that is not a worker, such as a metrics exporter. Its server would
otherwise be selected if it started before the program's main server.
"""
DATAGRAM_BYTES: Final = 65536
"""Windows raises an error unless the buffer can hold any datagram."""
_REPLY_S: Final = 2.0
"""The receiver replies within milliseconds, unless it has exited or is suspended."""


class Receiver:
    """Handles the messages for one service. A thread or an event loop reads the socket."""

    def __init__(self, udp: "socket", service: str) -> None:
        udp.bind(("127.0.0.1", 0))
        secret = os.urandom(16).hex()
        self._udp, self._prefix = udp, f"{secret} {service} "
        self.environment = {RECEIVER_VARIABLE: f"{udp.getsockname()[1]} {secret}"}
        self.selected = ""

    def receive(self, message: bytes) -> tuple[str, str]:
        """Record a message, and return its kind and address. Both are "" for other datagrams."""
        _, _, rest = message.decode(errors="replace").partition(self._prefix)
        kind, _, address = rest.partition(" ")
        if kind == "serving" or not self.selected:
            self.selected = address
        return kind, address

    def reply(self, sender: Any) -> None:
        """Send the selected address to the sender of a query, unless it has exited."""
        from contextlib import suppress

        with suppress(OSError):
            self._udp.sendto(self.selected.encode(), sender)


def send_message(
    service: str, kind: Literal["start", "query", "withdraw", "serving"], address: str = ""
) -> str:
    """Send a message if ``waypost run`` has started the program. Return the reply, or ""."""
    if receiver := os.environ.get(RECEIVER_VARIABLE):
        import _socket  # Gevent does not patch it.
        from contextlib import closing, suppress

        port, _, secret = receiver.partition(" ")
        # A process in another network namespace cannot reach the port.
        with suppress(OSError), closing(_socket.socket(type=_socket.SOCK_DGRAM)) as sender:
            sender.settimeout(_REPLY_S)
            sender.connect(("127.0.0.1", int(port)))
            sender.send(f"{secret} {service} {kind} {address}".encode())
            if kind == "query":
                return sender.recv(DATAGRAM_BYTES).decode()
    return ""
