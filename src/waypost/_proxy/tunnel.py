"""Copies bytes in both directions, for a TCP connection or after an HTTP upgrade."""

import asyncio
from functools import partial
from math import inf

from waypost._balance import TrackedEndpoint
from waypost._calls.open_body import OpenBody
from waypost._calls.open_websocket import OpenWebSocket
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._client.settings.lanes import mark_of
from waypost._protocol.calls.destinations import tcp_destination_of
from waypost._protocol.reports.statuses import RESET
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.connection import Connection, Connections
from waypost._proxy.errors import ProxyError
from waypost._proxy.port import LocalPort, ProxyCall


class TunnelEnd(Connection):
    """A connection whose input waits for its ``Tunnel``."""

    def __init__(self, open_connections: Connections) -> None:
        super().__init__(open_connections)
        self.tunnel: Tunnel | None = None
        self.input = b""
        self.is_lost = self.is_broken = False

    @staticmethod
    def taking_over(old: Connection, unparsed: bytes) -> "TunnelEnd":
        """Return the end that replaces an HTTP connection as the protocol of its transport."""
        end = TunnelEnd(old.open_connections)
        end.is_full, end.is_reading, end.has_eof = old.is_full, old.is_reading, old.has_eof
        end.input = unparsed
        end.connection_made(old.transport)
        old.open_connections.discard(old)
        old.transport.set_protocol(end)
        return end

    def data_received(self, data: bytes) -> None:
        self.input += data
        self.advance()

    def eof_received(self) -> bool:
        if self.was_reset():
            self.is_broken = True
            return False
        self.has_eof = True
        self.advance()
        return self.transport.can_write_eof()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.is_lost = True
        self.is_broken |= exc is not None and not self.has_eof
        self.advance()
        self.tunnel = None

    def advance(self) -> None:
        if self.tunnel is None:
            self.set_reading(not self.input)
        else:
            self.tunnel.advance()


class Tunnel:
    """Passes the data, the half-close or the reset of each end to the other end."""

    def __init__(
        self,
        caller: TunnelEnd,
        instance: TunnelEnd,
        attempt: OpenBody,
        websocket: OpenWebSocket | None = None,
    ) -> None:
        self._caller, self._instance = caller, instance
        self._attempt, self._websocket = attempt, websocket
        caller.tunnel = instance.tunnel = self

    def advance(self) -> None:
        self._note_outcome()
        for source, sink in (self._caller, self._instance), (self._instance, self._caller):
            data, source.input = source.input, b""
            sink.write(data)
            source.set_reading(not sink.is_full)
            if sink.transport.is_closing():
                continue
            if source.is_broken:
                sink.reset()
            elif source.is_lost:
                sink.close()
            elif source.has_eof:
                can_stay = not sink.has_eof and sink.transport.can_write_eof()
                (sink.write_eof if can_stay else sink.close)()

    def _note_outcome(self) -> None:
        caller, instance, websocket = self._caller, self._instance, self._websocket
        if websocket is None:
            if caller.is_lost or instance.is_lost:
                self._attempt.end_with(RESET if instance.is_broken and not caller.has_eof else "")
            return
        if caller.input:
            websocket.note_sent(caller.input)
        if instance.input:
            websocket.note_received(instance.input)
        if caller.has_eof or caller.is_lost:
            websocket.note_closed()
        elif instance.has_eof or instance.is_lost:
            websocket.note_lost()


class _TcpTunnel(Tunnel):
    """Also notices a frozen instance, whose kernel still accepts connections."""

    def __init__(
        self, caller: TunnelEnd, instance: TunnelEnd, attempt: OpenBody, port: LocalPort
    ) -> None:
        super().__init__(caller, instance, attempt)
        self._port, self._is_waiting, self._sent_s = port, True, inf

    def _note_outcome(self) -> None:
        caller, port = self._caller, self._port
        if self._instance.input:
            self._is_waiting, port.has_tcp_responses = False, True
        elif self._is_waiting and caller.input:
            self._sent_s = port.loop.time()
        if self._is_waiting and (caller.has_eof or caller.is_lost):
            self._is_waiting = False
            if port.has_tcp_responses and port.loop.time() - self._sent_s >= PATIENCE_S:
                self._attempt.fail(asyncio.CancelledError())
        super()._note_outcome()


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


class _TcpCall(ProxyCall[TunnelEnd]):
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
        _TcpTunnel(self._caller, response, body, self.port).advance()
