"""A caller's HTTP connection to a local port, and the start of a call for each of its requests.

The connection's first bytes decide the version of HTTP, which is also used for the instances.
"""

import asyncio
from typing import Final

from waypost._apps.proxy.errors import ProxyError, bad_request
from waypost._apps.proxy.forward import Forwarder
from waypost._apps.proxy.outbound.grpc_call import GrpcCall
from waypost._apps.proxy.outbound.health_watch import WATCH, watch_health
from waypost._apps.proxy.outbound.http_call import HttpCall
from waypost._apps.proxy.outbound.pools import Pool
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._base.net.connection import Connection
from waypost._base.net.http import connect, grpc
from waypost._base.net.http.h1_server import HEAD_S_MAX, Http1Server
from waypost._base.net.http.stream import HTTP2_PREFACE, ServerStream
from waypost._base.net.tls import is_tls_hello, may_become_tls_hello
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.route import Route
lazy from waypost._apps.proxy.outbound.http2_caller import Http2Caller

_RPC_TYPES: Final = grpc.CONTENT_TYPE, connect.CONTENT_TYPE

# The size of the headers above which an HTTP/2 request uses a separate pool of connections. nginx
# ends a whole connection, with all of its other requests, if one header exceeds 8 KiB.
_LARGE_HEAD_BYTES: Final = 8_000

# How long a new connection may be silent before a warning. HTTP clients send a request at once.
_SILENT_S: Final = 3.0


class HttpHandler:
    """Starts the calls for the requests on one connection to a local port."""

    def __init__(self, port: LocalPort, local: tuple[str, int], pools: InstancePools[Pool]) -> None:
        """Prepare for a connection. Its ``pools`` speak the same version of HTTP as it does."""
        self._port = port
        self._local = local
        self._pools = pools
        self.warn = port.warn
        self._hosts = port.hosts_at(local)

    def start(self, forwarder: Forwarder) -> None:
        """Check a request's ``Host`` and ``Origin``, find the service, and start the call.

        ``names_proxy``, here and below, is True if ``Host`` names the proxy instead of a site.
        """
        port = self._port
        request = forwarder.request
        try:
            names_proxy = self._hosts.check(request) == "proxy"
        except ProxyError as error:
            forwarder.refuse(error)
            return

        if port.allowed_hosts and self._hosts.is_from_visitor(request):
            forwarder.mask = port.visitor_errors.mask

        if (route := port.known_route()) is None:
            forwarder.run_task(self._look_up(forwarder, names_proxy))
        else:
            self._call(route, forwarder, names_proxy)

    async def _look_up(self, forwarder: Forwarder, names_proxy: bool) -> None:
        try:
            route = await self._port.route(self._port.router)
        except ProxyError as error:
            forwarder.refuse(error)
        else:
            self._call(route, forwarder, names_proxy)

    def _call(self, route: Route, forwarder: Forwarder, names_proxy: bool) -> None:
        request = forwarder.request
        port = self._port
        pools = self._pools
        fields = request.by_name
        is_rpc = request.has_body and fields.get(b"content-type", b"").startswith(_RPC_TYPES)

        is_http2 = pools is port.http2_pools
        if is_http2:
            if request.target == WATCH and grpc.is_grpc(request) and not grpc.is_web(request):
                forwarder.run_task(watch_health(port, route, forwarder))
                return
            if sum(map(len, fields.values())) > _LARGE_HEAD_BYTES:
                pools = port.large_head_pools

        call_class = GrpcCall if is_rpc else HttpCall
        try:
            call = call_class(port, pools, route, forwarder, self._local, names_proxy)
        except ProxyError as error:
            forwarder.refuse(error)
        else:
            if connect.TIMEOUT in fields and not is_rpc:  # A unary Connect call is ordinary HTTP.
                call.note_deadline(connect.timeout_of(request))
            call.start()


class NewCaller(Connection):
    """A connection that has yet to show its version of HTTP."""

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port = port
        self._input = b""

        # The seconds for which the input has been too short to show the HTTP version.
        self._undecided_s = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        # Once the port has had a request, a silent connection is just idle in a caller's pool.
        if not self._port.has_had_request:
            self.loop.call_later(_SILENT_S, self._warn_if_silent)

    def _warn_if_silent(self) -> None:
        if self in self.open_connections and not self._port.has_had_request:
            why = (
                "A caller has connected, but has sent no HTTP request. If it speaks another "
                "protocol, such as MySQL, write the upstream with tcp://."
            )
            self._port.warn(bad_request(why))

    def data_received(self, data: bytes) -> None:
        self._input += data
        if self._input.startswith(HTTP2_PREFACE):
            serve_http2(self._port, self, self._input)
        elif is_tls_hello(self._input):
            why = (
                "A caller has started TLS, but the local port has none. Switch the caller's TLS "
                "off. If the instances need TLS, write the upstream with https:// or grpcs://."
            )
            self._port.warn(bad_request(why))
            self.close()
        elif not (HTTP2_PREFACE.startswith(self._input) or may_become_tls_hello(self._input)):
            handler = HttpHandler(self._port, self.local_address, self._port.http1_pools)
            caller = _Http1Caller(self._port, handler)
            caller.replace(self)
            caller.data_received(self._input)

    def on_writable(self) -> None:
        """Do nothing, because this connection never writes."""

    def close_if_unused(self) -> None:
        if self._input:  # The port calls this method every second.
            self._undecided_s += 1
        if self._undecided_s > HEAD_S_MAX:
            self.close()

    def close_if_idle(self) -> None:
        if not self._input:
            self.close()


def serve_http2(port: LocalPort, old: Connection, received: bytes) -> None:
    """Continue with HTTP/2 on a connection that has received the preface."""
    port.note_http2()
    handler = HttpHandler(port, old.local_address, port.http2_pools)
    caller = Http2Caller(port.connections, handler)
    caller.replace(old)
    caller.data_received(received)


class _Http1Caller(Http1Server):
    def __init__(self, port: LocalPort, handler: HttpHandler) -> None:
        super().__init__(port.connections)
        self._port = port
        self._handler = handler

    def accept(self, stream: ServerStream) -> None:
        self._port.has_had_request = True
        stream.receiver = Forwarder(stream, self._handler)

    def close_if_unused(self) -> None:
        super().close_if_unused()
        # The proxy stops reading while an instance hangs, and would not see the caller leave.
        self.close_if_abandoned(PATIENCE_S)
