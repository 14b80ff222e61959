"""One connection to the inbound proxy, from its first byte until a tunnel takes it over."""

import asyncio
import re
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple

from waypost._net.connection import Connections
from waypost._net.tls import TlsTransport
from waypost._net.tunnel import Tunnel, TunnelEnd
from waypost._os.log_limit import LogLimit
from waypost._protocol.access import mutual_tls
from waypost._protocol.access.call_grants import how_to_grant
from waypost._proxy.errors import ProxyError
from waypost._proxy.inbound.admission import Authorizer, Peer
from waypost._proxy.inbound.refusals import protocol_of, refuse, send_and_close
from waypost._proxy.loop_errors import LOG_EVERY_S, log

_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection (RFC 8446, section 5.1)."""
SILENCE_S: Final = 1.0
"""How long a caller may be silent before it counts as plaintext, such as a client of MySQL."""
HANDSHAKE_S: Final = 10.0
"""The time limit for a handshake, which allows for a few lost packets."""
_HANDSHAKES_PER_TURN: Final = 4
"""The handshakes that begin in one iteration of the loop, so that open connections keep flowing."""
_CONNECT_S: Final = 5.0
"""The time limit for connecting to the program, whose accept queue may be full."""
_OPEN_PATH_S: Final = 60.0
"""The time limit for the response to an open path, which exceeds the timeouts of most scrapes."""
_LINGER_S: Final = 0.25
"""The pause that counts as the end of an upload. It covers a retransmission in a datacenter."""
_LINGER_S_MAX: Final = 10.0
"""How long the rest of an upload is discarded, which is enough for a gigabyte."""
CHECKS_PATH: Final = "/.waypost/checks/"
"""The start of the secret path of each health check."""
_LINE_BYTES_MAX: Final = 2_048
"""The length at which a request line can no longer be that of an open path."""
_GET: Final = re.compile(rb"GET (\S+) (HTTP/1\.[01])\r\n")

Probe = Callable[[], Awaitable[bytes]]
"""Runs a health check, and returns the HTTP response for the node, or no bytes for a reset."""


class Program(NamedTuple):
    """The program behind an inbound proxy.

    Attributes:
        address: The host and port on which it listens.
        source: The local address from which the proxy connects. Many programs give a caller from
            127.0.0.1 more rights than a remote one.
        authority: The host and port of the instance.
        target: The instance's target for ``REJECTED_HEADER``.
        open_paths: The paths that anyone may request.
        probes: The health check for each secret path.
    """

    address: tuple[str, int]
    source: str
    authority: str
    target: str
    open_paths: Collection[bytes]
    probes: Mapping[bytes, Probe]


class SharedState:
    """The state that the connections to one inbound proxy share.

    Attributes:
        context: The server's TLS context, which a renewal replaces.
    """

    context: ssl.SSLContext

    def __init__(self, authorizer: Authorizer) -> None:
        self.authorizer, self.connections = authorizer, Connections()
        self._turns = deque[asyncio.Future[None]]()
        self._log_limit = LogLimit(1, LOG_EVERY_S)

    async def wait_for_turn(self) -> None:
        """Wait until another handshake may begin."""
        loop = asyncio.get_running_loop()
        if not self._turns:
            loop.call_soon(self._give_turns)
        self._turns.append(turn := loop.create_future())
        await turn

    def _give_turns(self) -> None:
        for _ in range(min(len(self._turns), _HANDSHAKES_PER_TURN)):
            if not (turn := self._turns.popleft()).done():
                turn.set_result(None)
        if self._turns:
            asyncio.get_running_loop().call_soon(self._give_turns)

    def denial_of(self, peer: Peer) -> ProxyError:
        """Return and log the error for a caller that the authorizer does not admit."""
        service, name, admission = (
            self.authorizer.full_name,
            peer.identity,
            self.authorizer.admission,
        )
        if not name:
            why = (
                f"The service {service!r} accepts only calls with mutual TLS. Call it by name "
                "under 'waypost run', with --upstream for a program that is not in Python. "
                "Its option --open admits anyone's GET for an exact path."
            )
        elif admission is not None and name in admission.stamps:
            why = (
                f"The certificate of {name!r} was revoked, together with the token that obtained "
                "it. Give the caller the identity's current token."
            )
        else:
            fix = how_to_grant(name, service)
            why = f"The identity {name!r} may not call {service!r}. To allow that, {fix}."
        self.warn(name, f"Refused a connection from {peer.address}. {why}")
        return ProxyError("http_request_denied", why)

    def warn(self, kind: str, text: str) -> None:
        if self._log_limit.admit(kind, monotonic()):
            log.warning("%s", text)


class AdmittedEnd(TunnelEnd):
    """A caller's connection.

    Attributes:
        peer: The caller once it is admitted. Every new admission must also admit it.
        is_reported: Whether the connection counts as a call that enforcement could cut off.
    """

    peer: Peer | None = None
    is_reported = False


class InboundCaller(AdmittedEnd):
    """A new connection, which becomes one end of a tunnel or is replaced by one inside TLS."""

    _task: asyncio.Task[None]
    _is_silent = False
    """Whether the caller was admitted before its first byte. A port scanner never sends one."""

    def __init__(self, shared: SharedState, program: Program) -> None:
        super().__init__(shared.connections)
        self._shared, self._program, self._has_input = shared, program, asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._task = self.loop.create_task(self._serve())

    def data_received(self, data: bytes) -> None:
        if self.tunnel is None:
            self._has_input.set()
        if self._is_silent and self.peer is not None:
            self._is_silent, self.is_reported = False, True
            self._shared.authorizer.note(self.peer)
        super().data_received(data)

    def eof_received(self) -> bool:
        self._has_input.set()
        return super().eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._task.cancel()

    async def _serve(self) -> None:
        address, *_ = self.transport.get_extra_info("peername") or ("",)
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                while not self.has_eof and _needs_more(self.input):
                    self.set_reading(True)
                    await self._has_input.wait()
                    self._has_input.clear()
        if self.input.startswith(_TLS_HANDSHAKE):
            await self._serve_tls(address)
        elif self.input or not self.has_eof:
            await self._serve_plaintext(Peer(address))
        else:  # A test of the address only connects.
            self.close()

    async def _serve_plaintext(self, peer: Peer) -> None:
        authorizer, program, get = self._shared.authorizer, self._program, _GET.match(self.input)
        # After a restart, the nodes briefly request the paths of the previous process.
        if get and get[1].startswith(CHECKS_PATH.encode()):
            if (probe := program.probes.get(get[1])) and (response := await probe()):
                send_and_close(self, response)
            else:
                self.reset()
            return
        is_open = get is not None and get[1] in program.open_paths
        self._is_silent, self.is_reported = not self.input, bool(self.input) and not is_open
        if self.is_reported:
            authorizer.note(peer)
        if authorizer.admits(peer):
            self.peer = peer
            await self._join(self, "")
        elif get and is_open:
            await self._fetch(get[1], get[2])
        else:
            refuse(self, protocol_of(self.input), self._shared.denial_of(peer))

    async def _fetch(self, path: bytes, version: bytes) -> None:
        """Request an open path. No byte of the caller reaches the program."""
        if (end := await self._connect()) is None:
            self.reset()
            return
        host = self._program.authority.encode()
        end.write(b"GET %s %s\r\nHost: %s\r\nConnection: close\r\n\r\n" % (path, version, host))
        _ResponseTunnel(self, end).start()
        await asyncio.sleep(_OPEN_PATH_S)  # The end of the connection cancels this task.
        self.reset_now()

    async def _serve_tls(self, address: str) -> None:
        shared, authorizer = self._shared, self._shared.authorizer
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                tls = await self._shake_hands()
            tls.start(caller := AdmittedEnd(self.open_connections))
        except ssl.SSLError as error:  # The transport closes after the caller has read the alert.
            why = getattr(error, "verify_message", "") or error.reason
            shared.warn("TLS", f"The TLS handshake with {address} has failed ({why}).")
            return
        except OSError:
            self.transport.abort()
            return
        peer = _peer_of(address, tls.peer_certificate)
        if not authorizer.admits(peer):
            await authorizer.refresh_for(peer)
        authorizer.note(peer)
        if authorizer.admits(peer):
            caller.peer, caller.is_reported = peer, True
            await self._join(caller, tls.protocol_name)
        else:
            refuse(caller, tls.protocol_name, shared.denial_of(peer))

    async def _shake_hands(self) -> TlsTransport:
        await self._shared.wait_for_turn()
        if self.has_eof or self.transport.is_closing():
            raise ConnectionResetError
        tls = TlsTransport(self._shared.context, None, is_mutual=True)
        self.set_reading(True)
        self.open_connections.discard(self)
        tls.take_over(self.transport, self.input)
        await tls.handshake
        return tls

    async def _join(self, caller: AdmittedEnd, protocol: str) -> None:
        if (end := await self._connect()) is not None:
            if protocol == mutual_tls.PROXIED:
                caller.write(mutual_tls.ACCEPTED + b"\n")
            _LingeringTunnel(caller, end).start_unobserved()
        elif protocol:
            why = "The program behind the instance does not accept connections. Check its log."
            refuse(caller, protocol, ProxyError("connection_refused", why), self._program.target)
        else:
            caller.reset()

    async def _connect(self) -> TunnelEnd | None:
        program = self._program
        try:
            async with asyncio.timeout(_CONNECT_S):
                _, end = await self.loop.create_connection(
                    lambda: TunnelEnd(self.open_connections),
                    *program.address,
                    local_addr=(program.source, 0),
                )
        except OSError:
            return None
        return end


class _LingeringTunnel(Tunnel):
    """Discards the rest of an upload after the program has closed, as nginx's lingering close does.

    A program may respond with an error before it has read the body. After a failed write, TLS
    clients do not read that response, although plaintext clients do.
    """

    _timer: asyncio.TimerHandle | None = None
    _ends_s = inf

    def pass_end(self, source: TunnelEnd, sink: TunnelEnd) -> None:
        self._ends_s = min(self._ends_s, monotonic() + _LINGER_S_MAX)
        if self._timer is not None:
            self._timer.cancel()
        if sink is self._server or sink.has_eof or monotonic() >= self._ends_s:
            super().pass_end(source, sink)
            return
        if not source.is_broken:
            sink.write_eof()
        source.is_full = False
        sink.set_reading(True)  # All further input calls this method again.
        self._timer = sink.loop.call_later(_LINGER_S, super().pass_end, source, sink)


class _ResponseTunnel(Tunnel):
    """Copies only the program's bytes."""

    def observe(self, client: TunnelEnd, server: TunnelEnd) -> None:  # noqa: ARG002
        client.input = b""


def _needs_more(received: bytes) -> bool:
    """Return True if the first bytes may become the request line of an open path or a check."""
    is_incomplete = b"\n" not in received and len(received) < _LINE_BYTES_MAX
    return is_incomplete and b"GET /".startswith(received[:5])


def _peer_of(address: str, certificate: Mapping[str, Any]) -> Peer:
    """Read a verified certificate, in the format of ``SSLSocket.getpeercert``."""
    subject = dict(pair for part in certificate["subject"] for pair in part)
    identity = mutual_tls.identity_in(dict(certificate.get("subjectAltName", ())).get("URI", ""))
    return Peer(address, identity, subject.get("serialNumber", ""), certificate["issuer"])
