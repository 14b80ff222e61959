"""Port allocation for processes that need an address before they start, or keep it over a restart.

The ports are below the ephemeral range, which starts at 32768 on Linux and 49152 elsewhere (RFC
6335, section 6). Neither an outgoing connection nor a server that requests port 0 can therefore
take a port while its process is down.
"""

import atexit
import socket
from collections import deque
from random import Random
from typing import Final

FIRST: Final = 20_000
LAST: Final = 32_000

# Only every second block of ports is used: 20000-20999, 22000-22999 and so on. A node may serve
# Nacos gRPC on its HTTP port plus 1000, so the blocks in between must stay free.
_BLOCK_SIZE: Final = 1000

# The most port reservations to keep. Each uses a file descriptor, so the oldest are released.
_RESERVED_MAX: Final = 64

_reserved: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Reserve and return ``count`` unused loopback ports."""
    ports: set[int] = set()
    rng = Random()
    for _ in range(LAST - FIRST):
        port = rng.randrange(FIRST, LAST)
        if len(ports) == count:
            break
        block = port // _BLOCK_SIZE
        if block % 2 == 1:
            continue

        try:
            # Reserve first. Otherwise, the test below could occupy another process's port just
            # when that process binds it.
            _reserve(port)
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        ports.add(port)
    return sorted(ports)


def _reserve(port: int) -> None:
    """Reserve a port, so that other processes that use this module do not pick the same port.

    The reservation is a UDP socket in the block above the port, where nodes use only TCP. It stays
    in place while a server on the port restarts, and is released when this process exits. Raise
    ``OSError`` if the port is already reserved.
    """
    reservation = socket.socket(type=socket.SOCK_DGRAM)
    try:
        reservation.bind(("127.0.0.1", port + _BLOCK_SIZE))
    except OSError:
        reservation.close()
        raise

    _reserved.append(reservation)
    atexit.register(reservation.close)
    if len(_reserved) > _RESERVED_MAX:
        _reserved.popleft().close()
