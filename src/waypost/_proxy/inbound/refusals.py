"""Tells a caller in its own protocol why its connection does not reach the program.

An HTTP caller gets an error response to each request. Any other caller gets one line with a status
and the reason. The inbound proxy parses HTTP only for this purpose, and forwards none of it.
"""

import asyncio
import re
from functools import cache
from typing import Final

from waypost._net.connection import Connection, Connections
from waypost._net.http import grpc
from waypost._net.http.h1_server import Http1Server
from waypost._net.http.stream import HTTP2_PREFACE, Part, Request, ServerStream, StreamError
from waypost._net.tunnel import TunnelEnd
from waypost._protocol.access import mutual_tls
from waypost._protocol.calls.call_target import MISDIRECTED, REJECTED_HEADER
from waypost._proxy.errors import ProxyError, response_of

_DISCARD_S: Final = 2.0
"""How long input is discarded after a response, because a reset could overtake the response."""
_HTTP2_S: Final = 1.0
"""How long a refused HTTP/2 connection stays open. The caller's next one is checked again."""
_REFUSED_S_MAX: Final = 10.0
"""How long a refused caller may take to send its request and to read the response."""
_HTTP1_REQUEST: Final = re.compile(rb"[A-Z-]{1,20} (/|\*|https?://)")


def protocol_of(received: bytes) -> str:
    """Return the ALPN name for the first bytes of a plaintext connection, or ""."""
    if received.startswith(HTTP2_PREFACE[:8]):
        return mutual_tls.HTTP2
    return mutual_tls.HTTP1 if _HTTP1_REQUEST.match(received) else ""


def refuse(caller: TunnelEnd, protocol: str, error: ProxyError, target: str = "") -> None:
    """Take over a connection, and send an error.

    ``protocol`` is an ALPN name. If ``target`` names this instance, the response lets a Waypost
    caller try another instance. If it is empty, the caller just gets the error.
    """
    if caller.transport.is_closing():
        return

    if protocol in (mutual_tls.HTTP1, mutual_tls.HTTP2):
        _refuse_requests(caller, protocol, error, target)
        return

    status = mutual_tls.UNAVAILABLE if target else mutual_tls.DENIED
    line = b"%s %s\n" % (status, error.text.encode())
    if protocol == mutual_tls.PROXIED:  # An outbound proxy has sent nothing so far.
        caller.write(line)
        caller.close()
    else:
        send_and_close(caller, line)


def _refuse_requests(caller: TunnelEnd, protocol: str, error: ProxyError, target: str) -> None:
    """Replace a connection with an HTTP server that responds to each request with the error."""
    connections = Connections()
    connections.is_stopping = True  # The server closes after its current request.
    server_class = _Http1Refusal if protocol == mutual_tls.HTTP1 else _http2_refusal()
    server = server_class(connections)
    server.refusal = error
    server.rejected_target = target

    caller.set_reading(True)
    server.replace(caller)

    server.timers = [caller.loop.call_later(_REFUSED_S_MAX, server.transport.abort)]
    if protocol == mutual_tls.HTTP2:
        server.timers.append(caller.loop.call_later(_HTTP2_S, server.close_if_idle))
    server.data_received(caller.input)


def send_and_close(caller: Connection, data: bytes) -> None:
    """Send the last data, discard the caller's input for ``_DISCARD_S``, and then close."""
    caller.write(data)
    caller.write_eof()
    caller.open_connections.discard(caller)
    caller.set_reading(True)
    if not caller.transport.is_closing():
        caller.transport.set_protocol(asyncio.Protocol())  # The base class ignores all input.
        caller.loop.call_later(_DISCARD_S, caller.transport.abort)


class _Refusing(Connection):
    """An HTTP server that refuses every request."""

    refusal: ProxyError
    rejected_target: str
    """The name of this instance if the caller may try another one, or else ""."""
    timers: list[asyncio.TimerHandle]

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for timer in self.timers:  # They would keep the connection in memory.
            timer.cancel()

    def accept(self, stream: ServerStream) -> None:
        stream.receiver = _Responder(stream, self.refusal, self.rejected_target)


class _Http1Refusal(_Refusing, Http1Server):
    pass


@cache
def _http2_refusal() -> type[_Refusing]:
    from waypost._net.http.h2_server import Http2Server  # Most processes never need ngh2.

    class Http2Refusal(_Refusing, Http2Server):
        pass

    return Http2Refusal


class _Responder:
    """Responds to the head of a request with an error."""

    def __init__(self, stream: ServerStream, error: ProxyError, target: str) -> None:
        self._stream = stream
        self._error = error
        self._target = target

    def on_part(self, part: Part[Request]) -> None:
        if part.head is None:
            return

        response = response_of(self._error, part.head)
        head = response.head
        if self._target and head is not None:  # Tell a Waypost caller to try another instance.
            head.set(REJECTED_HEADER.encode(), self._target.encode())
            if not grpc.is_grpc(part.head):
                head.status = MISDIRECTED
                head.reason = b"Misdirected Request"

        self._stream.send(response)
        self._stream.abort()

    def on_error(self, error: StreamError) -> None:
        pass

    def on_writable(self) -> None:
        pass

    def on_half_close(self) -> None:
        pass
