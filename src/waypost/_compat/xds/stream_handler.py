"""Read the requests and write the responses of one xDS discovery stream.

The protocol itself is in ``SotwStream`` (state of the world) or ``DeltaStream`` (incremental),
which do no I/O. This module connects one of them to a gRPC call.

When the call ends, the handler decides whether the client has left on purpose, or was cut off, for
example by a network failure. A client that is cut off may still call the endpoints that it has, so
a draining instance must not assume that this client has stopped using it.

A client that reconnects may have received newer resources from another node. The node waits before
it responds, so that it does not replace those resources with older ones.
"""

import asyncio
import enum
import io
import time
from collections.abc import Callable
from typing import Final, cast

from waypost._base.protocol.native.wire import Resolve
from waypost._compat.xds.consumer import AdmittedClient, XdsConsumer
from waypost._compat.xds.delta import DeltaStream
from waypost._compat.xds.grpc_server import Context, room_for
from waypost._compat.xds.messages import decode_delta, decode_sotw, encode_delta, encode_sotw
from waypost._compat.xds.names import full_resource, service_of
from waypost._compat.xds.resource_cache import ClientView
from waypost._compat.xds.resources import Kind, Response
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.streams import XdsStreams
from waypost._compat.xds.tunnel import TunneledCall
from waypost._server.registry.auth.limits import WATCHED
from waypost._server.registry.node import Node
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, joined, pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import WaypostError

# The maximum length of the revision in a client's version. Any such number fits in 63 bits.
_REVISION_DIGITS_MAX: Final = 18

# If a stream ends this long after a response without an ACK, its client counts as cut off. gRPC
# does not report whether the client has closed a stream, or has stopped responding to pings.
_UNANSWERED_S: Final = 5.0


class Versions:
    """Relates the versions in xDS messages to the revision of one node's catalog."""

    def __init__(self, node: Node, reads: ReadView) -> None:
        self._node = node
        self._reads = reads

    @property
    def current(self) -> str:
        """The version for new responses, which consists of the cluster id and the revision."""
        return f"{self._node.cluster}.{self._node.revision}"

    async def wait_for(self, version: str) -> None:
        cluster, _, revision = version.rpartition(".")
        is_revision = revision.isdecimal() and len(revision) <= _REVISION_DIGITS_MAX
        # A single node cannot lag behind a leader. If its revision is lower than the client's
        # revision, the node has lost its data and would never catch up.
        is_multi_node = bool(self._node.native_addresses)
        if cluster == self._node.cluster and is_revision and is_multi_node:
            await self._reads.make_fresh(Resolve("", min_revision=int(revision)))

    async def wait_for_latest(self) -> None:
        """Wait until this node has applied every committed write, using a read barrier."""
        await self._reads.make_fresh(Resolve("", consistency="linearizable"))


class _Ending(enum.Enum):
    """The way in which a gRPC call has ended."""

    CLOSED_BY_CLIENT = enum.auto()  # The client has closed its side of the call.
    ENDED_BY_NODE = enum.auto()  # This node has ended the call with a `WaypostError`.
    INTERRUPTED = enum.auto()  # The call was canceled, or has failed in another way.


class StreamHandler:
    """Serves one gRPC call, with a reader and a writer that run concurrently.

    ``context`` is the gRPC call, ``stream`` is its protocol state, and ``streams`` is the set of
    all open streams on this node. The reader passes each request to ``stream``, and then wakes the
    writer. The writer sends the responses that ``stream`` has ready. ``streams`` also wakes the
    writer when services change.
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
        self._all_streams = streams
        self._versions = versions

        self._written_s = 0.0  # When the node began to send the latest response.
        # The bytes of subscriptions that currently count toward the client's limit.
        self._held_bytes = 0
        self._is_first_request = True
        self._wake_writer = asyncio.Event()

    def wake(self) -> None:
        self._wake_writer.set()

    def close(self) -> None:
        """Unregister the stream, and stop counting its subscriptions toward the client's limit."""
        self._all_streams.end(self)
        if self._held_bytes:
            self._client.info.add_bytes(WATCHED, -self._held_bytes)

    async def serve(self, is_cut_off: Callable[[], bool]) -> None:
        """Exchange messages, and then record whether the client has left or was cut off.

        ``is_cut_off`` returns True if the server knows that the client was cut off.
        """
        ending = _Ending.INTERRUPTED
        try:
            # Send the headers now, because the first write would otherwise send them. If that write
            # were canceled, grpcio would send them again and log a traceback.
            await self._context.send_initial_metadata(())
            async with asyncio.TaskGroup() as group:
                writing = group.create_task(self._write())
                await self._read()
                ending = _Ending.CLOSED_BY_CLIENT
                writing.cancel()
        except* WaypostError:
            ending = _Ending.ENDED_BY_NODE
            raise
        finally:
            self.consumer.end(is_cut_off=self._seems_cut_off(ending) or is_cut_off())

    def _seems_cut_off(self, ending: _Ending) -> bool:
        """Return True if the end of the call does not show that the client has left on purpose."""
        if ending is _Ending.ENDED_BY_NODE:
            return True

        # A direct client may leave by canceling the call. An agent, which tunnels the calls of its
        # clients, always closes its side of the call when a client leaves.
        is_tunneled = isinstance(cast("object", self._context), TunneledCall)
        if ending is _Ending.INTERRUPTED and is_tunneled:
            return True

        endpoints = self.stream.endpoints
        awaits_ack = endpoints is not None and endpoints.outstanding is not None
        return awaits_ack and time.monotonic() - self._written_s > _UNANSWERED_S

    async def _read(self) -> None:
        while True:
            data = cast("object", await self._context.read())
            if not isinstance(data, bytes):
                return  # The client closed its side of the stream.
            await pause(Priority.INPUT)
            await self._receive(data)
            del data  # An idle stream must not hold its last request, which can have megabytes.
            self._wake_writer.set()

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

        self._client.info.add_bytes(WATCHED, stream.size - self._held_bytes)
        self._held_bytes = stream.size
        view = self._view
        view.client = view.client or client_name
        self.consumer.update(view.client)

        if rejection is not None:
            self._all_streams.report_rejection(rejection, view.client)
        if stream.ignores(kind):
            self._all_streams.warn_ignored(kind, view.client)

    def _select_namespace(self, namespace: str) -> None:
        """Apply the namespace that a request selects, but only if it is the stream's first.

        A later change would give the names that are already subscribed another meaning.
        """
        if namespace and self._is_first_request:
            self._view.namespace = namespace
        self._is_first_request = False

    async def _write(self) -> None:
        principal = self._client.principal
        grants = None if principal is None else principal.identity.grants
        while True:
            self._client.check_access()

            # New grants can reveal or hide any service, so every resource must be looked up again.
            if principal is not None and principal.identity.grants != grants:
                grants = principal.identity.grants
                self.stream.touch_all()
                self.consumer.reauthorize()

            self._wake_writer.clear()
            while (response := await self._next_response()) is not None:
                await self._send(response)
            await self._wake_writer.wait()

    async def _send(self, response: Response) -> None:
        encode = encode_sotw if isinstance(self.stream, SotwStream) else encode_delta
        self._all_streams.responses += 1
        self._written_s = time.monotonic()
        size = sum(len(resource.body) for resource in response.resources)
        async with room_for(size, self._client.info):
            # Joining the chunks would copy a large message in one step. ``getvalue`` does not copy.
            message = io.BytesIO()
            async for chunk in cooperatively(joined(encode(response, self._versions.current))):
                message.write(chunk)
            await self._context.write(message.getvalue())

    async def _next_response(self) -> Response | None:
        """Advance the stream by one step, and return the response if one is complete.

        A step looks up only a few of the resources that may have changed, which ``stream.due``
        lists. If more work remains, this method wakes the writer again.
        """
        namespace = self._view.namespace
        await self._encode_due_resources(namespace)
        self._client.check_access()

        outdated = self._outdated_services(namespace)
        response = self.stream.take()
        # The step may have parsed newly subscribed names, which reveals their services.
        self.consumer.update(self._view.client)

        # The step has used the old state of the outdated services, so they need another one.
        must_repeat = self.stream.touch(outdated)
        if must_repeat or self.stream.due():
            self._wake_writer.set()
        return response

    async def _encode_due_resources(self, namespace: str) -> None:
        """Put the resources for the next step into the cache, so that ``stream.take`` is quick."""
        prepared: set[Kind] = set()
        # An ACK that arrives meanwhile can make the resources of another kind due.
        while True:
            unprepared = [(kind, name) for kind, name in self.stream.due() if kind not in prepared]
            if not unprepared:
                return
            async for kind, name in cooperatively(unprepared):
                prepared.add(kind)
                await self._all_streams.cache.prepare(kind, name, namespace)

    def _outdated_services(self, namespace: str) -> list[str]:
        """Return the large services of the next step that changed while they were being encoded."""
        outdated: list[str] = []
        for kind, name in self.stream.due():
            full_name = full_resource(name, namespace)
            if self._all_streams.cache.is_outdated(kind, full_name):
                outdated.append(service_of(full_name))
        return outdated
