"""The listener of an inbound proxy, with its certificate and its connections.

When the certificate or the admission changes, the proxy resets the connections that it would no
longer accept. ``Entrance.connections`` holds three kinds of connection:

- An ``AdmittedEnd`` is a caller's connection. A tunnel copies bytes between it and the program.
- A ``FromOutboundProxy`` is a TLS connection that carries one ``AdmittedEnd`` after another.
- Any other connection leads to the program, and is the other end of a tunnel.
"""

import asyncio
import socket
import ssl
from collections.abc import Collection
from functools import partial
from time import monotonic
from typing import Final

from waypost._apps.proxy.inbound.admission import Authorizer, Peer
from waypost._apps.proxy.inbound.caller import FromOutboundProxy, InboundCaller
from waypost._apps.proxy.inbound.entrance import AdmittedEnd, Entrance
from waypost._apps.proxy.inbound.program import Program
from waypost._base.net.connection import Connection, keep_freed_buffers
from waypost._base.os.tasks import cancel_and_wait, start_task
from waypost._base.protocol.access import mutual_tls
from waypost._client.calls import access_log
from waypost._client.calls.instance_pools import SWEEP_S
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.lifecycle.settings import LOOK_S
from waypost.errors import WaypostError
from waypost.model import ServiceName

_IDLE_S: Final = 2.0  # How long a connection without output may stay after the program has exited.

# How long a slow caller may take to read the program's last output after the program's exit.
_FLUSH_S_MAX: Final = 60.0

_PROTOCOLS: Final = mutual_tls.PROXIED, mutual_tls.HTTP1, mutual_tls.HTTP2


class InboundProxy:
    """Accepts the connections of one socket at a time, on the event loop of its client."""

    def __init__(
        self, core: ConsumerCore, service: ServiceName, *, expects_enforcement: bool
    ) -> None:
        """Start to request the certificate and the admission for a service."""
        self._certificates = core.certificate_keeper(service)
        self.authorizer = Authorizer(
            core, service, self._on_admission, expects_enforcement=expects_enforcement
        )
        self._entrance = Entrance(self.authorizer)
        self._server: asyncio.Server | None = None

        # The fingerprints of the cluster's secrets. A change needs a new certificate.
        self._fingerprints = "", ""

        self._certificates.on_change.append(self._on_certificate)
        self._on_certificate()
        self._tasks = (
            start_task("admission", partial(self.authorizer.run, self._certificate_age_s)),
            start_task("sweep", self._sweep),
        )

    async def settled(self) -> None:
        """Wait for the first results. A cached admission may be outdated until then."""
        await self._certificates.is_settled.wait()
        await self.authorizer.is_settled.wait()

    @property
    def error(self) -> WaypostError | None:
        """The reason why the proxy cannot accept connections, once it has settled."""
        if self._certificates.current is None:
            return self._certificates.error
        return self.authorizer.error if self.authorizer.admission is None else None

    async def listen(self, listener: socket.socket, program: Program) -> None:
        """Accept the connections of a socket, which this object closes."""
        keep_freed_buffers()
        accept = partial(InboundCaller, self._entrance, program)
        loop = asyncio.get_running_loop()
        self._entrance.program = program
        self._server = await loop.create_server(accept, sock=listener, backlog=socket.SOMAXCONN)

    async def stop_listening(self) -> None:
        """Refuse new connections. Open ones stay for as long as the program keeps them."""
        server = self._server
        self._server = None
        if server is not None:
            server.close()
        self._entrance.program = None
        self._close_unwanted(distrusted=())  # Without a program, no spare is reusable.

    async def close(self) -> None:
        """Let the last responses leave, and reset the connections that remain."""
        await self.stop_listening()

        connections = self._entrance.connections
        began_s = monotonic()
        idle_deadline_s = began_s + _IDLE_S  # This moves on while output is waiting.
        final_deadline_s = began_s + _FLUSH_S_MAX
        while connections and monotonic() < min(idle_deadline_s, final_deadline_s):
            for connection in list(connections):
                if connection.has_undelivered_output():
                    idle_deadline_s = monotonic() + _IDLE_S
                elif _closes_once_flushed(connection):
                    connection.close()
            await asyncio.sleep(LOOK_S)

        for connection in list(connections):
            connection.reset_now()
        for task in self._tasks:
            await cancel_and_wait(task)
        access_log.flush()

    def _certificate_age_s(self) -> float:
        return 0 if self._certificates.current is None else self._certificates.current.age_s

    def _on_certificate(self) -> None:
        """Use a new certificate, and reset the callers whose issuer is no longer trusted."""
        certificate = self._certificates.current
        if certificate is None:
            return
        context = certificate.context(*_PROTOCOLS, is_server=True)
        self._entrance.context = context

        old_issuers = self._entrance.issuers
        self._entrance.issuers = _issuers_of(context)
        self._close_unwanted(distrusted=old_issuers - self._entrance.issuers)

    def _on_admission(self) -> None:
        assert self.authorizer.admission is not None
        self._close_unwanted(distrusted=())
        old_fingerprints = self._fingerprints
        self._fingerprints = self.authorizer.admission.fingerprints
        if old_fingerprints != self._fingerprints:
            self._certificates.request_now()

    def _close_unwanted(self, distrusted: Collection[object]) -> None:
        """Reset the callers that are no longer admitted, and close the spares that are outdated.

        ``distrusted`` has the issuers of certificates that the proxy has stopped trusting.
        """
        for connection in list(self._entrance.connections):
            if not isinstance(connection, AdmittedEnd | FromOutboundProxy):
                continue  # It leads to the program.
            peer = connection.peer
            if peer is None:
                continue  # The caller has not been admitted yet.

            if peer.issuer in distrusted:
                self._reset(connection, peer, "has an old certificate")
            elif not self.authorizer.admits(peer):
                self._reset(connection, peer, "may no longer call")
            elif _is_outdated_spare(connection):
                connection.close()

    def _reset(self, connection: Connection, peer: Peer, why: str) -> None:
        who = peer.identity or f"plaintext from {peer.address}"
        self._entrance.warn(f"reset {peer.identity}", f"Reset a connection of {who}, which {why}.")
        connection.reset_now()

    async def _sweep(self) -> None:
        """Close the unused and the dead connections, and record the callers that are connected."""
        connections = self._entrance.connections
        while True:
            await asyncio.sleep(SWEEP_S)
            admission = self.authorizer.admission
            # With the setting keep_connections, a connection waits for a peer that is silent.
            connections.keeps_connections = admission is not None and admission.keeps_connections

            for connection in list(connections):
                connection.close_if_unused()
                if connection.is_peer_gone():
                    connection.time_out()
                elif isinstance(connection, AdmittedEnd):
                    self._keep_reporting(connection)

    def _keep_reporting(self, caller: AdmittedEnd) -> None:
        """Keep a connected caller among the recent callers, which the registry is told about."""
        if caller.is_reported and caller.peer is not None:
            self.authorizer.note_caller(caller.peer)


def _closes_once_flushed(connection: Connection) -> bool:
    """Return True if a proxy that stops closes a connection as soon as its output is delivered."""
    if isinstance(connection, FromOutboundProxy):
        return True  # It would otherwise stay open as a spare.
    if isinstance(connection, AdmittedEnd):
        return False  # Its tunnel closes it normally, after the connection to the program.
    return connection.has_eof  # The program has closed its side.


def _is_outdated_spare(connection: Connection) -> bool:
    """Return True for a spare that may not be used again, as after a new certificate."""
    if not isinstance(connection, FromOutboundProxy):
        return False
    return connection.is_spare and not connection.is_reusable


def _issuers_of(context: ssl.SSLContext) -> set[object]:
    return {certificate["subject"] for certificate in context.get_ca_certs()}
