"""The topics of the blocking queries: services, keys, lock sessions, events and tables.

Each class implements the protocol ``blocking_queries.Topic``.

A ``Table`` lists something from all services, and wakes its queries after a change to any instance.
A ``DigestTable`` wakes them only if the change affects the property that they list, such as the
tags.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from waypost._base.protocol.access.key_names import full_key
from waypost._compat.consul.blocking_queries import Wake
from waypost._compat.consul.names import listed_name, node_of
from waypost._compat.consul.service_view import listed_tags
from waypost._server.catalog.rows import Records
from waypost._server.catalog.tables.events import UserEvent
from waypost._server.indexes import discard_from
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.watcher import ChangeBatch, WatchOptions
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost.model import Record, Revision, ServiceName, namespace_of

# The delay before a `Table` topic is refreshed, so that one refresh handles a burst of changes.
COALESCE_S: Final = 0.01


class Table:
    """A topic for all services, which changes whenever any instance changes."""

    is_slow = False

    def __init__(self, reads: ReadView, others: Callable[[], Revision]) -> None:
        """Create the topic.

        ``others`` returns the latest revision of any other data that the query reads, such as
        nodes.
        """
        self._reads = reads
        self._others = others
        # The index at which the waiting queries were last woken.
        self._notified_revision: Revision = -1
        self._wakes: dict[Wake, None] = {}
        self._stops: list[Callable[[], None]] = []
        self._wake_task: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Bring the index up to date, which only a ``DigestTable`` needs."""

    # The Topic interface

    def index(self) -> Revision:
        return max(self._reads.catalog.history.revision, self._others())

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        if not self._wakes:
            self._stops = [
                self._reads.listen("", self),
                self._reads.on_checks(lambda revision, services: self._schedule_wake()),  # noqa: ARG005
            ]
            # Schedule a refresh now, because the catalog may have changed while no query was
            # watching.
            self._schedule_wake()
        self._wakes[wake] = None

        def unwatch() -> None:
            self._wakes.pop(wake, None)
            if not self._wakes:
                for stop in self._stops:
                    stop()
                self._stops = []
                if self._wake_task is not None:
                    self._wake_task.cancel()
                    self._wake_task = None

        return unwatch

    # Callbacks for the registry watch on all services

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._schedule_wake()

    def send_changes(self, batch: ChangeBatch) -> None:  # noqa: ARG002
        self._schedule_wake()

    def send_bookmark(self, revision: int) -> None:
        """Ignore the bookmark, which only reports the current revision and contains no changes."""

    def _schedule_wake(self) -> None:
        """Start the task that refreshes the index and wakes the queries, unless it is running."""
        if self._wake_task is None:
            self._wake_task = asyncio.create_task(self._wake_when_changed())

    async def _wake_when_changed(self) -> None:
        # The catalog can change during a refresh, so repeat until the revision stays the same.
        looked_at = -1
        while looked_at != self._reads.revision:
            await asyncio.sleep(COALESCE_S)
            looked_at = self._reads.revision
            await self.refresh()
            if (index := self.index()) != self._notified_revision:
                self._notified_revision = index
                for wake in list(self._wakes):
                    wake()
        self._wake_task = None


class DigestTable[Digest](Table):
    """A topic for one property of all services, such as their tags or their nodes.

    The table stores the value of that property, or a hash of it, as the digest of each service, and
    its index is the revision at which a digest last changed. Removing a service advances the index
    to the current revision.

    The table is refreshed on each request, and shortly after each change while queries are waiting.
    As a result, changes to other properties wake no queries, and an unused table costs nothing.
    """

    def __init__(
        self,
        reads: ReadView,
        digest: Callable[[CatalogReader, ServiceName], Awaitable[Digest]],
        others: Callable[[], Revision],
    ) -> None:
        super().__init__(reads, others)
        self._digest = digest

        # The digest of each service, as of the last `refresh`.
        self.rows: dict[ServiceName, Digest] = {}

        # The revision of each service when its digest was computed.
        self._digested_at: dict[ServiceName, Revision] = {}

        # The revision of the most recent digest change found so far.
        self._last_change: Revision = 0

        # The revision up to which all changes have been processed, or -1 before the first refresh.
        # Some later changes may also have been processed, because other tasks can modify the
        # catalog during a refresh.
        self._processed_up_to: Revision = -1
        self._refreshing = asyncio.Lock()
        # A refresh may never come, so free a service's row as soon as the service is removed.
        # ``on_removal`` reports only the services that are keys of the given table.
        reads.on_removal(self.rows, self._forget)

    def index(self) -> Revision:
        # A refresh may have found a change at revision 12 but missed one at 11, because it had
        # already passed that service. A client with the index 12 would never hear of the missed
        # change, so the index must not exceed the revision that has been processed completely.
        own_index = min(self._last_change, self._processed_up_to)
        return max(own_index, self._others())

    async def refresh(self) -> None:
        # The catalog's revision advances with every write, but the history's revision is that of
        # the last change to an instance. Only such a change requires a refresh.
        needed = self._reads.catalog.history.revision
        if self._processed_up_to >= needed:
            return

        async with self._refreshing:
            if self._processed_up_to >= needed:
                return  # Another task has refreshed the table while this one waited for the lock.
            catalog = self._reads.catalog
            began = catalog.revision  # The pass below sees all changes up to this revision.

            # The first refresh has no earlier digests to compare with, so it cannot detect removed
            # services. Assume that the table changed at the current revision.
            if self._processed_up_to < 0:
                self._last_change = began

            async for name in cooperatively({*catalog.service_names(), *self.rows}):
                await self._refresh_one(catalog, name)
            self._processed_up_to = began

    def _forget(self, name: ServiceName) -> None:
        if self._digested_at.pop(name, None) is not None:
            del self.rows[name]
            self._last_change = self._reads.catalog.revision

    async def _refresh_one(self, catalog: CatalogReader, name: ServiceName) -> None:
        revision = catalog.service_revision(name)
        if revision == self._digested_at.get(name):
            return
        if revision is None:
            self._forget(name)
            return

        digest = await self._digest(catalog, name)
        if self._reads.catalog.service(name) is None:
            self._forget(name)  # The service was removed while its digest was being computed.
            return

        self._digested_at[name] = revision
        if self.rows.get(name) != digest:
            self.rows[name] = digest
            self._last_change = max(self._last_change, revision)


class ServiceTags(msgspec.Struct, frozen=True, gc=False):
    # The name in Consul's dotted form, in the letter case of the service's oldest instance.
    spelled_name: str
    tags: tuple[str, ...]  # The sorted tags of all instances.


async def tags_digest(catalog: CatalogReader, name: ServiceName) -> ServiceTags:
    tags = set[str]()
    oldest = list[Record]()  # At most one record, in the list that ``listed_name`` expects.
    async for record in cooperatively(catalog.records(name)):
        tags.update(listed_tags(record))
        if not oldest or record.instance.incarnation < oldest[0].instance.incarnation:
            oldest = [record]
    return ServiceTags(listed_name(name, oldest), tuple(sorted(tags)))


async def nodes_digest(catalog: CatalogReader, name: ServiceName) -> int:
    """Return a hash of the node names and hosts of the service's instances.

    The hosts are included because a node without a registered address uses its instance's host.
    """
    instances = (record.instance for record in catalog.records(name))
    hashes = {
        hash((node_of(instance), instance.host)) async for instance in cooperatively(instances)
    }
    return hash(frozenset(hashes))


class ServiceTopics:
    """Creates ``ServiceTopic`` objects and wakes blocked queries when a health check changes."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: dict[ServiceName, dict[Wake, None]] = {}
        # Ends the subscription to check changes, which exists only while a query is waiting.
        self._stop_listening: Callable[[], None] | None = None

    def topic(self, name: ServiceName) -> ServiceTopic:
        return ServiceTopic(self, self._reads, name)

    def watch_checks(self, name: ServiceName, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a check or node that affects the service changes."""
        if self._stop_listening is None:
            self._stop_listening = self._reads.on_checks(self._on_checks_changed)
        self._wakes.setdefault(name, {})[wake] = None

        def unwatch() -> None:
            discard_from(self._wakes, name, wake)
            if not self._wakes and self._stop_listening is not None:
                self._stop_listening()
                self._stop_listening = None

        return unwatch

    def _on_checks_changed(self, revision: Revision, services: Sequence[ServiceName]) -> None:  # noqa: ARG002
        for name in services:
            for wake in list(self._wakes.get(name, ())):
                wake()


class ServiceTopic(msgspec.Struct, eq=False):
    """A topic for one service's instances, their checks and the checks of their nodes."""

    services: ServiceTopics
    reads: ReadView
    name: ServiceName

    def index(self) -> Revision:
        return service_index(self.reads.catalog, self.name)

    def has_changed(self, since: Revision) -> bool:
        """Return True if the service changed, or may have been removed, after ``since``."""
        catalog = self.reads.catalog
        if catalog.service(self.name) is not None:
            return service_index(catalog, self.name) > since
        return catalog.may_have_changed(self.name, since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Register the blocking query as a watcher of the service.

        Draining an instance waits until all watchers have confirmed the change or ended. This
        watcher ends when the woken query runs, so a drain waits for that.
        """
        stop = wake_on_change(self.reads, self.name, wake, delays_drains=True)
        unwatch = self.services.watch_checks(self.name, wake)

        def end() -> None:
            stop()
            unwatch()

        return end


def service_index(catalog: CatalogReader, name: ServiceName) -> Revision:
    """Return the revision of the last change to a service or its checks.

    If the service does not exist, return the current revision of the catalog.
    """
    revision = catalog.service_revision(name)
    if revision is None:
        return catalog.revision
    return max(revision, catalog.checks.revision_of(name))


def wake_on_change(
    reads: ReadView, name: ServiceName, wake: Wake, *, delays_drains: bool = False
) -> Callable[[], None]:
    """Call ``wake`` after each change to a service. Return a function that cancels the watch."""
    options = WatchOptions(confirms=delays_drains)
    watcher = reads.begin_watch(name, _WakingReader(wake), reads.revision, options)
    return partial(reads.end_watch, watcher)


class _WakingReader:
    """A watch reader that discards the changes and only wakes a blocking query."""

    __slots__ = ("_wake",)
    is_slow = False

    def __init__(self, wake: Wake) -> None:
        self._wake = wake

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._wake()

    def send_changes(self, batch: ChangeBatch) -> None:  # noqa: ARG002
        self._wake()

    def send_bookmark(self, revision: int) -> None:
        pass


# Topics for keys, lock sessions and events


class KeyTopic(msgspec.Struct, eq=False):
    """The topic that a blocking query for a single key waits on.

    As in Consul, the index of a missing key is the index of the whole key store. Creating the key
    then produces a higher index, and a query with a lower index returns immediately.
    """

    reads: ReadView
    key: str
    was_woken: bool = False  # True once the watch has reported a change to the key.

    def index(self) -> Revision:
        """Return the key's revision, or the key store's revision if the key does not exist."""
        pair = self.reads.catalog.keys.find(self.key)
        return self.reads.catalog.keys.revision if pair is None else pair.revision

    def has_changed(self, since: Revision) -> bool:
        """Return True if the key was set or deleted after ``since``.

        If the key does not exist, return True if any key was changed after ``since``.
        """
        return self.was_woken or self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        def woken() -> None:
            self.was_woken = True
            wake()

        return self.reads.key_waits.on_key(self.key, woken)


class PrefixTopic(msgspec.Struct, eq=False):
    """A topic for all keys with a given prefix.

    A prefix without any keys is a special case. As in Consul, its index is the index of the whole
    key store, and changes to neighboring keys end the wait too. Some clients, such as Spring Cloud
    Consul Config, poll several prefixes in turn. They would otherwise stay blocked on an empty
    prefix while another of their prefixes changes.
    """

    reads: ReadView
    prefix: str
    # True once the watch has seen a change, so that `has_changed` can skip its scan.
    was_woken: bool = False

    def index(self) -> Revision:
        """Return the revision of the last change under the prefix.

        If no key has the prefix, return the revision of the whole key store.
        """
        return self.reads.catalog.keys.revision_under(self.prefix)

    def has_changed(self, since: Revision) -> bool:
        return self.was_woken or self.reads.catalog.keys.has_changed_under(self.prefix, since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a key under the prefix changes.

        If no key has the prefix, watch its longest leading part that some key does have. For the
        prefix ``config/web/``, that is ``config/`` if the only key is ``config/db/url``.
        """

        def woken() -> None:
            self.was_woken = True
            wake()

        watched = self.reads.catalog.keys.nearest(self.prefix)
        namespace_root = full_key("", namespace_of(self.prefix))
        if len(watched) < len(namespace_root):
            watched = namespace_root  # A shorter prefix would cover other namespaces too.
        return self.reads.key_waits.on_prefix(watched, woken)


class LockSessionsTopic(msgspec.Struct, eq=False):
    reads: ReadView

    def index(self) -> Revision:
        """Return the revision at which a lock session was last created or destroyed."""
        return self.reads.catalog.lock_sessions.revision

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self.reads.key_waits.on_lock_sessions(wake)


class EventsTopic(msgspec.Struct, eq=False):
    """A topic for the recent events of a namespace, optionally restricted to one event name."""

    reads: ReadView
    name: str  # An event's full name, or the root of a namespace to select all of its events.

    def matches(self, event: UserEvent) -> bool:
        namespace_root = full_key("", namespace_of(event.name))
        return self.name in (event.name, namespace_root)

    def index(self) -> Revision:
        """Return the revision of the last matching event, or of the last event if none matches."""
        events = self.reads.catalog.events.latest
        for event in reversed(events):
            if self.matches(event):
                return event.revision
        return events[-1].revision if events else 0

    def has_changed(self, since: Revision) -> bool:
        """Return True if a matching event may have been fired after ``since``.

        Only recent events are retained. If an event fired after ``since`` may already have been
        discarded, assume that it matched.
        """
        events = self.reads.catalog.events.latest
        if len(events) == events.maxlen and events[0].revision > since:
            return True
        return any(event.revision > since and self.matches(event) for event in events)

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self.reads.key_waits.on_events(wake)
