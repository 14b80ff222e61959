"""The listener of an inbound proxy, with its certificate and its connections."""

import asyncio
import socket
import ssl
from collections.abc import Collection
from functools import partial
from time import monotonic
from typing import Final

from waypost._calls.instance_pools import SWEEP_S
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._os.tasks import cancel_and_wait, start_task
from waypost._protocol.access import mutual_tls
from waypost._proxy.inbound.admission import Authorizer
from waypost._proxy.inbound.caller import AdmittedEnd, InboundCaller, Program, SharedState
from waypost._serving.settings import LOOK_S
from waypost.errors import WaypostError
from waypost.model import ServiceName

_IDLE_S: Final = 2.0
"""How long a connection without output may stay after the program has exited."""
_FLUSH_S_MAX: Final = 60.0
"""How long a slow caller may then take to read. Without the proxy, the kernel would deliver."""
_PROTOCOLS: Final = mutual_tls.PROXIED, mutual_tls.HTTP1, mutual_tls.HTTP2


class InboundProxy:
    """Accepts the connections of one socket at a time, on the event loop of its client."""

    def __init__(self, core: ConsumerCore, service: ServiceName) -> None:
        """Start to request the certificate and the admission for a name with its lane."""
        self._source = core.certificate_source(service)
        self.authorizer = Authorizer(core, service, self._on_admission)
        self._shared = SharedState(self.authorizer)
        self._server: asyncio.Server | None = None
        self._issuers: set[object] = set()
        self._fingerprints = "", ""
        self._source.on_change.append(self._on_certificate)
        self._on_certificate()
        self._tasks = (
            start_task("admission", partial(self.authorizer.run, self._certificate_age_s)),
            start_task("sweep", self._sweep),
        )

    async def settled(self) -> None:
        """Wait for the first results. A cached admission may be outdated until then."""
        await self._source.is_settled.wait()
        await self.authorizer.is_settled.wait()

    @property
    def error(self) -> WaypostError | None:
        """The reason why the proxy cannot accept connections, once it has settled."""
        if self._source.current is None:
            return self._source.error
        return self.authorizer.error if self.authorizer.admission is None else None

    async def listen(self, listener: socket.socket, program: Program) -> None:
        """Accept the connections of a socket, which this object closes."""
        accept, loop = partial(InboundCaller, self._shared, program), asyncio.get_running_loop()
        self._server = await loop.create_server(accept, sock=listener, backlog=socket.SOMAXCONN)

    async def stop_listening(self) -> None:
        """Refuse new connections. Open ones stay for as long as the program keeps them."""
        server, self._server = self._server, None
        if server is not None:
            server.close()

    async def close(self) -> None:
        """Let the last responses leave, and reset the connections that remain."""
        await self.stop_listening()
        connections, began_s = self._shared.connections, monotonic()
        ends_s = began_s + _IDLE_S
        while connections and monotonic() < min(ends_s, began_s + _FLUSH_S_MAX):
            for each in list(connections):
                if each.transport.get_write_buffer_size():
                    ends_s = monotonic() + _IDLE_S
                elif each.has_eof and not isinstance(each, AdmittedEnd):
                    each.close()  # The tunnel then closes the caller's connection normally.
            await asyncio.sleep(LOOK_S)
        for each in list(connections):
            each.reset_now()
        for task in self._tasks:
            await cancel_and_wait(task)

    def _certificate_age_s(self) -> float:
        return 0 if self._source.current is None else self._source.current.age_s

    def _on_certificate(self) -> None:
        if (certificate := self._source.current) is not None:
            context = self._shared.context = certificate.context(*_PROTOCOLS, is_server=True)
            before, self._issuers = self._issuers, _issuers_of(context)
            self._close_unwanted(before - self._issuers)

    def _on_admission(self) -> None:
        assert self.authorizer.admission is not None
        self._close_unwanted(())
        before, self._fingerprints = self._fingerprints, self.authorizer.admission.fingerprints
        if before != self._fingerprints:
            self._source.request_now()

    def _close_unwanted(self, distrusted: Collection[object]) -> None:
        for each in list(self._shared.connections):
            peer = each.peer if isinstance(each, AdmittedEnd) else None
            if peer is not None and (peer.issuer in distrusted or not self.authorizer.admits(peer)):
                who = peer.identity or f"plaintext from {peer.address}"
                why = (
                    "has an old certificate" if peer.issuer in distrusted else "may no longer call"
                )
                self._shared.warn(
                    f"reset {peer.identity}", f"Reset a connection of {who}, which {why}."
                )
                each.reset_now()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_S)
            for each in list(self._shared.connections):
                if each.is_peer_gone():
                    each.time_out()
                elif isinstance(each, AdmittedEnd) and each.is_reported and each.peer is not None:
                    self.authorizer.note(each.peer)


def _issuers_of(context: ssl.SSLContext) -> set[object]:
    return {each["subject"] for each in context.get_ca_certs()}
