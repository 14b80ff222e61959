"""In-memory streams and transports, for tests of the network layer without a socket."""

import asyncio
from typing import Any

from waypost._base.net.http.stream import Header, Part, Request, Response, StreamError, index_of


def request_head(method: bytes, *headers: Header) -> Request:
    has_body = method not in (b"GET", b"HEAD")
    return Request(list(headers), index_of(headers), method, b"/", b"localhost", has_body)


def response_head(status: int, *headers: Header) -> Response:
    return Response(list(headers), index_of(headers), status, b"Reason")


class Parts:
    """The parts of one message."""

    def __init__(self) -> None:
        self.parts: list[Part[Any]] = []

    @property
    def heads(self) -> list[Any]:
        return [each.head for each in self.parts if each.head is not None]

    @property
    def body(self) -> bytes:
        return b"".join(each.data for each in self.parts)

    @property
    def is_complete(self) -> bool:
        return any(each.is_last for each in self.parts)


class MemoryStream(Parts):
    """A stream that records the parts that it sends. The test calls its receiver."""

    receiver: Any

    def __init__(self) -> None:
        super().__init__()
        self.is_reading = True
        self.is_full = self.is_aborted = self.is_half_closed = False

    def send(self, part: Part[Any]) -> None:
        if not self.is_aborted:
            self.parts.append(part)

    def set_reading(self, is_wanted: bool) -> None:
        self.is_reading = is_wanted

    def half_close(self) -> None:
        self.is_half_closed = True

    def abort(self) -> None:
        self.is_aborted = True

    def refuse(self) -> bool:
        return False


class Recorder(Parts):
    """A receiver that records the events of its stream."""

    def __init__(self, stream: Any) -> None:
        super().__init__()
        self.stream, stream.receiver = stream, self
        self.errors: list[StreamError] = []
        self.on_part, self.on_error = self.parts.append, self.errors.append
        self.is_half_closed, self.writable_count = False, 0

    def on_writable(self) -> None:
        self.writable_count += 1

    def on_half_close(self) -> None:
        self.is_half_closed = True


class MemoryTransport(asyncio.Transport):
    """Records the output of a protocol. The test calls ``data_received`` itself."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.output = b""
        self.is_paused = self.is_closed = self.has_eof = False
        protocol.connection_made(self)

    def write(self, data: Any) -> None:
        self.output += data

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.has_eof = True

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        pass

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    abort = close
