"""Start a gRPC server for streaming methods, and end its streams with the right status.

Nodes and agents both use this module. Messages are passed as bytes, which the handlers decode.

``grpc.aio`` does its I/O in native threads and wakes the event loop through a socket. It therefore
works with uvloop, and only occupies the loop while a message is being processed.
"""

import asyncio
import contextlib
import errno
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

import grpc
import grpc.aio

from waypost._base.net.host_port import join_host_port
from waypost._compat.xds.limits import XDS_REQUEST_BYTES_MAX
from waypost._server.api.http_server.errors import ERROR_HEADER, code_of
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.unread import UNREAD_BYTES_MAX, WRITE_BUFFER_BYTES
from waypost.errors import (
    Denied,
    Invalid,
    Overloaded,
    TokenExpired,
    Unauthenticated,
    Unavailable,
    WaypostError,
)

_OPTIONS: Final = (
    # Disable SO_REUSEPORT, so that binding fails if the port is already in use.
    ("grpc.so_reuseport", 0),
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # Otherwise gRPC waits a minute for the response.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.server_handshake_timeout_ms", 10_000),
    # Keep each stream's window at 64 KiB. gRPC would grow it to megabytes, and the node would
    # then decrypt and buffer that much from a stream that it has stopped reading.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.max_receive_message_length", XDS_REQUEST_BYTES_MAX),
)

# xDS connections are limited to 1/16 of the open-file limit. The gRPC library accepts the
# connections to a node's plaintext port, so the node cannot count them. A connection that is
# relayed by `front.Front`, such as one with TLS, needs four descriptors. xDS can therefore use at
# most a quarter of all descriptors.
_FILES_SHARE: Final = 16

# How long a client may leave a large response unread. The HTTP server has the same timeout.
_WRITE_S: Final = 30.0

# How often a stream checks whether the other streams of its client have read their responses. The
# interval is short compared with the time that those responses need.
_ROOM_S: Final = 0.1

_STATUSES: Final[dict[type[Exception], grpc.StatusCode]] = {
    Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    Denied: grpc.StatusCode.PERMISSION_DENIED,
    Invalid: grpc.StatusCode.INVALID_ARGUMENT,
    Exception: grpc.StatusCode.UNAVAILABLE,
}

# The name of the limit under which `room_for` counts responses.
_UNREAD: Final = "bytes of unread xDS responses"

# The time that the gRPC server waits for open streams during shutdown. An xDS stream stays open
# indefinitely, so a longer wait would only delay the shutdown.
STOP_S: Final = 0.2

Context = grpc.aio.ServicerContext[bytes, bytes]
Handler = Callable[[Context], Awaitable[None]]


async def start_server(
    host: str, port: int, handler_of: Callable[[str], Handler | None], tracker: ConnectionTracker
) -> tuple[grpc.aio.Server, int]:
    """Start a gRPC server for streaming methods, and return it with its port.

    ``handler_of`` returns the handler for ``SERVICE/METHOD``, or None if there is no such method.
    Raise ``OSError`` if the address is in use or does not belong to this machine.
    """
    connections_max = tracker.files.max // _FILES_SHARE
    tracker.capacities["xds"] = connections_max
    options = (*_OPTIONS, ("grpc.max_allowed_incoming_connections", connections_max))
    server = grpc.aio.server(handlers=(_Methods(handler_of),), options=options)

    try:
        port = server.add_insecure_port(join_host_port(host, port))
    except RuntimeError as error:
        await server.stop(None)
        raise OSError(errno.EADDRINUSE, f"The xDS server cannot listen on port {port}.") from error

    await server.start()
    return server, port


class _Methods(grpc.GenericRpcHandler):
    """Adapts ``handler_of`` to the interface through which gRPC looks up a method."""

    def __init__(self, handler_of: Callable[[str], Handler | None]) -> None:
        self._handler_of = handler_of

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[bytes, bytes] | None:
        handler = self._handler_of(handler_call_details.method.removeprefix("/"))
        if handler is None:
            return None

        async def handle(_: object, context: Context) -> None:
            await handler(context)

        return grpc.stream_stream_rpc_method_handler(handle)


def metadata_of(context: Context) -> dict[str, str]:
    sent = context.invocation_metadata() or ()
    return {name: value for name, value in sent if isinstance(value, str)}


@contextlib.asynccontextmanager
async def ending_with_status(context: Context) -> AsyncGenerator[None]:
    """End a stream with the gRPC status for the error that its handler raises."""
    status: tuple[grpc.StatusCode, str] | None = None
    is_gone = False
    try:
        yield
    except* WaypostError as errors:
        error = errors.exceptions[0]
        status = code_of(error, _STATUSES), str(error)
        if isinstance(error, TokenExpired):
            context.set_trailing_metadata(((ERROR_HEADER, TokenExpired.code),))
    except* grpc.aio.InternalError:
        is_gone = True  # A write failed, because the client has disconnected.

    if is_gone:
        # For any other result, grpcio fails to send a status and logs a traceback.
        raise asyncio.CancelledError
    if status is not None:
        await context.abort(*status)


@contextlib.asynccontextmanager
async def room_for(size: int, client_info: ClientInfo) -> AsyncGenerator[None]:
    """Wait until a client has room for another unread response, and limit the time to send it.

    The ``with`` block sends the response, whose ``size`` counts as unread until the block ends. A
    response that fits in the write buffer neither waits nor counts.
    """
    usage = client_info.usage
    if size <= WRITE_BUFFER_BYTES or usage is None:
        yield
        return

    size = min(size, UNREAD_BYTES_MAX)
    while True:
        try:
            usage.take(_UNREAD, UNREAD_BYTES_MAX, size)
        except Overloaded:
            await asyncio.sleep(_ROOM_S)
        else:
            break

    try:
        async with asyncio.timeout(_WRITE_S):
            yield
    except TimeoutError:
        raise Unavailable("The client did not read a response in time. Reconnect.") from None
    finally:
        usage.give_back(_UNREAD, size)
