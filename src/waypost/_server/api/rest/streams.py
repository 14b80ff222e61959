"""The responses that are streamed: watches and backups.

A watch uses server-sent events (WHATWG HTML, section 9.2). Each write waits until the previous one
has reached the socket, and the registry's feed coalesces the changes that occur in the meantime. A
client that stops reading therefore costs one 64 KiB chunk plus the kernel's buffers, and the kernel
drops its connection after ``server.UNREAD_MS``.

Some events have a revision as their ``id``, which means that the client now has everything up to
that revision. A client that reconnects with the id in ``Last-Event-ID``, as browsers do
automatically, receives only the changes that it missed.

An instance's role in routing, such as "serving", can depend on the other instances. For example, a
fallback instance starts to serve when the last preferred instance is removed. A batch of changes is
therefore followed by an event for each instance whose role it has reassigned.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Mapping
from itertools import pairwise
from typing import Final

import msgspec

from waypost._base.protocol.json_views import instance_view
from waypost._server.api.http_server.request import Request, run_until_disconnect
from waypost._server.api.rest.bodies import ChangeEvent
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.role_index import RoleIndex, ServiceRoles
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.pull_watch import FEEDS_MAX, FeedItem, FeedSnapshot
from waypost._server.registry.writes.admission import Backups
from waypost._server.runtime.chunking import CHUNK_BYTES, batches, pause
from waypost.errors import Denied, Overloaded
from waypost.model import Change, Revision, Role, ServiceName

SNAPSHOT_TYPE: Final = "application/vnd.waypost.snapshot"

log = logging.getLogger("waypost.api.http")

STREAMS_MAX: Final = FEEDS_MAX

# The idle time after which a stream gets a bookmark, when only services that it does not watch are
# changing. A bookmark contains only the current revision. It gives the client a recent revision to
# resume from, and prevents proxies from closing the stream as idle.
BOOKMARK_S: Final = 10.0

# How long clients are asked to wait before they reconnect. Browsers wait a few seconds by default,
# and a shorter delay lets watches resume sooner after a node restarts.
RECONNECT_MS: Final = 1000

_Roles = Mapping[ServiceName, ServiceRoles]
_encode = msgspec.json.Encoder().encode


class EventStreams:
    """State shared by all event streams of a node."""

    def __init__(self, roles: RoleIndex) -> None:
        self.roles = roles  # Caches the roles of the watched services.
        self.open = 0
        self.closing = asyncio.Event()  # Set when the server stops.

        # The list of changes that `encoded` has last encoded. The result is in `_latest_events`.
        self._latest_changes: list[Change] = []

        self._latest_events = b""

    def encoded(self, revision: Revision, changes: list[Change], roles: _Roles) -> bytes:
        """Encode changes as server-sent events.

        The most recent result is cached, because many streams send the same list of changes. The
        list suffices as the key. It belongs to one batch, so ``revision`` is the same for all
        streams, and the ``roles`` of any stream are at least as new as that batch.
        """
        if changes is not self._latest_changes:
            self._latest_events = b"".join(_encode_changes(revision, changes, roles))
            self._latest_changes = changes
        return self._latest_events

    def admit(self) -> None:
        if self.open >= STREAMS_MAX:
            raise Overloaded(
                f"This node has reached its limit of {self.open} event streams. Use another node, "
                "or watch several services on one stream.",
                retry_after=5.0,
            )


class EventStream:
    """A response that streams watch events indefinitely."""

    status_code: int = 200

    def __init__(
        self,
        streams: EventStreams,
        items: AsyncGenerator[FeedItem],
        first: FeedItem,
        services: Collection[str],
        *,
        client_revision: Revision,
        node_revision: Revision,
    ) -> None:
        """Create a stream that sends ``first`` and then the remaining ``items``.

        If ``services`` is not empty, only changes to those services are sent. A resuming client
        has missed the changes after ``client_revision``, up to the current ``node_revision``.
        """
        self._streams = streams
        self._items = items
        self._first = first
        self._services = services
        self._sent = client_revision  # The client has all events up to this revision.
        self._resumed_at = node_revision  # The node's revision when the stream began.
        self._chunk = bytearray()  # The output that waits for `_flush`.

        # The event loop time from which the stream is idle. Each write postpones it.
        self._idle_at = 0.0

    async def send(self, request: Request) -> None:
        """Send events until the client disconnects or the server stops."""
        self._streams.open += 1
        try:
            await run_until_disconnect(self._write(request), request, self._streams.closing.wait())
        except Denied:
            pass  # The grant was removed. The client gets the error when it reconnects.
        except Exception as error:
            log.error("An event stream failed with an unexpected error.", exc_info=error)
        finally:
            self._streams.open -= 1
            if not self._streams.open:
                self._streams.roles.clear()
            await self._items.aclose()
        request.end_response()

    async def _write(self, request: Request) -> None:
        headers = [
            (b"content-type", b"text/event-stream"),
            (b"cache-control", b"no-store"),
            (b"x-accel-buffering", b"no"),  # Disable response buffering in nginx.
        ]
        request.start_response(self.status_code, headers)
        await request.write(b"retry: %d\n\n" % RECONNECT_MS)

        item = self._first
        while True:
            if isinstance(item, FeedSnapshot):
                await self._write_snapshot(request, item)
            elif isinstance(item, ChangeBatch):
                await self._write_batch(request, item)
            else:  # The item is only a revision.
                await self._add(request, _bookmark(item))

            self._sent = item if isinstance(item, int) else item.revision
            # Send a bookmark if nothing is about to be sent, and nothing was sent lately.
            is_idle = not self._chunk and asyncio.get_running_loop().time() >= self._idle_at
            if is_idle:
                await self._add(request, _bookmark(self._sent))
            await self._flush(request)
            item = await anext(self._items)

    async def _add(self, request: Request, part: bytes) -> None:
        """Buffer a part of the response. Combining small parts reduces the number of writes."""
        self._chunk += part
        if len(self._chunk) >= CHUNK_BYTES:
            await self._flush(request)

    async def _flush(self, request: Request, shared: bytes = b"") -> None:
        """Send the buffer and then ``shared``, which is not copied if the buffer is empty."""
        chunk = bytes(self._chunk) + shared
        if chunk:
            self._chunk.clear()
            await request.write(chunk)
            await asyncio.sleep(0)  # Yield to the event loop between chunks.
            self._idle_at = asyncio.get_running_loop().time() + BOOKMARK_S

    async def _write_snapshot(self, request: Request, snapshot: FeedSnapshot) -> None:
        head = b'event: snapshot\nid: %d\ndata: {"revision":%d,"instances":['
        await self._add(request, head % (snapshot.revision, snapshot.revision))

        separator = b""
        for name, rows in snapshot.records.by_service():
            if name in snapshot.remote:  # The shared index has only the services of this site.
                roles = ServiceRoles(rows, snapshot.remote[name])
                await roles.update()
            else:
                roles = await self._streams.roles.current(name)
            for batch in batches(rows):
                views = [instance_view(record, roles.of(record)) for record in map(unpack, batch)]
                items = _encode(views)[1:-1]  # The array without its brackets.
                await self._add(request, separator + items)
                separator = b","
                await pause()

        await self._add(request, b"]}\n\n")

    async def _write_batch(self, request: Request, batch: ChangeBatch) -> None:
        """Send the changes to the watched services, and the changes of roles that they cause."""
        index = self._streams.roles
        services = self._services
        changes = batch.changes
        # Roles can change in a service with a changed instance, or with a changed routing rule.
        names = {*batch.rerouted, *(change.record.instance.service for change in changes)}
        if services:
            names.intersection_update(services)
            changes = [change for change in changes if change.record.instance.service in services]

        # Find the other instances whose role has changed after ``_sent``. While ``_sent`` is below
        # ``_resumed_at``, the client still has its roles from an earlier stream. Those are unknown
        # here, so the index then returns every instance whose role might differ.
        roles = dict[ServiceName, ServiceRoles]()
        reassigned = list[Row]()
        for name in sorted(names):
            roles[name] = await index.current(name)
            reassigned += index.reassigned(name, roles[name], batch, self._sent, self._resumed_at)
            await pause()

        if reassigned:
            await self._write_with_roles(request, batch.revision, changes, reassigned, roles)
        elif services:  # The filtered list of changes is specific to this stream.
            for event in _encode_changes(batch.revision, changes, roles):
                await self._add(request, event)
        elif changes:  # The changes are not filtered, so other streams can share their encoding.
            await self._flush(request, self._streams.encoded(batch.revision, changes, roles))

    async def _write_with_roles(
        self,
        request: Request,
        revision: Revision,
        changes: list[Change],
        reassigned: list[Row],
        roles: _Roles,
    ) -> None:
        """Send changes, and then the reassigned instances.

        Only the very last event has an id, even if the batch has several revisions. The client does
        not have everything up to any of those revisions until it also has the new roles.
        """
        # Stay one event behind, because only the end of the loop shows which event is the last.
        previous: Change | None = None
        async for change in self._with_role_changes(revision, changes, reassigned):
            if previous is not None:
                await self._add(request, _encode_change(previous, roles, event_id=None))
            previous = change

        if previous is not None:
            await self._add(request, _encode_change(previous, roles, event_id=revision))

    async def _with_role_changes(
        self, revision: Revision, changes: list[Change], reassigned: list[Row]
    ) -> AsyncIterator[Change]:
        """Yield ``changes``, and then a change for each reassigned instance that needs one."""
        for change in changes:
            yield change
            await pause()

        at_ms = changes[-1].at_ms if changes else 0
        for record in map(unpack, reassigned):
            # A record that was written after ``_sent`` has an event of its own, in this batch or a
            # later one, and that event includes the role.
            if record.revision <= self._sent:
                yield Change(revision, "changed", record, at_ms)
            await pause()


def _encode_changes(revision: Revision, changes: list[Change], roles: _Roles) -> Iterator[bytes]:
    """Yield one server-sent event per change.

    Only the last event of each revision has an id, so a client never resumes in the middle of a
    revision.
    """
    for change, following in pairwise(changes):
        is_last = following.revision != change.revision
        yield _encode_change(change, roles, change.revision if is_last else None)
    if changes:
        yield _encode_change(changes[-1], roles, revision)


def _encode_change(change: Change, roles: _Roles, event_id: Revision | None) -> bytes:
    record = change.record
    role: Role = "down" if change.kind == "down" else roles[record.instance.service].of(record)
    view = instance_view(record, role)
    data = _encode(ChangeEvent(change.revision, change.kind, change.at_ms, view, change.by))
    id_line = b"" if event_id is None else b"id: %d\n" % event_id
    return b"event: change\n%bdata: %b\n\n" % (id_line, data)


def _bookmark(revision: Revision) -> bytes:
    return b'event: bookmark\nid: %d\ndata: {"revision":%d}\n\n' % (revision, revision)


class BackupStream:
    """A response that streams a snapshot of one revision, however slowly the client reads.

    The file ends with a SHA-256 checksum, so a truncated download is detected.
    """

    status_code: int = 200

    def __init__(self, backups: Backups, revision: int, chunks: Iterator[bytes]) -> None:
        self._backups = backups
        self._revision = revision
        self._chunks = chunks

    async def send(self, request: Request) -> None:
        """Send the snapshot, stopping early if the client disconnects."""
        self._backups.open += 1
        try:
            await run_until_disconnect(self._write(request), request)
        finally:
            self._backups.open -= 1
            self._chunks = iter(())  # Dropping the iterator releases the catalog snapshot.

    async def _write(self, request: Request) -> None:
        headers = [
            (b"content-type", SNAPSHOT_TYPE.encode()),
            (b"cache-control", b"no-store"),
            (b"waypost-revision", str(self._revision).encode()),
        ]
        request.start_response(self.status_code, headers)

        for chunk in self._chunks:
            await request.write(chunk)
            await asyncio.sleep(0)  # Yield to the event loop between chunks.
        request.end_response()
