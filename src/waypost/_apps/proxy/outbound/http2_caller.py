"""A caller's HTTP/2 connection to a local port."""

from waypost._apps.proxy.errors import bad_request
from waypost._apps.proxy.forward import Forwarder, Handler
from waypost._base.net.connection import Connections
from waypost._base.net.http.h2_server import Http2Server
from waypost._base.net.http.stream import ServerStream


class Http2Caller(Http2Server):
    def __init__(self, open_connections: Connections, handler: Handler) -> None:
        super().__init__(open_connections)
        self._handler = handler

    def accept(self, stream: ServerStream) -> None:
        stream.receiver = Forwarder(stream, self._handler)

    def end_for_limit(self, why: str) -> None:
        super().end_for_limit(why)
        problem = f"The proxy has closed a caller's HTTP/2 connection ({why})."
        self._handler.warn(
            bad_request(f"{problem} Fix the caller, or write the upstream with tcp://.")
        )
