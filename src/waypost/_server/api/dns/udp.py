"""DNS over UDP, with a limit on the rate of replies to each network.

Each event loop iteration handles up to ``BATCH`` queries. A reply is dropped if the kernel cannot
send it, which clients treat like any other packet loss.

When bound to a wildcard address, the server must reply from the address that was queried (RFC 2181,
section 4.1). Linux reports that address with each datagram (``IP_PKTINFO`` in ip(7); RFC 3542,
section 6).
"""

import errno
import functools
import logging
import socket
import struct
import sys
from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from waypost._server.api.dns.message import QUERY_BYTES_MAX, write_truncated
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.runtime.scheduler import TIME_SLICE_S

# The maximum sustained rate of replies to one client network. It equals about 850 full-size replies
# per second, which is more than the resolvers in one network normally need.
BYTES_PER_S: Final = 1 << 20

# The capacity of a token bucket, in seconds of traffic at `BYTES_PER_S`. One second is enough for
# short bursts, but does not allow a sustained flood.
BURST_S: Final = 1.0

# The maximum number of client networks to track. All token buckets are reset when the limit is
# reached. An attacker gains nothing by forcing a reset, because filling the table takes more
# traffic than the reset would let through.
NETWORKS_MAX: Final = 16_384

# The length of the prefix that identifies an IPv6 client network, in bytes. Seven bytes are a /56
# prefix, which is a typical allocation for one site. BIND uses the same default.
_IPV6_NETWORK_BYTES: Final = 7

log = logging.getLogger("waypost.api.dns")

# The most queries per event loop iteration. Batching reduces the overhead per query, and the limit
# prevents DNS traffic from starving other tasks.
BATCH: Final = 64

# The requested size of the socket's receive buffer. The buffer can hold thousands of queries while
# the event loop is busy.
RECEIVE_BYTES: Final = 4 << 20

Address = tuple[Any, ...]

# Ancillary data that sets a reply's source address, or an empty list to use the bound address.
SourceAddress = list[tuple[int, int, bytes]]

Send = Callable[[bytes], None]

# A callback for a query that cannot be answered at once. It takes the raw query, the pending work,
# the client's address and a function that sends the reply.
type Finish[Pending] = Callable[[bytes, Pending, Address, Send], None]

# Linux's socket options, which not every supported version of Python defines.
_IP_PKTINFO: Final = 8
_IPV6_RECVPKTINFO: Final = 49
_IPV6_PKTINFO: Final = 50

# `struct in_pktinfo`: the interface, the local address and the packet's destination.
_INFO_V4: Final = struct.Struct("=i4s4s")

# The size of the buffer for ancillary data. The buffer must hold one IPv4 or IPv6 packet info
# message.
_ANCILLARY_BYTES: Final = 64

# The prefix of IPv4 loopback addresses. Replies to these addresses are never rate limited. Most
# clients are local, so checking the prefix inline saves a function call for most replies.
_LOCAL: Final = "127."


class ReplyRate:
    """A token bucket for each IPv4 /24 or IPv6 /56 network, which refills at ``BYTES_PER_S``.

    UDP source addresses can be spoofed, and a reply can be 20 times as large as its query, so an
    attacker could use the node to flood a third party. When a bucket is empty, half of the replies
    are truncated and the rest are dropped. The choice is random because libc sends queries in
    pairs. A legitimate client then retries over TCP, where addresses cannot be spoofed.

    BIND (``response-rate-limit``) and Knot DNS (``mod-rrl``) work the same way, but count replies
    instead of bytes.
    """

    def __init__(self, now_s: Callable[[], float], random: Callable[[], float]) -> None:
        """Create the limiter. ``random`` must return numbers in the range [0, 1)."""
        self._now_s = now_s
        self._random = random
        self._full_at_s: dict[str | bytes, float] = {}  # When each network's bucket is full again.

    def allowed(self, host: str, reply: bytes) -> bytes:
        """Apply the rate limit of the client's network and return the reply to send.

        Within the limit, the reply is unchanged. Above the limit, the result is either a truncated
        reply or empty bytes, which means that no reply is sent.
        """
        if host.startswith(_LOCAL) or host == "::1":
            return reply

        network = _network_of(host)
        now_s = self._now_s()
        cost_s = len(reply) / BYTES_PER_S
        full_at_s = max(now_s, self._full_at_s.get(network, 0.0)) + cost_s
        if full_at_s - now_s > BURST_S:
            return write_truncated(reply) if self._random() < 0.5 else b""

        if len(self._full_at_s) >= NETWORKS_MAX:
            self._full_at_s.clear()
        self._full_at_s[network] = full_at_s
        return reply


def _network_of(host: str) -> str | bytes:
    if ":" in host:
        address, _, _zone = host.partition("%")
        return socket.inet_pton(socket.AF_INET6, address)[:_IPV6_NETWORK_BYTES]
    return host.rpartition(".")[0]


class Datagrams[Pending]:
    """A bound UDP socket that answers DNS queries."""

    def __init__(
        self,
        family: int,
        address: Address,
        reply: Callable[[bytes, Address], bytes | Pending | None],
        finish: Finish[Pending],
        counts: DnsMetrics,
        rate: ReplyRate,
    ) -> None:
        """Bind the socket. Raise ``OSError`` if the address is in use.

        ``reply`` takes a query and its sender. It returns the encoded reply, None to ignore the
        query, or pending work that is then passed to ``finish``.
        """
        self._reply = reply
        self._finish = finish
        self._counts = counts
        self._count = counts.by_udp.count
        self._rate = rate

        self._socket = socket.socket(family, socket.SOCK_DGRAM)
        try:
            self._is_wildcard = sys.platform == "linux" and address[0] in ("0.0.0.0", "::")
            self._set_options(family)
            self._socket.bind(address)
        except BaseException:
            self._socket.close()
            raise

    def _set_options(self, family: int) -> None:
        self._socket.setblocking(False)
        _enlarge_receive_buffer(self._socket)

        if family == socket.AF_INET6:
            self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, True)
            if self._is_wildcard:
                self._socket.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, True)
        elif self._is_wildcard:
            self._socket.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, True)

    def fileno(self) -> int:
        """Return the socket's file descriptor, for ``loop.add_reader``."""
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def on_readable(self) -> bool:
        """Answer a batch of pending queries, and return True if more may be pending.

        The replies are sent together after the whole batch is processed. A resolver that has sent
        many queries can then read several replies per wakeup.
        """
        read = self._socket.recvfrom
        reply_to = self._reply
        replies: list[tuple[SourceAddress, Address, bytes]] = []
        source: SourceAddress = []
        until_s = perf_counter() + TIME_SLICE_S
        has_more = True

        for _ in range(BATCH):
            try:
                if self._is_wildcard:
                    data, ancillary, _, sender = self._socket.recvmsg(
                        QUERY_BYTES_MAX, _ANCILLARY_BYTES
                    )
                    source = _source_address(ancillary)
                else:
                    data, sender = read(QUERY_BYTES_MAX)
            except BlockingIOError:
                has_more = False
                break
            except OSError as error:
                # The usual cause is an ICMP message about an earlier reply, so keep reading.
                log.debug("Failed to receive a datagram: %s", error)
                continue

            try:
                reply = reply_to(data, sender)
                if isinstance(reply, bytes):
                    replies.append((source, sender, reply))
                elif reply is not None:
                    send = functools.partial(self._send, source, sender)
                    self._finish(data, reply, sender, send)
                else:
                    self._counts.ignored += 1
            # The replies to the other queries of this batch must still be sent.
            except Exception:
                log.exception("Failed to answer a DNS query from %s.", sender[0])

            if perf_counter() > until_s:  # Uncached answers for large services are slow.
                break

        for source, sender, answer in replies:
            self._send(source, sender, answer)
        return has_more

    def _send(self, source: SourceAddress, sender: Address, reply: bytes) -> None:
        is_local = sender[0][:4] == _LOCAL
        if not is_local:
            reply = self._allowed(sender, reply)
            if not reply:
                return

        self._count(reply)
        try:
            if source:
                self._socket.sendmsg([reply], source, 0, sender)
            else:
                self._socket.sendto(reply, sender)
        except OSError as error:
            log.debug("Failed to send a reply to %s: %s", sender, error)

    def _allowed(self, sender: Address, reply: bytes) -> bytes:
        """Apply rate limiting and return the reply to send, or empty bytes to drop it."""
        allowed = self._rate.allowed(sender[0], reply)
        if allowed is not reply:
            self._counts.limited += 1
        return allowed


def _enlarge_receive_buffer(sock: socket.socket) -> None:
    """Request the largest buffer that is allowed. Linux reduces the size, but macOS rejects it."""
    size = RECEIVE_BYTES
    while size > QUERY_BYTES_MAX:
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            size //= 2
        else:
            return


def _source_address(ancillary: list[tuple[int, int, bytes]]) -> SourceAddress:
    """Build the ancillary data that sends a reply from the query's destination address."""
    for level, kind, value in ancillary:
        if level == socket.IPPROTO_IP and kind == _IP_PKTINFO:
            _, local, _ = _INFO_V4.unpack(value)
            # Only the source address is set. With the interface 0, the kernel chooses the route.
            return [(level, kind, _INFO_V4.pack(0, local, b"\0\0\0\0"))]
        if level == socket.IPPROTO_IPV6 and kind == _IPV6_PKTINFO:
            return [(level, kind, value)]
    return []
