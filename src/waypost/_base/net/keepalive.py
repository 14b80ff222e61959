"""Notices a TCP peer whose machine has vanished, without ending one that has only stopped reading.

Keepalive probes cover an idle connection, but the kernel sends none while it has data to deliver.
``TCP_USER_TIMEOUT`` would cover that case, but it also ends a connection whose peer acknowledges
every probe of its full window. This module therefore reads the kernel's counters, which needs
Linux. Other systems have only the keepalive probes and their own limit on retransmissions.

If a service sets ``keep_connections``, its connections must survive a long silence. Their counters
are not read, and only the kernel ends them, after the longer times in ``_OPTIONS``.

``is_unacknowledged`` is a faster but less certain test. The proxy applies it only to the instances
with which the registry has lost contact too.

Source: tcp(7), and ``struct tcp_info`` in Linux's ``include/uapi/linux/tcp.h``.
"""

import asyncio
import socket
import struct
import sys
from contextlib import suppress
from typing import Final, NamedTuple

# The errors of a transport's socket. uvloop raises `ValueError` after the transport closes.
SOCKET_ERRORS: Final = OSError, ValueError

# How long a peer may acknowledge nothing. With the kernel's delays, the limit stays below 30 s.
SILENCE_S: Final = 27
_UNANSWERED_MIN: Final = 2  # One unanswered packet proves nothing: it may have just been sent.
# The fields of `struct tcp_info` that this module reads. An "x" skips a byte.
_TCP_INFO: Final = struct.Struct(
    "=2x"
    "B"  # tcpi_retransmits: the unanswered retransmissions
    "B"  # tcpi_probes: the unanswered probes
    "4x"
    "I"  # tcpi_rto: the retransmission timeout, in microseconds
    "40x"
    "I"  # tcpi_last_data_recv: the milliseconds since the peer's last data
    "I"  # tcpi_last_ack_recv: the milliseconds since the peer's last acknowledgment
)
UNACKNOWLEDGED_S: Final = 5  # The silence after which `is_unacknowledged` reports a peer.

# The option that limits the retransmission timeout, from Linux 6.15. Without it, the probes of a
# peer that has stopped reading are up to 120 s apart.
_TCP_RTO_MAX_MS: Final = 44 if sys.platform == "linux" else None

_RTO_MAX_MS_DEFAULT: Final = 120_000
# The idle time before the first probe. macOS calls the option TCP_KEEPALIVE.
_TCP_KEEPIDLE: Final = getattr(socket, "TCP_KEEPIDLE", None) or getattr(
    socket, "TCP_KEEPALIVE", None
)


class _TcpOption(NamedTuple):
    """A socket option, with its usual value and its value under ``keep_connections``."""

    number: int | None  # The option's number, or None if this system lacks the option.
    usual: int
    keeping: int


# With these options, probes give up after 29 s, or after two hours under `keep_connections`. The
# silence counts from the last acknowledgment, so frequent probes let a connection survive a longer
# interruption.
_OPTIONS: Final = (
    _TcpOption(_TCP_KEEPIDLE, usual=5, keeping=15),
    _TcpOption(getattr(socket, "TCP_KEEPINTVL", None), usual=2, keeping=60),
    _TcpOption(getattr(socket, "TCP_KEEPCNT", None), usual=12, keeping=120),
    _TcpOption(_TCP_RTO_MAX_MS, usual=5_000, keeping=_RTO_MAX_MS_DEFAULT),
)


class _Counters(NamedTuple):
    """The values of ``_TCP_INFO``, with the times in seconds."""

    retransmissions: int
    probes: int
    timeout_s: int
    silent_s: int


class Keepalive:
    """Watches the peer of one connection."""

    __slots__ = ("_keeps_connections", "_transport", "_wait_s")

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport

        # The seconds until the counters are read again. No peer can expire before then.
        self._wait_s = 0

        # The mode for which the socket's options are set, or None before the first check.
        self._keeps_connections: bool | None = None

    def has_expired(self, *, keeps_connections: bool) -> bool:
        """Return True if the peer has vanished. Call this method every second."""
        if keeps_connections is not self._keeps_connections:
            self._keeps_connections = keeps_connections
            self._set_options(keeps_connections=keeps_connections)

        self._wait_s -= 1
        if keeps_connections or self._wait_s > 0:
            return False
        counters = _counters_of(self._transport)
        if counters is None:
            return False

        self._wait_s = SILENCE_S - counters.silent_s
        unanswered = max(counters.retransmissions, counters.probes)
        return self._wait_s <= 0 and unanswered >= _UNANSWERED_MIN

    def _set_options(self, *, keeps_connections: bool) -> None:
        sock = self._transport.get_extra_info("socket")
        if not sock:
            return

        with suppress(*SOCKET_ERRORS):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option in _OPTIONS:
            if option.number is not None:
                value = option.keeping if keeps_connections else option.usual
                with suppress(*SOCKET_ERRORS):  # The kernel may be older than the option.
                    sock.setsockopt(socket.IPPROTO_TCP, option.number, value)


def _counters_of(transport: asyncio.BaseTransport) -> _Counters | None:
    if sys.platform == "linux" and (sock := transport.get_extra_info("socket")):
        with suppress(*SOCKET_ERRORS):  # The connection may have just ended.
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            retransmissions, probes, timeout_us, *silent_ms = _TCP_INFO.unpack(info)
            timeout_s = timeout_us // 1_000_000
            silent_s = min(silent_ms) // 1000
            return _Counters(retransmissions, probes, timeout_s, silent_s)
    return None


def is_unacknowledged(transport: asyncio.BaseTransport) -> bool:
    """Return True if the peer has ignored data or keepalive probes for ``UNACKNOWLEDGED_S``."""
    counters = _counters_of(transport)
    if counters is None or counters.silent_s < UNACKNOWLEDGED_S:
        return False

    # The timeout doubles with each retransmission, so it is about the age of the data.
    is_old = counters.retransmissions >= _UNANSWERED_MIN and counters.timeout_s >= UNACKNOWLEDGED_S
    return is_old or counters.probes >= _UNANSWERED_MIN


def prepare_close(transport: asyncio.BaseTransport) -> None:
    """Let the kernel deliver the remaining output after a close, even if the peer pauses.

    Linux discards a closed socket once the time between its probes has reached the maximum. This
    function therefore restores the default maximum, which ``_OPTIONS`` may have lowered.
    """
    if sys.platform == "linux" and (sock := transport.get_extra_info("socket")):
        with suppress(*SOCKET_ERRORS):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _RTO_MAX_MS_DEFAULT)
