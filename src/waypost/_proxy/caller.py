"""A caller's HTTP connection, whose requests are forwarded one after another."""

import asyncio
from time import monotonic
from typing import Final

from waypost._calls.open_websocket import OpenWebSocket
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.connection import Connection
from waypost._proxy.errors import bad_request
from waypost._proxy.exchange import Exchange
from waypost._proxy.hosts import Hosts
from waypost._proxy.messages import RequestParser, Response
from waypost._proxy.port import LocalPort
from waypost._proxy.tunnel import Tunnel, TunnelEnd

_HALF_CLOSE_S: Final = 0.1
"""How soon after its request a caller's end of input is a half-close, as from ``nc -N``.

TCP does not show whether such a caller still reads, so the instance gets the half-close too.
A caller that waits for longer before it closes has given up.
"""
_HALF_CLOSED_S_MAX: Final = 60.0
"""How long a half-closed caller may wait for a response to start, in case it has left after all.

Linux keeps a connection that its program has closed for the same time.
"""
_LINGER_S: Final = 5.0
"""How long unwanted input is discarded before the connection closes, as by default in nginx.

Closing at once would reset the connection, and the caller could lose the response.
"""
_SILENT_S: Final = 3.0
"""How long a new connection may be silent before a warning. HTTP clients send a request at once."""
_SILENT_CALLER: Final = (
    "A caller has connected, but has sent no HTTP request. If it speaks another protocol, such as "
    "MySQL, write the upstream with tcp://."
)


class CallerConnection(Connection):
    _hosts: Hosts

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port, self._parser = port, RequestParser()
        self._exchange: Exchange | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._received_s = 0.0
        self._is_finished = False
        """Whether the connection carries no more HTTP messages."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        local = transport.get_extra_info("sockname") or ("", 0)
        self._hosts = Hosts(self._port.upstream.host, local[:2], self._port.allowed_hosts)
        if not self._port.has_had_input:  # Later, a silent connection is a spare one in a pool.
            self.loop.call_later(_SILENT_S, self._warn_if_silent)

    def _warn_if_silent(self) -> None:
        if not (self._port.has_had_input or self._is_finished):
            self._port.warn(bad_request(_SILENT_CALLER))

    def data_received(self, data: bytes) -> None:
        if not self._is_finished:
            self._received_s, self._port.has_had_input = monotonic(), True
            self._parser.parse(data)
            self.advance()

    def advance(self) -> None:
        if self._is_finished:
            return
        parser = self._parser
        if (exchange := self._exchange) is not None:
            if exchange.instance is not None or not exchange.has_responded:
                exchange.advance()
            if exchange.has_responded and not self._continue_after(exchange):
                return
        if self._exchange is None and parser.requests and not self.is_full:
            self._exchange = Exchange(self._port, self, self._hosts, parser.requests.popleft())
        # Reading continues after a complete request, to notice a caller that leaves.
        exchange = self._exchange
        has_room = exchange is None or exchange.request.is_complete or exchange.has_room
        if self.is_reading != (has_room and not (parser.requests or parser.unparsed)):
            self.set_reading(not self.is_reading)
            self._received_s = monotonic()  # The end of the input may have arrived in a pause.

    def _continue_after(self, exchange: Exchange) -> bool:
        """Act on the end of a response. Return False if the connection has no more HTTP input."""
        request, response, parser = exchange.request, exchange.response, self._parser
        assert response is not None
        if response.status == 101:
            self._switch_protocols(exchange, response)
        elif exchange.instance is not None:  # The upload continues.
            if not exchange.keeps_alive:
                self.write_eof()
        elif exchange.keeps_alive and request.is_complete and not self.has_eof:
            self._exchange = None
            if request.upgrade:
                unparsed, parser.unparsed = parser.unparsed or b"", None
                parser.parse(unparsed)
        else:
            self._exchange, self._is_finished = None, True
            if self.has_eof or (
                request.is_complete and not (request.keeps_alive or parser.requests)
            ):
                self.close()
            else:
                self.write_eof()
                self.set_reading(True)
                self._timer = self.loop.call_later(_LINGER_S, self.close)
        return not self._is_finished

    def _switch_protocols(self, exchange: Exchange, response: Response) -> None:
        self._is_finished, early = True, b"".join(response.body)
        instance, body = exchange.instance, exchange.open_body
        if instance is None or body is None or self.transport.is_closing():
            self.write(early)
            exchange.break_off()
            return
        self._exchange = None
        is_websocket = response.fields[b"upgrade"].lower() == b"websocket"
        Tunnel(
            TunnelEnd.taking_over(self, self._parser.unparsed or b""),
            TunnelEnd.taking_over(instance, early),
            body,
            OpenWebSocket(body) if is_websocket else None,
        ).advance()
        self._parser.close()
        instance.hand_over()

    def eof_received(self) -> bool:
        self.has_eof = True
        if (exchange := self._exchange) is None:
            self.close()
        elif exchange.request.is_complete and monotonic() - self._received_s < _HALF_CLOSE_S:
            exchange.request.is_last = True
            self._timer = self.loop.call_later(_HALF_CLOSED_S_MAX, self._give_up)
            self.advance()
        else:
            exchange.break_off()
        return True

    def _give_up(self) -> None:
        if self.awaits_response:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        exchange, self._exchange, self._is_finished = self._exchange, None, True
        super().connection_lost(exc)
        if exchange is not None:
            exchange.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self._parser.close()

    @property
    def awaits_response(self) -> bool:
        return self._exchange is not None and self._exchange.response is None

    def close_if_unused(self) -> None:
        """Notice a caller that has left while the proxy does not read, as for a hung instance."""
        is_stuck = not self.is_reading and monotonic() - self._received_s > PATIENCE_S
        if is_stuck and self.awaits_response:
            self.enable_keepalive()  # The caller's FIN may wait behind its data.
            if self.has_hung_up():
                self.transport.abort()

    def close_if_idle(self) -> None:
        if self._exchange is None and not self._parser.is_in_request:
            self.close()
