"""The URL and stream classes that Waypost adds to httpx and httpx2.

Each library accepts only subclasses of its own types, so ``HttpxLibrary`` combines these classes
with the base classes of one library.
"""

from collections.abc import AsyncIterator, Iterator
from functools import cache
from typing import Any, Self

from waypost._client.calls.open_body import OpenBody, SocketProxy


class _HttpcoreStream(SocketProxy):
    """Replaces the ``network_stream``, through which a caller reads and writes a WebSocket."""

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
    async def read(self, *arguments: Any, **options: Any) -> bytes:
        try:
            return self._note_read(await self._target.read(*arguments, **options))
        except Exception as error:
            self._note_error(error)
            raise

    async def aclose(self) -> None:
        self._socket.note_closed()
        await self._target.aclose()


@cache
def as_stream_of(module: Any, wrapper: type) -> Any:
    """Return a subclass of a stream wrapper that the library accepts as a response's stream."""
    return type(wrapper.__name__, (wrapper, module.SyncByteStream, module.AsyncByteStream), {})


class _InstanceUrl:
    """A mixin for the library's ``URL`` that turns three read-only properties into attributes.

    A copy of a URL can then be given another host, port or scheme. Parsing a new URL instead would
    make each call about 20% slower.
    """

    raw_host = b""
    port = 0
    raw_scheme = b""


class _FollowedStream:
    """A response stream that reports its reads and its end to an ``OpenBody``."""

    def __init__(self, stream: Any, body: OpenBody) -> None:
        self._stream = stream
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        return self._body.chunks(iter(self._stream))

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._body.async_chunks(aiter(self._stream))

    def close(self) -> None:
        self._body.close()
        self._stream.close()

    async def aclose(self) -> None:
        self._body.close()
        await self._stream.aclose()


class _NoBody:
    """The stream of a request without a body.

    httpx's own stream has one empty chunk, whose encoding takes about 1% of a call's CPU time.
    """

    def __iter__(self) -> Iterator[bytes]:
        return iter(())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        raise StopAsyncIteration


class HttpxLibrary:
    """The ``httpx`` or ``httpx2`` module, together with subclasses of its URL and stream types."""

    def __init__(self, module: Any) -> None:
        self.module = module

        # A URL class whose host, port and scheme can be assigned.
        self.url_class: Any = type("URL", (_InstanceUrl, module.URL), {})

        # A wrapper for a response's stream, which tells the call when the body ends.
        self.body_class: Any = as_stream_of(module, _FollowedStream)

        # The stream that all requests without a body share.
        self.no_body: Any = as_stream_of(module, _NoBody)()
