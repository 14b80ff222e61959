"""Passes the frames on an aiohttp connection to an ``OpenWebSocket``, which follows its outcome.

A ``SocketProxy`` stands in for one of aiohttp's objects, its ``_target``. The subclasses here also
show the bytes in each direction to ``_socket``, which is the ``OpenWebSocket``.
"""

from typing import Any

from waypost._calls.open_body import OpenBody, OpenWebSocket, SocketProxy


class _Transport(SocketProxy):
    def write(self, data: bytes) -> None:
        self._socket.note_sent(data)
        self._target.write(data)

    def close(self) -> None:
        self._socket.note_closed()
        self._target.close()

    def abort(self) -> None:
        self._socket.note_closed()
        self._target.abort()


class _Parser(SocketProxy):
    def feed_data(self, data: bytes) -> Any:
        self._socket.note_received(data)
        return self._target.feed_data(data)

    def feed_eof(self) -> None:
        self._socket.note_lost()
        self._target.feed_eof()


def follow_websocket(connection: Any, body: OpenBody) -> None:
    """Follow a connection that ``ws_connect`` is about to turn into a WebSocket."""
    protocol = connection.protocol
    socket = OpenWebSocket(body)
    connection.add_callback(socket.note_closed)
    if protocol.transport is None:  # aiohttp fails the call.
        socket.note_lost()
        return

    def set_parser(parser: Any, *more: Any, **named: Any) -> None:
        del protocol.set_parser  # Remove this override, so that the next line calls the real one.
        protocol.set_parser(_Parser(parser, socket), *more, **named)

    protocol.set_parser = set_parser
    protocol.transport = _Transport(protocol.transport, socket)
