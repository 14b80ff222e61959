"""Follows a WebSocket, whose first close frame says how the attempt has ended.

The client libraries have no hook for that, and aiohttp even reports a lost connection and a normal
close with the same codes at times. This module therefore reads the frame headers on the connection.

Source: RFC 6455, section 5.2.
"""

from collections.abc import Mapping
from typing import Any, Final

from waypost._protocol.statuses import RESET, TIMEOUT, status_of_close
from waypost.integrations._outbound.open_body import OpenBody

_CLOSE, _PING = 8, 9
_NO_CODE: Final = 1005
_LENGTH_BYTES: Final = {126: 2, 127: 8}


def is_websocket(status: int, headers: Mapping[str, str]) -> bool:
    """Return True if a response begins a WebSocket."""
    return status == 101 and headers.get("Upgrade", "").lower() == "websocket"


class Frames:
    """The frames in one direction of a connection. Only an incomplete header is buffered."""

    def __init__(self) -> None:
        self.close_code: int | None = None
        self.has_ping = False
        self._head, self._skipped = b"", 0

    def feed(self, data: bytes) -> None:
        """Read the next bytes, up to the first close frame."""
        data, at = self._head + data if self._head else data, self._skipped
        while self.close_code is None and at + 2 <= len(data):
            opcode, length = data[at] & 0x0F, data[at + 1] & 0x7F
            mask_at = at + 2 + _LENGTH_BYTES.get(length, 0)
            payload_at = mask_at + (4 if data[at + 1] & 0x80 else 0)
            has_code = opcode == _CLOSE and length >= 2
            if payload_at + 2 * has_code > len(data):
                break
            if has_code:
                mask = int.from_bytes(data[mask_at:payload_at][:2])
                self.close_code = int.from_bytes(data[payload_at : payload_at + 2]) ^ mask
            elif opcode == _CLOSE:
                self.close_code = _NO_CODE
            elif length in _LENGTH_BYTES:
                length = int.from_bytes(data[at + 2 : mask_at])
            self.has_ping |= opcode == _PING
            at = payload_at + length
        self._head = bytes(data[at:]) if self.close_code is None else b""
        self._skipped = max(0, at - len(data))


class OpenWebSocket:
    """Ends an attempt at the first of the events that end its WebSocket."""

    def __init__(self, body: OpenBody) -> None:
        self._body, self._received, self._sent = body, Frames(), Frames()

    def note_received(self, data: bytes) -> None:
        self._sent.has_ping = False
        self._received.feed(data)
        if (code := self._received.close_code) is not None:
            self._body.end_with(status_of_close(code))

    def note_sent(self, data: bytes) -> None:
        self._sent.feed(data)
        if (code := self._sent.close_code) is not None:
            self.note_closed(is_normal=not status_of_close(code))

    def note_lost(self) -> None:
        self._body.end_with(RESET)

    def note_closed(self, *, is_normal: bool = False) -> None:
        """Record the consumer's own close, which is an error only after an unanswered ping."""
        self._body.end_with(TIMEOUT if self._sent.has_ping and not is_normal else "")


class _Proxy:
    def __init__(self, target: Any, socket: OpenWebSocket) -> None:
        self._target, self._socket = target, socket

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)


class _AiohttpTransport(_Proxy):
    def write(self, data: bytes) -> None:
        self._socket.note_sent(data)
        self._target.write(data)

    def close(self) -> None:
        self._socket.note_closed()
        self._target.close()

    def abort(self) -> None:
        self._socket.note_closed()
        self._target.abort()


class _AiohttpParser(_Proxy):
    def feed_data(self, data: bytes) -> Any:
        self._socket.note_received(data)
        return self._target.feed_data(data)

    def feed_eof(self) -> None:
        self._socket.note_lost()
        self._target.feed_eof()


def follow_aiohttp(connection: Any, body: OpenBody) -> None:
    """Follow a connection that ``ws_connect`` is about to turn into a WebSocket."""
    protocol, socket = connection.protocol, OpenWebSocket(body)
    connection.add_callback(socket.note_closed)
    if protocol.transport is None:  # aiohttp fails the call.
        socket.note_lost()
        return

    def set_parser(parser: Any, *more: Any, **named: Any) -> None:
        del protocol.set_parser
        protocol.set_parser(_AiohttpParser(parser, socket), *more, **named)

    protocol.set_parser = set_parser
    protocol.transport = _AiohttpTransport(protocol.transport, socket)


class _HttpcoreStream(_Proxy):
    def _note_read(self, data: bytes) -> bytes:
        if data:
            self._socket.note_received(data)
        else:
            self._socket.note_lost()
        return data

    def _note_error(self, error: Exception) -> None:
        if "Timeout" not in type(error).__name__:  # A caller may poll an idle WebSocket.
            self._socket.note_lost()

    def write(self, buffer: bytes, *more: Any, **named: Any) -> Any:
        self._socket.note_sent(buffer)
        return self._target.write(buffer, *more, **named)


class SyncNetworkStream(_HttpcoreStream):
    """A replacement for the ``network_stream`` extension of a blocking httpx response."""

    def read(self, *arguments: Any, **options: Any) -> bytes:
        try:
            return self._note_read(self._target.read(*arguments, **options))
        except Exception as error:
            self._note_error(error)
            raise

    def close(self) -> None:
        self._socket.note_closed()
        self._target.close()


class AsyncNetworkStream(_HttpcoreStream):
    """A replacement for the ``network_stream`` extension of an asynchronous httpx response."""

    async def read(self, *arguments: Any, **options: Any) -> bytes:
        try:
            return self._note_read(await self._target.read(*arguments, **options))
        except Exception as error:
            self._note_error(error)
            raise

    async def aclose(self) -> None:
        self._socket.note_closed()
        await self._target.aclose()
