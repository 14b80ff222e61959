"""Connect one xDS stream of a gRPC client to the agent's node, or else serve it from the cache.

During an outage, the agent keeps each new stream open until a node responds again. If the streams
kept failing instead, the client would wait for up to two minutes before its next attempt. A client
that starts during the outage has no resources yet, so it gets the cached ones. A client that was
already running has its resources, which may be newer than the cached ones, so the agent does not
replace them. The requests of such a client contain the version that it has, whereas those of a new
client contain none.

Most streams subscribe to resources. On the others, the client sends statistics about its calls.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, cast

import grpc
import grpc.aio

from waypost._compat.agent import forwarding, lookups
from waypost._compat.agent.cache import Key
from waypost._compat.agent.consul_reads import POLL_S
from waypost._compat.agent.session import AgentSession
from waypost._compat.agent.tunnels import NotSent, Request
from waypost._compat.agent.xds_cache import XdsCache, token_for_node
from waypost._compat.xds import tunnel as frames
from waypost._compat.xds.grpc_server import Context, room_for
from waypost._compat.xds.messages import decode_sotw, encode_sotw
from waypost._compat.xds.resources import Kind, Response
from waypost._compat.xds.server import SERVICE
from waypost._compat.xds.tunnel import Opening, Status, Tunnel
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import ACCOUNT, Priority
from waypost.errors import Unavailable

# How often a stream checks for a new default token. The agent reads that file every second.
TOKEN_S: Final = 1.0

# The timeout for opening a stream that the cache could serve instead. The agent's own connection
# can be healthy while that of one stream hangs, and gRPC concludes after 15 s without a response
# that a service does not exist.
OPEN_S: Final = 2.0

# The timeout for opening a stream that the cache cannot serve. It equals the interval between two
# pings.
UNCACHED_OPEN_S: Final = frames.PING_S


class ClientStream:
    """Reads the requests of one stream, and can look at a request without consuming it."""

    def __init__(self, context: Context, method: str, client_info: ClientInfo) -> None:
        self.context = context
        self.method = method
        self.client_info = client_info

        # True for the state-of-the-world method, the only one whose responses the agent caches.
        self.is_cacheable = method == f"{SERVICE}/StreamAggregatedResources"

        # True if the client sends reports on this stream, instead of subscribing to resources.
        self.carries_reports = not method.startswith(SERVICE)
        # The namespace that the client has selected in its first request, or "" if it has none. The
        # value is None until that request is read, and stays None if the stream is not cacheable.
        self.namespace: str | None = None
        self._peeked: bytes | None = None

    @property
    def has_peeked(self) -> bool:
        """True if ``peek`` has read a request that ``read`` has not returned yet."""
        return self._peeked is not None

    async def peek(self) -> bytes | None:
        """Return the next request as ``read`` does, but keep it for the next call of ``read``."""
        self._peeked = await self.read()
        return self._peeked

    async def read(self) -> bytes | None:
        """Return the client's next request, or None if the client has closed its side."""
        data = self._peeked
        self._peeked = None
        if data is None:
            data = await self._receive()
        if data is None:
            return None

        await pause(Priority.INPUT)
        if self.is_cacheable and self.namespace is None:
            first_request, _ = decode_sotw(data)
            self.namespace = first_request.namespace
        return data

    async def _receive(self) -> bytes | None:
        """Receive a request, and charge the client for its memory until the next call."""
        self.client_info.set_bytes(UNFINISHED, 0)
        received = cast("object", await self.context.read())
        if not isinstance(received, bytes):
            return None  # gRPC returns a sentinel object at the end of the stream.

        self.client_info.set_bytes(UNFINISHED, len(received))
        return received


class CacheFallback:
    """Responds to the requests of one stream with the resources that are cached for its token."""

    def __init__(self, cache: XdsCache, client: ClientStream, token: str) -> None:
        self._cache = cache
        self._client = client
        self._token = token
        # The names of the resources that the client has received and is still subscribed to.
        self._sent: dict[Kind, set[str]] = {}

    @property
    def is_untried(self) -> bool:
        """True if the cache might serve the stream, and ``try_first_request`` has yet to tell."""
        return self._client.is_cacheable and not self._client.has_peeked

    async def try_first_request(self) -> bool:
        """Peek at the stream's first request, and return True if the cache has resources for it.

        Each stream has one try, so later calls return False.
        """
        if not self.is_untried:
            return False

        request, _ = decode_sotw(await self._client.peek() or b"")
        is_new_client = not request.version
        names = request.names if is_new_client else ()  # A running client must get nothing.
        response, _ = await self._find(request.kind, names)
        return bool(response.resources)

    async def serve_until(self, wait_for_end: Callable[[], Awaitable[Status]]) -> Status:
        """Respond from the cache until ``wait_for_end`` returns the stream's final status."""
        async with asyncio.TaskGroup() as group:
            responding = group.create_task(self._respond_to_requests())
            status = await wait_for_end()
            responding.cancel()
        return status

    async def _respond_to_requests(self) -> None:
        while (data := await self._client.read()) is not None:
            request, _ = decode_sotw(data)
            has_them_from_earlier_stream = request.version and request.kind not in self._sent
            if not has_them_from_earlier_stream:
                await self._respond(request.kind, request.names)

    async def _respond(self, kind: Kind, subscribed: tuple[str, ...]) -> None:
        """Send the cached resources that a request lists, if the client would gain from them."""
        response, version = await self._find(kind, subscribed)
        cached = {resource.name for resource in response.resources}

        # Each request lists all subscriptions of its kind, so the client has dropped any others.
        already_sent = self._sent.get(kind, set[str]())
        already_sent.intersection_update(subscribed)

        # The client would delete a listener or a cluster that a response lacks. The response must
        # therefore have everything that was sent before, and it is useful only if it has more.
        if cached.issuperset(already_sent) and cached != already_sent:
            self._sent[kind] = cached
            message = b"".join(encode_sotw(response, version))
            async with room_for(len(message), self._client.client_info):
                await self._client.context.write(message)

    async def _find(self, kind: Kind, names: Iterable[str]) -> tuple[Response, str]:
        return await self._cache.find(self._token, self._client.namespace or "", kind, names)


class StreamRelay:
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
        self._opened_in_namespace = session.namespace.name
        # The cache entries that this stream's responses keep current.
        self._followed: set[Key] = set()

    # Opening the stream

    async def run(self) -> Status:
        """Relay the stream, and return the status with which it ends.

        If no node accepts the stream, the first rule that applies decides what happens:

        1. The cache has the requested resources, and the node has had its time: serve the cache.
        2. The failure is recent, so its cause may be just an election: retry soon.
        3. There is no outage, so waiting would not help: raise ``NotSent``.
        4. The stream carries reports: end it when the outage is over.
        5. Otherwise, keep retrying slowly.
        """
        session = self._session
        began_s = time.monotonic()
        while True:
            try:
                return await self._attempt()
            except NotSent:
                may_end_soon = forwarding.may_hold(session, "xds", began_s)
                if await self._should_serve_cache(began_s, may_failure_end_soon=may_end_soon):
                    return await self._fallback.serve_until(self._wait_until_worth_reconnecting)

                if may_end_soon:
                    retry_delay_s = forwarding.RETRY_S
                elif not self._is_outage():
                    raise
                elif self._client.carries_reports:
                    # The reports will be outdated by then. Ending the stream instead of relaying it
                    # makes the client drop them.
                    return await self._wait_until_worth_reconnecting()
                else:
                    retry_delay_s = POLL_S

            await session.wait_for_change(retry_delay_s)
            await pause(Priority.INPUT)  # A failover wakes all streams together.

    async def _should_serve_cache(self, began_s: float, *, may_failure_end_soon: bool) -> bool:
        """Return True if the node has had its time, and the cache has the requested resources."""
        if may_failure_end_soon and time.monotonic() - began_s < lookups.STALE_AFTER_S:
            return False
        return await self._fallback.try_first_request()

    def _is_outage(self) -> bool:
        """Return True if the agent has lost the registry, and not because it was refused."""
        return not self._session.is_in_sync and self._session.reporter.refusal is None

    async def _attempt(self) -> Status:
        """Relay the stream to the current node, or raise ``NotSent`` if it cannot be opened."""
        session = self._session
        if session.connections.tunnels is None:
            raise NotSent(session.problem)
        self._opened_with_token = token_for_node(session, self._request.token)
        self._opened_in_namespace = session.namespace.name

        tunnels = session.connections.tunnels
        async with tunnels.xds_stream(ACCOUNT.get(), self._request.token) as stream:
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
        may_cache_serve = self._fallback.is_untried
        timeout_s = OPEN_S if may_cache_serve else UNCACHED_OPEN_S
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
        if refusal.code == "UNAUTHENTICATED":
            has_cached_resources = await self._fallback.try_first_request()
            if has_cached_resources:
                return await self._fallback.serve_until(refuse_later)
        return refusal

    async def _wait_until_worth_reconnecting(self) -> Status:
        """Wait until a new stream may have another outcome, and tell the client to open one.

        That is the case once the agent has new tunnels to a node, is in sync with the registry, or
        has lost its access. The status is the same in all three cases.
        """
        session = self._session
        failed_tunnels = session.connections.tunnels
        while True:
            has_new_tunnels = session.connections.tunnels not in (None, failed_tunnels)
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


def _has_left(error: BaseException) -> bool:
    """Return True if an exception from a relay shows that its client has disconnected."""
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return group.subgroup(grpc.aio.InternalError) is not None
    return isinstance(error, asyncio.CancelledError)
