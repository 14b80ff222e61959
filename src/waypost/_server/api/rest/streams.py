"""Serve watches as server-sent events (WHATWG HTML, section 9.2).

Each write waits until the previous write has reached the socket, and the registry's feed coalesces
the changes that occur in the meantime. A client that stops reading therefore costs one 64 KiB chunk
plus the kernel's buffers, and the kernel drops its connection after ``server.UNREAD_MS``.

The last event of each revision has that revision as its ``id``. A client that reconnects with the
id in ``Last-Event-ID``, as browsers do automatically, receives only the changes that it missed.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Collection, Iterator
from itertools import islice
from typing import Final

import msgspec

from waypost._protocol.json_views import instance_view
from waypost._protocol.wire import Changes
from waypost._server.api.http_server.disconnects import run_until_disconnect
from waypost._server.api.http_server.request import Request
from waypost._server.api.rest.bodies import ChangeEvent
from waypost._server.registry.views.pull_watch import FEEDS_MAX, FeedItem, FeedSnapshot
from waypost._server.runtime.chunking import joined
from waypost.errors import Overloaded
from waypost.model import Change, Record, Revision

log = logging.getLogger("waypost.api.http")

STREAMS_MAX: Final = FEEDS_MAX
BOOKMARK_S: Final = 10.0
"""The idle time after which a bookmark event is sent on a stream.

This applies when only services that the client does not watch are changing. A bookmark contains
only the current revision. It gives the client a recent revision to resume from, and prevents
proxies from closing the stream as idle.
"""
RECONNECT_MS: Final = 1000
"""The time that clients are asked to wait before reconnecting.

Browsers wait a few seconds by default. A shorter delay lets watches resume sooner after a node
restarts.
"""
_RECORDS_AT_ONCE: Final = 200
"""The number of snapshot records to encode at a time.

Small batches prevent a large snapshot from blocking the event loop.
"""

_encode = msgspec.json.Encoder().encode


class EventStreams:
    """State shared by all event streams: their count, the shutdown signal and an encoding cache."""

    def __init__(self) -> None:
        self.open = 0
        self.closing = asyncio.Event()
        self._latest: tuple[list[Change], bytes] = ([], b"")

    def encoded(self, revision: Revision, changes: list[Change]) -> bytes:
        """Encode changes as server-sent events.

        The most recent result is cached, because many streams send the same list of changes.
        """
        if changes is not self._latest[0]:
            self._latest = (changes, b"".join(_changes(revision, changes)))
        return self._latest[1]

    def admit(self) -> None:
        """Raise ``Overloaded`` if the stream limit has been reached."""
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
    ) -> None:
        """Create a stream that sends ``first`` and then the remaining ``items``.

        If ``services`` is not empty, only changes to those services are sent.
        """
        self._streams = streams
        self._items = items
        self._first = first
        self._services = services

    async def send(self, request: Request) -> None:
        """Send events until the client disconnects or the server stops."""
        self._streams.open += 1
        try:
            await run_until_disconnect(self._write(request), request, self._streams.closing.wait())
        except Exception as error:
            log.error("An event stream failed with an unexpected error.", exc_info=error)
        finally:
            self._streams.open -= 1
            await self._items.aclose()
        request.end_response()

    async def _write(self, request: Request) -> None:
        headers = [
            (b"content-type", b"text/event-stream"),
            (b"cache-control", b"no-store"),
            (b"x-accel-buffering", b"no"),  # Disable response buffering in nginx.
        ]
        request.start_response(self.status_code, headers)
        loop = asyncio.get_running_loop()
        await request.write(b"retry: %d\n\n" % RECONNECT_MS)
        sent_at = loop.time()
        item = self._first
        while True:
            for chunk in joined(self._events(item)):
                await request.write(chunk)
                await asyncio.sleep(0)  # Yield to the event loop between chunks.
                sent_at = loop.time()
            if loop.time() - sent_at >= BOOKMARK_S and isinstance(item, Changes):
                await request.write(_bookmark(item.revision))
                sent_at = loop.time()
            item = await anext(self._items)

    def _events(self, item: FeedItem) -> Iterator[bytes]:
        if isinstance(item, FeedSnapshot):
            yield from _snapshot(item.revision, iter(item.records))
        elif isinstance(item, Changes):
            if self._services:
                yield from _changes(item.revision, self._filter_changes(item.changes))
            else:
                yield self._streams.encoded(item.revision, item.changes)
        else:
            yield _bookmark(item)

    def _filter_changes(self, changes: list[Change]) -> list[Change]:
        return [c for c in changes if c.record.instance.service in self._services]


def _snapshot(revision: Revision, records: Iterator[Record]) -> Iterator[bytes]:
    yield b'event: snapshot\nid: %d\ndata: {"revision":%d,"instances":[' % (revision, revision)
    separator = b""
    while views := list(map(instance_view, islice(records, _RECORDS_AT_ONCE))):
        yield separator + _encode(views)[1:-1]
        separator = b","
    yield b"]}\n\n"


def _changes(revision: Revision, changes: list[Change]) -> Iterator[bytes]:
    """Yield one server-sent event per change.

    Only the last event of each revision has an id, so a client never resumes in the middle of a
    revision.
    """
    for position, change in enumerate(changes, 1):
        is_last = position == len(changes)
        view = instance_view(change.record)
        data = _encode(ChangeEvent(change.revision, change.kind, change.at_ms, view, change.by))
        if is_last or changes[position].revision != change.revision:
            id_ = revision if is_last else change.revision
            yield b"event: change\nid: %d\ndata: %b\n\n" % (id_, data)
        else:
            yield b"event: change\ndata: %b\n\n" % data


def _bookmark(revision: Revision) -> bytes:
    return b'event: bookmark\nid: %d\ndata: {"revision":%d}\n\n' % (revision, revision)
