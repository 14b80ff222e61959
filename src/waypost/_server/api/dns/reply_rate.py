"""Response rate limiting: how much one network is sent by UDP.

The sender of a datagram can be forged, and an answer is up to 20 times as long as its query, so a
node could be made to flood somebody else.  Each network has a token bucket of ``BYTES_PER_S``, more
than its resolvers and programs ask for.  When it is empty, every second answer (by chance, because
libc asks in pairs) is cut to the question and flagged as truncated, and the others are dropped.  A
real client then asks by TCP, where it cannot forge its address.

As in BIND (``response-rate-limit``) and Knot DNS (``mod-rrl``), which count answers and not bytes.
"""

import socket
from collections.abc import Callable
from typing import Final

from waypost._server.api.dns.message import write_truncated

BYTES_PER_S: Final = 1 << 20
BURST_S: Final = 1.0
NETWORKS_MAX: Final = 16_384
"""How many buckets are kept.  To have them forgotten, an attacker must send more than it gains."""
_IPV6_NETWORK_BYTES: Final = 7


class ReplyRate:
    """The token buckets of all networks: an IPv4 /24 or an IPv6 /56 each."""

    def __init__(self, now_s: Callable[[], float], random: Callable[[], float]) -> None:
        """``draw`` gives numbers from 0 up to but not including 1."""
        self._now_s = now_s
        self._random = random
        self._full_at_s: dict[str | bytes, float] = {}
        """When the bucket of a network is full again."""

    def allowed(self, host: str, reply: bytes) -> bytes:
        """Return what ``host`` may be sent of a reply: all, its question, or nothing."""
        if host.startswith("127.") or host == "::1":
            return reply
        network = _network_of(host)
        now_s = self._now_s()
        full_at_s = max(now_s, self._full_at_s.get(network, 0.0)) + len(reply) / BYTES_PER_S
        if full_at_s - now_s > BURST_S:
            return write_truncated(reply) if self._random() < 0.5 else b""
        if len(self._full_at_s) >= NETWORKS_MAX:
            self._full_at_s.clear()
        self._full_at_s[network] = full_at_s
        return reply


def _network_of(host: str) -> str | bytes:
    if ":" in host:
        return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:_IPV6_NETWORK_BYTES]
    return host.rpartition(".")[0]
