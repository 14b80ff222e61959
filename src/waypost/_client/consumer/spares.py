"""Lets HTTP libraries reuse a TLS connection to an inbound proxy, as outbound proxies do.

A call without a session opens a connection, and so does every POST of a ``ServiceConsumer``. Here,
such a connection is a use of a TLS connection, as ``_base/net/reusable_tls.py`` describes. That
saves the handshake and nothing else: the inbound proxy admits each use, and opens a new connection
to its program for it. The request is sent only after the proxy has confirmed both, so a spare
connection that turns out to be dead loses no request.
"""

import asyncio
import errno
import io
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any, Final
from weakref import WeakSet

from waypost._base.net.reusable_tls import BEGIN_FRAME, END_FRAME, HEADER
from waypost._base.net.round_trip import round_trip_s
from waypost._base.os.forks import after_fork
from waypost._base.protocol.access.mutual_tls import (
    ACCEPTED,
    HTTP1,
    SPARE_S,
    SPARES_MAX,
    reuse_limit_s,
)

_ACCEPTED_LINE: Final = ACCEPTED + b"\n"
RECORD_BYTES: Final = 16 << 10  # The maximum payload of a TLS record, and therefore of one read.
# The most data in a frame from `frames_of`. The copy of such a frame stays in the cache.
_FRAME_BYTES: Final = 4 * RECORD_BYTES - HEADER.size
# The most data in a frame from a `Use`. The proxy passes a long frame on without copying it.
_BLOCKING_FRAME_BYTES: Final = 1 << 30

# The data that fits into the TLS record in which a frame begins.
_FIRST_BYTES: Final = RECORD_BYTES - HEADER.size

# The most data in one write. A timeout covers a whole write, however steadily the peer reads.
_WRITE_BYTES: Final = 4 * RECORD_BYTES
# The interval of the checks of the spares, and the time that the peer has to end a closed use.
_SWEEP_S: Final = 0.25
# How long after a refusal no use is tried, which would only be refused and logged as well.
_REFUSED_S: Final = 5.0

# The methods that a use takes from the TLS socket. None of them can disturb the frames.
_SOCKET_METHODS: Final = frozenset(
    (
        *("gettimeout", "getpeername", "getsockname", "getsockopt", "setsockopt"),
        *("cipher", "getpeercert", "pending", "version"),
    )
)


def frames_of(data: Any) -> Iterator[bytes]:
    """Yield the frames that carry the content of a buffer."""
    view = memoryview(data).cast("B") if len(data) else b""
    for start in range(0, len(view), _FRAME_BYTES):
        part = view[start : start + _FRAME_BYTES]
        yield HEADER.pack(len(part)) + part


def _reset() -> OSError:
    return ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))


async def _complete[T](sock: ssl.SSLSocket, operation: Callable[[], T]) -> T:
    """Repeat an operation until it no longer has to wait. A blocking socket waits by itself."""
    while True:
        try:
            return operation()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            is_read = isinstance(error, ssl.SSLWantReadError)

        loop = asyncio.get_running_loop()
        is_ready = asyncio.Event()
        (loop.add_reader if is_read else loop.add_writer)(sock.fileno(), is_ready.set)
        try:
            await is_ready.wait()
        finally:
            (loop.remove_reader if is_read else loop.remove_writer)(sock.fileno())


class TlsConnection:
    """A TLS connection to an inbound proxy. Only whoever has taken it may call its methods."""

    def __init__(self, sock: ssl.SSLSocket, key: Hashable) -> None:
        self.sock = sock
        self.key = key
        self.peer_address = sock.getpeername()
        certificate: Any = sock.getpeercert()
        self.expires_at = ssl.cert_time_to_seconds(certificate["notAfter"])
        self.closed_at_s = 0.0  # When the latest use was closed.

        # Whether the peer has yet to end its output of the latest use.
        self.is_receiving: bool = True

        self._header: bytes = b""  # The start of a header whose rest has not arrived.
        self._missing = 0  # The unread bytes of the current frame.

    @property
    def has_unread_data(self) -> bool:
        return self._missing > 0

    def read(self, size: int) -> bytes:
        """Read up to ``size`` bytes of the current use. Return no bytes at its end."""
        if not (self._missing or self._read_header()):
            return b""
        data = self.sock.recv(min(size, self._missing, RECORD_BYTES))
        if size and not data:
            raise _reset()
        self._missing -= len(data)
        return data

    def read_into(self, buffer: Any, size: int) -> int:
        """Read like ``read``, but into a buffer, and return the number of bytes."""
        if not (self._missing or self._read_header()):
            return 0
        count = self.sock.recv_into(buffer, min(size, self._missing))
        if size and not count:
            raise _reset()
        self._missing -= count
        return count

    def _read_header(self) -> bool:
        """Read the header of the next frame, and return True if data follows."""
        while self.is_receiving:
            part = self.sock.recv(HEADER.size - len(self._header))
            if not part:  # A response without a length must not seem complete.
                raise _reset()

            self._header += part
            if len(self._header) == HEADER.size:
                header = self._header
                self._header = b""
                if header == BEGIN_FRAME:
                    raise _reset()
                (self._missing,) = HEADER.unpack(header)
                self.is_receiving = header != END_FRAME
                return self.is_receiving
        return False

    async def is_accepted(self) -> bool:
        """Wait for the status line of a new use, and return True if it reaches the program."""
        line = b""
        while missing := len(_ACCEPTED_LINE) - len(line):
            part = await _complete(self.sock, partial(self.read, missing))
            if not part:
                raise _reset()
            line += part
        return line == _ACCEPTED_LINE

    def is_intact(self) -> bool:
        """Return True if at most the peer's end has arrived since the use. This does not block."""
        try:
            if self.is_receiving:
                return not (self._read_header() or self.is_receiving)
            self.sock.recv(1)
        except ssl.SSLWantReadError:
            return True
        except OSError:
            pass
        return False


class Spares:
    """The spares of one client, and therefore of one identity and one process.

    Any thread and any finalizer may close a use, so there is no lock. Whoever removes a connection
    from ``_spares`` owns it.
    """

    def __init__(self) -> None:
        """Create the object on the client loop, which later closes the unwanted spares."""
        self._loop = asyncio.get_running_loop()

        # The spare connections as an ordered set, with the newest last.
        self._spares: dict[TlsConnection, bool] = {}

        self._refused_at_s: dict[Hashable, float] = {}
        self._is_sweep_due = False
        self._is_closed = False
        self._process_id = os.getpid()
        _all_spares.add(self)

    async def begin_use(
        self,
        context: ssl.SSLContext,
        server_name: str,
        way: Hashable,
        open_socket: Callable[[], Awaitable[socket.socket]],
        timeout_s: float | None,
        *,
        is_blocking: bool,
    ) -> TlsConnection | None:
        """Return a connection that reaches the program, or None if the inbound proxy refuses one.

        After a refusal, an ordinary TLS connection gets the reason as an HTTP response.

        Args:
            context: The context of the current certificate, with the ALPN name ``PROXIED``.
            server_name: The name that the inbound proxy must prove.
            way: The address and the options with which ``open_socket`` connects.
            open_socket: Opens a TCP connection if there is no spare.
            timeout_s: The caller's connect timeout, which a spare must not use up.
            is_blocking: Whether the sockets block. The coroutine then never suspends, and needs no
                event loop.

        Raises:
            OSError: A new connection has failed.
        """
        key = context, server_name, way
        if monotonic() < self._refused_at_s.get(key, -inf) + _REFUSED_S:
            return None

        tls = self._take(key)
        if tls is not None:
            limit_s = reuse_limit_s(timeout_s or inf, round_trip_s(tls.sock))
            if await self._reuse(tls, limit_s, is_blocking=is_blocking):
                return tls

        with await open_socket() as plain:  # ``wrap_socket`` takes the descriptor away from it.
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock = context.wrap_socket(
                plain, server_hostname=server_name, do_handshake_on_connect=False
            )
        with ExitStack() as unless_accepted:
            unless_accepted.callback(sock.close)
            await _complete(sock, sock.do_handshake)
            tls = TlsConnection(sock, key)
            if await tls.is_accepted():
                unless_accepted.pop_all()
                return tls

        if len(self._refused_at_s) >= SPARES_MAX:
            self._refused_at_s.clear()
        self._refused_at_s[key] = monotonic()
        return None

    async def _reuse(self, tls: TlsConnection, limit_s: float, *, is_blocking: bool) -> bool:
        """Begin another use of a spare and return True, or else close it."""
        is_accepted = False
        try:
            tls.sock.send(BEGIN_FRAME)  # The peer has read everything, so there is room.
            tls.is_receiving = True
            if is_blocking:
                tls.sock.settimeout(limit_s)
                is_accepted = await tls.is_accepted()
            else:
                async with asyncio.timeout(limit_s):
                    is_accepted = await tls.is_accepted()
        except OSError:
            # A firewall that has forgotten one connection has probably forgotten the others too.
            for other in self._spares.copy():
                if other.key == tls.key:
                    self._discard(other)
        finally:
            if not is_accepted:
                tls.sock.close()
        return is_accepted

    def _take(self, key: Hashable) -> TlsConnection | None:
        """Remove and return the newest spare whose previous use the peer has ended."""
        for tls in reversed(self._spares.copy()):
            if tls.key != key or not self._spares.pop(tls, False):
                continue
            if not self._is_worth_keeping(tls):
                tls.sock.close()
            elif tls.is_receiving:  # Waiting could take as long as the program's previous request.
                self._put(tls)
            else:
                return tls
        return None

    def end_use(self, tls: TlsConnection) -> None:
        """End this side's output, and keep the connection if another use can follow."""
        # A forked child must not write to its parent's connection. It frees the objects of other
        # threads before any callback can close the spares.
        if not self._is_closed and os.getpid() == self._process_id:
            with suppress(OSError):
                tls.sock.settimeout(0)
                tls.sock.send(END_FRAME)
                tls.closed_at_s = monotonic()
                if not tls.has_unread_data:
                    self._put(tls)
                    return
        tls.sock.close()

    def _put(self, tls: TlsConnection) -> None:
        self._spares[tls] = True
        if len(self._spares) > SPARES_MAX:
            for oldest in list(self._spares.copy())[:-SPARES_MAX]:
                self._discard(oldest)

        if self._is_closed:
            self._discard(tls)
        elif not self._is_sweep_due:
            self._is_sweep_due = True
            with suppress(RuntimeError):  # The client has just closed, and has taken its spares.
                self._loop.call_soon_threadsafe(self._loop.call_later, _SWEEP_S, self._sweep)

    def _discard(self, tls: TlsConnection) -> None:
        if self._spares.pop(tls, False):
            tls.sock.close()

    def _is_worth_keeping(self, tls: TlsConnection) -> bool:
        is_current = monotonic() - tls.closed_at_s < SPARE_S and time() < tls.expires_at
        return is_current and tls.is_intact()

    def _sweep(self) -> None:
        """Close the old and the broken spares, and those whose program still serves a use."""
        self._is_sweep_due = False
        for tls in self._spares.copy():
            if not self._spares.pop(tls, False):
                continue
            is_late = monotonic() - tls.closed_at_s > _SWEEP_S + round_trip_s(tls.sock)
            if self._is_worth_keeping(tls) and not (is_late and tls.is_receiving):
                self._put(tls)
            else:
                tls.sock.close()

    def close(self) -> None:
        """Close the spares, and keep no further ones. This sends nothing inside TLS."""
        self._is_closed = True
        for tls in self._spares.copy():
            self._discard(tls)


class Use:
    """One connection to a program, with the methods of a blocking socket that HTTP libraries need.

    Once it is closed, it has no access to the TLS connection.
    """

    _tls: TlsConnection | None = None

    def __init__(self, tls: TlsConnection, spares: Spares) -> None:
        self._tls = tls
        self._spares = spares
        self._is_closing = False
        self._files = 0  # The open results of `makefile`, which delay `close`, as on a socket.
        # If one of these two is set at the end, the exchange was cut short, or another thread is
        # still in it. The TLS connection then closes, so that the program notices at once.
        self._is_reading = False
        self._unfinished_writes = 0

    def _open_tls(self) -> TlsConnection:
        tls = self._tls
        if tls is None:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return tls

    def __getattr__(self, name: str) -> Any:
        if name not in _SOCKET_METHODS:
            raise AttributeError(name)
        return getattr(self._open_tls().sock, name)

    def fileno(self) -> int:
        tls = self._tls
        return -1 if tls is None else tls.sock.fileno()

    def selected_alpn_protocol(self) -> str:
        return HTTP1

    def settimeout(self, timeout_s: float | None) -> None:
        self._open_tls().sock.settimeout(timeout_s)

    def send(self, data: Any) -> int:
        self._unfinished_writes += 1
        sock = self._open_tls().sock
        view = memoryview(data).cast("B") if len(data) else b""
        for start in range(0, len(view), _BLOCKING_FRAME_BYTES):
            part = view[start : start + _BLOCKING_FRAME_BYTES]
            # Only the record with the header needs a copy.
            sock.sendall(HEADER.pack(len(part)) + part[:_FIRST_BYTES])
            for offset in range(_FIRST_BYTES, len(part), _WRITE_BYTES):
                sock.sendall(part[offset : offset + _WRITE_BYTES])
        self._unfinished_writes -= 1
        return len(view)

    sendall = send

    def recv_into(self, buffer: Any, size: int = 0) -> int:
        self._is_reading = True
        count = self._open_tls().read_into(buffer, size or len(buffer))
        self._is_reading = False
        return count

    def recv(self, size: int) -> bytes:
        self._is_reading = True
        data = self._open_tls().read(size)
        self._is_reading = False
        return data

    def makefile(self, _mode: str = "rb") -> io.BufferedReader:
        self._files += 1
        return io.BufferedReader(_Reader(self), RECORD_BYTES)

    def shutdown(self, how: int) -> None:
        self._unfinished_writes += 1
        # The method of ``SSLSocket`` would switch the socket to plaintext.
        socket.socket.shutdown(self._open_tls().sock, how)

    def close_file(self) -> None:
        self._files -= 1
        if self._is_closing:
            self.close()

    def close(self) -> None:
        self._is_closing = True
        # ``pop`` is atomic, so only one of several closing threads gets the connection.
        tls = None if self._files else vars(self).pop("_tls", None)
        if tls is None:
            return
        if self._is_reading or self._unfinished_writes:
            tls.sock.close()
        else:
            self._spares.end_use(tls)


class _Reader(io.RawIOBase):
    """The file from which ``http.client`` reads a response."""

    def __init__(self, use: Use) -> None:
        self._use = use

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._use.recv_into(buffer)

    def fileno(self) -> int:
        return self._use.fileno()

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._use.close_file()


def _close_inherited() -> None:
    for spares in list(_all_spares):
        spares.close()


_all_spares: Final = WeakSet[Spares]()
after_fork(_close_inherited)
