"""Makes the connections of urllib3 and requests wait in slices. See ``sync_call``."""

import http.client
import io
from time import monotonic
from typing import Any

from waypost.integrations._outbound.sync_call import (
    SENT_AT_ONCE_BYTES,
    current_side,
    send_all,
    wait,
)


class SlicedConnection(http.client.HTTPConnection):
    """A mixin for the connection classes of urllib3."""

    def send(self, data: Any) -> None:
        if (side := current_side.get()) is None:
            super().send(data)
            return
        if self.sock is None:
            self.connect()
        if len(data) > SENT_AT_ONCE_BYTES:
            send_all(self.sock, data, self.timeout)
            return
        if side[1]:  # Don't send a hedge that has lost while it was connecting.
            side[0].check(True)
        super().send(data)

    def response_class(self, sock: Any, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        if current_side.get() is not None:
            sock = _Reader(sock, self.timeout)
        return http.client.HTTPResponse(sock, *arguments, **options)


class _Reader(io.RawIOBase):
    """A replacement for the file of ``socket.makefile``, which is unusable after a timeout."""

    def __init__(self, sock: Any, timeout_s: float | None) -> None:
        self._sock, self._timeout_s = sock, timeout_s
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
        if not side[1]:  # Don't hedge a long download that is making progress.
            side[0].waits_since_s = monotonic()
        return size

    def _receive(self, buffer: Any, timeout_s: float | None) -> int:
        self._sock.settimeout(timeout_s)
        return int(self._sock.recv_into(buffer))

    def close(self) -> None:
        super().close()
        self._file.close()
