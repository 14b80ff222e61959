"""Serve xDS by relaying each gRPC stream to the agent's current node.

A gRPC client needs five minutes to notice a node that hangs, and some cannot authenticate or use
more than one address. The agent does that for them. When it leaves a node, it ends the streams, and
the clients open new ones.

During an outage, a stream stays open until a node responds again. A client whose streams kept
failing would wait for up to two minutes before its next attempt.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final, cast

import grpc
import grpc.aio
import msgspec

from waypost._protocol.ip import is_loopback
from waypost._server.agent import forwarding
from waypost._server.agent.clients import ClientPolicy
from waypost._server.agent.consul import ACCOUNT_S
from waypost._server.agent.session import AgentSession
from waypost._server.agent.tunnels import NO_TOKEN, NotSent, Request
from waypost._server.api.xds import tunnel as frames
from waypost._server.api.xds.server import (
    STOP_S,
    Handler,
    metadata_of,
    peer_of,
    room_for,
    start_server,
    status_of,
)
from waypost._server.api.xds.tunnel import Opening, Status, Tunnel
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import account_at
from waypost.errors import Unavailable, WaypostError

TOKEN_S: Final = 1.0
"""How often a stream checks whether its default token was replaced, which is as often as it can."""

_Context = grpc.aio.ServicerContext[bytes, bytes]


class XdsProxy:
    """The xDS port of an agent."""

    def __init__(
        self, session: AgentSession, tracker: ConnectionTracker, clients: ClientPolicy, host: str
    ) -> None:
        self._session, self._tracker, self._clients, self._host = session, tracker, clients, host
        self._servers: list[grpc.aio.Server] = []

    async def start(self, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port, or raise ``OSError``."""
        covers_loopback = is_loopback(self._host) or self._host in ("0.0.0.0", "::")
        for host in (self._host,) if covers_loopback else (self._host, "127.0.0.1"):
            server, port = await start_server(host, port, self._handler_of, self._tracker)
            self._servers.append(server)
        return self._host, port

    async def stop(self) -> None:
        await asyncio.gather(*(server.stop(STOP_S) for server in self._servers))

    def _handler_of(self, method: str) -> Handler | None:
        """Return the handler for a method. The node decides which of Envoy's methods exist."""
        return partial(self._handle, method) if method.startswith("envoy.service.") else None

    async def _handle(self, method: str, context: _Context) -> None:
        status: Status | None = None
        try:
            async with self._admitted(context) as (request, client_info):
                # Otherwise the first write sends the headers (see ``api.xds.server``).
                await context.send_initial_metadata(())
                status = await _Relay(self._session, context, method, request, client_info).run()
        except* WaypostError as errors:
            code, details = status_of(errors.exceptions[0])
            status = Status(code.name, details)
        except* grpc.aio.InternalError:
            pass  # A write failed, because the client has disconnected.
        if status is None:
            raise asyncio.CancelledError
        if status.code != "OK":
            await context.abort(grpc.StatusCode[status.code], status.details)

    @contextlib.asynccontextmanager
    async def _admitted(self, context: _Context) -> AsyncGenerator[tuple[Request, ClientInfo]]:
        """Choose the token of a stream, and count the stream toward that token's account."""
        address, is_exposed = peer_of(context, self._host)
        token = self._clients.token_of_stream(metadata_of(context), address, is_exposed)
        request = Request("", b"", token, sender=account_at(self._tracker.network_of(address)))
        if self._session.tunnels is not None:
            await self._session.accounts.confirm(request, ACCOUNT_S)
        ACCOUNT.set(account := self._session.accounts.of(request))
        client_info = self._tracker.enter("xds", address, is_exposed=is_exposed)
        try:
            client_info.count_toward_account(account)
            yield request, client_info
        finally:
            client_info.leave()


class _Relay:
    """One stream of a client."""

    def __init__(
        self,
        session: AgentSession,
        context: _Context,
        method: str,
        request: Request,
        client_info: ClientInfo,
    ) -> None:
        self._session, self._context, self._method = session, context, method
        self._request, self._client_info = request, client_info
        self._token = self._current_token()

    def _current_token(self) -> str:
        token = self._request.token or self._session.default_token()
        return "" if token == NO_TOKEN else token

    async def run(self) -> Status:
        """Relay the stream, and return the status with which it ends."""
        session, began_s = self._session, time.monotonic()
        while True:
            try:
                if session.tunnels is None:
                    raise NotSent(session.problem)
                async with session.tunnels.xds_stream(ACCOUNT.get()) as stream:
                    return await self._relay(Tunnel(stream))
            except NotSent:
                if not forwarding.may_hold(session, began_s):
                    if session.is_in_sync or session.refusal is not None:
                        raise
                    break
            await session.wait_for_change(forwarding.RETRY_S)
        # The client's buffered reports are outdated by then, so the stream does not continue.
        await self._wait_for_node()
        raise Unavailable("The agent has reached the registry again. Reconnect.")

    async def _wait_for_node(self) -> None:
        session, failed = self._session, self._session.tunnels
        while not session.is_in_sync and session.tunnels in (None, failed):
            await session.wait_for_change(TOKEN_S)

    async def _relay(self, tunnel: Tunnel) -> Status:
        await tunnel.write(frames.OPEN, Opening(self._method, self._token))
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each(tunnel)) for each in (self._send, self._keep_alive)]
            status = await self._receive(tunnel)
            for task in tasks:
                task.cancel()
        return status

    async def _send(self, tunnel: Tunnel) -> None:
        # If the connection is lost, ``_receive`` may still find the node's status.
        with contextlib.suppress(Unavailable):
            while isinstance(data := cast("object", await self._context.read()), bytes):
                self._client_info.hold(UNFINISHED, len(data))
                await pause(Priority.INPUT)
                await tunnel.write(frames.MESSAGE, data)
                del data  # An idle stream must not hold its last request.
                self._client_info.hold(UNFINISHED, 0)
            await tunnel.write(frames.HALF_CLOSE)

    async def _keep_alive(self, tunnel: Tunnel) -> None:
        while True:
            for _ in range(round(frames.PING_S / TOKEN_S)):
                await asyncio.sleep(TOKEN_S)
                if self._current_token() != self._token:
                    raise Unavailable("The agent's default token has changed. Reconnect.")
            with contextlib.suppress(Unavailable):
                await tunnel.write(frames.PING)

    async def _receive(self, tunnel: Tunnel) -> Status:
        while True:
            kind, size = await tunnel.read_header()
            if kind == frames.STATUS:
                return msgspec.msgpack.decode(await tunnel.read_body(size), type=Status)
            async with room_for(size, self._client_info):
                data = await tunnel.read_body(size)
                await pause(Priority.INPUT)
                await self._context.write(data)
            del data
