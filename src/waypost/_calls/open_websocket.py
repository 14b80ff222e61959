"""Follows a WebSocket, whose first close frame says how the attempt has ended.

The client libraries have no hook for that, and some report a lost connection and a normal close
with the same code. This module therefore reads the frame headers on the connection.

Source: RFC 6455, section 5.2.
"""

from collections.abc import Mapping
from typing import Any, Final

from waypost._calls.open_body import OpenBody
from waypost._protocol.reports.statuses import RESET, TIMEOUT, status_of_close

_CLOSE = 8
_PING = 9
_NO_CODE: Final = 1005
_SUCCESS: Final = ""
"""The status of an attempt in which nothing went wrong."""
_LENGTH_BYTES: Final = {126: 2, 127: 8}
"""The lengths that announce a longer length field, and the size of that field."""

_HEADER_BYTES: Final = 2
_MASK_BYTES: Final = 4
_CODE_BYTES: Final = 2
_OPCODE_BITS: Final = 0x0F
_MASK_BIT: Final = 0x80
_LENGTH_BITS: Final = 0x7F


def is_websocket(status: int, headers: Mapping[str, str]) -> bool:
    """Return True if a response begins a WebSocket."""
    return status == 101 and headers.get("Upgrade", "").lower() == "websocket"


class Frames:
    """The frames in one direction of a connection. Only an incomplete header is buffered."""

    def __init__(self) -> None:
        self.close_code: int | None = None
        self.has_unanswered_ping = False
        self._head = b""
        """The start of a frame whose header is incomplete."""
        self._bytes_to_skip = 0
        """The number of bytes of the current payload that have yet to arrive."""

    def feed(self, data: bytes) -> None:
        """Read the next bytes, up to the first close frame."""
        if self._head:
            data = self._head + data

        frame_at = self._bytes_to_skip
        while self.close_code is None and frame_at + _HEADER_BYTES <= len(data):
            opcode = data[frame_at] & _OPCODE_BITS
            is_masked = data[frame_at + 1] & _MASK_BIT
            length = data[frame_at + 1] & _LENGTH_BITS

            # The header continues with an optional longer length, and then an optional mask.
            length_at = frame_at + _HEADER_BYTES
            mask_at = length_at + _LENGTH_BYTES.get(length, 0)
            payload_at = mask_at + (_MASK_BYTES if is_masked else 0)
            has_code = opcode == _CLOSE and length >= _CODE_BYTES
            needed_bytes = payload_at + (_CODE_BYTES if has_code else 0)
            if needed_bytes > len(data):
                break

            if has_code:
                mask = data[mask_at:payload_at]
                masked_code = int.from_bytes(data[payload_at : payload_at + _CODE_BYTES])
                self.close_code = masked_code ^ int.from_bytes(mask[:_CODE_BYTES])
            elif opcode == _CLOSE:
                self.close_code = _NO_CODE
            elif length in _LENGTH_BYTES:
                length = int.from_bytes(data[length_at:mask_at])

            if opcode == _PING:
                self.has_unanswered_ping = True
            frame_at = payload_at + length

        self._head = bytes(data[frame_at:]) if self.close_code is None else b""
        self._bytes_to_skip = max(0, frame_at - len(data))


class OpenWebSocket:
    """Ends an attempt at the first of the events that end its WebSocket."""

    def __init__(self, body: OpenBody) -> None:
        self._body = body
        self._received = Frames()
        self._sent = Frames()

    def note_received(self, data: bytes) -> None:
        self._sent.has_unanswered_ping = False  # Any data shows that the instance is alive.
        self._received.feed(data)
        if (code := self._received.close_code) is not None:
            self._body.end_with(status_of_close(code))

    def note_sent(self, data: bytes) -> None:
        self._sent.feed(data)
        if (code := self._sent.close_code) is not None:
            self.note_closed(is_normal=status_of_close(code) == _SUCCESS)

    def note_lost(self) -> None:
        self._body.end_with(RESET)

    def note_closed(self, *, is_normal: bool = False) -> None:
        """Record the consumer's own close, which is an error only after an unanswered ping."""
        has_timed_out = self._sent.has_unanswered_ping and not is_normal
        self._body.end_with(TIMEOUT if has_timed_out else _SUCCESS)


class SocketProxy:
    """The base of a wrapper around a library's object that carries a WebSocket's bytes."""

    def __init__(self, target: Any, socket: OpenWebSocket) -> None:
        self._target = target
        self._socket = socket

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)
