"""A new connection to the inbound proxy, whose first bytes decide between TLS and plaintext.

A caller that begins with a TLS hello goes to ``_serve_tls``. If it is an outbound proxy, the TLS
connection then carries one use after another (``FromOutboundProxy``). A plaintext caller is served
in one of three ways:

- A registry node's health check gets the result of a probe (``_run_probe``).
- While mutual TLS is not enforced, any other caller is joined to the program (``_join``).
- While it is enforced, the proxy only fetches open paths (``_fetch``), and denies everything else.

A silent caller may be waiting for the server's greeting, as MySQL's clients do, or its TLS hello
may be late. The proxy therefore connects to the program, and follows the side that speaks first.

The proxy reports plaintext callers to the registry, to show whom enforcement would cut off. A
caller that requests only open paths would keep working, so it is not reported.
"""

import asyncio
import re
import ssl
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, Literal

from waypost._apps.proxy.inbound.admission import Peer
from waypost._apps.proxy.inbound.entrance import AdmittedEnd, Entrance, protocol_of, send_and_close
from waypost._apps.proxy.inbound.program import CHECKS_PATH, Program
from waypost._base.net.http.stream import HTTP2_SETTINGS
from waypost._base.net.reusable_tls import ReusableTls
from waypost._base.net.tls import TlsTransport, is_tls_hello, may_become_tls_hello
from waypost._base.net.tunnel import Tunnel, TunnelEnd
from waypost._base.protocol.access import mutual_tls
from waypost._base.protocol.access.mutual_tls import SILENCE_S

GET: Final = re.compile(rb"GET (?P<path>\S+) (?P<version>HTTP/1\.[01])\r\n")
_GET_PREFIX: Final = b"GET /"
_GET_PREFIX_BYTES: Final = len(_GET_PREFIX)

# The length at which a request line can no longer be that of an open path.
_LINE_BYTES_MAX: Final = 2_048

# Matches the end of a request head. Many servers also accept a line feed without a carriage return
# (RFC 9112, section 2.2).
_HEAD_END: Final = re.compile(rb"\n\r?\n")

HANDSHAKE_S: Final = 10.0  # The time limit for a handshake, which allows for a few lost packets.

# The number of spares of all callers together, which then take about 50 MB.
SPARES_MAX: Final = 1_024

# How much longer a caller may stay silent before it counts as plaintext. A refusal must arrive
# within 10 s, after which MySQL's clients give up.
LATE_S: Final = 7.0

# The time limit for the response to an open path, which exceeds the timeouts of most scrapes.
_OPEN_PATH_S: Final = 60.0

_OPEN_PATH: Final = "open path"

# The reason why a caller that is joined to the program has not been reported yet:
# - "none": No report is pending. The caller is not joined yet, or was already reported or reset.
# - "greeted": The program has spoken first, and the caller may still turn out to use TLS. It is
#   reported once it replies in plaintext, closes normally, or stays silent for `LATE_S`.
# - "open paths": The caller has only requested open paths. It is reported once it sends more than
#   such requests.
_PendingReport = Literal["none", "greeted", "open paths"]


def needs_more(received: bytes) -> bool:
    """Return True if the bytes may still become a TLS hello, or the request line of a GET."""
    return may_become_tls_hello(received) or _may_become_get(received)


def _may_become_get(received: bytes) -> bool:
    is_incomplete = b"\n" not in received and len(received) < _LINE_BYTES_MAX
    return is_incomplete and _GET_PREFIX.startswith(received[:_GET_PREFIX_BYTES])


class OpenRequests:
    """Checks that a plaintext connection carries only GET requests for open paths."""

    def __init__(self, open_paths: Collection[bytes]) -> None:
        self._open_paths = open_paths
        self._rest = b""  # The start of a request head whose end has not arrived yet.

    def feed_and_check(self, data: bytes) -> bool:
        """Read more input. Return False if it has anything but GET requests for open paths."""
        *heads, rest = _HEAD_END.split(self._rest + data)
        self._rest = _shortened(rest)

        # An incomplete head can be judged once its request line is complete, or cannot be a GET.
        if not _may_become_get(rest):
            heads.append(rest)
        return all(self._is_open(head) for head in heads)

    def _is_open(self, head: bytes) -> bool:
        get = GET.match(head + b"\n")  # The split has removed the line feed of the last line.
        return get is not None and get["path"] in self._open_paths


def _shortened(head: bytes) -> bytes:
    """Drop the headers of an incomplete head, so that it takes little memory.

    The request line stays. So do the last two bytes, which may begin the empty line at the end.
    """
    request_line, newline, headers = head.partition(b"\n")
    if len(headers) <= 2:
        return head

    # The dash stands for the omitted headers, so that no empty line appears in their place.
    return request_line + newline + b"-" + headers[-2:]


async def _serve_tls(entrance: Entrance, program: Program, tcp: TunnelEnd, address: str) -> None:
    """Complete the TLS handshake that ``tcp.input`` begins, and then admit or deny the caller."""
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await entrance.wait_for_turn()
            if tcp.has_eof or tcp.transport.is_closing():
                raise ConnectionResetError

            # Hand the socket, and the bytes that ``tcp`` has already read, over to TLS.
            context = entrance.context
            tls = TlsTransport(context, None, is_mutual=True)
            tcp.set_reading(True)
            entrance.connections.discard(tcp)
            tls.take_over(tcp.transport, tcp.input)
            await tls.handshake

        peer = _peer_of(address, tls.peer_certificate)
        caller = AdmittedEnd(entrance.connections)
        has_new_context = context is not entrance.context
        if has_new_context and peer.issuer not in entrance.issuers:
            # The proxy has renewed its own certificate during the handshake, and no longer trusts
            # the issuer of the caller's.
            raise ConnectionResetError

        if tls.protocol_name == mutual_tls.PROXIED:  # The caller is an outbound proxy.
            FromOutboundProxy(entrance, program, tls, peer, context).start(caller)
        else:
            tls.start(caller)
    except ssl.SSLError as error:  # The transport closes after the caller has read the alert.
        why = getattr(error, "verify_message", "") or error.reason
        entrance.warn("TLS", f"The TLS handshake with {address} has failed ({why}).")
        entrance.log_access(Peer(address), "refused", "failed handshake")
    except OSError:
        entrance.log_access(Peer(address), "refused", "failed handshake")
        tcp.transport.abort()
    else:
        await _admit(entrance, program, caller, peer, tls.protocol_name)


async def _admit(
    entrance: Entrance, program: Program, caller: AdmittedEnd, peer: Peer, protocol: str
) -> None:
    """Connect a caller to the program if its identity may call the service, or deny it."""
    authorizer = entrance.authorizer
    if not authorizer.admits(peer):
        await authorizer.refresh_for(peer)  # The caller may have just been granted access.
    authorizer.note_caller(peer)

    if not authorizer.admits(peer):
        entrance.deny(caller, peer, protocol)
        return

    caller.peer = peer
    caller.is_reported = True
    end = await entrance.connect(program)
    entrance.log_access(peer, "admitted" if end else "failed")
    entrance.join(caller, end, program, protocol)


class FromOutboundProxy(ReusableTls):
    """The TLS connection of an outbound proxy, which carries one use after another.

    The base class calls ``on_spare`` when a use has ended, and ``on_begin`` when the next begins.
    The connection is reused only while a new handshake would have the same result. Closing a spare
    never fails a call, because the outbound proxy then opens a new connection.
    """

    spare_s_max = 2 * mutual_tls.SPARE_S  # The caller normally closes first.
    _task: asyncio.Task[None]

    def __init__(
        self,
        entrance: Entrance,
        program: Program,
        tls: TlsTransport,
        peer: Peer,
        context: ssl.SSLContext,
    ) -> None:
        super().__init__(entrance.connections, tls)
        self._entrance = entrance
        self._program = program
        self._context = context
        self.peer = peer

    @property
    def is_reusable(self) -> bool:
        entrance = self._entrance
        is_current = entrance.program is self._program and entrance.context is self._context
        return is_current and not self.has_expired and entrance.authorizer.admits(self.peer)

    def on_spare(self) -> None:
        if self.is_reusable and len(self._entrance.spares) < SPARES_MAX:
            self._entrance.spares.add(self)
        else:
            self.close()

    def on_begin(self) -> None:
        self._entrance.spares.discard(self)
        if not self.is_reusable:
            self.close()
            return

        caller = AdmittedEnd(self.open_connections)
        self.begin(caller)
        self._task = self.loop.create_task(
            _admit(self._entrance, self._program, caller, self.peer, mutual_tls.PROXIED)
        )

    def close(self) -> None:
        self._entrance.spares.discard(self)
        super().close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._entrance.spares.discard(self)
        super().connection_lost(exc)


def _peer_of(address: str, certificate: Mapping[str, Any]) -> Peer:
    """Read a verified certificate, in the format of ``SSLSocket.getpeercert``."""
    subject: dict[str, str] = {}
    for attributes in certificate["subject"]:
        subject.update(attributes)

    alternative_names = dict[str, str](certificate.get("subjectAltName", ()))
    name = mutual_tls.identity_in(alternative_names.get("URI", ""))
    return Peer(address, name, subject.get("serialNumber", ""), certificate["issuer"])


class InboundCaller(AdmittedEnd):
    """A new connection, which becomes one end of a tunnel or is replaced by one inside TLS."""

    _task: asyncio.Task[None]

    # The connection to the program, until a tunnel takes it over.
    _to_program: TunnelEnd | None = None

    _pending_report: _PendingReport = "none"

    # Checks the caller's requests, while `_pending_report` is "open paths".
    _open_requests: OpenRequests

    _has_spoken = False

    def __init__(self, entrance: Entrance, program: Program) -> None:
        super().__init__(entrance.connections)
        self._entrance = entrance
        self._program = program
        self._has_new_input = asyncio.Event()  # Set when the caller or the program has new input.
        self.on_input = self._has_new_input.set

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._task = self.loop.create_task(self._serve())

    def data_received(self, data: bytes) -> None:
        self._has_spoken = True
        if self._pending_report == "greeted":
            if is_tls_hello(data):
                # The hello is too late, because the caller is already joined to the program. After
                # the reset, the caller's outbound proxy connects again.
                self._pending_report = "none"
                self.reset_now()
                return
            self._report()
        elif self._pending_report == "open paths" and not self._open_requests.feed_and_check(data):
            self._report()
            # The access log has only shown an open path for this caller, so add another line.
            assert self.peer is not None
            self._entrance.log_access(self.peer, "admitted")

        super().data_received(data)

    def eof_received(self) -> bool:
        stays_open = super().eof_received()
        # Report a caller that has only listened and then closes normally. A TLS caller that gave up
        # before its hello is not reported: it has not read the greeting, so it sends a reset.
        if self._pending_report == "greeted" and not self.is_broken:
            self._report()
        return stays_open

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._task.cancel()

    def _report(self) -> None:
        """Count the connection as a plaintext call, which enforcement would cut off."""
        assert self.peer is not None
        self._pending_report = "none"
        self.is_reported = True
        self._entrance.authorizer.note_caller(self.peer)

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Read until the condition holds, the caller closes its side, or the time has passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (self.has_eof or condition()):
                    self.set_reading(True)
                    self._has_new_input.clear()
                    await self._has_new_input.wait()

    def _can_decide(self) -> bool:
        return not needs_more(self.input)

    def _has_greeting(self) -> bool:
        """Return True if the program has spoken first or closed.

        The settings of HTTP/2 do not count, because its clients do not wait for them.
        """
        end = self._to_program
        if end is None:
            return False
        if end.has_eof or end.is_lost:
            return True
        return bool(end.input) and not HTTP2_SETTINGS.match(end.input)

    async def _serve(self) -> None:
        """Wait for the first bytes, and then serve the caller with TLS or in plaintext."""
        address, *_ = self.transport.get_extra_info("peername") or ("",)
        entrance = self._entrance
        peer = Peer(address)

        try:
            await self._wait_until(self._can_decide, SILENCE_S)
            is_silent = not self.input and not self.has_eof
            if is_silent:
                may_use_plaintext = entrance.authorizer.admits(peer)  # Mutual TLS is not enforced.
                if may_use_plaintext:
                    await self._connect_early()
                    if self._to_program is None and not self.input:  # The program is down.
                        entrance.log_access(peer, "failed")
                        self.reset()
                        return
                await self._wait_for_either_side()

            has_closed_silently = self.has_eof and not self.input  # A port check does that.
            if has_closed_silently:
                self.close()
            elif is_tls_hello(self.input):
                self._close_to_program()
                await _serve_tls(entrance, self._program, self, address)
            else:
                await self._serve_plaintext(peer)
        finally:
            self._close_to_program()

    async def _connect_early(self) -> None:
        """Connect to the program before the caller has spoken, so that it can send a greeting."""
        self._to_program = await self._entrance.connect(self._program)
        if self._to_program is not None:
            self._to_program.on_input = self._has_new_input.set

    async def _wait_for_either_side(self) -> None:
        """Wait until the caller or the program speaks."""
        await self._wait_until(lambda: self.input or self._has_greeting(), LATE_S)
        if self.input:  # The caller's first bytes may be incomplete.
            await self._wait_until(self._can_decide, SILENCE_S)

    def _close_to_program(self) -> None:
        end = self._to_program
        self._to_program = None
        if end is not None:
            end.close()

    async def _serve_plaintext(self, peer: Peer) -> None:
        entrance = self._entrance
        get = GET.match(self.input)
        path = get["path"] if get else b""

        # Handle unknown check paths here too. After a restart, the registry's nodes briefly request
        # the paths of the previous process.
        if path.startswith(CHECKS_PATH.encode()):
            await self._run_probe(path)
            return

        is_open_path = get is not None and path in self._program.open_paths
        if entrance.authorizer.admits(peer):  # Mutual TLS is not enforced.
            await self._join(peer, is_open_path=is_open_path)
        elif get and is_open_path:
            await self._fetch(peer, path, get["version"])
        else:
            entrance.authorizer.note_caller(peer)
            entrance.deny(self, peer, protocol_of(self.input))

    async def _run_probe(self, path: bytes) -> None:
        """Respond to a node's health check, or reset the connection if there is no result."""
        self._close_to_program()
        probe = self._program.probes.get(path)
        response = await probe() if probe else b""
        if response:
            send_and_close(self, response)
        else:
            self.reset()

    async def _join(self, peer: Peer, *, is_open_path: bool) -> None:
        """Join an admitted plaintext caller to the program, and report it when that is due.

        ``is_open_path`` is True if its first request is for an open path.
        """
        entrance = self._entrance
        self.peer = peer
        self._open_requests = OpenRequests(self._program.open_paths)
        verdict = ""  # By default, the access log shows the verdict of the authorizer.
        is_greeted = not self.input and self._has_greeting()
        if is_greeted:
            self._pending_report = "greeted"
        elif is_open_path and self._open_requests.feed_and_check(self.input):
            self._pending_report = "open paths"
            verdict = _OPEN_PATH
        else:
            self._report()

        end = self._to_program or await entrance.connect(self._program)
        self._to_program = None
        entrance.log_access(peer, "admitted" if end else "failed", verdict)
        entrance.join(self, end, self._program, protocol="")

        if is_greeted:  # Also report a caller that only listens and never speaks.
            await asyncio.sleep(LATE_S)  # The end of the connection cancels this task.
            if not self._has_spoken:
                self._report()

    async def _fetch(self, peer: Peer, path: bytes, version: bytes) -> None:
        """Fetch an open path with the proxy's own request, without the caller's other bytes."""
        self._close_to_program()
        end = await self._entrance.connect(self._program)
        self._entrance.log_access(peer, "admitted" if end else "failed", _OPEN_PATH)
        if end is None:
            self.reset()
            return

        host = self._program.authority.encode()
        end.write(b"GET %s %s\r\nHost: %s\r\nConnection: close\r\n\r\n" % (path, version, host))
        _ResponseTunnel(self, end).start()
        await asyncio.sleep(_OPEN_PATH_S)  # The end of the connection cancels this task.
        self.reset_now()


class _ResponseTunnel(Tunnel):
    """Copies only the program's bytes."""

    def observe(self, client: TunnelEnd, _server: TunnelEnd, /) -> None:
        client.input = b""
