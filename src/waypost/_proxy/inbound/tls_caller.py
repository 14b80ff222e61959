"""A connection to the inbound proxy that has begun with a TLS hello.

An outbound proxy reuses its TLS connection for one connection of its program after another (see
``reusable_tls``). Between two such uses, the TLS connection is a *spare*.
"""

import asyncio
import ssl
from collections.abc import Mapping
from typing import Any, Final

from waypost._net.reusable_tls import ReusableTls
from waypost._net.tls import TlsTransport
from waypost._net.tunnel import TunnelEnd
from waypost._protocol.access import mutual_tls
from waypost._proxy.inbound.entrance import AdmittedEnd, Entrance
from waypost._proxy.inbound.peers import Peer
from waypost._proxy.inbound.program import Program

HANDSHAKE_S: Final = 10.0
"""The time limit for a handshake, which allows for a few lost packets."""
SPARES_MAX: Final = 1_024
"""The number of spares of all callers together, which then take about 50 MB."""


async def serve_tls(entrance: Entrance, program: Program, tcp: TunnelEnd, address: str) -> None:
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
    authorizer.recent_callers.add(peer)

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

    alternative_names = dict(certificate.get("subjectAltName", ()))
    name = mutual_tls.identity_in(alternative_names.get("URI", ""))
    return Peer(address, name, subject.get("serialNumber", ""), certificate["issuer"])
