"""The connections from httpx and httpx2 to instances.

A request keeps its URL, which tracers and mocks read. The network backend of each instance's
transport connects to that instance instead.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from math import inf
from time import monotonic
from typing import Any, Final
from weakref import ref

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls import any_loop
from waypost._calls.call import CONNECT_S, shorter
from waypost._calls.reuse import is_too_old, reuse_of
from waypost._net.host_names import is_ip_address
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost.integrations.httpx._internals import wrap_network_backend
from waypost.model import Instance

lookup_limit_s: Final = ContextVar[float | None]("lookup_limit_s", default=None)
"""The time limit for the current attempt's name lookup, or None for no limit."""
_checked: Final = ContextVar[TrackedEndpoint | None]("checked", default=None)
"""The instance that is being called, if the call checks the age of its connection."""
_FOLLOWS_S: Final = 1.0
"""How soon after a chunked response a lost request is blamed on the reuse of its connection.

httpx does not report which connection failed, so the time is the only evidence. After this time,
httpx would have noticed that the connection was closed, and would not have reused it.
"""
_WITHOUT_BACKEND: Final = (
    "a slow name lookup counts as a connect timeout, and mocks see the instance's address"
)
"""The consequence that a warning names if the library's network backend cannot be replaced."""


@cache
def as_stream_of(module: Any, wrapper: type) -> Any:
    """Return a subclass of a stream wrapper that the library accepts as a response's stream."""
    return type(wrapper.__name__, (wrapper, module.SyncByteStream, module.AsyncByteStream), {})


class InstanceTransport:
    """A wrapper that applies the rules in ``reuse`` to the library's transport for one instance.

    Attributes:
        destination: The instance's address and name.
        url_parts: The attributes of a URL to replace, if the backend cannot be replaced.
        target: The value of the ``TARGET_HEADER`` for the instance.
        needs_lookup: Whether the instance's host is a name.
        reuse: What is known about the server's handling of idle connections.
        chunks_ended_s: The time at which the latest chunked response ended. The initial value is
            too early for any request to count as following it.
    """

    def __init__(
        self, module: Any, transport: Any, instance: Instance, destination: Destination
    ) -> None:
        self._transport = transport
        self._chunked_class = as_stream_of(module, _ChunkedBody)
        transport.waypost_is_instance = True
        self._lost_errors = module.RemoteProtocolError, module.ReadError, module.WriteError

        self.destination = destination
        host = destination.host
        port = destination.port
        self.target = target_of(instance.service, host, instance.port)
        self.needs_lookup = not is_ip_address(host)
        self.reuse = reuse_of(host, port)
        self.chunks_ended_s = -_FOLLOWS_S
        is_async = isinstance(transport, module.AsyncBaseTransport)

        def wrap(backend: Any, core: Any) -> _RedirectedBackend:
            if is_async and self.needs_lookup:
                backend = _ResolvingBackend(backend, core)
            return _RedirectedBackend(backend, host, port)

        self.url_parts: dict[str, object] = {}
        if not wrap_network_backend(module, transport, wrap, _WITHOUT_BACKEND):
            self.url_parts = {"raw_host": host.encode(), "port": port}

    def handle_request(self, request: Any, checked: TrackedEndpoint | None) -> Any:
        """Send a request. ``checked`` is the instance if the call avoids old connections."""
        if self.reuse.is_distrusted and "upgrade" not in request.headers:
            # The pool can hand a connection to another thread without noticing that its socket was
            # just closed. With this header, the connection never returns to the pool.
            request.headers["connection"] = "close"

        began_s = monotonic()
        _checked.set(checked)
        try:
            return _note_response(self._transport.handle_request(request))
        except self._lost_errors:
            self._note_lost(began_s)
            raise
        finally:
            _checked.set(None)

    async def handle_async_request(self, request: Any, checked: TrackedEndpoint | None) -> Any:
        began_s = monotonic()
        _checked.set(checked)
        try:
            return _note_response(await self._transport.handle_async_request(request))
        except self._lost_errors:
            self._note_lost(began_s)
            raise
        finally:
            _checked.set(None)

    def close(self) -> None:
        self._transport.close()

    async def aclose(self) -> None:
        await self._transport.aclose()

    def watch(self, response: Any) -> None:
        """Check the connection of a chunked response when its body ends."""
        # HTTP/2 does not have this header, and a mocked response has no connection.
        if "transfer-encoding" in response.headers and "network_stream" in response.extensions:
            response.stream = self._chunked_class(self, response)

    def _note_lost(self, began_s: float) -> None:
        """Distrust the server if a request was lost just after a chunked response."""
        if began_s - self.chunks_ended_s < _FOLLOWS_S:
            self.reuse.note_closed()


def _note_response(response: Any) -> Any:
    """Record the time of a response on its connection, and return the response."""
    try:
        stream = response.extensions["network_stream"]
        info = stream.get_extra_info
        if type(info) is not _ExtraInfo:
            info = stream.get_extra_info = _ExtraInfo(info)
        info.responded_s = monotonic()
    except (KeyError, AttributeError):  # A mocked response has no real stream.
        pass
    return response


class _ExtraInfo:
    """A stream's ``get_extra_info``, which reports a connection as closed if it is too old.

    A request cannot tell httpcore to avoid old connections. However, httpcore takes an idle
    connection that is readable for closed, and replaces it. This class therefore answers True to
    "is_readable" for an old connection.
    """

    responded_s = inf

    def __init__(self, method: Any) -> None:
        # A reference cycle would keep the buffers of a closed stream in memory.
        self._function = method.__func__
        self._stream = ref(method.__self__)

    def __call__(self, info: str) -> Any:
        value = self._function(self._stream(), info)
        if info == "is_readable" and not value and (endpoint := _checked.get()):
            return is_too_old(endpoint, self.responded_s, is_open=lambda: True)
        return value


class _ChunkedBody:
    """A body that closes its connection, if necessary, before the pool can reuse it."""

    def __init__(self, transport: InstanceTransport, response: Any) -> None:
        self._transport = transport
        self._stream = response.stream
        self._content_type = response.headers.get("content-type", "")
        self._socket = response.extensions["network_stream"]
        self._is_closed = partial(self._socket.get_extra_info, "is_readable")
        self.close = getattr(self._stream, "close", None)
        self.aclose = getattr(self._stream, "aclose", None)

    def __iter__(self) -> Iterator[bytes]:
        yield from self._stream
        if not self._transport.reuse.allows(self._content_type, self._is_closed):
            self._socket.close()
        self._transport.chunks_ended_s = monotonic()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._stream:
            yield chunk
        if not await self._transport.reuse.allows_async(self._content_type, self._is_closed):
            await self._socket.aclose()
        self._transport.chunks_ended_s = monotonic()


class _RedirectedBackend:
    """A blocking or async network backend that always connects to the same address."""

    def __init__(self, backend: Any, host: str, port: int) -> None:
        self._backend = backend
        self._address = (host, port)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def connect_tcp(self, host: str, port: int, **options: Any) -> Any:  # noqa: ARG002
        return self._backend.connect_tcp(*self._address, **options)


class _ResolvingBackend:
    """A network backend that starts the connect timeout after the name lookup.

    The blocking backend behaves like this already. The async backend includes the lookup, so a slow
    name server would make every instance look unreachable.
    """

    def __init__(self, backend: Any, core: Any) -> None:
        self._core = core
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    async def connect_tcp(self, host: str, port: int, **options: Any) -> Any:
        if (loop := any_loop.asyncio_loop()) is None:
            return await self._backend.connect_tcp(host, port, **options)

        try:
            async with asyncio.timeout(lookup_limit_s.get()):
                results = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except TimeoutError as error:
            raise self._core.ConnectTimeout(f"The lookup of {host} timed out.") from error
        except OSError as error:
            raise self._core.ConnectError(error) from error

        addresses = [socket_address[0] for *_, socket_address in results]
        *others, last = dict.fromkeys(addresses)

        # The async backend would try the addresses concurrently. Don't let one of them use up the
        # caller's whole timeout.
        brief = options | {"timeout": shorter(options.get("timeout"), CONNECT_S)}
        for address in others:
            with suppress(self._core.ConnectError, self._core.ConnectTimeout):
                return await self._backend.connect_tcp(address, port, **brief)
        return await self._backend.connect_tcp(last, port, **options)
