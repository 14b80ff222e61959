"""Reads the round-trip time of a TCP connection, which the kernel measures anyway.

Unlike the duration of a request, it includes neither the peer's work nor a stall of this process.

Sources: ``struct tcp_info`` in Linux's ``include/uapi/linux/tcp.h``, and ``struct
tcp_connection_info`` in macOS's ``netinet/tcp.h``.
"""

import socket
import struct
import sys
from typing import Any

if sys.platform == "darwin":
    _OPTION = getattr(socket, "TCP_CONNECTION_INFO", None)
    _FIELD = struct.Struct("=44xI")  # tcpi_srtt
    _UNIT_S = 1e-3
else:
    _OPTION = getattr(socket, "TCP_INFO", None)
    _FIELD = struct.Struct("=68xI")  # tcpi_rtt
    _UNIT_S = 1e-6


def round_trip_s(sock: Any) -> float:
    """Return a socket's smoothed round-trip time, or 0 if it is unknown, as it is on Windows."""
    if _OPTION is None:
        return 0.0

    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, _OPTION, _FIELD.size)
        (units,) = _FIELD.unpack(info)
    except OSError, ValueError, AttributeError, TypeError, struct.error:
        return 0.0  # The connection has closed, or a mock has replaced its socket.
    return float(units * _UNIT_S)
