"""Metrics for the DNS API.

Replies are counted when they are sent, using two header bytes, so counting is cheap and also covers
forwarded replies. Only the four RCODE bits in the header are used, so the extended code BADVERS is
counted as NOERROR.
"""

from typing import Final

from waypost._server.api.dns.message import FORMERR, NOERROR, NOTIMP, NXDOMAIN, REFUSED, SERVFAIL
from waypost._server.registry.metrics import Metric, metric

# The response codes that this server generates. Others only come from upstream servers.
_NAMES: Final = {
    NOERROR: "NOERROR",
    FORMERR: "FORMERR",
    SERVFAIL: "SERVFAIL",
    NXDOMAIN: "NXDOMAIN",
    NOTIMP: "NOTIMP",
    REFUSED: "REFUSED",
}

_CODES: Final = 16
_RCODE_BITS: Final = 0x0F  # The response code in the fourth byte of a header.
_TC_BIT: Final = 0x02  # The truncation flag, in the third byte of a header.


class ReplyCounts:
    """The reply counters for one transport (UDP or TCP)."""

    __slots__ = ("_by_code", "truncated")

    def __init__(self) -> None:
        self._by_code = [0] * _CODES  # The number of replies, indexed by response code.
        self.truncated = 0

    def count(self, reply: bytes) -> None:
        code = reply[3] & _RCODE_BITS
        self._by_code[code] += 1
        if reply[2] & _TC_BIT:
            self.truncated += 1

    def by_code(self) -> dict[str, int]:
        counts: dict[str, int] = {}
        for code, count in enumerate(self._by_code):
            if count or code in _NAMES:
                counts[_NAMES.get(code, str(code))] = count
        return counts


class DnsMetrics:
    def __init__(self) -> None:
        self.by_udp = ReplyCounts()
        self.by_tcp = ReplyCounts()
        self.forwarded = 0
        self.ignored = 0
        self.limited = 0

    def metrics(self) -> list[Metric]:
        replies: list[tuple[dict[str, str], float]] = []
        for transport, counts in (("udp", self.by_udp), ("tcp", self.by_tcp)):
            for code, count in counts.by_code().items():
                replies.append(({"transport": transport, "code": code}, float(count)))

        return [
            metric("waypost_dns_replies_total", replies),
            metric("waypost_dns_truncated_total", self.by_udp.truncated),
            metric("waypost_dns_forwarded_total", self.forwarded),
            metric("waypost_dns_limited_total", self.limited),
            metric("waypost_dns_ignored_total", self.ignored),
        ]
