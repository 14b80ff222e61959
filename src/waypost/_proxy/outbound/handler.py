"""Admits a caller's requests, and starts a call for each."""

from typing import Final

from waypost._calls.instance_pools import InstancePools
from waypost._calls.route import Route
from waypost._net.http import connect, grpc
from waypost._proxy.errors import ProxyError
from waypost._proxy.forward import Forwarder
from waypost._proxy.outbound.grpc_call import GrpcCall
from waypost._proxy.outbound.health_watch import WATCH, watch_health
from waypost._proxy.outbound.http_call import HttpCall
from waypost._proxy.outbound.pools import Pool
from waypost._proxy.outbound.port import LocalPort

_RPC_TYPES: Final = grpc.CONTENT_TYPE, connect.CONTENT_TYPE
_LARGE_HEAD_BYTES: Final = 8_000
"""The size of the headers above which an HTTP/2 request uses a separate pool of connections.

nginx ends a whole connection, with all of its other requests, if one header exceeds 8 KiB.
"""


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
        """Start the kind of call that a request needs."""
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
