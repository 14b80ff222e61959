"""Read the requests and write the responses of one xDS discovery stream.

The protocol itself is in ``SotwStream`` (state of the world) or ``DeltaStream`` (incremental),
which do no I/O. This module connects one of them to a gRPC call.
"""

import asyncio
import io
import time
from collections.abc import Callable
from typing import Final, cast

from waypost._compat.xds.admitted_client import AdmittedClient
from waypost._compat.xds.client_view import ClientView
from waypost._compat.xds.consumer import XdsConsumer
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.grpc_server import Context, room_for
from waypost._compat.xds.messages import decode_delta, decode_sotw, encode_delta, encode_sotw
from waypost._compat.xds.names import full_resource, service_of
from waypost._compat.xds.resources import Kind
from waypost._compat.xds.responses import Response
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.streams import XdsStreams
from waypost._compat.xds.tunnel import TunneledCall
from waypost._compat.xds.versions import Versions
from waypost._server.registry.auth.limits import WATCHED
from waypost._server.runtime.chunking import cooperatively, joined, pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import WaypostError

_UNANSWERED_S: Final = 5.0
"""If a stream ends this long after a response without an ACK, its client is cut off.

gRPC does not report whether the client has closed a stream, or has stopped responding to pings.
"""


class StreamHandler:
    """Serves one stream, with a reader and a writer that run concurrently.

    The reader passes each request to ``stream``, and then wakes the writer. The writer sends the
    responses that ``stream`` has ready. ``streams`` also wakes the writer when services change.
    """

    def __init__(
        self,
        context: Context,
        client: AdmittedClient,
        view: ClientView,
        stream: SotwStream | DeltaStream,
        consumer: XdsConsumer,
        *,
        streams: XdsStreams,
        versions: Versions,
    ) -> None:
        self._context = context
        self._client = client
        self._view = view
        self.stream = stream
        self.consumer = consumer
        self._streams = streams
        self._versions = versions

        self._written_s = 0.0
        """The time at which the node began to send the latest response."""
        self._held_bytes = 0
        """The bytes of subscriptions that currently count toward the client's limit."""
        self._client_name = ""
        """The name that the client has given itself, or "" until a request contains one."""
        self._is_first_request = True
        self._due = asyncio.Event()
        """Set when the writer should check for pending responses."""

    def wake(self) -> None:
        """Wake the writer to check for pending responses."""
        self._due.set()

    def close(self) -> None:
        """Unregister the stream, and stop counting its subscriptions toward the client's limit."""
        self._streams.end(self)
        if self._held_bytes:
            self._client.info.hold_more(WATCHED, -self._held_bytes)

    async def serve(self, is_cut_off: Callable[[], bool]) -> None:
        """Exchange messages, and then record whether the client has left or was cut off.

        A client that was cut off may still call the endpoints that it has, so a draining instance
        cannot rely on it. ``is_cut_off`` returns True if the server knows that this has happened.
        """
        # If a direct stream is canceled, assume that its client has left. An agent instead closes
        # its side of the stream when the client leaves, so a tunneled stream counts as left only
        # after ``_read`` has returned.
        has_left = not isinstance(cast("object", self._context), TunneledCall)
        try:
            # Otherwise the first write sends the headers. If that write is canceled, grpcio sends
            # them again and logs a traceback.
            await self._context.send_initial_metadata(())
            async with asyncio.TaskGroup() as group:
                writing = group.create_task(self._write())
                await self._read()
                has_left = True
                writing.cancel()
        except* WaypostError:
            has_left = False
            raise
        finally:
            endpoints = self.stream.endpoints
            waited_s = time.monotonic() - self._written_s
            is_silent = bool(endpoints and endpoints.outstanding) and waited_s > _UNANSWERED_S
            self.consumer.end(is_cut_off=not has_left or is_silent or is_cut_off())

    async def _read(self) -> None:
        while True:
            data = cast("object", await self._context.read())
            if not isinstance(data, bytes):
                return  # The client closed its side of the stream.
            await pause(Priority.INPUT)
            await self._receive(data)
            del data  # An idle stream must not hold its last request, which can have megabytes.
            self._due.set()

    async def _receive(self, data: bytes) -> None:
        stream = self.stream
        if isinstance(stream, SotwStream):
            request, client_name = decode_sotw(data)
            self._select_namespace(request.namespace)
            if request.version:
                await self._versions.wait_for(request.version)
            await pause(Priority.INPUT)
            kind = request.kind
            rejection = stream.receive(request)
        else:
            delta, client_name = decode_delta(data)
            self._select_namespace(delta.namespace)
            # The client's cached resources may be newer than this node's data, so catch up with the
            # leader first.
            if delta.initial:
                await self._versions.wait_for_latest()
            await pause(Priority.INPUT)
            kind = delta.kind
            rejection = stream.receive(delta)

        self._client.info.hold_more(WATCHED, stream.size - self._held_bytes)
        self._held_bytes = stream.size
        self._client_name = self._client_name or client_name
        self._view.client = self._client_name
        self.consumer.update(self._client_name)

        if rejection is not None:
            self._streams.report_rejection(rejection, self._client_name)
        if stream.ignores(kind):
            self._streams.warn_ignored(kind, self._client_name)

    def _select_namespace(self, namespace: str) -> None:
        """Apply the namespace that a request selects, but only if it is the stream's first.

        A later change would give the names that are already subscribed another meaning.
        """
        if namespace and self._is_first_request:
            self._view.namespace = namespace
        self._is_first_request = False

    async def _write(self) -> None:
        """Send the pending responses each time that the writer is woken."""
        principal = self._client.principal
        grants = None if principal is None else principal.identity.grants
        while True:
            self._client.check_access()

            # New grants can reveal or hide any service, so every resource must be looked up again.
            if principal is not None and principal.identity.grants != grants:
                grants = principal.identity.grants
                self.stream.touch_all()
                self.consumer.reauthorize()

            self._due.clear()
            while True:
                response = await self._next_response()
                if response is None:
                    break
                await self._send(response)
            await self._due.wait()

    async def _send(self, response: Response) -> None:
        encode = encode_sotw if isinstance(self.stream, SotwStream) else encode_delta
        self._streams.responses += 1
        self._written_s = time.monotonic()
        size = sum(len(resource.body) for resource in response.resources)
        async with room_for(size, self._client.info):
            # Joining the chunks would copy a large message in one step. ``getvalue`` does not copy.
            message = io.BytesIO()
            async for chunk in cooperatively(joined(encode(response, self._versions.current))):
                message.write(chunk)
            await self._context.write(message.getvalue())

    async def _next_response(self) -> Response | None:
        """Encode the pending resources in time slices, and return the next response."""
        namespace = self._view.namespace
        await self._encode_due_resources(namespace)
        self._client.check_access()

        # A large service may have changed while it was being encoded. Send the prepared state
        # anyway, and mark the service as dirty again afterwards.
        outdated: list[str] = []
        for kind, name in self.stream.due():
            full_name = full_resource(name, namespace)
            if self._streams.cache.is_outdated(kind, full_name):
                outdated.append(service_of(full_name))

        response = self.stream.take()
        self.consumer.update(self._client_name)
        if self.stream.touch(outdated) or self.stream.due():
            self._due.set()
        return response

    async def _encode_due_resources(self, namespace: str) -> None:
        """Put the resources that are due into the cache, so that ``stream.take`` is quick."""
        prepared: set[Kind] = set()
        # An ACK that arrives meanwhile can make the resources of another kind due.
        while True:
            pending = [(kind, name) for kind, name in self.stream.due() if kind not in prepared]
            if not pending:
                return
            async for kind, name in cooperatively(pending):
                prepared.add(kind)
                await self._streams.cache.prepare(kind, name, namespace)
