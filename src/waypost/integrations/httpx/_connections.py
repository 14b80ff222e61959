"""The connections from httpx and httpx2 to instances.

A request keeps the URL with the service name, because tracers and mocks read it. To reach an
instance anyway, the *network backend* of the instance's transport is replaced. That is the object
with which httpcore, the layer below httpx, opens sockets.

A request must also avoid connections that the server may be about to close. The modules
``_idle_connections`` and ``_chunked_responses`` handle the two causes of that.
"""

import asyncio
import socket
from contextlib import suppress
from contextvars import ContextVar
from time import monotonic
from typing import Any, Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls import any_loop
from waypost._calls.call import CONNECT_S, shorter
from waypost._calls.mutual_tls import MutualTls
from waypost._calls.reuse import reuse_of
from waypost._net.host_names import is_ip_address
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost.integrations.httpx._chunked_responses import ChunkedResponses
from waypost.integrations.httpx._idle_connections import endpoint_to_check, record_response_time
from waypost.integrations.httpx._internals import can_make_streams, stream_of, wrap_network_backend
from waypost.model import Instance

lookup_limit_s: Final = ContextVar[float | None]("lookup_limit_s", default=None)
"""The time limit for the current attempt's name lookup, or None for no limit.

``AsyncHttpxCall.send`` sets it for ``_ResolvingBackend``, which httpcore calls without the request.
"""
_WITHOUT_BACKEND: Final = (
    "a slow name lookup counts as a connect timeout, and mocks see the instance's address"
)
"""The consequence that a warning names if the library's network backend cannot be replaced."""


class InstanceTransport:
    """A wrapper around the library's transport that connects it to one instance.

    The calls in ``_call`` use the attributes to prepare each request, and then send it here.

    Attributes:
        destination: The instance's address and name.
        needs_address_in_url: Whether each request's URL must have the instance's host and port.
            That is the fallback if the network backend could not be replaced.
        target: The value of the header that tells the server which instance a request is meant for.
        needs_lookup: Whether the instance's host is a DNS name instead of an IP address.
        chunked_responses: Detects a server that closes its connections after chunked responses.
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
        self.target = target_of(instance.service, host, instance.port)
        self.needs_lookup = not is_ip_address(host)
        self.chunked_responses = ChunkedResponses(module, reuse_of(host, port))
        is_async = isinstance(transport, module.AsyncBaseTransport)

        def wrap(backend: Any, httpcore: Any) -> _RedirectedBackend:
            if is_async and self.needs_lookup:
                backend = _ResolvingBackend(backend, httpcore)
            if destination.mutual_tls:
                backend = with_spares(destination.mutual_tls, backend, httpcore)
            return _RedirectedBackend(backend, host, port)

        is_wrapped = wrap_network_backend(module, transport, wrap, _WITHOUT_BACKEND)
        self.needs_address_in_url = not is_wrapped

    def handle_request(self, request: Any, endpoint: TrackedEndpoint | None) -> Any:
        """Send a request with a blocking transport.

        ``endpoint`` is the balancer's record of the instance if the request must avoid connections
        that have been idle for long. With None, the request may use any connection.
        """
        server_closes_connections = self.chunked_responses.reuse.is_distrusted
        if server_closes_connections and "upgrade" not in request.headers:
            # The pool can hand a connection to another thread without noticing that its socket was
            # just closed. With this header, the connection never returns to the pool.
            request.headers["connection"] = "close"

        began_s = monotonic()
        endpoint_to_check.set(endpoint)
        try:
            return record_response_time(self._transport.handle_request(request))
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
            return record_response_time(await self._transport.handle_async_request(request))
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
        return _MutualTlsBackend(context, backend, httpcore)
    return backend


class _MutualTlsBackend:
    """A blocking network backend that gets its sockets from ``MutualTls.connect``."""

    def __init__(self, context: MutualTls, backend: Any, httpcore: Any) -> None:
        self._context = context
        self._backend = backend
        self._httpcore = httpcore

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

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
