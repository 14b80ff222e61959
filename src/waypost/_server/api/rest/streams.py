"""The open streams: watches as server-sent events (WHATWG HTML, section 9.2).

A stream is written no faster than its reader reads: each write waits until the one before has left
for the socket, and what changes meanwhile is coalesced by the registry's feed.  So a reader that
does not read costs one piece of 64 KiB and what the kernel buffers; the kernel drops the
connection when nothing of that is taken for a while (``server.UNREAD_MS``).

Every event that completes a revision carries it as its ``id``: a reader that comes back with it (as
``Last-Event-ID``, which browsers do by themselves) is told what it missed, and no more.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Collection, Iterator
from itertools import islice
from typing import Final

import msgspec
from starlette.types import Receive, Scope, Send

from waypost._protocol.json_views import instance_view
from waypost._protocol.wire import Changes
from waypost._server.api.http_server.disconnects import run_until_disconnect
from waypost._server.api.rest.bodies import ChangeEvent
from waypost._server.registry.chunking import joined
from waypost._server.registry.views.pull_watch import FEEDS_MAX, FeedItem, FeedSnapshot
from waypost.errors import Overloaded
from waypost.model import Change, Record, Revision

log = logging.getLogger("waypost.api.http")

STREAMS_MAX: Final = FEEDS_MAX
BOOKMARK_S: Final = 10.0
"""No reader of some services waits longer for a bookmark while others change."""
RECONNECT_MS: Final = 1000
_RECORDS_AT_ONCE: Final = 200
_GOODBYE_S: Final = 0.2

_encode = msgspec.json.Encoder().encode


class EventStreams:
    """All open event streams, at most ``STREAMS_MAX``, and the signal that ends them."""

    def __init__(self) -> None:
        self.open = 0
        self.closing = asyncio.Event()
        self._latest: tuple[list[Change], bytes] = ([], b"")

    def encoded(self, revision: Revision, changes: list[Change]) -> bytes:
        """What changed, as events: encoded once for all streams that are told the same."""
        if changes is not self._latest[0]:
            self._latest = (changes, b"".join(_changes(revision, changes)))
        return self._latest[1]

    def admit(self) -> None:
        """Raise ``Overloaded`` unless one more may begin."""
        if self.open >= STREAMS_MAX:
            raise Overloaded(
                f"{self.open} event streams are open, the most that one node serves: watch at "
                "another node, or share one stream",
                retry_after=5.0,
            )


class EventStream:
    """One stream: an ASGI response that has no end of its own."""

    status_code: int = 200

    def __init__(
        self,
        streams: EventStreams,
        items: AsyncGenerator[FeedItem],
        first: FeedItem,
        services: Collection[str],
    ) -> None:
        """Begin with ``first``; with ``services``, tell of these only."""
        self._streams = streams
        self._items = items
        self._first = first
        self._services = services

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send events until the reader leaves or the server stops."""
        self._streams.open += 1
        try:
            await run_until_disconnect(self._write(send), receive, self._streams.closing.wait())
        except Exception as error:
            log.error("an event stream ended by our own mistake", exc_info=error)
        finally:
            self._streams.open -= 1
            await self._items.aclose()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_GOODBYE_S):
                await send({"type": "http.response.body", "body": b"", "more_body": False})

    async def _write(self, send: Send) -> None:
        headers = [
            (b"content-type", b"text/event-stream"),
            (b"cache-control", b"no-store"),
            (b"x-accel-buffering", b"no"),  # or nginx keeps events to itself
        ]
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        loop = asyncio.get_running_loop()
        await _send(send, b"retry: %d\n\n" % RECONNECT_MS)
        sent_at = loop.time()
        item = self._first
        while True:
            for chunk in joined(self._events(item)):
                await _send(send, chunk)
                await asyncio.sleep(0)  # others have their turn between the pieces of a large one
                sent_at = loop.time()
            if loop.time() - sent_at >= BOOKMARK_S and isinstance(item, Changes):
                await _send(send, _bookmark(item.revision))
                sent_at = loop.time()
            item = await anext(self._items)

    def _events(self, item: FeedItem) -> Iterator[bytes]:
        if isinstance(item, FeedSnapshot):
            yield from _snapshot(item.revision, iter(item.records))
        elif isinstance(item, Changes):
            if self._services:
                yield from _changes(item.revision, self._wanted_of(item.changes))
            else:
                yield self._streams.encoded(item.revision, item.changes)
        else:
            yield _bookmark(item)

    def _wanted_of(self, changes: list[Change]) -> list[Change]:
        return [c for c in changes if c.record.instance.service in self._services]


def _snapshot(revision: Revision, records: Iterator[Record]) -> Iterator[bytes]:
    yield b'event: snapshot\nid: %d\ndata: {"revision":%d,"instances":[' % (revision, revision)
    separator = b""
    while views := list(map(instance_view, islice(records, _RECORDS_AT_ONCE))):
        yield separator + _encode(views)[1:-1]
        separator = b","
    yield b"]}\n\n"


def _changes(revision: Revision, changes: list[Change]) -> Iterator[bytes]:
    """One event for each; only the last of a revision has an id, so none of it can be missed."""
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


async def _send(send: Send, data: bytes) -> None:
    await send({"type": "http.response.body", "body": data, "more_body": True})
