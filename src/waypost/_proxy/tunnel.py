"""The tunnels that report the outcome of their call when their connections end.

A tunnel copies bytes between the calling program (``client``) and an instance (``server``). Its
``open_body`` is the balancer's record of the call, which stays open until the tunnel ends it.
"""

from waypost._calls.open_body import OpenBody, OpenWebSocket
from waypost._net.tunnel import Tunnel, TunnelEnd
from waypost._protocol.reports.statuses import RESET


class CallTunnel(Tunnel):
    """A tunnel that has failed if the server resets it while the client still sends."""

    def __init__(self, client: TunnelEnd, server: TunnelEnd, open_body: OpenBody) -> None:
        super().__init__(client, server)
        self.open_body = open_body

    def reset(self, _why: str, /) -> None:
        """Reset both connections, which does not count against the instance."""
        self.open_body.close()
        self._client.reset_now()
        self._server.reset_now()

    def observe(self, client: TunnelEnd, server: TunnelEnd, /) -> None:
        if client.is_lost or server.is_lost:
            has_failed = server.is_broken and not client.has_eof
            self.open_body.end_with(RESET if has_failed else "")


class WebSocketTunnel(CallTunnel):
    """A tunnel whose first close frame decides the outcome."""

    def __init__(self, client: TunnelEnd, server: TunnelEnd, open_body: OpenBody) -> None:
        super().__init__(client, server, open_body)
        self._websocket = OpenWebSocket(open_body)

    def observe(self, client: TunnelEnd, server: TunnelEnd, /) -> None:
        websocket = self._websocket
        if client.input:
            websocket.note_sent(client.input)
        if server.input:
            websocket.note_received(server.input)
        if client.has_eof or client.is_lost:
            websocket.note_closed()
        elif server.has_eof or server.is_lost:
            websocket.note_lost()
