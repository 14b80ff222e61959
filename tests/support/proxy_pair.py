"""An inbound proxy and the dialer of an outbound one, with a real node, all on the test's loop."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import wait_until
from waypost._apps.proxy.inbound.entrance import Entrance
from waypost._apps.proxy.inbound.program import LocalRoute, Program
from waypost._apps.proxy.inbound.server import InboundProxy
from waypost._apps.proxy.outbound.dialer import Dialer
from waypost._base.net.connection import Connections
from waypost._base.net.tunnel import Tunnel, TunnelEnd
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.mutual_tls import ProtectionRequest, server_name_of
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.admin import request_protection
from waypost._client.calls.mutual_tls import MutualTls
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.settings.options import connect_options


@dataclass
class ProxyPair:
    """The identity ``web`` calls the service ``db``, whose program is the socket ``program``."""

    server: LocalServer
    program: socket.socket
    inbound: InboundProxy
    dialer: Dialer
    to: Destination
    connections: Connections
    sockets: list[socket.socket]

    @property
    def entrance(self) -> Entrance:
        return self.inbound._entrance

    @property
    def callers(self) -> set[str]:
        """The names that the inbound proxy would report."""
        return {each.name for each in self.inbound.authorizer._report(0).callers}

    async def enforce(self) -> None:
        request = ProtectionRequest("db", True, True)
        await request_protection(connection_string_for(self.server), request)
        await self._poll()

    async def grant(self, *, may_call: bool) -> None:
        grants = Grants(resolve=("*",), calls=("db",) * may_call)
        await administer(self.server, "allow", "web", grants, replaces=True, anyway=True)
        await self._poll()

    async def _poll(self) -> None:
        authorizer = self.inbound.authorizer
        before = authorizer.admission
        authorizer.poll_now()
        await wait_until(lambda: authorizer.admission != before, "the admission arrives")

    async def connect(self, limit_s: float = inf) -> socket.socket:
        """Return a caller's socket that leads through both proxies."""
        end = await self.dialer.dial(self.to, TunnelEnd, limit_s)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            caller = self._own(socket.create_connection(listener.getsockname()))
            _, local = await asyncio.get_running_loop().create_connection(
                lambda: TunnelEnd(self.connections), sock=listener.accept()[0]
            )
        Tunnel(local, end).start()
        return caller

    def connect_in_plaintext(self) -> socket.socket:
        return self._own(socket.create_connection((self.to.host, self.to.port)))

    async def accept(self) -> socket.socket:
        """Return the program's next connection."""
        return self._own((await asyncio.get_running_loop().sock_accept(self.program))[0])

    def _own(self, sock: socket.socket) -> socket.socket:
        sock.setblocking(False)
        self.sockets.append(sock)
        return sock


@asynccontextmanager
async def proxy_pair(directory: Path) -> AsyncIterator[ProxyPair]:
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(running_server(secured_config(directory)))

        async def client(name: str, *calls: str) -> ConsumerCore:
            login = connection_string_for(server, await allow(server, name, calls=calls))
            core = ConsumerCore(connect_options(login, cache_dir=None))
            stack.push_async_callback(core.close)
            return core

        keeper = (await client("web", "db")).certificate_keeper("")
        inbound = InboundProxy(await client("db"), "db", expects_enforcement=False)
        stack.push_async_callback(inbound.close)
        await inbound.settled()
        certificate = await wait_until(lambda: keeper.current)
        assert certificate is not None
        program = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
        program.setblocking(False)
        listener = socket.create_server(("127.0.0.1", 0))
        mutual = MutualTls(certificate, server_name_of("db"))
        to = Destination(*listener.getsockname(), True, "", "", False, mutual)
        route = LocalRoute("127.0.0.1", *program.getsockname())
        await inbound.listen(listener, Program(route, "db", "db", {b"/metrics"}, {}))
        dialer = Dialer(connections := Connections(), ssl.create_default_context)
        pair = ProxyPair(server, program, inbound, dialer, to, connections, [])
        try:
            yield pair
        finally:
            for sock in pair.sockets:
                sock.close()
            for each in *connections, *pair.entrance.connections:
                each.reset_now()


async def receive(sock: socket.socket) -> bytes:
    return await asyncio.get_running_loop().sock_recv(sock, 1 << 16)
