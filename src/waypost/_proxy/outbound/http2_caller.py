"""A caller's HTTP/2 connection to a local port."""

import asyncio

from waypost._net.http.h2_server import Http2Server
from waypost._net.http.stream import ServerStream
from waypost._proxy.errors import bad_request
from waypost._proxy.forward import Forwarder
from waypost._proxy.outbound.handler import HttpHandler
from waypost._proxy.outbound.port import LocalPort


class Http2Caller(Http2Server):
    _handler: HttpHandler

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port = port

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        local = transport.get_extra_info("sockname") or ("", 0)
        self._handler = HttpHandler(self._port, local[:2], self._port.http2_pools)
        self._port.note_http2()

    def accept(self, stream: ServerStream) -> None:
        stream.receiver = Forwarder(stream, self._handler)

    def end_for_limit(self, why: str) -> None:
        super().end_for_limit(why)
        problem = f"The proxy has closed a caller's HTTP/2 connection ({why})."
        self._port.warn(
            bad_request(f"{problem} Fix the caller, or write the upstream with tcp://.")
        )
