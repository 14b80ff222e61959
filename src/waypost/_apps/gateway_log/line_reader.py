"""Read lines from a pipe without ever making its writer wait.

A gateway that writes its log into a full pipe stops serving. A thread therefore does nothing but
read, and the oldest lines are dropped if the rest of the program falls behind.
"""

import os
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Final
lazy import fcntl

# The maximum size of the unprocessed lines, which is about 20,000 of Traefik's.
BUFFER_BYTES_MAX: Final = 16 << 20

# The length above which a line may be dropped. A line is only longer if it has huge headers.
LINE_BYTES_MAX: Final = 256 << 10

# The size of one read and of the pipe, which is the most that Linux allows by default.
_READ_BYTES: Final = 1 << 20

_CHUNK_OVERHEAD_BYTES: Final = 64  # The memory that a chunk uses in addition to its lines.


class LineReader:
    """The lines of a file descriptor that have not been processed yet."""

    def __init__(self, descriptor: int) -> None:
        self.has_ended = False  # Whether the input has ended. Lines may still be waiting.
        self._descriptor = descriptor
        self._chunks = deque[bytes]()
        self._size = self._dropped = 0
        self._lock = threading.Lock()

        if sys.platform == "linux":
            with suppress(OSError):  # The input may be a file.
                fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _READ_BYTES)

        threading.Thread(target=self._read, name="waypost report", daemon=True).start()

    def take(self) -> tuple[list[bytes], int]:
        """Return some of the oldest lines, and the number of lines dropped since the last call."""
        with self._lock:
            dropped = self._dropped
            self._dropped = 0
            if not self._chunks:
                return [], dropped
            chunk = self._pop()
        return chunk.split(b"\n"), dropped

    def _read(self) -> None:
        unfinished = bytearray()
        is_skipping_line = False  # The start of an overlong line was dropped, and the rest follows.

        with suppress(OSError):  # A terminal reports its end as an error.
            if sys.platform != "win32":
                os.set_blocking(self._descriptor, True)
            while data := os.read(self._descriptor, _READ_BYTES):
                if is_skipping_line:
                    _, newline, data = data.partition(b"\n")
                    is_skipping_line = not newline

                lines, newline, rest = data.rpartition(b"\n")
                if newline:
                    self._put(bytes(unfinished) + lines)
                    unfinished.clear()
                unfinished += rest

                if len(unfinished) > LINE_BYTES_MAX:
                    unfinished.clear()
                    is_skipping_line = True
                    with self._lock:
                        self._dropped += 1

        self._put(bytes(unfinished))
        self.has_ended = True

    def _put(self, chunk: bytes) -> None:
        with self._lock:
            self._chunks.append(chunk)
            self._size += len(chunk) + _CHUNK_OVERHEAD_BYTES
            while self._size > BUFFER_BYTES_MAX:
                self._dropped += self._pop().count(b"\n") + 1

    def _pop(self) -> bytes:
        chunk = self._chunks.popleft()
        self._size -= len(chunk) + _CHUNK_OVERHEAD_BYTES
        return chunk
