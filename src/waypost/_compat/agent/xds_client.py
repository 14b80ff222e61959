"""The agent's end of one xDS stream from a gRPC client."""

from typing import cast

import grpc.aio

from waypost._compat.xds.messages import decode_sotw
from waypost._compat.xds.server import SERVICE
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority

Context = grpc.aio.ServicerContext[bytes, bytes]


class ClientStream:
    """Reads the requests of one stream, and can look at a request without consuming it."""

    def __init__(self, context: Context, method: str, client_info: ClientInfo) -> None:
        self.context = context
        self.method = method
        self.client_info = client_info
        self.is_cacheable = method == f"{SERVICE}/StreamAggregatedResources"
        """True for the state-of-the-world method, the only one whose responses the agent caches."""
        self.carries_reports = not method.startswith(SERVICE)
        """True if the client sends reports on this stream, instead of subscribing to resources."""
        self.namespace: str | None = None
        """The namespace that the client has selected in its first request, or "" if it has none.

        The value is None until that request is read, and stays None if the stream is not cacheable.
        """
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
