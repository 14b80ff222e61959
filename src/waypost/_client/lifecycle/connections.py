"""Estimates a program's requests in flight from the kernel's statistics of its TCP connections.

Linux reports when each connection last sent and received data (sock_diag(7), as used by ``ss -i``),
without privileges. A request is waiting if the client sent the last data. A response is streaming
if data is queued for the client, or if the program sent data recently.

The kernel cannot distinguish a response that pauses from an idle keep-alive connection, so a long
pause counts as the end of the response. In all other unclear cases, a request counts as waiting.
"""

import struct
from math import inf
from time import monotonic
from typing import Final, NamedTuple

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.instance_address import EVERYWHERE
from waypost._client.lifecycle.messages import InFlight
from waypost._client.lifecycle.sock_diag import ESTABLISHED, LISTEN, TcpSocket, tcp_sockets
from waypost._client.lifecycle.sockets import Listening

PAUSE_S: Final = 4.0  # The longest pause of a stream. It covers a language model's usual pauses.

# Replaces `PAUSE_S` after a prompt response, which is most likely complete and not a stream. The
# idle connection of such a response delays a stop for this time, so the time is short. It is still
# long enough for a stream that sends one event per second.
FIRST_PAUSE_S: Final = 1.5

# A response is prompt if its last data followed the request within this time, as most do.
_PROMPT_MS: Final = 500

# The fields of `tcp_info` in linux/tcp.h that are the last six fields of `SocketStatistics`.
_TCP_INFO: Final = struct.Struct(
    "=44xI"  # tcpi_last_data_sent
    "4xII"  # tcpi_last_data_recv and tcpi_last_ack_recv
    "76xI"  # tcpi_segs_out
    "12xII"  # tcpi_data_segs_in and tcpi_data_segs_out
)


class SocketStatistics(NamedTuple):
    """The statistics of one socket, as seen from the program."""

    host: str
    is_listener: bool
    inode: int
    unread: int  # The bytes that the program has not read, or the connections it has not accepted.
    unsent: int  # The bytes that are queued for the client.
    since_sent_ms: int  # The time since the program last sent data.
    since_received_ms: int  # The time since the client last sent data.
    since_acknowledged_ms: int  # The time since the client last sent an acknowledgment.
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
        # When each socket, by inode, was last seen waiting. Its response began after that.
        self._waited_s: dict[int, float] = {}

    def requests(
        self, listening: Listening, *, quiet_s: float = inf, pauses: bool = True
    ) -> list[InFlight] | None:
        """Return the requests in flight, or None if the system hides them.

        A request is left out after ``quiet_s`` without data from its client. ``pauses`` includes
        the responses that may be pausing.
        """
        sockets = _sockets_at(listening, states=ESTABLISHED | LISTEN)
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
    sockets = _sockets_at(listening, states=LISTEN)
    if sockets is None:
        return False
    if is_loopback(listening.host):  # An inbound proxy has the same port at another address.
        return not any(
            is_loopback(listener.host) or listener.host in EVERYWHERE for listener in sockets
        )
    return not sockets


def _sockets_at(listening: Listening, states: int) -> list[SocketStatistics] | None:
    """Return a server's sockets, or None on failure. ``states`` has a bit for each TCP state."""
    if not listening.port:  # A Unix socket
        return []

    host = listening.host
    try:
        sockets = list(map(_statistics_of, tcp_sockets(states, listening.port)))
    except OSError, struct.error:
        return None

    # Other programs may listen on the same port at other addresses.
    if any(statistics.is_listener and statistics.host == host for statistics in sockets):
        return [statistics for statistics in sockets if statistics.host == host]
    return sockets


def _statistics_of(found: TcpSocket) -> SocketStatistics:
    tcp_info = _TCP_INFO.unpack_from(found.tcp_info)
    return SocketStatistics(
        found.host, found.is_listener, found.inode, found.unread, found.unsent, *tcp_info
    )
