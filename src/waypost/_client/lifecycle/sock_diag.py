"""Asks Linux for its TCP sockets in certain states, as ``ss`` does (sock_diag(7))."""

import socket
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

# The layouts and numbers are from linux/netlink.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_INET_DIAG_INFO = 2
# A request selects TCP states and attributes with one bit for each.
ESTABLISHED: Final = 1 << 1
LISTEN: Final = 1 << 10
_WANT_TCP_INFO: Final = 1 << (_INET_DIAG_INFO - 1)
_HEADER: Final = struct.Struct("=IH10x")  # The length and the type in nlmsghdr
_ATTRIBUTE: Final = struct.Struct("=HH")  # The length and the type in nlattr
_REQUEST: Final = struct.Struct(
    "=IHH8x"  # nlmsghdr: the length, the type and the flags
    "BBBx"  # inet_diag_req_v2: the family, the protocol and the wanted attributes
    "I"  # The wanted states
    "2s46x"  # The local port, and the rest of the socket's id
)
_SOCKET: Final = struct.Struct(
    "=BB2x"  # inet_diag_msg: the family and the state
    "2s2x"  # The local port
    "16s32x"  # The local address
    "II"  # The sizes of the receive queue and the send queue
    "II"  # The user and the inode
)


class TcpSocket(NamedTuple):
    """One socket, with its local address."""

    host: str
    port: int
    is_listener: bool
    # The received bytes that wait for the program, or a listener's waiting connections.
    unread: int

    unsent: int
    user: int
    inode: int
    attributes: bytes = b""

    @property
    def tcp_info(self) -> bytes:
        """The structure of that name in linux/tcp.h."""
        return dict(_split(self.attributes, _ATTRIBUTE)).get(_INET_DIAG_INFO, b"")


def tcp_sockets(states: int, port: int = 0) -> list[TcpSocket]:
    """Return the sockets in some states, on a local port or on all.

    Raises:
        OSError: The system lacks sock_diag, or forbids it.
    """
    families = socket.AF_INET, socket.AF_INET6
    found = [_parse(body) for family in families for body in _dump(family, states, port)]
    return [each for each in found if port in (0, each.port)]


def _dump(family: int, states: int, port: int) -> Iterator[bytes]:
    if sys.platform != "linux":
        raise OSError("sock_diag needs Linux")

    request = _REQUEST.pack(
        _REQUEST.size,
        _SOCK_DIAG_BY_FAMILY,
        _DUMP_REQUEST,
        family,
        socket.IPPROTO_TCP,
        _WANT_TCP_INFO,
        states,
        port.to_bytes(2),
    )

    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        while True:
            for kind, body in _split(kernel.recv(65536), _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # The last message contains an error number, or 0.
                    error_number = body[:4]
                    if any(error_number):
                        raise OSError("sock_diag is not supported")
                    return
                yield body


def _parse(body: bytes) -> TcpSocket:
    family, state, port, address, unread, unsent, user, inode = _SOCKET.unpack_from(body)
    host = socket.inet_ntop(family, address[:4] if family == socket.AF_INET else address)
    is_listener = 1 << state == LISTEN
    rest = body[_SOCKET.size :]
    return TcpSocket(host, int.from_bytes(port), is_listener, unread, unsent, user, inode, rest)


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message or attribute in ``data``."""
    start = 0
    while start < len(data):
        length, kind = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + length]
        start += (length + 3) // 4 * 4  # Each one is padded to a multiple of four bytes.
