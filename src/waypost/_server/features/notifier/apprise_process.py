"""The process in which Apprise delivers one message.

Its input is JSON with the URL and the text. If the text is empty, it only checks the URL. A process
of its own can be killed, keeps the URL out of the node's log, and lets a hook check every address.
"""

import json
import socket
import sys
from typing import Any, Final

lazy import apprise

from waypost._base.net.ip import read_address
from waypost._client.probes.dialing import is_never_allowed

# The exit codes. Python itself uses 1 and 2.
UNKNOWN_URL: Final = 3
BLOCKED: Final = 4
UNDELIVERED: Final = 5


class AddressGuard:
    """An audit hook that refuses the addresses to which a node never connects."""

    def __init__(self) -> None:
        self.has_refused = False

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("socket.connect", "socket.sendto", "socket.sendmsg"):
            return
        sock, target = arguments
        if target is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
            return

        for *_, resolved in socket.getaddrinfo(target[0], None, sock.family):
            address = read_address(str(resolved[0]))
            if address is None or is_never_allowed(address):
                self.has_refused = True
                raise PermissionError("The address is blocked.")


def main() -> int:
    url, text = json.load(sys.stdin.buffer)
    guard = AddressGuard()
    sys.addaudithook(guard)

    client: Any = apprise.Apprise()
    if not client.add(url):
        return UNKNOWN_URL
    if not text:
        return 0

    heading, _, body = text.partition("\n")
    if client.notify(body, title=heading, body_format="text"):
        return 0
    return BLOCKED if guard.has_refused else UNDELIVERED


if __name__ == "__main__":
    sys.exit(main())
