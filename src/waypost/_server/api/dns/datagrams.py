"""Queries by UDP: read until there is none, or a batch of them is answered.

One turn of the event loop serves many queries, and never so many that others wait long.  A reply
that the kernel does not take is dropped, as the network may do with any datagram.

On a wildcard address a reply leaves from the very address that was asked (RFC 2181, section 4.1):
on Linux the kernel tells it with each datagram (``IP_PKTINFO``, ip(7); RFC 3542, section 6).
"""

import functools
import logging
import socket
import struct
import sys
from collections.abc import Callable
from typing import Any, Final

from waypost._server.api.dns.message import QUERY_BYTES_MAX, Question
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.replies import Alias
from waypost._server.api.dns.reply_rate import ReplyRate

log = logging.getLogger("waypost.api.dns")

BATCH: Final = 64
RECEIVE_BYTES: Final = 4 << 20
Address = tuple[Any, ...]
Source = list[tuple[int, int, bytes]]
"""Ancillary data that says from which address a reply leaves; empty for the socket's own."""
Send = Callable[[bytes], None]
Reply = Callable[[bytes], bytes | Question | Alias | None]
Elsewhere = Callable[[bytes, Question | Alias, Address, Send], None]
"""Takes a query, what to ask other servers for it, the client, and how to answer it."""

_IP_PKTINFO: Final = 8
_IPV6_RECVPKTINFO: Final = 49
_IPV6_PKTINFO: Final = 50
_INFO_V4: Final = struct.Struct("=i4s4s")
_ROOM: Final = 64
_LOCAL: Final = "127."
"""Most clients are on the same machine, and never limited: this saves a call for each."""


class Datagrams:
    """One bound socket."""

    def __init__(
        self,
        family: int,
        address: Address,
        reply: Reply,
        elsewhere: Elsewhere,
        counts: DnsMetrics,
        rate: ReplyRate,
    ) -> None:
        """Raises ``OSError`` for an address that is taken."""
        self._reply = reply
        self._elsewhere = elsewhere
        self._counts = counts
        self._count = counts.by_udp.count
        self._rate = rate
        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
            self._is_everywhere = sys.platform == "linux" and address[0] in ("0.0.0.0", "::")
            if family == socket.AF_INET6:
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, True)
                if self._is_everywhere:
                    self._socket.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, True)
            elif self._is_everywhere:
                self._socket.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, True)
            self._socket.bind(address)
        except BaseException:
            self._socket.close()
            raise

    def fileno(self) -> int:
        """For the event loop to watch."""
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def on_readable(self) -> None:
        """Answer the queries that have arrived.

        The replies leave together, so that a resolver with many of them is woken less often.
        """
        read, reply_to = self._socket.recvfrom, self._reply
        replies: list[tuple[Source, Address, bytes]] = []
        source: Source = []
        for _ in range(BATCH):
            try:
                if self._is_everywhere:
                    data, ancillary, _, sender = self._socket.recvmsg(QUERY_BYTES_MAX, _ROOM)
                    source = _source(ancillary)
                else:
                    data, sender = read(QUERY_BYTES_MAX)
            except BlockingIOError:
                break
            except OSError as error:  # an earlier reply bounced
                log.debug("a datagram was not read: %s", error)
                continue
            reply = reply_to(data)
            if isinstance(reply, bytes):
                replies.append((source, sender, reply))
            elif reply is not None:
                self._elsewhere(data, reply, sender, functools.partial(self._send, source, sender))
            else:
                self._counts.ignored += 1
        for source, sender, answer in replies:
            self._send(source, sender, answer)

    def _send(self, source: Source, sender: Address, reply: bytes) -> None:
        if sender[0][:4] != _LOCAL and not (reply := self._allowed(sender, reply)):
            return
        self._count(reply)
        try:
            if source:
                self._socket.sendmsg([reply], source, 0, sender)
            else:
                self._socket.sendto(reply, sender)
        except OSError as error:
            log.debug("a reply to %s was not sent: %s", sender, error)

    def _allowed(self, sender: Address, reply: bytes) -> bytes:
        """What its network may be sent of a reply; empty for nothing."""
        allowed = self._rate.allowed(sender[0], reply)
        if allowed is not reply:
            self._counts.limited += 1
        return allowed


def _source(ancillary: list[tuple[int, int, bytes]]) -> Source:
    """The address from which a reply has to leave: the one that was asked."""
    for level, kind, value in ancillary:
        if level == socket.IPPROTO_IP and kind == _IP_PKTINFO:
            _, local, _ = _INFO_V4.unpack(value)
            return [(level, kind, _INFO_V4.pack(0, local, b"\0\0\0\0"))]
        if level == socket.IPPROTO_IPV6 and kind == _IPV6_PKTINFO:
            return [(level, kind, value)]
    return []
