"""Serve an xDS stream from the agent's cache, because no node has accepted the stream.

This is for the gRPC clients that start during an outage. A client that was already running has its
resources, which may be newer than the cached ones, so the agent does not replace them. The requests
of such a client contain the version that it has, whereas those of a new client contain none.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from waypost._compat.agent.xds_cache import XdsCache
from waypost._compat.agent.xds_client import ClientStream
from waypost._compat.xds.grpc_server import room_for
from waypost._compat.xds.messages import decode_sotw, encode_sotw
from waypost._compat.xds.resources import Kind
from waypost._compat.xds.responses import Response
from waypost._compat.xds.tunnel import Status


class CacheFallback:
    """Responds to the requests of one stream with the resources that are cached for its token."""

    def __init__(self, cache: XdsCache, client: ClientStream, token: str) -> None:
        self._cache = cache
        self._client = client
        self._token = token
        self._sent: dict[Kind, set[str]] = {}
        """The names of the resources that the client has received and is still subscribed to."""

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
