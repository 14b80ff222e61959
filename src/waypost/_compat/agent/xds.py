"""Serve xDS by relaying each gRPC stream to the agent's current node.

A gRPC client needs five minutes to notice a node that hangs, and some clients cannot authenticate
or use more than one address. The agent does these things for them. When the agent leaves a node, it
ends the streams, and the clients open new ones.

The port has two layers, because Python's gRPC server cannot count connections by their address.
``Front`` accepts and counts the clients' connections, and relays them to a gRPC server on an inner
loopback port. This module admits each stream of that server, and ``xds_relay`` then serves it.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import partial

import grpc

from waypost._compat.agent.clients import ClientPolicy
from waypost._compat.agent.consul import ACCOUNT_S
from waypost._compat.agent.lookups import Lookups
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import Request
from waypost._compat.agent.xds_cache import XdsCache
from waypost._compat.agent.xds_relay import ClientStream, StreamRelay
from waypost._compat.xds.front import INNER_HOST, Front, FrontClient
from waypost._compat.xds.grpc_server import (
    STOP_S,
    Context,
    Handler,
    ending_with_status,
    metadata_of,
    start_server,
)
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.tenants import account_at
from waypost._server.transport.tls_listener import BACKLOG, listen, listen_on_loopback


class XdsProxy:
    def __init__(
        self,
        session: AgentSession,
        cache: Lookups,
        tracker: ConnectionTracker,
        policy: ClientPolicy,
        host: str,
    ) -> None:
        self._cache = XdsCache(session, cache)
        self.refresh = self._cache.refresh
        self._session = session
        self._tracker = tracker
        self._policy = policy
        self._host = host
        self._front: Front
        self._at_stop = contextlib.AsyncExitStack()
        self._is_stopping = False

    async def start(self, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port, or raise ``OSError``."""
        outer = self._at_stop.enter_context(listen(self._host, port))
        port = outer.getsockname()[1]
        server, inner_port = await start_server(INNER_HOST, 0, self._handler_of, self._tracker)
        self._front = front = Front(self._tracker, inner_port)
        self._at_stop.push_async_callback(front.close)
        self._at_stop.push_async_callback(server.stop, STOP_S)

        loop = asyncio.get_running_loop()
        for sock in (outer, *listen_on_loopback(self._host, port)):
            listener = await loop.create_server(front.make_protocol, sock=sock, backlog=BACKLOG)
            self._at_stop.callback(listener.close)
        return self._host, port

    async def stop(self) -> None:
        self._is_stopping = True
        await self._at_stop.aclose()

    def _handler_of(self, method: str) -> Handler | None:
        """Return the handler for a method. The node decides which of Envoy's methods exist."""
        return partial(self._handle, method) if method.startswith("envoy.service.") else None

    async def _handle(self, method: str, context: Context) -> None:
        """Admit and relay one stream, and end it with the relay's status."""
        async with ending_with_status(context):
            connection = self._front.client_of(context.peer())

            def is_cut_off() -> bool:
                return self._is_stopping or connection.is_cut_off

            async with self._admitted(context, connection) as (credentials, stream_info):
                # Send the headers now, and not with the first write. If that write were canceled,
                # grpcio would send them again and log a traceback.
                await context.send_initial_metadata(())
                stream = ClientStream(context, method, stream_info)
                relay = StreamRelay(self._session, self._cache, stream, credentials, is_cut_off)
                status = await relay.run()

        if status.code != "OK":
            await context.abort(grpc.StatusCode[status.code], status.details)

    @contextlib.asynccontextmanager
    async def _admitted(
        self, context: Context, connection: FrontClient
    ) -> AsyncGenerator[tuple[Request, ClientInfo]]:
        """Choose the token of a stream, and count the stream toward that token's account.

        Yield the stream's credentials, and the object that tracks the resources that it uses.
        """
        address = connection.client_info.address
        is_exposed = connection.client_info.is_exposed
        token = self._policy.token_of_stream(metadata_of(context), address, is_exposed)

        # The accounts and the cache expect an HTTP request, but read only its token and its sender.
        sender = account_at(self._tracker.accounts.network_of(address))
        credentials = Request(method="", target=b"", token=token, sender=sender)

        if self._session.connections.tunnels is not None:
            # The agent is connected, so ask the node for the identity if the token is new.
            await self._session.accounts.confirm(credentials, timeout_s=ACCOUNT_S)
        account = self._session.accounts.of(credentials)
        ACCOUNT.set(account)  # The scheduler divides the CPU time among the accounts.

        stream_info = self._tracker.enter("xds", address, is_exposed=is_exposed)
        with connection.carrying_stream():
            try:
                stream_info.count_toward_account(account)
                yield credentials, stream_info
            finally:
                stream_info.leave()
