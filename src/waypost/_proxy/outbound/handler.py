"""Admits a caller's requests, and starts a call for each."""

from waypost._calls.instance_pools import InstancePools
from waypost._calls.route import Route
from waypost._client.settings.lanes import Mark, mark_of
from waypost._net.http.grpc import is_grpc
from waypost._net.http.stream import Request
from waypost._proxy.errors import ProxyError
from waypost._proxy.forward import Forwarder
from waypost._proxy.outbound.grpc_call import GrpcCall
from waypost._proxy.outbound.hosts import Hosts
from waypost._proxy.outbound.http_call import HttpCall
from waypost._proxy.outbound.pools import Pool
from waypost._proxy.outbound.port import LocalPort


class HttpHandler:
    """Starts the calls for the requests on one connection to a local port."""

    def __init__(self, port: LocalPort, local: tuple[str, int], pools: InstancePools[Pool]) -> None:
        """Prepare for a connection. Its ``pools`` speak the same version of HTTP as it does."""
        self._port, self._local, self._pools, self.warn = port, local, pools, port.warn
        self._hosts = Hosts(port.upstream.host, local, port.allowed_hosts)

    def start(self, forwarder: Forwarder) -> None:
        port, request = self._port, forwarder.request
        try:
            names_proxy = self._hosts.admit(request)
        except ProxyError as error:
            forwarder.refuse(error)
            return
        mark = self._mark(request) if port.lane or b"baggage" in request.by_name else None
        if (route := port.known_route(mark)) is None:
            forwarder.run_task(self._look_up(forwarder, names_proxy, mark))
        else:
            self._call(route, forwarder, names_proxy)

    async def _look_up(self, forwarder: Forwarder, names_proxy: bool, mark: Mark | None) -> None:
        try:
            route = await self._port.route(self._port.router, mark)
        except ProxyError as error:
            forwarder.refuse(error)
        else:
            self._call(route, forwarder, names_proxy)

    def _call(self, route: Route, forwarder: Forwarder, names_proxy: bool) -> None:
        request = forwarder.request
        kind = GrpcCall if request.has_body and is_grpc(request) else HttpCall
        try:
            call = kind(self._port, self._pools, route, forwarder, self._local, names_proxy)
        except ProxyError as error:
            forwarder.refuse(error)
        else:
            call.start()

    def _mark(self, request: Request) -> Mark | None:
        """Return the request's lane, and make its ``baggage`` header carry that lane."""
        mark = mark_of(request.by_name.get(b"baggage", b"").decode("latin-1"), self._port.lane)
        if mark is not None:
            request.set(b"baggage", mark.baggage.encode("latin-1"))
        return mark
