"""Connects a caller's TCP connection to an instance that the balancer picks.

Normally, the connection becomes a tunnel. If the caller begins with the preface of HTTP/2, its
requests are balanced one by one instead, unless the upstream says ``tcp://``.

The proxy cannot wait for the caller's first bytes, because in some protocols the server speaks
first. It therefore connects to an instance at once, and discards that connection if a preface
arrives. An HTTP/2 server begins with its settings, so the proxy holds those back until the caller
has spoken.
"""

import asyncio
from functools import partial
from math import inf
from typing import Final, Literal

from waypost._apps.proxy.errors import ProxyError
from waypost._apps.proxy.forward import CallTunnel
from waypost._apps.proxy.outbound.callers import serve_http2
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._apps.proxy.outbound.proxy_call import ProxyCall
from waypost._base.net.http.stream import HTTP2_PREFACE, HTTP2_SETTINGS
from waypost._base.net.tls import is_tls_hello
from waypost._base.net.tunnel import TunnelEnd
from waypost._base.protocol.calls.destinations import tcp_destination_of
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.attempt_end import UNCOUNTED
from waypost._client.calls.call import AsyncCall
from waypost._client.calls.mutual_tls import secured
from waypost._client.calls.next_attempt import Step
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall

# How long a silent caller has to send a preface, if no instance can be reached. A gRPC caller then
# gets the cause instead of a reset. A JVM that has just started needs that long.
_PREFACE_S: Final = 0.5


class TcpCaller(TunnelEnd):
    """A caller's TCP connection, which is one call unless it turns out to be HTTP/2."""

    # How the connection is served. "undecided" becomes "http2" if the caller sends the preface. It
    # becomes "tunnel" if the caller sends anything else, or if the tunnel has to begin copying.
    # With `tcp://`, the mode is "tunnel" from the start.
    mode: Literal["undecided", "tunnel", "http2"]

    _task: asyncio.Task[None]

    def __init__(self, port: LocalPort) -> None:
        super().__init__(port.connections)
        self._port = port
        self._accepted_s = self.loop.time()
        self.mode = "undecided" if port.upstream.detects_http2 else "tunnel"
        # Whether the caller has sent data that cannot be the beginning of an HTTP/2 preface.
        self._has_spoken = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._task = self.loop.create_task(self._connect())

    def data_received(self, data: bytes) -> None:
        """Look for a preface in the first bytes, and pass all other data on to the tunnel."""
        if self.mode == "undecided":
            received = self.input + data
            if received.startswith(HTTP2_PREFACE):
                self._switch_to_http2(received)
                return
            if HTTP2_PREFACE.startswith(received):
                self.input = received  # The preface may still be incomplete.
                return
            self.mode = "tunnel"

        if not self._has_spoken:
            self._has_spoken = True
            self._warn_of_unbalanced_protocol(self.input + data)
        super().data_received(data)

    def _warn_of_unbalanced_protocol(self, first_bytes: bytes) -> None:
        upstream = self._port.upstream
        if first_bytes.startswith(HTTP2_PREFACE) and not upstream.detects_http2:
            self._port.log_once(
                "A caller speaks HTTP/2 to %s through tcp://, so all of its calls go to one "
                "instance. To balance each call, write the upstream without tcp://."
            )
        elif not upstream.scheme and is_tls_hello(first_bytes):
            self._port.log_once(
                "A caller has started TLS to %s. The proxy passes the whole connection to one "
                "instance. For gRPC, switch the caller's TLS off. For another protocol, write the "
                "upstream with tcp://."
            )

    def _switch_to_http2(self, received: bytes) -> None:
        """Cancel the TCP call, and hand the connection over to a server for HTTP/2."""
        self.mode = "http2"
        self._task.cancel()
        if isinstance(self.tunnel, _TcpTunnel):
            self.tunnel.discard()
        serve_http2(self._port, self, received)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._task.cancel()

    async def _connect(self) -> None:
        """Start a tunnel to an instance, or reset the connection if that fails."""
        port = self._port
        try:
            route = await port.route(port.tcp_router)
            if not route.service.pool.serving:
                # The TCP call would count as failed, although an HTTP/2 caller never wanted it.
                await self._allow_time_for_preface()
            await _TcpCall(port, route, self).run()
        except ProxyError as error:
            await self._allow_time_for_preface()  # HTTP/2 can carry an error, unlike a reset.
            port.warn(error)
        finally:
            if self.tunnel is None and self.mode != "http2":
                self.reset()

    async def _allow_time_for_preface(self) -> None:
        """Sleep until the connection is ``_PREFACE_S`` old, if it may still switch to HTTP/2.

        A preface cancels the task, so this method returns only if none has arrived. It does not
        wait if a tunnel of this port has ever had a response, which shows another protocol.
        """
        if self.mode == "undecided" and not self._port.has_tcp_responses:
            deadline_s = self._accepted_s + _PREFACE_S
            await asyncio.sleep(deadline_s - self.loop.time())


class _TcpCall(ProxyCall[TunnelEnd], AsyncCall[TunnelEnd]):
    """The attempts to connect one caller.

    The inherited ``run`` treats the connection that ``send`` returns as the response, and passes it
    to ``follow``, which starts the tunnel.
    """

    def __init__(self, port: LocalPort, route: Route, caller: TcpCaller) -> None:
        self.port = port
        self._caller = caller
        super().__init__(port.tcp_router, route, "CONNECT", can_resend=False, timeout_s=inf)

    def headers(self) -> HeaderItems:
        return ()

    def target(self) -> str:
        return ""

    async def send(self, endpoint: TrackedEndpoint) -> TunnelEnd:
        instance = endpoint.instance
        to = tcp_destination_of(instance, self.port.upstream.port)
        to = secured(to, instance, self.route.service)
        server = await self.connect(to, partial(self.port.dialer.dial, to, TunnelEnd))
        server.label = self.route.service, instance
        return server

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        if self._caller.mode != "http2":
            return super().after_error(started, error)
        self.end(started, UNCOUNTED)  # The switch to HTTP/2 has canceled it, so it was no call.
        raise error

    def finish(self) -> None:
        if self._caller.mode != "http2":
            super().finish()

    def method_and_target(self) -> tuple[str, str]:
        return "TCP", ""

    def has_open_body(self, _server: TunnelEnd, /) -> bool:
        return True

    def follow(self, server: TunnelEnd, open_body: OpenBody, /) -> None:
        tunnel = _TcpTunnel(self._caller, server, open_body, self.port)
        self.port.open_calls.add(tunnel)
        tunnel.start()


class _TcpTunnel(CallTunnel):
    """A tunnel that also notices a frozen instance, whose kernel still accepts connections.

    If the caller gives up after a long wait for the first response, the attempt counts as
    abandoned. That applies only if some instance of the service has ever responded.
    """

    def __init__(
        self, caller: TcpCaller, server: TunnelEnd, open_body: OpenBody, port: LocalPort
    ) -> None:
        super().__init__(caller, server, open_body)
        self._port = port
        self._caller = caller
        # Whether the instance has sent nothing so far, and the caller has not given up.
        self._awaits_first_response = True

        # When the caller last sent data before the instance's first response, or None if it has
        # sent none.
        self._caller_sent_s: float | None = None

    def copy(self) -> None:
        """Pass on the input of both sides, unless the caller may still switch to HTTP/2."""
        caller = self._caller
        server = self._server
        if caller.mode == "undecided":
            has_ended = caller.has_eof or caller.is_lost or server.has_eof or server.is_lost
            may_serve_http2 = not server.input or HTTP2_SETTINGS.match(server.input)
            if may_serve_http2 and not has_ended:  # Hold back its settings until the caller speaks.
                server.set_reading(not server.input)
                return
            caller.mode = "tunnel"
        super().copy()

    def discard(self) -> None:
        """Close the connection to the instance, which has carried nothing and counts as no call."""
        self._caller.tunnel = None
        self._server.tunnel = None
        self.open_body.forget()
        self._server.close()

    def observe(self, caller: TunnelEnd, server: TunnelEnd, /) -> None:
        """Follow the wait for the first response. ``copy`` calls this before it passes data on."""
        if server.input:
            self._awaits_first_response = False
            self._port.has_tcp_responses = True
            self.stop_observing_data()
        elif self._awaits_first_response:
            if caller.input:
                self._caller_sent_s = self._port.loop.time()
            if caller.has_eof or caller.is_lost:
                self._awaits_first_response = False
                self._report_if_abandoned()
        super().observe(caller, server)

    def _report_if_abandoned(self) -> None:
        """Count the attempt as abandoned if the caller has waited for long before it gave up."""
        if self._caller_sent_s is None or not self._port.has_tcp_responses:
            return
        waited_s = self._port.loop.time() - self._caller_sent_s
        if waited_s >= PATIENCE_S:
            self.open_body.fail(asyncio.CancelledError())  # It records a cancellation as abandoned.
