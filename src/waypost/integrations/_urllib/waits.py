"""Makes ``http.client`` wait for a response in slices, for hedging (see ``sync_call``)."""

import http.client
import io
from time import monotonic
from typing import Any

from waypost._calls.sync_call import current_side, wait


class SlicedResponse(http.client.HTTPResponse):
    def __init__(self, sock: Any, *arguments: Any, **options: Any) -> None:
        source: Any = sock if current_side.get() is None else _Reader(sock)
        super().__init__(source, *arguments, **options)


class _Reader(io.RawIOBase):
    """A replacement for the file of ``socket.makefile``, which is unusable after a timeout."""

    def __init__(self, sock: Any) -> None:
        self._sock = sock
        self._timeout_s = getattr(sock, "socket", sock).gettimeout()  # pyOpenSSL wraps the socket.
        # As long as this file is open, closing the connection leaves the socket open.
        self._file = sock.makefile("rb", 0)

    def makefile(self, _: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return int(self._sock.fileno())

    def readinto(self, buffer: Any) -> int:
        if (side := current_side.get()) is None:  # The caller is streaming the body.
            return int(self._sock.recv_into(buffer))
        size = wait(self._receive, buffer, self._timeout_s, TimeoutError)
        self._sock.settimeout(self._timeout_s)
        if not side.is_hedge:  # Don't hedge a long download that is making progress.
            side.call.waits_since_s = monotonic()
        return size

    def _receive(self, buffer: Any, timeout_s: float | None) -> int:
        self._sock.settimeout(timeout_s)
        return int(self._sock.recv_into(buffer))

    def close(self) -> None:
        super().close()
        self._file.close()
