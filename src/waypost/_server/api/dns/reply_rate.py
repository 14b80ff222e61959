"""Response rate limiting for UDP, per client network.

UDP source addresses can be spoofed, and a reply can be 20 times as large as its query, so an
attacker could use the node to flood a third party. Each network has a token bucket that refills at
``BYTES_PER_S``. When the bucket is empty, half of the replies are truncated and the rest are
dropped. The choice is random because libc sends queries in pairs. A legitimate client then retries
over TCP, where addresses cannot be spoofed.

BIND (``response-rate-limit``) and Knot DNS (``mod-rrl``) work the same way, but count replies
instead of bytes.
"""

import socket
from collections.abc import Callable
from typing import Final

from waypost._server.api.dns.message import write_truncated

BYTES_PER_S: Final = 1 << 20
"""The maximum sustained rate of replies to one client network, in bytes per second.

This rate equals about 850 full-size replies per second, which is more than the resolvers in one
network normally need.
"""
BURST_S: Final = 1.0
"""The capacity of a token bucket, in seconds of traffic at ``BYTES_PER_S``.

One second is enough for short bursts but does not allow a sustained flood.
"""
NETWORKS_MAX: Final = 16_384
"""The maximum number of client networks to track.

All token buckets are reset when the limit is reached. An attacker gains nothing by forcing a reset,
because filling the table takes more traffic than the reset would let through.
"""
_IPV6_NETWORK_BYTES: Final = 7
"""The length of the prefix that identifies an IPv6 client network, in bytes.

Seven bytes are a /56 prefix, which is a typical allocation for one site. BIND uses the same
default.
"""


class ReplyRate:
    """A token bucket for each IPv4 /24 or IPv6 /56 network."""

    def __init__(self, now_s: Callable[[], float], random: Callable[[], float]) -> None:
        """Create the limiter. ``random`` must return numbers in the range [0, 1)."""
        self._now_s = now_s
        self._random = random
        self._full_at_s: dict[str | bytes, float] = {}
        """The time at which each network's bucket will be full again."""

    def allowed(self, host: str, reply: bytes) -> bytes:
        """Apply the rate limit of the client's network and return the reply to send.

        Within the limit, the reply is unchanged. Above the limit, the result is either a truncated
        reply or empty bytes, which means that no reply is sent.
        """
        if host.startswith("127.") or host == "::1":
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
