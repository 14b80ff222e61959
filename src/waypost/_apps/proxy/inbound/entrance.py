"""Connects the callers of one inbound proxy to its program or refuses them, and logs the result.

A refused HTTP caller gets an error response to each request. Any other caller gets one line with a
status and the reason. The inbound proxy parses HTTP only for this purpose, and forwards none of it.
"""

import asyncio
import errno
import re
import ssl
from collections import deque
from functools import cache
from math import inf
from time import monotonic
from typing import Final

from waypost._apps.proxy.errors import LOG_EVERY_S, ProxyError, response_of
from waypost._apps.proxy.inbound.admission import Authorizer, Peer
from waypost._apps.proxy.inbound.program import Program
from waypost._base.net.connection import Connection, Connections
from waypost._base.net.host_port import join_host_port
from waypost._base.net.http import grpc
from waypost._base.net.http.h1_server import Http1Server
from waypost._base.net.http.stream import HTTP2_PREFACE, Part, Request, ServerStream, StreamError
from waypost._base.net.os_errors import failure_reason
from waypost._base.net.tunnel import Tunnel, TunnelEnd
from waypost._base.os.log_limit import LogLimit
from waypost._base.os.safe_logging import log
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.call_grants import how_to_grant
from waypost._base.protocol.calls.call_target import MISDIRECTED, REJECTED_HEADER
from waypost._client.calls import access_log
lazy from waypost._base.net.http.h2_server import Http2Server

# How long input is discarded after a response, because a reset could overtake the response.
_DISCARD_S: Final = 2.0
# How long a refused HTTP/2 connection stays open. The caller's next one is checked again.
_HTTP2_S: Final = 1.0

# How long a refused caller may take to send its request and to read the response.
_REFUSED_S_MAX: Final = 10.0

_HTTP1_REQUEST: Final = re.compile(rb"[A-Z-]{1,20} (/|\*|https?://)")

# The number of handshakes that may begin in one iteration of the loop, so that open connections
# keep flowing.
_HANDSHAKES_PER_TURN: Final = 4

# The pause that counts as the end of an upload. It covers a retransmission in a datacenter.
_LINGER_S: Final = 0.25
_LINGER_S_MAX: Final = 10.0  # How long the rest of an upload is discarded: enough for a gigabyte.
_CONNECT_FIXES: Final[dict[int | None, str]] = {
    errno.ECONNREFUSED: "Check the program's log.",
    errno.ETIMEDOUT: "Check whether it is frozen or overloaded.",
    errno.EADDRNOTAVAIL: "Check that this machine has free ports, and still has its address.",
    errno.EMFILE: "Raise the limit with 'ulimit -n'.",
}


def protocol_of(received: bytes) -> str:
    """Return the ALPN name for the first bytes of a plaintext connection, or ""."""
    if received.startswith(HTTP2_PREFACE[:8]):
        return mutual_tls.HTTP2
    return mutual_tls.HTTP1 if _HTTP1_REQUEST.match(received) else ""


def refuse(caller: TunnelEnd, protocol: str, error: ProxyError, target: str = "") -> None:
    """Take over a connection, and send an error.

    ``protocol`` is an ALPN name. If ``target`` names this instance, the response lets a Waypost
    caller try another instance. If it is empty, the caller just gets the error.
    """
    if caller.transport.is_closing():
        return

    if protocol in (mutual_tls.HTTP1, mutual_tls.HTTP2):
        _refuse_requests(caller, protocol, error, target)
        return

    status = mutual_tls.UNAVAILABLE if target else mutual_tls.DENIED
    line = b"%s %s\n" % (status, error.text.encode())
    if protocol == mutual_tls.PROXIED:  # An outbound proxy has sent nothing so far.
        caller.write(line)
        caller.close()
    else:
        send_and_close(caller, line)


def _refuse_requests(caller: TunnelEnd, protocol: str, error: ProxyError, target: str) -> None:
    """Replace a connection with an HTTP server that responds to each request with the error."""
    connections = Connections()
    connections.is_stopping = True  # The server closes after its current request.
    server_class = _Http1Refusal if protocol == mutual_tls.HTTP1 else _http2_refusal()
    server = server_class(connections)
    server.refusal = error
    server.rejected_target = target

    caller.set_reading(True)
    server.replace(caller)

    server.timers = [caller.loop.call_later(_REFUSED_S_MAX, server.transport.abort)]
    if protocol == mutual_tls.HTTP2:
        server.timers.append(caller.loop.call_later(_HTTP2_S, server.close_if_idle))
    server.data_received(caller.input)


def send_and_close(caller: Connection, data: bytes) -> None:
    """Send the last data, discard the caller's input for ``_DISCARD_S``, and then close."""
    caller.write(data)
    caller.write_eof()
    caller.open_connections.discard(caller)
    caller.set_reading(True)
    if not caller.transport.is_closing():
        caller.transport.set_protocol(asyncio.Protocol())  # The base class ignores all input.
        caller.loop.call_later(_DISCARD_S, caller.transport.abort)


class _Refusing(Connection):
    """An HTTP server that refuses every request."""

    refusal: ProxyError
    rejected_target: str  # The name of this instance if the caller may try another one, or else "".
    timers: list[asyncio.TimerHandle]

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for timer in self.timers:  # They would keep the connection in memory.
            timer.cancel()

    def accept(self, stream: ServerStream) -> None:
        stream.receiver = _Responder(stream, self.refusal, self.rejected_target)


class _Http1Refusal(_Refusing, Http1Server):
    pass


@cache
def _http2_refusal() -> type[_Refusing]:
    class Http2Refusal(_Refusing, Http2Server):
        pass

    return Http2Refusal


class _Responder:
    def __init__(self, stream: ServerStream, error: ProxyError, target: str) -> None:
        self._stream = stream
        self._error = error
        self._target = target

    def on_part(self, part: Part[Request]) -> None:
        if part.head is None:
            return

        response = response_of(self._error, part.head)
        head = response.head
        if self._target and head is not None:  # Tell a Waypost caller to try another instance.
            head.set(REJECTED_HEADER.encode(), self._target.encode())
            if not grpc.is_grpc(part.head):
                head.status = MISDIRECTED
                head.reason = b"Misdirected Request"

        self._stream.send(response)
        self._stream.abort()

    def on_error(self, error: StreamError) -> None:
        pass

    def on_writable(self) -> None:
        pass

    def on_half_close(self) -> None:
        pass


class AdmittedEnd(TunnelEnd):
    """A caller's connection."""

    # The caller, once it is admitted. It is checked again whenever the permissions change.
    peer: Peer | None = None

    # Whether the proxy reports the caller to the registry while it is connected.
    is_reported = False


class Entrance:
    """The state and the steps that the connections to one inbound proxy share."""

    context: ssl.SSLContext  # The server's TLS context, which a renewal replaces.

    def __init__(self, authorizer: Authorizer) -> None:
        self.authorizer = authorizer
        self.connections = Connections()
        self.issuers = set[object]()  # The subjects of the roots that the TLS context trusts.
        self.program: Program | None = None  # The program, or None while the proxy does not listen.
        self.spares = set[Connection]()  # The idle TLS connections that outbound proxies may reuse.
        self._loop = asyncio.get_running_loop()
        self._waiting_handshakes = deque[asyncio.Future[None]]()
        self._log_limit = LogLimit(1, LOG_EVERY_S)

    async def wait_for_turn(self) -> None:
        """Wait until another TLS handshake may begin. Only a few begin per loop iteration."""
        if not self._waiting_handshakes:
            self._loop.call_soon(self._start_handshakes)
        turn = self._loop.create_future()
        self._waiting_handshakes.append(turn)
        await turn

    def _start_handshakes(self) -> None:
        for _ in range(min(len(self._waiting_handshakes), _HANDSHAKES_PER_TURN)):
            turn = self._waiting_handshakes.popleft()
            if not turn.done():
                turn.set_result(None)
        if self._waiting_handshakes:
            self._loop.call_soon(self._start_handshakes)

    async def connect(self, program: Program) -> TunnelEnd | None:
        """Return a new connection to the program, or log the failure and return None."""
        try:
            sock = await program.route.connect()
            _, end = await self._loop.create_connection(
                lambda: TunnelEnd(self.connections), sock=sock
            )
        except OSError as error:
            address = join_host_port(program.route.host, program.route.port)
            fix = _CONNECT_FIXES.get(error.errno, "Check the network settings of this machine.")
            text = f"Cannot reach the program at {address} ({failure_reason(error)}). {fix}"
            self.warn(f"connect {error.errno}", text)
            return None
        return end

    def join(
        self, caller: AdmittedEnd, end: TunnelEnd | None, program: Program, protocol: str
    ) -> None:
        """Start to copy bytes between an admitted caller and the program.

        ``end`` is the connection to the program. If it is None, because ``connect`` has failed, the
        caller is refused instead. ``protocol`` is the caller's ALPN name, or "" for plaintext.
        """
        if end is not None:
            if protocol == mutual_tls.PROXIED:  # An outbound proxy waits for this status line.
                caller.write(mutual_tls.ACCEPTED + b"\n")
            _LingeringTunnel(caller, end).start_unobserved()
        elif protocol:
            why = "The program behind the instance does not accept connections. Check its log."
            refuse(caller, protocol, ProxyError("connection_refused", why), program.target)
        else:
            caller.reset()

    def deny(self, caller: AdmittedEnd, peer: Peer, protocol: str) -> None:
        service = self.authorizer.full_name
        name = peer.identity
        match self.authorizer.verdict_on(peer):
            case "plaintext":
                why = (
                    f"The service {service!r} accepts only calls with mutual TLS. Call it by name "
                    "under 'waypost run', with --upstream for a program that is not in Python. "
                    "Its option --open admits anyone's GET for an exact path."
                )
            case "revoked":
                why = (
                    f"The certificate of {name!r} was revoked, together with the token that "
                    "obtained it. Give the caller the identity's current token."
                )
            case _:
                fix = how_to_grant(name, service)
                why = f"The identity {name!r} may not call {service!r}. To allow that, {fix}."
                why += " If a services.toml declares the caller, add the service to its calls too."

        self.warn(f"deny {name}", f"Refused a connection from {peer.address}. {why}")
        self.log_access(peer, "refused")
        refuse(caller, protocol, ProxyError("http_request_denied", why))

    def log_access(
        self, peer: Peer, result: access_log.ConnectionResult, verdict: str = ""
    ) -> None:
        """Add a connection to the access log, by default with the authorizer's verdict."""
        if access_log.stderr_format:
            service = self.authorizer.full_name
            verdict = verdict or self.authorizer.verdict_on(peer)
            access_log.log_connection(service, peer.identity, peer.address, verdict, result)

    def warn(self, kind: str, text: str) -> None:
        """Log a warning, or count it if one of its kind has just been logged."""
        omitted = self._log_limit.omitted(kind)
        if self._log_limit.admit(kind, monotonic()):
            log.warning("%s%s", text, f" Similar lines omitted: {omitted}." if omitted else "")


class _LingeringTunnel(Tunnel):
    """Discards the rest of an upload after the program has closed, as nginx's lingering close does.

    A program may respond with an error before it has read the body. After a failed write, TLS
    clients do not read that response, although plaintext clients do.
    """

    _timer: asyncio.TimerHandle | None = None
    _lingers_until_s = inf  # The time at which the discarding ends, even if the upload has not.

    def pass_end(self, origin: TunnelEnd, sink: TunnelEnd) -> None:
        """Close ``sink`` because ``origin`` has ended, but let a caller finish its upload."""
        self._lingers_until_s = min(self._lingers_until_s, monotonic() + _LINGER_S_MAX)
        if self._timer is not None:
            self._timer.cancel()

        is_sink_the_caller = sink is not self._server
        caller_may_send = is_sink_the_caller and not sink.has_eof
        if not caller_may_send or monotonic() >= self._lingers_until_s:
            super().pass_end(origin, sink)
            return

        # The program has closed, and the caller may still be sending. Keep reading, and pass the
        # end on once the caller pauses.
        program = origin
        caller = sink
        if not program.is_broken:
            caller.write_eof()
        program.is_full = False  # Otherwise, the tunnel would stop reading from the caller.
        # Each further input makes the tunnel copy. It then finds that the program has ended, and
        # calls this method again, which restarts the timer.
        caller.set_reading(True)
        self._timer = caller.loop.call_later(_LINGER_S, super().pass_end, program, caller)
