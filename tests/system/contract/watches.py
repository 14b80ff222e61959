"""Helpers that record the changes of a watch."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from tests.support.native_peer import Peer
from waypost._base.protocol.native import wire
from waypost._client.registry import Registry
from waypost.model import Change


class WatchRecorder:
    """Receives the changes of a watch on request, and records them."""

    def __init__(self, receive: Callable[[], Awaitable[Change]]) -> None:
        self._receive = receive
        self.changes: list[Change] = []

    async def next(self) -> Change:
        change = await self._receive()
        self.changes.append(change)
        return change

    async def next_of(self, kind: str, instance_id: str = "") -> Change:
        """Receive changes until one has this kind and, if given, this instance id."""
        while True:
            change = await self.next()
            if change.kind == kind and instance_id in ("", change.record.instance.id):
                return change

    @property
    def kinds(self) -> list[str]:
        return [change.kind for change in self.changes]


@asynccontextmanager
async def client_watch(registry: Registry, service: str) -> AsyncIterator[WatchRecorder]:
    """Watch with the client library, and wait for the snapshot."""
    async with registry.watch(service) as watch:
        await watch.ready()
        yield WatchRecorder(watch.__anext__)


async def raw_watch(peer: Peer, service: str, since: int = 0) -> WatchRecorder:
    """Watch over a raw connection, and record the changes that follow the snapshot.

    The watch does not confirm drains.
    """
    frame_id = peer.request(wire.WATCH, wire.Watch(service, since))
    waiting: list[Change] = []
    if not since:
        wire.decode_snapshot(await peer.receive(wire.SNAPSHOT, frame_id))

    async def receive() -> Change:
        while not waiting:
            kind, _, body = await peer.frame()
            assert kind in (wire.CHANGES, wire.BOOKMARK, wire.CONFIRM), kind
            if kind == wire.CHANGES:
                waiting.extend(wire.decode_changes(body).changes)
        return waiting.pop(0)

    return WatchRecorder(receive)
