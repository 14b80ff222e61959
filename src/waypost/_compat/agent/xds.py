"""Serve xDS by relaying each gRPC stream to the agent's current node.

A gRPC client needs five minutes to notice a node that hangs, and some cannot authenticate or use
more than one address. The agent does that for them. When it leaves a node, it ends the streams, and
the clients open new ones.

During an outage, a stream stays open until a node responds again. A client whose streams kept
failing would wait for up to two minutes before its next attempt. A new gRPC client gets the
resources in ``xds_cache``.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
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
from waypost._compat.agent.xds_cache import XdsCache, sent_token
from waypost._compat.xds import tunnel as frames
from waypost._compat.xds.front import INNER_HOST, Front, FrontClient
from waypost._compat.xds.messages import decode_sotw, encode_sotw
from waypost._compat.xds.resources import Kind
from waypost._compat.xds.server import (
    SERVICE,
    STOP_S,
    Handler,
    ending_with_status,
    metadata_of,
    room_for,
    start_server,
)
from waypost._compat.xds.stream import Response
from waypost._compat.xds.tunnel import Opening, Status, Tunnel
from waypost._server.registry.auth.connections import ClientInfo, ConnectionTracker
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost._server.tenants import account_at
from waypost._server.transport.tls_listener import BACKLOG, listen, listen_on_loopback
from waypost.errors import Unavailable

TOKEN_S: Final = 1.0
"""How often a stream compares its default token, whose file the agent reads every second."""
OPEN_S: Final = 2.0
"""The timeout for opening a stream that the cache could serve instead.

The agent's own connection can be healthy while that of one stream hangs, and gRPC concludes after
15 s without a response that a service does not exist.
"""
_CACHED_METHOD: Final = f"{SERVICE}/StreamAggregatedResources"

_Context = grpc.aio.ServicerContext[bytes, bytes]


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

    async def _handle(self, method: str, context: _Context) -> None:
        async with ending_with_status(context):
            client = self._front.client_of(context.peer())
            async with self._admitted(context, client) as admitted:
                # Otherwise the first write sends the headers (see ``_compat.xds.server``).
                await context.send_initial_metadata(())
                relay = _Relay(self._session, self._cache, context, method, admitted)
                status = await relay.run(lambda: self._is_stopping or client.is_cut_off)
        if status.code != "OK":
            await context.abort(grpc.StatusCode[status.code], status.details)

    @contextlib.asynccontextmanager
    async def _admitted(
        self, context: _Context, client: FrontClient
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
    """One stream of a client.

    ``run`` tries to open the stream on the current node, and then copies messages in both
    directions. If no node accepts the stream in time and the cache has the requested resources, the
    cache serves the stream instead. Such a stream is never moved to a node. It ends with a status
    that makes the client open a new one.
    """

    def __init__(
        self,
        session: AgentSession,
        cache: XdsCache,
        context: _Context,
        method: str,
        admitted: tuple[Request, ClientInfo],
    ) -> None:
        self._session = session
        self._cache = cache
        self._context = context
        self._method = method
        self._request, self._client_info = admitted
        self._token = self._current_token()
        self._is_cacheable = method == _CACHED_METHOD
        self._first: bytes | None = None
        """The first request, if it was read before a node accepted the stream."""
        self._selected: str | None = None
        """The namespace that the first request selects, or None before that request."""
        self._agent_namespace = session.namespace.name
        """The agent's namespace when the stream was opened on the node."""
        self._followed: set[Key] = set()
        """The cache entries that this stream's responses keep current."""

    def _current_token(self) -> str:
        return sent_token(self._session, self._request.token)

    async def run(self, is_cut_off: Callable[[], bool]) -> Status:
        """Relay the stream, and return the status with which it ends.

        ``is_cut_off`` tests whether the stream is ending against the client's will. The node must
        then not hear that the client has left, or a running drain would succeed without it.
        """
        session = self._session
        began_s = time.monotonic()
        while True:
            try:
                return await self._attempt(is_cut_off)
            except NotSent:
                # ``may_hold`` is true while the outage may still be a short one.
                may_hold = forwarding.may_hold(session, "xds", began_s)
                is_late = not may_hold or time.monotonic() - began_s >= lookups.STALE_AFTER_S
                if is_late and await self._has_cached_response():
                    return await self._serve_cached(self._wait_for_node)
                if not may_hold:
                    if session.is_in_sync or session.refusal is not None:
                        raise  # This is no outage, so waiting would not help.
                    if not self._method.startswith(SERVICE):
                        # This stream carries reports, which will be outdated when a node responds.
                        # End the stream at that time, so that the client drops them.
                        return await self._wait_for_node()

            await session.wait_for_change(forwarding.RETRY_S if may_hold else POLL_S)
            await pause(Priority.INPUT)  # A failover wakes all streams together.

    async def _attempt(self, is_cut_off: Callable[[], bool]) -> Status:
        """Relay the stream to the current node, or raise ``NotSent`` if it cannot be opened."""
        if self._session.tunnels is None:
            raise NotSent(self._session.problem)
        self._token = self._current_token()
        self._agent_namespace = self._session.namespace.name
        async with self._session.tunnels.xds_stream(ACCOUNT.get()) as stream:
            tunnel = Tunnel(stream)
            may_be_cached = self._is_cacheable and self._first is None
            try:
                async with asyncio.timeout(OPEN_S if may_be_cached else frames.PING_S):
                    refusal = await tunnel.open(Opening(self._method, self._token))
            except TimeoutError:
                raise NotSent("The node did not accept the stream in time. Reconnect.") from None
            except Unavailable as error:
                raise NotSent(error.message) from None

            if refusal is None:
                try:
                    return await self._relay(tunnel, is_cut_off)
                except BaseException as error:  # "except*" would wrap a cancellation in a group.
                    if _has_left(error) and not is_cut_off():
                        await tunnel.leave()
                    raise

        self._cache.honor_refusal(self._request.token, refusal)
        if refusal.code == "UNAUTHENTICATED" and await self._has_cached_response():
            # The token is refused but still has entries, so it is not known to be revoked. Serve
            # those for ``HOLD_S``, and then end the stream with the refusal.
            return await self._serve_cached(
                lambda: asyncio.sleep(forwarding.HOLD_S, result=refusal)
            )
        return refusal

    async def _wait_for_node(self) -> Status:
        """Wait until another attempt may succeed, and return a status that causes one."""
        session = self._session
        failed_tunnels = self._session.tunnels
        while session.tunnels in (None, failed_tunnels) and not session.is_revoked:
            await session.wait_for_change(forwarding.HOLD_S)
            if session.is_in_sync:
                break
        return Status("UNAVAILABLE", "The agent has reached the registry again. Reconnect.")

    async def _read(self) -> bytes | None:
        """Return the client's next request, or None if the client has closed its side."""
        data = self._first
        self._first = None
        if data is None:
            # The client is charged for the memory of one request, until the next one is read.
            self._client_info.hold(UNFINISHED, 0)
            received = cast("object", await self._context.read())
            if not isinstance(received, bytes):
                return None
            data = received
            self._client_info.hold(UNFINISHED, len(data))

        await pause(Priority.INPUT)
        if self._selected is None and self._is_cacheable:
            request, _ = decode_sotw(data)
            self._selected = request.namespace
        return data

    # Without a node

    async def _has_cached_response(self) -> bool:
        """Return True if the cache can respond to the first request. Later calls return False."""
        if not self._is_cacheable or self._first is not None:
            return False
        self._first = await self._read()

        request, _ = decode_sotw(self._first or b"")
        # A request with a version comes from a client that already has resources. Those may be
        # newer than the cached ones, so look for nothing.
        names = () if request.version else request.names
        response, _ = await self._find(request.kind, names)
        return bool(response.resources)

    async def _find(self, kind: Kind, names: Iterable[str]) -> tuple[Response, str]:
        return await self._cache.find(self._request.token, self._selected or "", kind, names)

    async def _serve_cached(self, ending: Callable[[], Awaitable[Status]]) -> Status:
        """Respond from the cache until ``ending`` returns the stream's final status."""
        async with asyncio.TaskGroup() as group:
            responding = group.create_task(self._respond_from_cache())
            status = await ending()
            responding.cancel()
        return status

    async def _respond_from_cache(self) -> None:
        sent: dict[Kind, set[str]] = {}  # The names that the client has received and still wants.
        while (data := await self._read()) is not None:
            request, _ = decode_sotw(data)
            if request.version and request.kind not in sent:
                continue  # The client has these resources from an earlier stream.

            response, version = await self._find(request.kind, request.names)
            names = {resource.name for resource in response.resources}
            # Respond only with a strict superset of the earlier resources. An equal set has nothing
            # new, and the client would delete a listener or cluster that a response lacks.
            still_wanted = sent.get(request.kind, set()).intersection(request.names)
            if names > still_wanted:
                sent[request.kind] = names
                message = b"".join(encode_sotw(response, version))
                async with room_for(len(message), self._client_info):
                    await self._context.write(message)
            elif request.kind in sent:
                sent[request.kind].intersection_update(request.names)

    # With a node

    async def _relay(self, tunnel: Tunnel, is_cut_off: Callable[[], bool]) -> Status:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self._send(tunnel, is_cut_off)),
                    group.create_task(self._keep_alive(tunnel)),
                ]
                status = await self._receive(tunnel)
                for task in tasks:
                    task.cancel()
        finally:
            self._cache.unfollow(self._followed)

        self._cache.honor_refusal(self._request.token, status)
        return status

    async def _send(self, tunnel: Tunnel, is_cut_off: Callable[[], bool]) -> None:
        # If the connection is lost, ``_receive`` may still find the node's status.
        with contextlib.suppress(Unavailable):
            while (data := await self._read()) is not None:
                await tunnel.write(frames.MESSAGE, data)
                del data  # An idle stream must not hold its last request.
            if not is_cut_off():  # gRPC also ends the requests of a stream that it cancels.
                await tunnel.write(frames.HALF_CLOSE)

    async def _keep_alive(self, tunnel: Tunnel) -> None:
        """Ping the node, and end the stream if the agent's default token or namespace changes."""
        while True:
            for _ in range(round(frames.PING_S / TOKEN_S)):
                await asyncio.sleep(TOKEN_S)
                if self._current_token() != self._token:
                    raise Unavailable("The agent's default token has changed. Reconnect.")
                if self._session.namespace.name != self._agent_namespace:
                    raise Unavailable("The agent's namespace has changed. Reconnect.")
            with contextlib.suppress(Unavailable):
                await tunnel.write(frames.PING)

    async def _receive(self, tunnel: Tunnel) -> Status:
        while True:
            kind, size = await tunnel.read_header()
            if kind == frames.STATUS:
                return await tunnel.read_status(size)
            async with room_for(size, self._client_info):
                data = await tunnel.read_body(size)
                await pause(Priority.INPUT)
                # Record first, because a client that exits after this response cancels the task.
                if (
                    self._selected is not None
                    and self._agent_namespace == self._session.namespace.name
                ):
                    await self._cache.record(data, self._selected, self._request, self._followed)
                await self._context.write(data)
            del data
