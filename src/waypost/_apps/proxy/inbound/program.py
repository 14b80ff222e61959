"""The program behind an inbound proxy, and the connections to it."""

import asyncio
import errno
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from itertools import product
from typing import Final, NamedTuple

from waypost._base.net.host_names import address_family

CHECKS_PATH: Final = "/.waypost/checks/"  # The start of the secret path of each health check.

# The time limit for connecting to the program, whose accept queue may be full.
_CONNECT_S: Final = 5.0

_IP_BIND_ADDRESS_NO_PORT: Final = 24  # See ip(7). A Python built on old headers lacks the name.

# Runs a health check, and returns the HTTP response for the node, or no bytes for a reset.
Probe = Callable[[], Awaitable[bytes]]


class LocalRoute(NamedTuple):
    """The way from an inbound proxy to its program."""

    # The local address from which the proxy connects, or "" for any. Many programs give a caller
    # from a loopback address more rights than a remote one.
    source: str
    host: str  # The IP address on which the program listens.
    port: int

    async def connect(self) -> socket.socket:
        """Return a connection to the program, or raise ``OSError``."""
        sock = socket.socket(address_family(self.host), socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            if self.source:
                _bind_without_port(sock, self.source)

            # Don't use the loop's ``sock_connect``, which would resolve the address in a thread.
            error_number = sock.connect_ex((self.host, self.port))
            if error_number not in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
                raise OSError(error_number, os.strerror(error_number))

            try:
                sock.getpeername()  # A connection within one machine is usually complete by now.
            except OSError:
                await _until_connected(sock)
        except BaseException:
            sock.close()
            raise
        return sock


def _bind_without_port(sock: socket.socket, host: str) -> None:
    """Leave the choice of the port to ``connect``, which can share it with other connections.

    A port that ``bind`` has chosen is lost to all programs until a minute after the close.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # A sandbox may lack the option.
            sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    sock.bind((host, 0))


async def _until_connected(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    is_writable = asyncio.Event()
    loop.add_writer(sock.fileno(), is_writable.set)
    try:
        async with asyncio.timeout(_CONNECT_S):
            await is_writable.wait()
        error_number = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except TimeoutError:
        error_number = errno.ETIMEDOUT
    finally:
        loop.remove_writer(sock.fileno())

    if error_number:
        raise OSError(error_number, os.strerror(error_number))


async def find_route(sources: Iterable[str], hosts: Iterable[str], port: int) -> LocalRoute | None:
    """Return the first route on which the program accepts a connection, if there is one."""
    for source, host in product(sources, hosts):
        if source and address_family(source) != address_family(host):
            continue

        route = LocalRoute(source, host, port)
        with suppress(OSError), await route.connect():
            return route
    return None


class Program(NamedTuple):
    """The program behind an inbound proxy."""

    route: LocalRoute
    authority: str  # The host and port of the instance.

    # The instance's name in a refusal, which lets a Waypost caller try another instance.
    target: str

    open_paths: Collection[bytes]  # The paths that anyone may request.
    probes: Mapping[bytes, Probe]  # The health check for each secret path.
