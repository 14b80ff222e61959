"""Estimates a program's requests in flight from the kernel's statistics of its TCP connections.

Linux reports when each connection last sent and received data (sock_diag(7), as used by ``ss -i``),
without privileges. A connection is busy if the client sent the last data, if data is queued, or if
the program sent data recently.

The kernel cannot distinguish a response that pauses from an idle keep-alive connection, so the
caller chooses the longest pause. In all other unclear cases, the connection counts as busy.
"""

import socket
import struct
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

# The layouts and numbers are from linux/netlink.h, linux/inet_diag.h and linux/tcp.h.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, _INET_DIAG_INFO = 4, 20, 0x301, 2
_ESTABLISHED, _LISTEN = 1, 10
_HEADER: Final = struct.Struct("=IH10x")
_REQUEST: Final = struct.Struct("=IHH8xBBBxI2s46x")
_SOCKET: Final = struct.Struct("=BB2x2s2x16s32xII8x")
_ATTRIBUTE: Final = struct.Struct("=HH")
_TCP_INFO: Final = struct.Struct("=44xI4xII76xI12xII")


class Connection(NamedTuple):
    """The statistics of one socket. The times are in milliseconds before now."""

    host: str
    is_listener: bool
    queued: int
    """Unread and unacknowledged bytes, or the connections that a listener has not accepted yet."""
    sent_ms: int
    received_ms: int
    acknowledged_ms: int
    segments_sent: int
    data_segments_received: int
    data_segments_sent: int

    def is_busy(self, pause_s: float) -> bool:
        """Return True if a request may be in flight, given the longest pause of a response."""
        if self.queued or self.is_listener:
            return self.queued > 0
        if self.sent_ms < pause_s * 1000:
            return True
        if not self.data_segments_received or not self.data_segments_sent:
            return self.data_segments_received > 0
        if self.sent_ms != self.received_ms:
            return self.received_ms < self.sent_ms
        # Both happened in one tick of the kernel's clock (up to 10 ms). The response came last if
        # the client acknowledged it later. Also, the kernel sends one bare acknowledgment for the
        # first request, and another for any request that has to wait.
        bare_acknowledgments = self.segments_sent - self.data_segments_sent
        return self.acknowledged_ms >= self.sent_ms and bare_acknowledgments > 1


def count_busy(host: str, port: int, pause_s: float) -> int | None:
    """Return the number of busy connections to a local port, or None if the system hides them."""
    try:
        sockets = [*_read(socket.AF_INET, port), *_read(socket.AF_INET6, port)]
    except (OSError, struct.error):
        return None
    # Other programs may listen on the same port at other addresses.
    if any(each.is_listener and each.host == host for each in sockets):
        sockets = [each for each in sockets if each.host == host]
    return sum(each.is_busy(pause_s) for each in sockets)


def _read(family: int, port: int) -> Iterator[Connection]:
    if sys.platform != "linux":
        raise OSError("sock_diag needs Linux")
    request = _REQUEST.pack(
        *(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST, family, socket.IPPROTO_TCP),
        *(1 << _INET_DIAG_INFO - 1, 1 << _ESTABLISHED | 1 << _LISTEN, port.to_bytes(2)),
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        while True:
            for kind, body in _split(kernel.recv(65536), _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:  # The last message contains an error number, or 0.
                    if any(body[:4]):
                        raise OSError("sock_diag is not supported")
                    return
                _, state, local_port, address, unread, unsent = _SOCKET.unpack_from(body)
                if int.from_bytes(local_port) != port:
                    continue
                info = dict(_split(body[_SOCKET.size :], _ATTRIBUTE)).get(_INET_DIAG_INFO, b"")
                yield Connection(
                    socket.inet_ntop(family, address[:4] if family == socket.AF_INET else address),
                    state == _LISTEN,
                    unread if state == _LISTEN else unread + unsent,
                    *_TCP_INFO.unpack_from(info),
                )


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message or attribute in ``data``."""
    start = 0
    while start < len(data):
        length, kind = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + length]
        start += (length + 3) & ~3
