"""The connections from httpx and httpx2 to instances.

A request keeps the URL with the service name, because tracers and mocks read it. To reach an
instance anyway, the network backend of the instance's transport is replaced. That is the object
with which httpcore, the layer below httpx, opens sockets.

A request must also avoid a connection that the server may be about to close. ``_ExtraInfo`` and
``ChunkedResponses`` apply the two rules of ``_client.calls.reuse``.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final
from weakref import ref

from waypost._base.net.host_names import is_ip_address
from waypost._base.protocol.calls.call_target import target_of
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls import any_loop
from waypost._client.calls.call import CONNECT_S, shorter
from waypost._client.calls.mutual_tls import MutualTls
from waypost._client.calls.reuse import Reuse, is_too_old, reuse_of
from waypost.integrations.httpx._internals import can_make_streams, stream_of, wrap_network_backend
from waypost.integrations.httpx._library import as_stream_of
from waypost.model import Instance

# The instance that the current request goes to, or None if the request may use old connections. It
# is a context variable because httpcore does not pass the request to `get_extra_info`.
endpoint_to_check: Final = ContextVar[TrackedEndpoint | None]("checked", default=None)

# How soon after a chunked response a lost request is blamed on the reuse of its connection. httpx
# does not report which connection failed, so the time is the only evidence. After this time, httpx
# would have noticed that the connection was closed, and would not have reused it.
_BLAME_REUSE_S: Final = 1.0

# The time limit for the current attempt's name lookup, or None for no limit. `AsyncHttpxCall.send`
# sets it for `_AsyncResolvingBackend`, which does not get the request.
lookup_limit_s: Final = ContextVar[float | None]("lookup_limit_s", default=None)


def _record_response_time(response: Any) -> Any:
    """Record the time of a response on its connection, and return the response."""
    try:
        stream = response.extensions["network_stream"]
        extra_info = stream.get_extra_info
        if type(extra_info) is not _ExtraInfo:  # This is the connection's first response.
            extra_info = _ExtraInfo(extra_info)
            stream.get_extra_info = extra_info
        extra_info.responded_s = monotonic()
    except KeyError, AttributeError:  # A mocked response has no real stream.
        pass
    return response


class _ExtraInfo:
    """A stream's ``get_extra_info``, which reports a connection as readable if it is too old.

    httpcore has no option for a single request to avoid old connections. However, it asks for
    "is_readable" before it reuses one, and replaces a readable connection.
    ``_record_response_time`` installs this object after a connection's first response.
    """

    responded_s = inf  # The time of the latest response on the connection.

    def __init__(self, method: Any) -> None:
        # Store the bound method as its function and a weak reference to its stream. A reference
        # cycle would keep the buffers of a closed stream in memory.
        self._function = method.__func__
        self._stream = ref(method.__self__)

    def __call__(self, info: str) -> Any:
        value = self._function(self._stream(), info)
        if info == "is_readable" and not value:
            endpoint = endpoint_to_check.get()
            if endpoint:
                # The socket is not readable, so the server has not closed the connection yet.
                return is_too_old(endpoint, self.responded_s, lambda: True, self._socket)
        return value

    def _socket(self) -> Any:
        return self("socket")


class ChunkedResponses:
    """Collects the evidence that an instance closes its connections after chunked responses.

    That is a connection which is closed at the end of a body, or a request which is lost just
    after one.
    """

    def __init__(self, module: Any, reuse: Reuse) -> None:
        self._body_class = as_stream_of(module, _ChunkedBody)
        self.reuse = reuse
        self.last_ended_s = -inf

    def watch(self, response: Any) -> None:
        """Check the connection of a chunked response when its body ends."""
        # HTTP/2 does not have this header, and a mocked response has no connection.
        if "transfer-encoding" in response.headers and "network_stream" in response.extensions:
            response.stream = self._body_class(self, response)

    def note_lost_request(self, began_s: float) -> None:
        """Distrust the server if the lost request began just after a chunked response."""
        if began_s - self.last_ended_s < _BLAME_REUSE_S:
            self.reuse.note_closed()


class _ChunkedBody:
    """A chunked response body that decides at its end whether its connection may be reused.

    If not, it closes the connection before the pool can give it to another request.
    """

    def __init__(self, tracker: ChunkedResponses, response: Any) -> None:
        self._tracker = tracker
        self._stream = response.stream
        self._content_type = response.headers.get("content-type", "")
        self._socket = response.extensions["network_stream"]
        # After the body, the socket is readable only if the server has closed it.
        self._is_closed = partial(self._socket.get_extra_info, "is_readable")
        self.close = getattr(self._stream, "close", None)
        self.aclose = getattr(self._stream, "aclose", None)

    def __iter__(self) -> Iterator[bytes]:
        yield from self._stream
        if not self._tracker.reuse.allows(self._content_type, self._is_closed):
            self._socket.close()
        self._tracker.last_ended_s = monotonic()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for chunk in self._stream:
            yield chunk
        if not await self._tracker.reuse.allows_async(self._content_type, self._is_closed):
            await self._socket.aclose()
        self._tracker.last_ended_s = monotonic()


class InstanceTransport:
    """A wrapper around the library's transport that connects it to one instance.

    The calls in ``_call`` use the attributes to prepare each request, and then send it here.
    """

    def __init__(
        self, module: Any, transport: Any, instance: Instance, destination: Destination
    ) -> None:
        self._transport = transport
        transport.waypost_is_instance = True  # The client patch must not balance it again.
        self._lost_errors = module.RemoteProtocolError, module.ReadError, module.WriteError

        self.destination = destination
        host = destination.host
        port = destination.port

        # The value of the header that tells the server which instance a request is meant for.
        self.target = target_of(instance.service, host, instance.port)

        self.needs_lookup = not is_ip_address(host)

        # Detects a server that closes its connections after chunked responses.
        self.chunked_responses = ChunkedResponses(module, reuse_of(host, port))

        is_async = isinstance(transport, module.AsyncBaseTransport)

        def wrap(backend: Any, httpcore: Any) -> _RedirectedBackend:
            if is_async and self.needs_lookup:
                backend = _AsyncResolvingBackend(backend, httpcore)
            elif destination.mutual_tls:
                backend = with_spares(destination.mutual_tls, backend, httpcore)
            elif self.needs_lookup:
                backend = resolving_first(backend, httpcore)
            return _RedirectedBackend(backend, host, port)

        consequence = (
            "a slow name lookup counts as a connect timeout, and mocks see the instance's address"
        )
        is_wrapped = wrap_network_backend(module, transport, wrap, consequence)

        # Whether each request's URL must have the instance's host and port. That is the fallback if
        # the network backend could not be replaced.
        self.needs_address_in_url = not is_wrapped

    def handle_request(self, request: Any, endpoint: TrackedEndpoint | None) -> Any:
        """Send a request with a blocking transport.

        ``endpoint`` is the instance if the request must avoid connections that have been idle for
        long. With None, the request may use any connection.
        """
        server_closes_connections = self.chunked_responses.reuse.is_distrusted
        if server_closes_connections and "upgrade" not in request.headers:
            # The pool can hand a connection to another thread without noticing that its socket was
            # just closed. With this header, the connection never returns to the pool.
            request.headers["connection"] = "close"

        began_s = monotonic()
        endpoint_to_check.set(endpoint)
        try:
            return _record_response_time(self._transport.handle_request(request))
        except self._lost_errors:
            self.chunked_responses.note_lost_request(began_s)
            raise
        finally:
            endpoint_to_check.set(None)

    async def handle_async_request(self, request: Any, endpoint: TrackedEndpoint | None) -> Any:
        """Send a request with an async transport. See ``handle_request`` for ``endpoint``.

        No "connection" header is needed here, because no other thread uses the pool.
        """
        began_s = monotonic()
        endpoint_to_check.set(endpoint)
        try:
            return _record_response_time(await self._transport.handle_async_request(request))
        except self._lost_errors:
            self.chunked_responses.note_lost_request(began_s)
            raise
        finally:
            endpoint_to_check.set(None)

    def close(self) -> None:
        self._transport.close()

    async def aclose(self) -> None:
        await self._transport.aclose()


class _RedirectedBackend:
    """A blocking or async network backend that always connects to the same address."""

    def __init__(self, backend: Any, host: str, port: int) -> None:
        self._backend = backend
        self._address = (host, port)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def connect_tcp(self, host: str, port: int, **options: Any) -> Any:  # noqa: ARG002
        return self._backend.connect_tcp(*self._address, **options)


def with_spares(context: MutualTls, backend: Any, httpcore: Any) -> Any:
    """Return a backend that saves the handshakes of a transport whose requests all use ``context``.

    An async backend is returned as it is. So is a custom one, which must see every connection.
    """
    if type(backend) is httpcore.SyncBackend and can_make_streams(httpcore):
        return _MutualTlsBackend(context, _ResolvingBackend(backend, httpcore), httpcore)
    return backend


class _BackendWrapper:
    """The base class of network backends that replace only ``connect_tcp``."""

    def __init__(self, backend: Any, httpcore: Any) -> None:
        self._httpcore = httpcore
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)


class _MutualTlsBackend(_BackendWrapper):
    """A blocking network backend that gets its sockets from ``MutualTls.connect``."""

    def __init__(self, context: MutualTls, backend: Any, httpcore: Any) -> None:
        super().__init__(backend, httpcore)
        self._context = context

    def connect_tcp(
        self, host: str, port: int, timeout: float | None = None, **options: Any
    ) -> Any:
        def open_socket() -> Any:
            stream = self._backend.connect_tcp(host, port, timeout=timeout, **options)
            return stream.get_extra_info("socket")

        try:
            sock = self._context.connect((host, port, repr(options)), open_socket, timeout)
        except TimeoutError as error:
            raise self._httpcore.ConnectTimeout(error) from error
        except OSError as error:
            raise self._httpcore.ConnectError(error) from error
        return stream_of(self._httpcore, sock)


def resolving_first(backend: Any, httpcore: Any) -> Any:
    """Wrap httpcore's default blocking backend. A custom one is returned as it is."""
    is_default = type(backend) is httpcore.SyncBackend
    return _ResolvingBackend(backend, httpcore) if is_default else backend


class _ResolvingBackend(_BackendWrapper):
    """A blocking network backend that starts the connect timeout after the name lookup.

    The async backends include the lookup in that timeout, and so does the blocking one from httpx2
    2.19. A slow name server would then make every instance look unreachable.
    """

    def connect_tcp(self, host: str, port: int, **options: Any) -> Any:
        if is_ip_address(host):
            return self._backend.connect_tcp(host, port, **options)

        try:
            results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise self._httpcore.ConnectError(error) from error

        *others, last = _addresses_in(results)
        for address in others:
            with suppress(self._httpcore.ConnectError, self._httpcore.ConnectTimeout):
                return self._backend.connect_tcp(address, port, **_with_short_timeout(options))
        return self._backend.connect_tcp(last, port, **options)


class _AsyncResolvingBackend(_BackendWrapper):
    """The async counterpart of ``_ResolvingBackend``, which can also limit the lookup's time."""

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

        *others, last = _addresses_in(results)
        short_options = _with_short_timeout(options)
        for address in others:
            with suppress(self._httpcore.ConnectError, self._httpcore.ConnectTimeout):
                return await self._backend.connect_tcp(address, port, **short_options)
        return await self._backend.connect_tcp(last, port, **options)


def _addresses_in(results: list[Any]) -> list[str]:
    """Return the addresses that ``getaddrinfo`` has found, in order and without duplicates."""
    return list(dict.fromkeys(socket_address[0] for *_, socket_address in results))


def _with_short_timeout(options: dict[str, Any]) -> dict[str, Any]:
    """Shorten the timeout, so that an unreachable address leaves time for the next one."""
    return options | {"timeout": shorter(options.get("timeout"), CONNECT_S)}
