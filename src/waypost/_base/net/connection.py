"""The flow control, and the ways to close, that HTTP connections and tunnels share."""

import asyncio
import errno
import os
import select
import socket
import struct
import sys
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any, Final, cast
lazy import fcntl
lazy import termios

from waypost._base.net.keepalive import SOCKET_ERRORS, Keepalive, prepare_close
from waypost._base.net.tls import TCP_TRANSPORT

# How much input may wait for the other side. It equals the write buffer of a transport.
BUFFER_BYTES: Final = 64 * 1024

# The value of `SO_LINGER` (on, for 0 seconds) with which closing a socket sends a reset.
_NO_LINGER: Final = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)


def keep_freed_buffers() -> None:
    """Let the allocator reuse the memory of large reads, which saves much CPU time with glibc.

    glibc returns free memory to the kernel once it exceeds twice the largest block that was ever
    freed (see ``M_MMAP_THRESHOLD`` in mallopt(3)). A read and its copies exceed that, so each read
    would fault in new pages. Freeing one larger block raises the limit to 2 MiB for each thread.
    """
    bytes(1 << 20)


class Connections(set["Connection"]):
    """The open connections of one listener, and those that it has opened for its requests."""

    def __init__(self) -> None:
        super().__init__()
        self.is_stopping = False  # Whether connections close after their current request.
        self.keeps_connections = False  # Whether to wait for a peer that has stopped responding.
        self.requests = 0  # The number of HTTP/1.1 requests in progress.

        # The connections whose input the next batch delivers.
        self.with_input: list[BatchedConnection] = []

        # The connections whose output the next batch writes.
        self.with_output: list[BatchedConnection] = []

    def run_batch(self) -> None:
        """Deliver all input that waits, and then write all output. See ``BatchedConnection``."""
        for reader in self.with_input:
            try:
                reader.deliver()
            except Exception as error:  # noqa: BLE001
                reader.transport.abort()  # A transport does the same if its protocol raises.
                context = {"message": "A connection cannot deliver its input.", "exception": error}
                reader.loop.call_exception_handler(context)
        self.with_input.clear()

        writers = self.with_output
        self.with_output = []
        for writer in writers:
            writer.write()


class Connection(asyncio.Protocol, ABC):
    """The base class of a connection whose input is forwarded to another one.

    While ``is_full`` is true, the code that forwards to this connection pauses the other one with
    ``set_reading``. It resumes after ``on_writable``. A connection ends in one of these ways:

    - ``close`` sends the remaining output, and then ends normally.
    - ``reset`` lets the peer see an error, and ``reset_now`` also discards the remaining output.
    - ``time_out`` gives up on a peer that has vanished.
    """

    transport: asyncio.Transport

    # A value that the connection's user may set. It passes to a protocol that replaces this one.
    label: Any = None

    def __init__(self, open_connections: Connections) -> None:
        self.open_connections = open_connections
        self.is_full = False  # Whether the peer reads more slowly than this side writes.
        self.is_reading = True
        self.has_eof = False  # Whether the peer has ended its output.
        self.loop = asyncio.get_running_loop()

        # The output that was held back, and that the next `write` sends first.
        self._postponed: bytes = b""

        self._keepalive: Keepalive | None = None

    @abstractmethod
    def on_writable(self) -> None:
        """Continue to write, because the peer has caught up."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.open_connections.add(self)

    def replace(self, old: Connection) -> None:
        """Become the protocol of another connection's transport."""
        self.is_full = old.is_full
        self.is_reading = old.is_reading
        self.has_eof = old.has_eof
        self.label = old.label
        old.transport.set_protocol(self)
        self.connection_made(old.transport)

        # After a reset, ``connection_lost`` reads and delivers the last input, which can lead to
        # this call. The transport reports a loss only once, so repeat it for the new protocol.
        is_already_lost = old not in old.open_connections
        if is_already_lost:
            self.loop.call_soon(self.connection_lost, None)
        old.open_connections.discard(old)

    def connection_lost(self, exc: Exception | None) -> None:
        self.open_connections.discard(self)
        if exc is None or os.name != "posix":
            return

        # A server that rejects an upload responds and resets the connection. If a write notices
        # the reset first, the transport does not read that response, so read it here. This works
        # only on POSIX and without TLS, because it uses ``os.read``.
        sock = self._plain_socket()
        if sock:
            with suppress(OSError):
                data = os.read(sock.fileno(), BUFFER_BYTES)
                if data:
                    self.data_received(data)

    def _plain_socket(self) -> socket.socket | None:
        info = self.transport.get_extra_info
        return None if info(TCP_TRANSPORT) else info("socket")

    @property
    def local_address(self) -> tuple[str, int]:
        host, port, *_ = self.transport.get_extra_info("sockname") or ("", 0)
        return host, port

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        # A transport does not expect to be closed while it calls this method.
        self.loop.call_soon(self.on_writable)

    def set_reading(self, is_reading: bool) -> None:
        if is_reading == self.is_reading or self.has_eof or self.transport.is_closing():
            return

        self.is_reading = is_reading
        if is_reading:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def write(self, data: bytes = b"") -> None:
        """Send the postponed output, and then ``data``. Without ``data``, this only flushes."""
        if self._postponed:
            data = self._postponed + data
            self._postponed = b""
        if data and not self.transport.is_closing():
            self.transport.write(data)

    def write_eof(self) -> None:
        """Close the sending side, if the transport can."""
        self.write()
        if not self.transport.is_closing() and self.transport.can_write_eof():
            try:  # noqa: SIM105 (``suppress`` is slower)
                self.transport.write_eof()
            except SOCKET_ERRORS:
                pass  # The peer has reset the connection.

    def reset(self) -> None:
        """Close the connection so that the peer sees an error instead of a normal end."""
        if self in self.open_connections:
            self.set_option(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self.write()
        if not self.transport.is_closing():
            # Close the transport below any TLS, because TLS would first announce a normal end.
            self.transport.get_extra_info(TCP_TRANSPORT, self.transport).close()

    def reset_now(self) -> None:
        """Reset the connection without waiting until the peer has read the remaining output."""
        self.reset()
        self.transport.abort()

    def close(self) -> None:
        self.write()
        if not self.transport.is_closing():
            if self._keepalive is not None:  # It may have set options that would cut the output.
                prepare_close(self.transport)
            self.transport.close()

    def has_undelivered_output(self) -> bool:
        """Return True if the peer has not received all output.

        The output that waits in the kernel counts only on Linux.
        """
        if self.transport.get_write_buffer_size():
            return True
        if sys.platform != "linux":
            return False

        sock = self.transport.get_extra_info("socket")
        if sock:
            with suppress(*SOCKET_ERRORS):  # The connection may have just ended.
                queued_bytes = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
                return int.from_bytes(queued_bytes, sys.byteorder) != 0
        return False

    def was_reset(self) -> bool:
        """Return True if the end of the input is a reset. Only the first call can detect that.

        Call this method only after the end of the input. uvloop 0.21 reports a normal end if it
        finds data and a reset in the same poll.
        """
        sock = self._plain_socket()  # TLS announces a normal end itself.
        if sock and os.name == "posix":
            try:
                # No input is left, so this can only raise the pending error. Asking for SO_ERROR
                # would make uvloop build a socket object.
                os.read(sock.fileno(), 1)
            except SOCKET_ERRORS as error:
                return isinstance(error, ConnectionResetError)
        return False

    def has_hung_up(self) -> bool:
        """Return True if the peer has closed, although its input is unread. This needs Linux."""
        if sys.platform != "linux" or self.transport.is_closing():
            return False
        poll = select.poll()
        poll.register(self.transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        return bool(poll.poll(0))

    def is_peer_gone(self) -> bool:
        """Return True if the peer's machine has vanished. Call this method every second."""
        if self._keepalive is None:
            self._keepalive = Keepalive(self.transport)
        return self._keepalive.has_expired(
            keeps_connections=self.open_connections.keeps_connections
        )

    def time_out(self) -> None:
        """End the connection as the kernel does if the peer acknowledges nothing."""
        # Detach from the transport, which would otherwise report the abort as a normal end.
        self.transport.set_protocol(asyncio.Protocol())
        self.set_option(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self.transport.abort()
        self.connection_lost(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))

    def set_option(self, level: int, option: int, value: int | bytes) -> None:
        if sock := self.transport.get_extra_info("socket"):
            with suppress(*SOCKET_ERRORS):  # The connection may have just ended.
                sock.setsockopt(level, option, value)

    @property
    def awaits_response(self) -> bool:
        """Whether a client waits for a response that has not begun."""
        return False

    def close_if_idle(self) -> None:
        """Close the connection if that interrupts nothing."""

    def close_if_unused(self) -> None:
        """Close the connection if it is no longer needed. Call this method every second."""


class BatchedConnection(Connection):
    """An HTTP connection that batches its input and output with other connections under load.

    An iteration of the event loop parses the input of all connections, then delivers it, and then
    writes. Repeating a short step suits the processor's caches, and saves CPU time under load.
    A request that is alone skips the batch where it can, because the batch would only delay it.
    """

    @abstractmethod
    def deliver(self) -> None:
        """Pass on the parsed input, if there is any."""

    def deliver_soon(self, size: int) -> None:
        """Deliver now or in the next batch, after a read of this many bytes."""
        # A request that is alone gains nothing from a batch. A large read must not wait either:
        # more reads may follow it at once, and only a delivery can pause them.
        if self.open_connections.requests < 2 or size >= BUFFER_BYTES:
            self.deliver()
        else:
            self.deliver_in_batch()

    def deliver_in_batch(self) -> None:
        """Deliver after the other events of this iteration of the event loop."""
        connections = self.open_connections
        if not (connections.with_input or connections.with_output):  # No batch is scheduled yet.
            self.loop.call_soon(connections.run_batch)
        connections.with_input.append(self)

    def write_in_batch(self) -> None:
        """Call ``write`` after the other events of this iteration of the event loop."""
        connections = self.open_connections
        if not (connections.with_input or connections.with_output):  # No batch is scheduled yet.
            self.loop.call_soon(connections.run_batch)
        connections.with_output.append(self)

    def write_last(self, data: bytes) -> None:
        """Write the end of a message, now or in the next batch."""
        connections = self.open_connections
        if connections.requests < 2:  # The request is alone.
            self.write(data)
            return

        self._postponed += data
        if not (connections.with_input or connections.with_output):  # No batch is scheduled yet.
            self.loop.call_soon(connections.run_batch)
        connections.with_output.append(self)
