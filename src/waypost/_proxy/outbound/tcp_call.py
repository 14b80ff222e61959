"""The adapter that connects a caller's TCP connection to an instance that the balancer picks."""

import asyncio
from functools import partial
from math import inf

from waypost._balance import TrackedEndpoint
from waypost._calls.loops import AsyncCall
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._client.settings.lanes import mark_of
from waypost._net.tunnel import TunnelEnd
from waypost._protocol.calls.destinations import tcp_destination_of
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.errors import ProxyError
from waypost._proxy.outbound.port import LocalPort, ProxyCall
from waypost._proxy.tunnel import CallTunnel


class TcpCaller(TunnelEnd):
    """A caller's TCP connection, which is one call."""

    _task: asyncio.Task[None]

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port = port

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._task = self.loop.create_task(self._connect())

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._task.cancel()

    async def _connect(self) -> None:
        port = self._port
        try:
            await _TcpCall(port, await port.route(mark_of("", port.lane)), self).run()
        except ProxyError as error:
            port.warn(error)
        finally:
            if self.tunnel is None:
                self.reset()


class _TcpCall(ProxyCall[TunnelEnd], AsyncCall[TunnelEnd]):
    def __init__(self, port: LocalPort, route: Route, caller: TunnelEnd) -> None:
        self.port, self._caller = port, caller
        super().__init__(port.router, route, "CONNECT", False, inf)

    def headers(self) -> HeaderItems:
        return ()

    def target(self) -> str:
        return ""

    async def send(self, endpoint: TrackedEndpoint) -> TunnelEnd:
        to = tcp_destination_of(endpoint.instance, self.port.upstream.port)
        return await self.connect(to, partial(TunnelEnd, self.port.connections))

    def has_open_body(self, _response: TunnelEnd, /) -> bool:
        return True

    def follow(self, response: TunnelEnd, body: OpenBody) -> None:
        _TcpTunnel(self._caller, response, body, self.port).start()


class _TcpTunnel(CallTunnel):
    """Also notices a frozen instance, whose kernel still accepts connections."""

    def __init__(
        self, caller: TunnelEnd, instance: TunnelEnd, attempt: OpenBody, port: LocalPort
    ) -> None:
        super().__init__(caller, instance, attempt)
        self._port, self._is_waiting, self._sent_s = port, True, inf

    def observe(self, client: TunnelEnd, server: TunnelEnd) -> None:
        port = self._port
        if server.input:
            self._is_waiting, port.has_tcp_responses = False, True
        elif self._is_waiting and client.input:
            self._sent_s = port.loop.time()
        if self._is_waiting and (client.has_eof or client.is_lost):
            self._is_waiting = False
            if port.has_tcp_responses and port.loop.time() - self._sent_s >= PATIENCE_S:
                self._attempt.fail(asyncio.CancelledError())
        super().observe(client, server)
