"""The connections from httpx and httpx2 to instances.

A request keeps the URL with the service name, because tracers and mocks read it. To reach an
instance anyway, the *network backend* of the instance's transport is replaced. That is the object
with which httpcore, the layer below httpx, opens sockets.

This module also keeps requests off connections that the server may be about to close (see
``_calls.reuse``). ``_ExtraInfo`` retires connections that have been idle for too long, and
``_ChunkedBody`` deals with servers that close the connection after a streamed response.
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
_age_checked_endpoint: Final = ContextVar[TrackedEndpoint | None]("checked", default=None)
"""The instance that is being called if the call avoids long-idle connections, or else None."""
_BLAME_REUSE_S: Final = 1.0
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
    """A wrapper around the library's transport that connects it to one instance.

    Attributes:
        destination: The instance's address and name.
        needs_address_in_url: Whether each request's URL must have the instance's host and port.
            That is the fallback if the network backend could not be replaced.
        target: The value of the header that tells the server which instance a request is meant for.
        needs_lookup: Whether the instance's host is a DNS name instead of an IP address.
        reuse: What is known about the server's handling of idle connections.
        chunks_ended_s: The time at which the latest chunked response ended. The initial value is
            too early for any request to count as following it.
    """

    def __init__(
        self, module: Any, transport: Any, instance: Instance, destination: Destination
    ) -> None:
        self._transport = transport
        self._chunked_class = as_stream_of(module, _ChunkedBody)
        transport.waypost_is_instance = True  # The client patch must not balance it again.
        self._lost_errors = module.RemoteProtocolError, module.ReadError, module.WriteError

        self.destination = destination
        host = destination.host
        port = destination.port
        self.target = target_of(instance.service, host, instance.port)
        self.needs_lookup = not is_ip_address(host)
        self.reuse = reuse_of(host, port)
        self.chunks_ended_s = -_BLAME_REUSE_S
        is_async = isinstance(transport, module.AsyncBaseTransport)

        def wrap(backend: Any, httpcore: Any) -> _RedirectedBackend:
            if is_async and self.needs_lookup:
                backend = _ResolvingBackend(backend, httpcore)
            return _RedirectedBackend(backend, host, port)

        is_wrapped = wrap_network_backend(module, transport, wrap, _WITHOUT_BACKEND)
        self.needs_address_in_url = not is_wrapped

    def handle_request(self, request: Any, age_checked: TrackedEndpoint | None) -> Any:
        """Send a request. Pass the instance as ``age_checked`` to avoid long-idle connections."""
        if self.reuse.is_distrusted and "upgrade" not in request.headers:
            # The pool can hand a connection to another thread without noticing that its socket was
            # just closed. With this header, the connection never returns to the pool.
            request.headers["connection"] = "close"

        began_s = monotonic()
        _age_checked_endpoint.set(age_checked)
        try:
            return _record_response_time(self._transport.handle_request(request))
        except self._lost_errors:
            self._note_lost(began_s)
            raise
        finally:
            _age_checked_endpoint.set(None)

    async def handle_async_request(self, request: Any, age_checked: TrackedEndpoint | None) -> Any:
        began_s = monotonic()
        _age_checked_endpoint.set(age_checked)
        try:
            return _record_response_time(await self._transport.handle_async_request(request))
        except self._lost_errors:
            self._note_lost(began_s)
            raise
        finally:
            _age_checked_endpoint.set(None)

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
        """Stop reusing connections if a request was lost just after a chunked response."""
        if began_s - self.chunks_ended_s < _BLAME_REUSE_S:
            self.reuse.note_closed()


def _record_response_time(response: Any) -> Any:
    """Record the time of a response on its connection, and return the response."""
    try:
        stream = response.extensions["network_stream"]
        extra_info = stream.get_extra_info
        if type(extra_info) is not _ExtraInfo:  # This is the connection's first response.
            extra_info = _ExtraInfo(extra_info)
            stream.get_extra_info = extra_info
        extra_info.responded_s = monotonic()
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
    """The time of the latest response on the connection."""

    def __init__(self, method: Any) -> None:
        # Store the bound method as its function and a weak reference to its stream. A reference
        # cycle would keep the buffers of a closed stream in memory.
        self._function = method.__func__
        self._stream = ref(method.__self__)

    def __call__(self, info: str) -> Any:
        value = self._function(self._stream(), info)
        if info == "is_readable" and not value:  # The connection is open and idle.
            endpoint = _age_checked_endpoint.get()
            if endpoint:
                return is_too_old(endpoint, self.responded_s, is_open=lambda: True)
        return value


class _ChunkedBody:
    """A chunked response body that decides at its end whether its connection may be reused.

    If not, it closes the connection before the pool can give it to another request.
    """

    def __init__(self, transport: InstanceTransport, response: Any) -> None:
        self._transport = transport
        self._stream = response.stream
        self._content_type = response.headers.get("content-type", "")
        self._socket = response.extensions["network_stream"]
        # After the body, the socket is readable only if the server has closed it.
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

    def __init__(self, backend: Any, httpcore: Any) -> None:
        self._httpcore = httpcore
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    async def connect_tcp(self, host: str, port: int, **options: Any) -> Any:
        loop = any_loop.asyncio_loop()
        if loop is None:
            return await self._backend.connect_tcp(host, port, **options)

        try:
            async with asyncio.timeout(lookup_limit_s.get()):
                results = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except TimeoutError as error:
            raise self._httpcore.ConnectTimeout(f"The lookup of {host} timed out.") from error
        except OSError as error:
            raise self._httpcore.ConnectError(error) from error

        addresses = [socket_address[0] for *_, socket_address in results]
        *others, last = dict.fromkeys(addresses)  # Remove duplicates, and keep the order.

        # The addresses are tried in turn. All but the last get a short timeout, so that an
        # unreachable address does not use up the caller's whole timeout.
        short_options = options | {"timeout": shorter(options.get("timeout"), CONNECT_S)}
        for address in others:
            with suppress(self._httpcore.ConnectError, self._httpcore.ConnectTimeout):
                return await self._backend.connect_tcp(address, port, **short_options)
        return await self._backend.connect_tcp(last, port, **options)
