"""The flow control that all connections of the proxy share."""

import asyncio
import errno
import socket
import struct
import sys
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Final, cast

BUFFER_BYTES: Final = 64 * 1024
"""How much input may wait for the other side. It is also the largest body that can be retried.

The size covers ordinary API requests, and equals the write buffer of an asyncio transport.
"""
_NO_LINGER: Final = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)


class Connection(asyncio.Protocol, ABC):
    """A connection that reads only while its input can be forwarded."""

    transport: asyncio.Transport

    def __init__(self, open_connections: set["Connection"]) -> None:
        self.open_connections = open_connections
        self.is_full = False
        """Whether the peer reads more slowly than the proxy writes."""
        self.is_reading = True
        self.has_eof = False

    @abstractmethod
    def advance(self) -> None:
        """Forward all that can be forwarded now, and pause or resume reading."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.open_connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.open_connections.discard(self)

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        # A transport does not expect to be closed while it calls this method.
        asyncio.get_running_loop().call_soon(self.advance)

    def set_reading(self, is_reading: bool) -> None:
        if is_reading != self.is_reading and not (self.has_eof or self.transport.is_closing()):
            self.is_reading = is_reading
            (self.transport.resume_reading if is_reading else self.transport.pause_reading)()

    def write(self, data: bytes) -> None:
        if data and not self.transport.is_closing():
            self.transport.write(data)

    def write_eof(self) -> None:
        """Close the sending side. This has no effect with TLS, for which asyncio cannot do it."""
        if not self.transport.is_closing() and self.transport.can_write_eof():
            with suppress(OSError):  # The peer has reset the connection.
                self.transport.write_eof()

    def reset(self) -> None:
        """Close the connection so that the peer sees an error instead of a normal end."""
        if self in self.open_connections:
            self.set_option(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        if not self.transport.is_closing():
            self.transport.close()

    def was_reset(self) -> bool:
        """Return True if the end of the input is a reset. Only the first call can detect that.

        uvloop 0.21 reports a normal end if it finds data and a reset in the same poll.
        """
        if sock := self.transport.get_extra_info("socket"):
            with suppress(OSError):
                return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET)
        return False

    def set_option(self, level: int, option: int, value: int | bytes) -> None:
        if sock := self.transport.get_extra_info("socket"):
            with suppress(OSError):  # The connection may have just ended.
                sock.setsockopt(level, option, value)

    @property
    def awaits_response(self) -> bool:
        """Whether a caller waits for a response that has not begun."""
        return False

    def close_if_idle(self) -> None:
        """Close the connection if that interrupts nothing."""
