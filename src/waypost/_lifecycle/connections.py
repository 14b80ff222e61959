"""Estimates a program's requests in flight from the kernel's statistics of its TCP connections.

Linux reports when each connection last sent and received data (sock_diag(7), as used by ``ss -i``),
without privileges. A request is waiting if the client sent the last data. A response is streaming
if data is queued for the client, or if the program sent data recently.

The kernel cannot distinguish a response that pauses from an idle keep-alive connection, so a long
pause counts as the end of the response. In all other unclear cases, a request counts as waiting.
"""

import socket
import struct
import sys
from collections.abc import Iterator
from math import inf
from time import monotonic
from typing import Final, NamedTuple

from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.sockets import Listening
from waypost._net.ip import is_loopback
from waypost._protocol.instance_address import EVERYWHERE

PAUSE_S: Final = 4.0
"""The longest pause of a stream. It covers the usual pauses of a language model."""
FIRST_PAUSE_S: Final = 1.5
"""Replaces ``PAUSE_S`` after a prompt response, which is most likely complete and not a stream.

The idle connection of such a response delays a stop for this time, so the time is short. It is
still long enough for a stream that sends one event per second.
"""
_PROMPT_MS: Final = 500
"""A response is prompt if its last data followed the request within this time, as most do."""

# The layouts and numbers are from linux/netlink.h, linux/inet_diag.h and linux/tcp.h.
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_INET_DIAG_INFO = 2
_ESTABLISHED = 1
_LISTEN = 10
# A request selects TCP states and attributes with one bit for each.
_WANT_ESTABLISHED: Final = 1 << _ESTABLISHED
_WANT_LISTEN: Final = 1 << _LISTEN
_WANT_TCP_INFO: Final = 1 << (_INET_DIAG_INFO - 1)
_HEADER: Final = struct.Struct("=IH10x")
"""The length and the type in ``nlmsghdr``. An "x" skips the bytes of unused fields."""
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
    "II4x"  # The sizes of the receive queue and the send queue
    "I"  # The inode
)
_ATTRIBUTE: Final = struct.Struct("=HH")
"""The length and the type in ``nlattr``."""
_TCP_INFO: Final = struct.Struct(
    "=44xI"  # tcpi_last_data_sent
    "4xII"  # tcpi_last_data_recv and tcpi_last_ack_recv
    "76xI"  # tcpi_segs_out
    "12xII"  # tcpi_data_segs_in and tcpi_data_segs_out
)
"""The fields of ``tcp_info`` that are the last six fields of ``SocketStatistics``."""


class SocketStatistics(NamedTuple):
    """The statistics of one socket, as seen from the program."""

    host: str
    is_listener: bool
    inode: int
    unread: int
    """The bytes that the program has not read, or the connections that it has not accepted."""
    unsent: int
    """The bytes that are queued for the client."""
    since_sent_ms: int
    """The time since the program last sent data."""
    since_received_ms: int
    """The time since the client last sent data."""
    since_acknowledged_ms: int
    """The time since the client last sent an acknowledgment."""
    segments_sent: int
    data_segments_received: int
    data_segments_sent: int

    @property
    def may_be_streaming(self) -> bool:
        """Whether the program has sent data so recently that its response may only be pausing."""
        request_to_last_data_ms = self.since_received_ms - self.since_sent_ms
        is_prompt = request_to_last_data_ms < _PROMPT_MS
        longest_pause_s = FIRST_PAUSE_S if is_prompt else PAUSE_S
        return self.since_sent_ms < longest_pause_s * 1000

    @property
    def is_waiting(self) -> bool:
        """Whether the client appears to wait for a response."""
        if self.unread:
            return True
        if not self.data_segments_received or not self.data_segments_sent:
            return self.data_segments_received > 0  # At most one side has sent data.
        if self.since_sent_ms != self.since_received_ms:
            # The client waits if it has sent last, so that less time has passed since its data.
            return self.since_received_ms < self.since_sent_ms

        # Both sides sent data in one tick of the kernel's clock (up to 10 ms), so the times do not
        # show the order. The client counts as waiting if two signs agree:
        # 1. It has acknowledged nothing since then, although it would after a response.
        # 2. The kernel has sent more than one acknowledgment without data. It sends one for the
        #    first request, and another for any request that has to wait.
        bare_acknowledgments = self.segments_sent - self.data_segments_sent
        is_unacknowledged = self.since_acknowledged_ms >= self.since_sent_ms
        return is_unacknowledged and bare_acknowledgments > 1


class Connections:
    """Follows the connections of one server during its stop."""

    def __init__(self) -> None:
        self._waited_s: dict[int, float] = {}
        """When each socket, by inode, was last seen waiting. Its response began after that."""

    def requests(
        self, listening: Listening, *, quiet_s: float = inf, pauses: bool = True
    ) -> list[InFlight] | None:
        """Return the requests in flight, or None if the system hides them.

        Args:
            listening: The server's address.
            quiet_s: The time without data from the client after which a request is left out.
            pauses: Whether to include the responses that may be pausing.
        """
        sockets = _sockets_at(listening, states=_WANT_ESTABLISHED | _WANT_LISTEN)
        if sockets is None:
            return None

        requests = list[InFlight]()
        now_s = monotonic()
        for statistics in sockets:
            if statistics.is_listener:
                # Each connection that has not been accepted yet is a request of unknown age.
                requests += [InFlight(age_s=inf, stream_s=None)] * statistics.unread
            elif statistics.is_waiting and statistics.since_received_ms < quiet_s * 1000:
                self._waited_s[statistics.inode] = now_s
                # The age counts from the previous response. Counting from the last received data
                # would make a long upload look new.
                requests.append(InFlight(age_s=statistics.since_sent_ms / 1000, stream_s=None))
            elif statistics.unsent or (pauses and statistics.may_be_streaming):
                age_s = statistics.since_received_ms / 1000
                stream_s = self._stream_s(statistics.inode, now_s)
                requests.append(InFlight(age_s=age_s, stream_s=stream_s))
        return requests

    def _stream_s(self, inode: int, now_s: float) -> float:
        """Return the time since a response began, or infinity if its beginning was not seen."""
        waited_s = self._waited_s.get(inode)
        return inf if waited_s is None else now_s - waited_s


def is_closed(listening: Listening) -> bool:
    """Return True if it is known that no TCP socket listens on a port."""
    sockets = _sockets_at(listening, states=_WANT_LISTEN)
    if sockets is None:
        return False
    if is_loopback(listening.host):  # An inbound proxy has the same port at another address.
        return not any(
            is_loopback(listener.host) or listener.host in EVERYWHERE for listener in sockets
        )
    return not sockets


def _sockets_at(listening: Listening, states: int) -> list[SocketStatistics] | None:
    """Return a server's sockets, or None on failure. ``states`` has a bit for each TCP state."""
    host = listening.host
    sockets: list[SocketStatistics] = []
    try:
        for family in (socket.AF_INET, socket.AF_INET6):
            sockets += _read(family, listening.port, states)
    except OSError, struct.error:
        return None

    # Other programs may listen on the same port at other addresses.
    if any(statistics.is_listener and statistics.host == host for statistics in sockets):
        return [statistics for statistics in sockets if statistics.host == host]
    return sockets


def _read(family: int, port: int, states: int) -> Iterator[SocketStatistics]:
    """Ask the kernel for the sockets of one address family that have a local port."""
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

                statistics = _parse_socket(body, family, port)
                if statistics is not None:
                    yield statistics


def _parse_socket(body: bytes, family: int, port: int) -> SocketStatistics | None:
    """Parse the message about one socket, or return None if the socket has another port."""
    _, state, local_port, address, unread, unsent, inode = _SOCKET.unpack_from(body)
    if int.from_bytes(local_port) != port:
        return None

    if family == socket.AF_INET:
        address = address[:4]
    host = socket.inet_ntop(family, address)

    attributes = dict(_split(body[_SOCKET.size :], _ATTRIBUTE))
    tcp_info = _TCP_INFO.unpack_from(attributes.get(_INET_DIAG_INFO, b""))
    return SocketStatistics(host, state == _LISTEN, inode, unread, unsent, *tcp_info)


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message or attribute in ``data``."""
    start = 0
    while start < len(data):
        length, kind = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + length]
        start += (length + 3) // 4 * 4  # Each one is padded to a multiple of four bytes.
