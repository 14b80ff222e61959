"""Write the responses of one HTTP connection, and track the data that its client has not read."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final

from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.unread import write_to_tls
from waypost._server.runtime.scheduler import scheduler

# The size of a TLS record. A larger write is sent at once, so that flow control sees it.
_OUTBOX_BYTES_MAX: Final = 16 << 10


class Output:
    """The sending side of a connection.

    Data normally goes straight to the transport. With TLS, small responses from the same iteration
    of the event loop first wait in an outbox, because encrypting and sending them one right after
    another saves about a fifth of their CPU time. That applies to cached reads, and to the writes
    that one log entry has committed.

    If the client reads too slowly, the transport's write buffer fills up. Its contents then count
    toward the client's limit on unread data, until the buffer has drained.
    """

    __slots__ = (
        "_client_info", "_drained", "_is_tls", "_on_full", "_outbox", "_scheduler", "_transport",
        "_unread_body", "is_full",
    )  # fmt: skip

    def __init__(self, on_full: Callable[[], None], *, is_tls: bool) -> None:
        """Set up the output.

        ``on_full`` is called after each write that leaves the write buffer full.
        """
        self._on_full: Callable[[], None] | None = on_full
        self._is_tls = is_tls
        self._scheduler = scheduler()
        self._transport: asyncio.Transport | None = None
        self._client_info: ClientInfo

        self._outbox = b""

        self.is_full = False  # True from `pause` until `resume`, while the write buffer is full.

        # The future that `resume` completes, which exists while `is_full` is true.
        self._drained: asyncio.Future[None] | None = None

        # The response body that the client has yet to read. The client's limit identifies the body
        # by its `id`. This reference keeps Python from giving that `id` to another object.
        self._unread_body = b""

    def attach(self, transport: asyncio.Transport, client_info: ClientInfo) -> None:
        self._transport = transport
        self._client_info = client_info

    def close(self) -> None:
        """Break the reference cycle with the connection."""
        self._on_full = None

    def write(self, parts: list[bytes]) -> None:
        """Send data, or add it to the outbox."""
        if self._outbox:
            self._outbox += b"".join(parts)
        elif self._is_tls:
            self._outbox = b"".join(parts)
            self._scheduler.call_together(self.flush)
        else:
            self.send_now(parts)
            return

        if len(self._outbox) > _OUTBOX_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        if self._outbox:
            data = self._outbox
            self._outbox = b""
            self.send_now([data])

    def send_now(self, parts: list[bytes]) -> None:
        """Pass data to the transport. The outbox must be empty."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return

        if self._is_tls:
            write_to_tls(transport, b"".join(parts))
        else:
            transport.writelines([*filter(None, parts)])  # An empty chunk hangs (gh-155888).

        if self.is_full:
            self._count_unread(transport, parts)

    def _count_unread(self, transport: asyncio.Transport, parts: list[bytes]) -> None:
        """Count the full write buffer, to which ``parts`` were just added, toward the client."""
        if self._on_full is not None:
            self._on_full()

        # Without TLS, the transport keeps the body (the largest part) instead of a copy. Other
        # connections may be sending the same cached body, so pass its ``id`` to count it once.
        self._unread_body = b"" if self._is_tls else max(parts, key=len, default=b"")
        shared_key = id(self._unread_body) if self._unread_body else None
        self._client_info.note_unread(transport.get_write_buffer_size(), shared_key)

    async def drained(self, size: int = 0, shared_key: Hashable = None) -> None:
        """Wait until the write buffer has been flushed to the socket.

        ``size`` is the size of the response that stays in memory meanwhile. ``shared_key`` is equal
        for the connections that share that memory.
        """
        self.flush()
        if self._transport is None or self._transport.is_closing():
            return

        # Use a high-water mark of 1 instead of 0. With a mark of 0, a TLS transport never resumes
        # writing. If the buffer is above the mark, this call leads to ``pause`` before it returns,
        # which creates ``_drained``.
        self._transport.set_write_buffer_limits(1, 0)
        if self._drained is not None:
            if size:
                self._client_info.note_unread(size, shared_key)
            await self._drained

    def pause(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._drained is None:
            self._drained = loop.create_future()
        self.is_full = True

    def resume(self) -> None:
        """Record that the write buffer has drained, and wake the caller of ``drained``."""
        if self._drained is not None:
            if not self._drained.done():
                self._drained.set_result(None)
            self._client_info.note_unread(0)

        self.is_full = False
        self._drained = None
        self._unread_body = b""
