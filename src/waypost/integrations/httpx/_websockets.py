"""Lets the balancer observe a WebSocket that was opened with httpx.

After the upgrade, the caller reads and writes through the response's ``network_stream``. These
classes wrap that stream (``_target``) and report its data and its end to an ``OpenWebSocket``
(``_socket``).
"""

from typing import Any

from waypost._calls.open_body import SocketProxy


class _HttpcoreStream(SocketProxy):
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
