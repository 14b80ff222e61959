"""Ports for programs that have to know each other's before they start.

They are below those that systems give to whoever connects (from 32768 on Linux, 49152 elsewhere:
RFC 6335, section 6), so none is taken by a passing connection before its program listens there.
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
_reserved: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """So many ports of the loopback address that nobody listens on."""
    found: set[int] = set()
    for port in Random().sample(range(FIRST, LAST), LAST - FIRST):
        if port // 1000 % 2:
            continue  # the Nacos door listens 1000 above a node's HTTP port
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
    """Keep other callers off a port, also while its program restarts; raises ``OSError``.

    The lock is a name in Linux's abstract namespace (unix(7)), which ends with this process.
    """
    if sys.platform == "linux":
        _reserved.append(socket.create_server(f"\0waypost-{port}", family=socket.AF_UNIX))
        atexit.register(_reserved[-1].close)
        if len(_reserved) > _RESERVED_MAX:
            _reserved.popleft().close()
