"""A pull-based watch, whose reader requests each item when it is ready.

Only a few changes are buffered. If the reader falls further behind, it later receives the latest
change of each instance from the catalog's history. A stalled reader therefore uses little memory.
"""

import asyncio
from collections.abc import AsyncGenerator, Collection
from typing import Final

import msgspec

from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Records
from waypost._server.registry.auth.limits import share_of
from waypost._server.registry.auth.needs import Needs
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.reads.watcher import ChangeBatch, WatchOptions
from waypost._server.registry.views.interface import ReadView

# The limit on a node's event streams. Each tenant has a share (see `tenants`).
FEEDS_MAX: Final = 1024

# The number of buffered changes at which delivery to a stream is paused. The limit bounds the
# memory use of each stream.
_PENDING_CHANGES_MAX: Final = 256


class FeedSnapshot(msgspec.Struct, frozen=True):
    revision: int
    records: Records
    # The routing rule, if any, of each service that involves another site (a linked registry).
    # Every change to such a service causes a new snapshot.
    remote: dict[str, RoutingRule | None]


# An item in a feed: a snapshot, a batch of changes, or the current revision if nothing changed.
FeedItem = FeedSnapshot | ChangeBatch | int


class Feed:
    """A watch with a buffer of items that its reader has not consumed yet.

    The node's watch machinery fills the buffer through the ``send_`` methods, and the reader
    empties it with ``take``.
    """

    def __init__(self, reads: ReadView, service: str, since: int, options: WatchOptions) -> None:
        self._reads = reads

        # Whether the watch selects its services by name, instead of covering all of them.
        self._is_named = bool(service or options.only)

        self._pending: list[FeedItem] = []
        self._pending_changes = 0
        self._wake = asyncio.Event()
        self._watcher = reads.begin_watch(service, self, since, options)

    @property
    def is_slow(self) -> bool:
        return self._pending_changes >= _PENDING_CHANGES_MAX

    def send_snapshot(self, revision: int, records: Records) -> None:
        """Replace the buffered items with a snapshot, which supersedes them."""
        reads = self._reads
        names = records.services() if self._is_named else ()
        remote = {name: reads.catalog.routing(name) for name in names if not reads.is_local(name)}
        self._pending = [FeedSnapshot(revision, records, remote)]
        # A snapshot counts as a full buffer, so delivery pauses until the reader takes it.
        self._pending_changes = _PENDING_CHANGES_MAX
        self._wake.set()

    def send_changes(self, batch: ChangeBatch) -> None:
        if not batch.changes and not batch.rerouted:
            self.send_bookmark(batch.revision)
            return
        self._pending.append(batch)
        self._pending_changes += len(batch.changes) or len(batch.rerouted)
        self._wake.set()

    def send_bookmark(self, revision: int) -> None:
        """Tell an idle reader that nothing has changed up to ``revision``."""
        if not self._pending:
            self._pending.append(revision)
            self._wake.set()

    async def take(self) -> FeedItem:
        """Return the next item, waiting for one if necessary."""
        while not self._pending:
            self._wake.clear()
            await self._wake.wait()

        item = self._pending.pop(0)
        if not self._pending:
            self._pending_changes = 0
            self._reads.resume_watch(self._watcher)
        return item

    def close(self) -> None:
        self._reads.end_watch(self._watcher)


async def follow(
    reads: ReadView, principal: Principal | None, service: str, since: int, only: Collection[str]
) -> AsyncGenerator[FeedItem]:
    """Yield a snapshot or the changes after ``since``, and then each later change.

    An empty service name selects all services. In that case, a nonempty ``only`` restricts the
    services in snapshots. If the reader is slow, intermediate changes are skipped and only the
    latest state is yielded. A change of grants causes a new snapshot, or ``Denied``.
    """
    reads.admit("watch")
    if not await reads.has_reached(since):
        since = 0  # Revision 0 requests a snapshot.

    # A snapshot would replace the client's copy of a service. Fail rather than send one that lacks
    # the instances of a remote site that is not available. A client without a copy loses nothing,
    # so it fails only if this node knows nothing of the service.
    for name in only:
        if not reads.catalog.shows(name):
            continue  # The service is hidden from this client.
        client_has_copy = since != 0
        if client_has_copy or reads.catalog.service(name) is None:
            reads.require_sites(name)

    usage = principal.usage if principal else None
    needs = principal.needs if principal else Needs()
    with (
        share_of(usage, "event streams", FEEDS_MAX),
        needs.watching([service] if service else only),
    ):
        while True:
            grants = principal.identity.grants if principal else None
            # The author of a change is the identity that has made it.
            sees_authors = None if principal is None else principal.sees_authors(service)
            feed = Feed(reads, service, since, WatchOptions(sees_by=sees_authors, only=only))
            since = 0  # After a change of grants, the next feed starts with a snapshot.
            try:
                while True:
                    item = await feed.take()
                    if principal is not None and principal.identity.grants != grants:
                        break  # The item was filtered with the old grants.
                    yield item
            finally:
                feed.close()
