"""Serve xDS by relaying each gRPC stream to the agent's current node.

A gRPC client needs five minutes to notice a node that hangs, and some clients cannot authenticate
or use more than one address. The agent does these things for them. When the agent leaves a node, it
ends the streams, and the clients open new ones.

During an outage, the agent keeps each new stream open until a node responds again. If the streams
kept failing instead, the client would wait for up to two minutes before its next attempt. A client
that starts during the outage has no resources yet, so ``xds_fallback`` sends it the cached ones.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Final, cast

import grpc
import grpc.aio

from waypost._compat.agent import forwarding, lookups
from waypost._compat.agent.cache import Key
from waypost._compat.agent.clients import ClientPolicy
from waypost._compat.agent.consul import ACCOUNT_S
from waypost._compat.agent.consul_reads import POLL_S
from waypost._compat.agent.lookups import Lookups
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import NotSent, Request
from waypost._compat.agent.xds_cache import XdsCache, token_for_node
from waypost._compat.agent.xds_client import ClientStream, Context
from waypost._compat.agent.xds_fallback import CacheFallback
from waypost._compat.xds import tunnel as frames
from waypost._compat.xds.front import INNER_HOST, Front, FrontClient
from waypost._compat.xds.grpc_server import (
    STOP_S,
    Handler,
    ending_with_status,
    metadata_of,
    room_for,
    start_server,
)
from waypost._compat.xds.tunnel import Opening, Status, Tunnel
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import account_at
from waypost._server.transport.tls_listener import BACKLOG, listen, listen_on_loopback
from waypost.errors import Unavailable

TOKEN_S: Final = 1.0
"""How often a stream checks for a new default token. The agent reads that file every second."""
OPEN_S: Final = 2.0
"""The timeout for opening a stream that the cache could serve instead.

The agent's own connection can be healthy while that of one stream hangs, and gRPC concludes after
15 s without a response that a service does not exist.
"""
UNCACHED_OPEN_S: Final = frames.PING_S
"""The timeout for opening any other stream, which is as long as the interval between two pings."""


class XdsProxy:
    """The xDS port of an agent."""

    def __init__(
        self,
        session: AgentSession,
        cache: Lookups,
        tracker: ConnectionTracker,
        clients: ClientPolicy,
        host: str,
    ) -> None:
        self._cache = XdsCache(session, cache)
        self.refresh = self._cache.refresh
        self._session = session
        self._tracker = tracker
        self._clients = clients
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
        async with ending_with_status(context):
            client = self._front.client_of(context.peer())

            def is_cut_off() -> bool:
                return self._is_stopping or client.is_cut_off

            async with self._admitted(context, client) as (request, client_info):
                # Otherwise the first write sends the headers (see ``xds.stream_handler``).
                await context.send_initial_metadata(())
                stream = ClientStream(context, method, client_info)
                status = await _Relay(self._session, self._cache, stream, request, is_cut_off).run()

        if status.code != "OK":
            await context.abort(grpc.StatusCode[status.code], status.details)

    @contextlib.asynccontextmanager
    async def _admitted(
        self, context: Context, client: FrontClient
    ) -> AsyncGenerator[tuple[Request, ClientInfo]]:
        """Choose the token of a stream, and count the stream toward that token's account."""
        address = client.client_info.address
        is_exposed = client.client_info.is_exposed
        token = self._clients.token_of_stream(metadata_of(context), address, is_exposed)
        request = Request("", b"", token, sender=account_at(self._tracker.network_of(address)))

        if self._session.tunnels is not None:
            await self._session.accounts.confirm(request, ACCOUNT_S)
        account = self._session.accounts.of(request)
        ACCOUNT.set(account)

        client_info = self._tracker.enter("xds", address, is_exposed=is_exposed)
        with client.carrying_stream():
            try:
                client_info.count_toward_account(account)
                yield request, client_info
            finally:
                client_info.leave()


def _has_left(error: BaseException) -> bool:
    """Return True if an exception from a relay shows that its client has disconnected."""
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return group.subgroup(grpc.aio.InternalError) is not None
    return isinstance(error, asyncio.CancelledError)


class _Relay:
    """Connects one stream of a client to a node.

    ``run`` tries to open the stream on the current node, and then copies messages in both
    directions. If no node accepts the stream in time and the cache has the requested resources, the
    cache serves the stream instead. Such a stream is never moved to a node. It ends with a status
    that makes the client open a new one.
    """

    def __init__(
        self,
        session: AgentSession,
        cache: XdsCache,
        client: ClientStream,
        request: Request,
        is_cut_off: Callable[[], bool],
    ) -> None:
        """Create the relay. ``request`` has the client's token.

        ``is_cut_off`` tests whether the stream is ending against the client's will. The node must
        then not hear that the client has left, or a running drain would succeed without the client.
        """
        self._session = session
        self._cache = cache
        self._client = client
        self._request = request
        self._is_cut_off = is_cut_off
        self._fallback = CacheFallback(cache, client, request.token)
        self._opened_with_token = token_for_node(session, request.token)
        """The token that the node received when the stream was opened."""
        self._opened_in_namespace = session.namespace.name
        """The agent's namespace when the stream was opened on the node."""
        self._followed: set[Key] = set()
        """The cache entries that this stream's responses keep current."""

    # Opening the stream

    async def run(self) -> Status:
        """Relay the stream, and return the status with which it ends."""
        session = self._session
        began_s = time.monotonic()
        while True:
            try:
                return await self._attempt()
            except NotSent:
                # The agent holds all requests for the first seconds of a failure, because the
                # cause may be just an election.
                may_hold = forwarding.may_hold(session, "xds", began_s)
                status = await self._handle_failure(began_s, may_hold=may_hold)
                if status is not None:
                    return status
                if not may_hold and not self._is_outage():
                    raise  # Waiting would not help.

            await session.wait_for_change(forwarding.RETRY_S if may_hold else POLL_S)
            await pause(Priority.INPUT)  # A failover wakes all streams together.

    def _is_outage(self) -> bool:
        """Return True if the agent has lost the registry, and not because it was refused."""
        return not self._session.is_in_sync and self._session.refusal is None

    async def _handle_failure(self, began_s: float, *, may_hold: bool) -> Status | None:
        """Finish the stream without a node if that is better than another attempt.

        Return the stream's final status, or None if the stream still needs a node.
        """
        has_waited_enough = not may_hold or time.monotonic() - began_s >= lookups.STALE_AFTER_S
        if has_waited_enough and await self._fallback.try_first_request():
            return await self._fallback.serve_until(self._wait_until_worth_reconnecting)

        is_long_outage = not may_hold and self._is_outage()
        if is_long_outage and self._client.carries_reports:
            # The client's reports will be outdated when a node responds again. End the stream at
            # that time instead of relaying it, so that the client drops them.
            return await self._wait_until_worth_reconnecting()
        return None

    async def _attempt(self) -> Status:
        """Relay the stream to the current node, or raise ``NotSent`` if it cannot be opened."""
        session = self._session
        if session.tunnels is None:
            raise NotSent(session.problem)
        self._opened_with_token = token_for_node(session, self._request.token)
        self._opened_in_namespace = session.namespace.name

        async with session.tunnels.xds_stream(ACCOUNT.get()) as stream:
            tunnel = Tunnel(stream)
            refusal = await self._open(tunnel)
            if refusal is None:
                try:
                    return await self._relay(tunnel)
                except BaseException as error:  # "except*" would wrap a cancellation in a group.
                    if _has_left(error) and not self._is_cut_off():
                        await tunnel.leave()
                    raise

        return await self._handle_refusal(refusal)

    async def _open(self, tunnel: Tunnel) -> Status | None:
        """Ask the node to accept the stream. Return its refusal, or None if it has accepted."""
        timeout_s = OPEN_S if self._fallback.is_untried else UNCACHED_OPEN_S
        try:
            async with asyncio.timeout(timeout_s):
                return await tunnel.open(Opening(self._client.method, self._opened_with_token))
        except TimeoutError:
            raise NotSent("The node did not accept the stream in time. Reconnect.") from None
        except Unavailable as error:
            raise NotSent(error.message) from None

    async def _handle_refusal(self, refusal: Status) -> Status:
        """End the stream with the node's refusal, but first serve the cache if that is allowed.

        A node also refuses a token that was not revoked, such as one that is newer than the backup
        from which the registry was restored. ``honor_refusal`` drops the token's cache entries if
        the refusal proves a revocation. Any entries that remain are served for ``HOLD_S``.
        """

        async def refuse_later() -> Status:
            await asyncio.sleep(forwarding.HOLD_S)
            return refusal

        self._cache.honor_refusal(self._request.token, refusal)
        if refusal.code == "UNAUTHENTICATED" and await self._fallback.try_first_request():
            return await self._fallback.serve_until(refuse_later)
        return refusal

    async def _wait_until_worth_reconnecting(self) -> Status:
        """Wait until a new stream may have another outcome, and tell the client to open one.

        That is the case once the agent has new tunnels to a node, is in sync with the registry, or
        has lost its access. The status is the same in all three cases.
        """
        session = self._session
        failed_tunnels = session.tunnels
        while True:
            has_new_tunnels = session.tunnels not in (None, failed_tunnels)
            if has_new_tunnels or session.is_revoked:
                break
            await session.wait_for_change(forwarding.HOLD_S)
            if session.is_in_sync:
                break
        return Status("UNAVAILABLE", "The agent has reached the registry again. Reconnect.")

    # Copying the messages of an open stream

    async def _relay(self, tunnel: Tunnel) -> Status:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self._copy_requests(tunnel)),
                    group.create_task(self._keep_alive(tunnel)),
                ]
                status = await self._copy_responses(tunnel)
                for task in tasks:
                    task.cancel()
        finally:
            self._cache.unfollow(self._followed)

        self._cache.honor_refusal(self._request.token, status)
        return status

    async def _copy_requests(self, tunnel: Tunnel) -> None:
        # If the connection is lost, ``_copy_responses`` may still find the node's status.
        with contextlib.suppress(Unavailable):
            while (data := await self._client.read()) is not None:
                await tunnel.write(frames.MESSAGE, data)
                del data  # An idle stream must not hold its last request.

            # The requests also end when gRPC cancels the stream, which is not the client's doing.
            if not self._is_cut_off():
                await tunnel.write(frames.HALF_CLOSE)

    async def _keep_alive(self, tunnel: Tunnel) -> None:
        """Ping the node, and end the stream if the agent's default token or namespace changes."""
        while True:
            for _ in range(round(frames.PING_S / TOKEN_S)):
                await asyncio.sleep(TOKEN_S)
                if token_for_node(self._session, self._request.token) != self._opened_with_token:
                    raise Unavailable("The agent's default token has changed. Reconnect.")
                if self._session.namespace.name != self._opened_in_namespace:
                    raise Unavailable("The agent's namespace has changed. Reconnect.")
            with contextlib.suppress(Unavailable):
                await tunnel.write(frames.PING)

    async def _copy_responses(self, tunnel: Tunnel) -> Status:
        """Cache and forward the node's responses, and return the status that follows them."""
        client = self._client
        while True:
            kind, size = await tunnel.read_header()
            if kind == frames.STATUS:
                return await tunnel.read_status(size)

            async with room_for(size, client.client_info):
                data = await tunnel.read_body(size)
                await pause(Priority.INPUT)
                # Cache first, because a client that exits after this response cancels the task.
                await self._cache_response(data)
                await client.context.write(data)
            del data

    async def _cache_response(self, response: bytes) -> None:
        selected_namespace = self._client.namespace
        if selected_namespace is None:
            return  # The stream is not cacheable, or the client has not sent a request yet.
        if self._session.namespace.name != self._opened_in_namespace:
            return  # The response is for the agent's former namespace, whose entries were dropped.
        await self._cache.record(response, selected_namespace, self._request, self._followed)
