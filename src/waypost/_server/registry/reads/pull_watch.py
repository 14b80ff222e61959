"""A watch for a reader that asks for each item when it is ready.

It keeps only a few changes for the reader.  What changes beyond that is taken from the catalog's
history when the reader returns, with only the latest change of each instance.  A reader that never
returns therefore costs little.
"""

import asyncio
from collections.abc import Collection
from typing import Final

import msgspec

from waypost._protocol.wire import Changes
from waypost._server.catalog.rows import Records
from waypost._server.registry.reads.watches import Burst, Watches

FEEDS_MAX: Final = 1024
_PENDING_CHANGES_MAX: Final = 256


class FeedSnapshot(msgspec.Struct, frozen=True):
    revision: int
    records: Records


FeedItem = FeedSnapshot | Changes | int
"""A snapshot, changes, or the bare revision of a bookmark."""


class Feed:
    """One watch and the items that its reader has not taken yet."""

    def __init__(
        self,
        watches: Watches,
        service: str,
        since: int,
        *,
        sees_by: bool = False,
        only: Collection[str] = (),
    ) -> None:
        self._watches = watches
        self._pending: list[FeedItem] = []
        self._pending_changes = 0
        self._wake = asyncio.Event()
        self._watcher = watches.begin(
            service, self, since, confirms=False, sees_by=sees_by, only=only
        )

    @property
    def is_slow(self) -> bool:
        """Whether the reader should take what is pending before it gets more."""
        return self._pending_changes >= _PENDING_CHANGES_MAX

    def send_snapshot(self, revision: int, records: Records) -> None:
        """Replace everything that was pending, since the snapshot includes it."""
        self._pending = [FeedSnapshot(revision, records)]
        self._pending_changes = _PENDING_CHANGES_MAX
        self._wake.set()

    def send_burst(self, burst: Burst) -> None:
        self._pending.append(Changes(burst.revision, burst.changes))
        self._pending_changes += len(burst.changes)
        self._wake.set()

    def send_bookmark(self, revision: int) -> None:
        if not self._pending:
            self._pending.append(revision)
            self._wake.set()

    async def take(self) -> FeedItem:
        """Return the next item, and wait for one if necessary."""
        while not self._pending:
            self._wake.clear()
            await self._wake.wait()
        item = self._pending.pop(0)
        if not self._pending:
            self._pending_changes = 0
            self._watches.catch_up(self._watcher)
        return item

    def close(self) -> None:
        self._watches.end(self._watcher)
