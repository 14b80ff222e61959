"""Lists the sockets on which this process may be listening.

macOS rejects ``getsockopt(SO_ACCEPTCONN)``, so no Unix system is queried that way. A socket counts
if it is a stream socket that has an address but no peer. That includes a socket which is only
bound or is still connecting, so connect to an address before relying on it.

The descriptors belong to other code, and are passed to the C library directly. A Python socket
object would change their blocking mode if a default timeout is set and the system has no
``SOCK_NONBLOCK``, like macOS. Windows cannot list descriptors, so psutil reads its TCP table.
"""

import ctypes
import errno
import gc
import multiprocessing
import os
import selectors
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from time import monotonic
from typing import Final

from waypost._client.os_threads import unpatched

SocketAddress = tuple[str, int]
"""A host and a port, or the path of a Unix socket and 0."""

_IS_WINDOWS: Final = sys.platform == "win32"
_DESCRIPTORS: Final = Path("/dev/fd")
_DESCRIPTORS_TRIED: Final = 1024
"""How many descriptors to try if they cannot be listed. Servers open their sockets early."""
_RESCAN_S: Final = 2.0
"""How long a search for socket objects stays valid. It visits every object of the process."""
_ADDRESS_BYTES: Final = 128
"""The size of ``struct sockaddr_storage``."""
_FORBIDDEN: Final = (errno.EACCES, errno.EPERM, errno.ENOSYS)
"""The errors of a sandbox. Any other error only shows that a descriptor is not a listener."""


def own_addresses() -> set[SocketAddress]:
    """Return the addresses on which this process may be listening.

    Raises:
        OSError: The system does not allow the sockets to be listed.
    """
    return _windows_addresses() if _IS_WINDOWS else set(_unix_sockets().values())


def has_unaccepted_connections() -> bool:
    """Return True if a listening socket of this process has connections in its backlog.

    Stopping the server now would reset those connections. The affected clients could not safely
    retry, because they cannot determine whether their requests were processed. Windows does not
    report the backlog.
    """
    if _IS_WINDOWS:
        return False
    with unpatched("selectors", "DefaultSelector")() as selector:
        try:
            for descriptor in _unix_sockets():
                selector.register(descriptor, selectors.EVENT_READ | selectors.EVENT_WRITE)
        except OSError:  # A socket has just been closed. The caller looks again for a limited time.
            return True
        events = [(key.fd, event) for key, event in selector.select(0)]
    # A connection that was reset is readable too, but a listener is never writable.
    writable = {descriptor for descriptor, event in events if event & selectors.EVENT_WRITE}
    return any(descriptor not in writable for descriptor, _ in events)


def _windows_addresses() -> set[SocketAddress]:
    try:
        import psutil  # type: ignore[import-untyped]
    except ImportError as error:
        raise OSError(f"psutil cannot be imported ({error})") from error
    table = [
        (each.pid, (each.laddr.ip, each.laddr.port))
        for each in psutil.net_connections("tcp")
        if each.status == psutil.CONN_LISTEN and each.laddr
    ]
    own = {address for pid, address in table if pid == os.getpid()}
    # Windows attributes the socket of a worker to the parent that shared it. Wine names no owner.
    owners = (0, parent.pid) if (parent := multiprocessing.parent_process()) else (0,)
    unclear = frozenset(address for pid, address in table if pid in owners)
    return own | _with_socket_object(unclear, monotonic() // _RESCAN_S) if unclear else own


@lru_cache(1)
def _with_socket_object(addresses: frozenset[SocketAddress], _period: float) -> set[SocketAddress]:
    """Return the addresses for which this process has a Python socket object."""
    classes = socket.SocketType.__subclasses__()
    classes += [subclass for each in classes for subclass in each.__subclasses__()]
    bound: set[SocketAddress] = set()
    for each in gc.get_referrers(*classes):
        if type(each) in classes:
            with suppress(OSError):  # The socket is closed or unbound.
                bound.add(each.getsockname()[:2])
    return bound & addresses


def _unix_sockets() -> dict[int, SocketAddress]:
    return {each: address for each in _descriptors() if (address := _address_without_peer(each))}


def _descriptors() -> Iterable[int]:
    # FreeBSD lists only the standard streams by default, and Linux needs /proc for the directory.
    if sys.platform in ("linux", "darwin") and _DESCRIPTORS.is_dir():
        return map(int, os.listdir(_DESCRIPTORS))  # noqa: PTH208
    return range(_DESCRIPTORS_TRIED)


def _address_without_peer(descriptor: int) -> SocketAddress | None:
    # A connection that was shut down has no peer either, but macOS reports EINVAL for it.
    if _query("getpeername", descriptor) != errno.ENOTCONN:
        return None
    kind = _query("getsockopt", descriptor, socket.SOL_SOCKET, socket.SO_TYPE)
    if kind != bytes(ctypes.c_int(socket.SOCK_STREAM)):
        return None
    raw = _query("getsockname", descriptor)
    return parse_address(raw) if isinstance(raw, bytes) else None


def parse_address(raw: bytes) -> SocketAddress | None:
    """Parse a ``struct sockaddr``. Return None if it is unbound or of another family."""
    # Linux stores the family in two bytes. macOS and the BSDs store a length and then the family.
    family, port = raw[1] or raw[0], int.from_bytes(raw[2:4])
    if family == socket.AF_UNIX:
        path = os.fsdecode(raw[2:].rstrip(b"\0"))
        return (path, 0) if path else None
    if family not in (socket.AF_INET, socket.AF_INET6) or not port:
        return None
    host = socket.inet_ntop(family, raw[4:8] if family == socket.AF_INET else raw[8:24])
    return host.removeprefix("::ffff:") if "." in host else host, port


def _query(function: str, *arguments: int) -> bytes | int:
    """Call a socket function that fills a buffer. Return the content, or the error number."""
    buffer, size = ctypes.create_string_buffer(_ADDRESS_BYTES), ctypes.c_uint32(_ADDRESS_BYTES)
    if getattr(_c_library(), function)(*arguments, buffer, ctypes.byref(size)) == 0:
        return buffer.raw[: size.value]
    if (number := ctypes.get_errno()) in _FORBIDDEN:
        raise OSError(number, f"{function}: {os.strerror(number)}")
    return number


@cache
def _c_library() -> ctypes.CDLL:
    # The calls never block. PyDLL keeps the GIL, which a busy process is slow to hand back.
    return ctypes.PyDLL(None, use_errno=True)
