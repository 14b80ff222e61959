"""Port allocation for processes that need each other's addresses before they start.

The ports are below the ephemeral range, which starts at 32768 on Linux and 49152 elsewhere (RFC
6335, section 6). An outgoing connection therefore cannot take a port before its process binds it.
"""

import atexit
import socket
import sys
from collections import deque
from random import Random
from typing import Final

FIRST: Final = 20_000
LAST: Final = 32_000
_RESERVED_MAX: Final = 64
"""The maximum number of port reservations to keep.

Each reservation uses a file descriptor, so the oldest reservations are released beyond this limit.
"""
_reserved: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Reserve and return ``count`` unused loopback ports."""
    found: set[int] = set()
    for port in Random().sample(range(FIRST, LAST), LAST - FIRST):
        if port // 1000 % 2:
            # Use only ports 20000-20999, 22000-22999 and so on. A node also serves Nacos gRPC on
            # its HTTP port plus 1000, so the ranges in between must stay free.
            continue
        try:
            socket.create_server(("127.0.0.1", port)).close()
            _reserve(port)
        except OSError:
            continue
        found.add(port)
        if len(found) == count:
            break
    return sorted(found)


def _reserve(port: int) -> None:
    """Reserve a port, so that other processes that use this module do not pick the same port.

    The reservation is a Unix socket in Linux's abstract namespace (see unix(7)). It stays in place
    while a server on the port restarts, and is released when this process exits. Raise ``OSError``
    if the port is already reserved.
    """
    if sys.platform == "linux":
        reservation = socket.socket(socket.AF_UNIX)
        try:  # A socket that listens would delay each hook that searches this process for a server.
            reservation.bind(f"\0waypost-{port}")
        except OSError:
            reservation.close()
            raise
        _reserved.append(reservation)
        atexit.register(_reserved[-1].close)
        if len(_reserved) > _RESERVED_MAX:
            _reserved.popleft().close()
