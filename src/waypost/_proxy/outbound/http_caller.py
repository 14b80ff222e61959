"""A caller's HTTP/1.1 connection to a local port."""

import asyncio
from typing import Final

from waypost._net.http.h1_server import Http1Server
from waypost._net.http.stream import ServerStream
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.errors import bad_request
from waypost._proxy.forward import Forwarder
from waypost._proxy.outbound.http_call import HttpHandler
from waypost._proxy.outbound.port import LocalPort

_SILENT_S: Final = 3.0
"""How long a new connection may be silent before a warning. HTTP clients send a request at once."""
_SILENT_CALLER: Final = (
    "A caller has connected, but has sent no HTTP request. If it speaks another protocol, such as "
    "MySQL, write the upstream with tcp://."
)


class HttpCaller(Http1Server):
    _handler: HttpHandler

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port = port

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        local = transport.get_extra_info("sockname") or ("", 0)
        self._handler = HttpHandler(self._port, local[:2])
        if not self._port.has_had_request:  # Later, a silent connection is a spare one in a pool.
            self.loop.call_later(_SILENT_S, self._warn_if_silent)

    def _warn_if_silent(self) -> None:
        if self.is_idle and not (self._port.has_had_request or self.is_finished):
            self._port.warn(bad_request(_SILENT_CALLER))

    def accept(self, stream: ServerStream) -> None:
        self._port.has_had_request = True
        stream.receiver = Forwarder(stream, self._handler)

    def close_if_unused(self) -> None:
        self.close_if_abandoned(PATIENCE_S)  # The proxy stops reading for a hung instance.
