"""Blocking queries, which delay a response until the requested data changes.

Each query reads a ``Topic``. A client that sends the index of its last response is blocked until
the topic changes after that index. If the wait times out, the client receives the unchanged data.
The index is a registry revision, and these invariants hold:

- A response's index is never higher than the revision of the data in that response.
- Every later change to the topic has a higher index.
- Therefore a client never misses a change and never sees its index decrease, even if it sends its
  next query to another node.

If the client's index is ahead of this node, the query waits for the node to catch up. If that takes
longer than the client's wait time or the quorum timeout, the query fails, so that the client tries
another node. If a quorum confirms that no such revision exists, the index predates a restore or a
loss of data. The query then returns the lower, current index after ``AHEAD_S``, which makes the
client start over.

An empty result carries the current revision as its index. That is at least the revision of any
deletion, so no tombstones are needed.

Waking a query only queues it, and it checks its topic in a later time slice (see ``scheduler``).

Source: Consul's documentation of blocking queries, and ``agent/blockingquery``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import Final, Protocol

from waypost._compat.consul.catalog_view import listed_tags
from waypost._compat.consul.names import listed_name, node_of
from waypost._os.rng import random
from waypost._protocol.access.key_names import full_key
from waypost._server.api.http_server.request import ClientGone, Request
from waypost._server.catalog.rows import Records
from waypost._server.catalog.tables.events import UserEvent
from waypost._server.indexes import discard_from
from waypost._server.registry.auth.principals import current_account
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.watches import ChangeBatch, WatchOptions
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.scheduler import Wakeup, scheduler
from waypost._server.tenants import SharedLimit
from waypost.model import Record, Revision, ServiceName, namespace_of

TIMED: Final = 1 << 50
"""The lowest time-based index. Smaller indexes are catalog revisions.

The ``spill_over`` module explains time-based indexes. The value is well below 2**53, so that
JavaScript clients can represent these indexes exactly.
"""
AHEAD_S: Final = 2.0
"""The maximum wait for a query whose index is higher than any revision in the cluster.

Clients send such indexes after the cluster is restored from a backup. A short wait gives the client
a valid index quickly. Without any wait, a client that keeps sending its old index would poll in a
tight loop.
"""
JITTER: Final = 16
"""The divisor for the random jitter that is added to each wait.

As in Consul, a wait is extended by up to 1/16 so that clients don't all time out together.
"""
WAITING_MAX: Final = 20_000
"""The maximum number of queries per node that may block for their full wait time.

To limit memory use, additional queries block for at most ``CROWDED_WAIT_S``. So do the queries of a
tenant that has its share.
"""
CROWDED_WAIT_S: Final = 1.0
"""The maximum wait once ``WAITING_MAX`` queries are already blocked.

The additional clients effectively fall back to polling once per second.
"""

Wake = Callable[[], None]
"""A callback that makes one waiting query check its topic again."""
COALESCE_S: Final = 0.01
"""The delay between a catalog change and the refresh of a ``Table`` topic.

The delay allows a burst of changes to be handled by a single refresh.
"""
Digest = Callable[[CatalogReader, ServiceName], Awaitable[Hashable]]
"""A function that reduces a service to the property that a ``DigestTable`` follows."""


class Topic(Protocol):
    """The data that a blocking query reads and waits on."""

    def index(self) -> Revision:
        """Return the index of the current data, which is at most the registry's revision."""
        ...

    def has_changed(self, since: Revision) -> bool:
        """Return True if the data may have changed after ``since``, a past or current revision."""
        ...

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` on every future change. Return a function that cancels the watch."""
        ...


class Waits:
    """The set of blocking queries that are currently waiting."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: dict[Wake, None] = {}
        self._shares = SharedLimit(WAITING_MAX)
        self.is_closing = False

    def __len__(self) -> int:
        return len(self._wakes)

    def close(self) -> None:
        """Wake all waiting queries, and stop new queries from blocking."""
        self.is_closing = True
        for wake in list(self._wakes):
            wake()

    async def hold(self, topic: Topic, since: Revision, wait_s: float, request: Request) -> int:
        """Wait until the topic changes or ``wait_s`` elapses, and return the response's index.

        The caller must read the data afterwards, so that the data is at least as recent as the
        index.

        Raises:
            ClientGone: The client disconnected while waiting.
            TooStale: This node may be behind the index that the client has already seen.
        """
        is_known_revision = _is_timed(topic, since) or await self._reads.has_reached(since, wait_s)
        if not is_known_revision:
            wait_s = min(wait_s, AHEAD_S)

        is_blocking = since > 0 and not request.is_repeated
        if is_blocking and not self._is_over(topic, since):
            await self._wait(topic, since, wait_s, request)

        # The index never decreases, unless the client sent a revision that does not exist.
        lowest = since if is_known_revision else 1
        return max(topic.index(), lowest, 1)

    def _is_over(self, topic: Topic, since: Revision) -> bool:
        """Return True if a query should stop waiting, for a change or because the server stops."""
        has_reached = self._reads.revision >= since or _is_timed(topic, since)
        return self.is_closing or (has_reached and topic.has_changed(since))

    async def _wait(self, topic: Topic, since: Revision, wait_s: float, request: Request) -> None:
        loop = asyncio.get_running_loop()
        account = current_account()
        is_crowded = len(self._wakes) >= WAITING_MAX
        if is_crowded or (account and not self._shares.room(account)):
            account = ""  # A short wait counts toward no account's share.
            wait_s = min(wait_s, CROWDED_WAIT_S)
        else:
            wait_s += random() * wait_s / JITTER

        slices = scheduler()
        is_time_up = False
        wakeup = Wakeup(slices)

        def wake(_: object = None) -> None:
            wakeup.wake()

        def time_up() -> None:
            nonlocal is_time_up
            is_time_up = True
            wake()

        # There is no await between checking the topic and watching it, so no change can be missed.
        unwatch = topic.watch(wake)
        self._wakes[wake] = None
        if account:
            self._shares.add(account)
        gone = request.disconnected()
        gone.add_done_callback(wake)
        timer = loop.call_later(wait_s, time_up)

        try:
            while True:
                await wakeup
                if gone.done():
                    raise ClientGone
                if is_time_up or self._is_over(topic, since):
                    return
                wakeup = Wakeup(slices)
        finally:
            unwatch()
            timer.cancel()
            gone.remove_done_callback(wake)
            gone.cancel()
            self._wakes.pop(wake, None)
            if account:
                self._shares.add(account, -1)


def _is_timed(topic: Topic, since: Revision) -> bool:
    """Return True if the client's index and the topic's are both time-based. See ``TIMED``."""
    return since >= TIMED and topic.index() >= TIMED


def remaining(wait_s: float) -> Callable[[], float]:
    """Start a countdown and return a function that reports the remaining seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    return lambda: deadline - loop.time()


class ServiceTopics:
    """Creates ``ServiceTopic`` objects and wakes blocked queries when a health check changes."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: dict[ServiceName, dict[Wake, None]] = {}
        self._stop: Callable[[], None] | None = None

    def topic(self, name: ServiceName) -> "ServiceTopic":
        return ServiceTopic(self, self._reads, name)

    def watch_checks(self, name: ServiceName, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a check or node that affects the service changes."""
        if self._stop is None:
            self._stop = self._reads.on_checks(self._rechecked)
        self._wakes.setdefault(name, {})[wake] = None

        def unwatch() -> None:
            discard_from(self._wakes, name, wake)
            if not self._wakes and self._stop is not None:
                self._stop()
                self._stop = None

        return unwatch

    def _rechecked(self, revision: Revision, services: Sequence[ServiceName]) -> None:  # noqa: ARG002
        for name in services:
            for wake in list(self._wakes.get(name, ())):
                wake()


class ServiceTopic:
    """A topic for one service's instances, their checks and the checks of their nodes."""

    __slots__ = ("_name", "_reads", "_services")

    def __init__(self, services: ServiceTopics, reads: ReadView, name: ServiceName) -> None:
        self._services = services
        self._reads = reads
        self._name = name

    def index(self) -> Revision:
        """Return the revision of the service's last change. See ``service_index``."""
        return service_index(self._reads.catalog, self._name)

    def has_changed(self, since: Revision) -> bool:
        """Return True if the service changed, or may have been removed, after ``since``."""
        catalog = self._reads.catalog
        if catalog.service(self._name) is not None:
            return service_index(catalog, self._name) > since
        return catalog.may_have_changed(self._name, since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever the service changes. Return a function that cancels the watch.

        The blocking query is registered as a watcher of the service. Draining an instance waits
        until all watchers have confirmed the change or ended. This watcher ends when the woken
        query runs, so a drain waits for that.
        """
        stop = wake_on_change(self._reads, self._name, wake, delays_drains=True)
        unwatch = self._services.watch_checks(self._name, wake)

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


class Constant:
    """A topic that never changes while the server is running."""

    __slots__ = ()

    def index(self) -> Revision:
        return 1

    def has_changed(self, since: Revision) -> bool:  # noqa: ARG002
        return False

    def watch(self, wake: Wake) -> Callable[[], None]:  # noqa: ARG002
        return _nothing


CONSTANT: Final = Constant()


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


def _nothing() -> None:
    pass


# Topics for keys, lock sessions and events


class KeyTopic:
    """The topic that a blocking query for a single key waits on.

    As in Consul, the index of a missing key or an empty prefix is the index of the whole key store.
    Creating the key then produces a higher index, and a query with a lower index returns
    immediately. Some clients, such as Spring Cloud Consul Config, poll several prefixes in turn.
    They rely on this behavior so that they don't block on an empty prefix while another prefix
    changes. For the same reason, a query for an empty prefix is also woken by changes to
    neighboring keys.

    Only relevant changes wake the topic, so ``has_changed`` returns True after any wakeup. This
    avoids rescanning a large prefix for every waiting query.
    """

    __slots__ = ("_key", "_reads", "_was_woken")

    def __init__(self, reads: ReadView, key: str) -> None:
        self._reads = reads
        self._key = key
        self._was_woken = False

    def index(self) -> Revision:
        """Return the key's revision, or the key store's revision if the key does not exist."""
        pair = self._reads.catalog.keys.find(self._key)
        return self._reads.catalog.keys.revision if pair is None else pair.revision

    def has_changed(self, since: Revision) -> bool:
        """Return True if the key was set or deleted after ``since``.

        If the key does not exist, return True if any key was changed after ``since``.
        """
        return self._was_woken or self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        def woken() -> None:
            self._was_woken = True
            wake()

        return self._reads.key_waits.on_key(self._key, woken)


class PrefixTopic:
    """A topic for all keys with a given prefix."""

    __slots__ = ("_prefix", "_reads", "_was_woken")

    def __init__(self, reads: ReadView, prefix: str) -> None:
        self._reads = reads
        self._prefix = prefix
        self._was_woken = False

    def index(self) -> Revision:
        """Return the revision of the last change under the prefix.

        If no key has the prefix, return the revision of the whole key store.
        """
        return self._reads.catalog.keys.revision_under(self._prefix)

    def has_changed(self, since: Revision) -> bool:
        """Return True if a key under the prefix was set or deleted after ``since``."""
        return self._was_woken or self._reads.catalog.keys.has_changed_under(self._prefix, since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` whenever a key under the prefix changes.

        If no key has the prefix, watch the nearest prefix in its namespace that does have keys.
        """

        def woken() -> None:
            self._was_woken = True
            wake()

        nearest = self._reads.catalog.keys.nearest(self._prefix)
        root = full_key("", namespace_of(self._prefix))
        # A prefix that is shorter than the namespace's root would cover other namespaces too.
        return self._reads.key_waits.on_prefix(max(nearest, root, key=len), woken)


class LockSessionsTopic:
    """A topic for all lock sessions."""

    __slots__ = ("_reads",)

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads

    def index(self) -> Revision:
        """Return the revision at which a lock session was last created or destroyed."""
        return self._reads.catalog.lock_sessions.revision

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self._reads.key_waits.on_lock_sessions(wake)


class EventsTopic:
    """A topic for the recent events of a namespace, optionally restricted to one event name."""

    __slots__ = ("_name", "_reads")

    def __init__(self, reads: ReadView, name: str) -> None:
        self._reads = reads
        self._name = name

    def matches(self, event: UserEvent) -> bool:
        # A topic without an event name has the root of its namespace as its name.
        namespace_root = full_key("", namespace_of(event.name))
        return self._name in (event.name, namespace_root)

    def index(self) -> Revision:
        """Return the revision of the last matching event, or of the last event if none matches."""
        events = self._reads.catalog.events.latest
        for event in reversed(events):
            if self.matches(event):
                return event.revision
        return events[-1].revision if events else 0

    def has_changed(self, since: Revision) -> bool:
        """Return True if a matching event may have been fired after ``since``.

        Only recent events are retained. If an event fired after ``since`` may already have been
        discarded, assume that it matched.
        """
        events = self._reads.catalog.events.latest
        if len(events) == events.maxlen and events[0].revision > since:
            return True
        return any(event.revision > since and self.matches(event) for event in events)

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self._reads.key_waits.on_events(wake)


class Table:
    """A topic for all services, which changes whenever any instance changes."""

    is_slow = False

    def __init__(self, reads: ReadView, others: Callable[[], Revision]) -> None:
        """Create the topic.

        ``others`` returns the latest revision of any additional data that the query reads, such as
        nodes.
        """
        self._reads = reads
        self._others = others
        self._notified_revision: Revision = -1
        """The index at which the waiting queries were last woken."""
        self._wakes: dict[Wake, None] = {}
        self._stops: list[Callable[[], None]] = []
        self._wake_task: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Bring the index up to date.

        The base implementation does nothing. ``DigestTable`` overrides it.
        """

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


class DigestTable(Table):
    """A topic for one property of all services, such as their tags or their nodes.

    The table stores a digest of each service and the revision at which a digest last changed. It is
    refreshed on each request, and shortly after each change while queries are waiting. As a result,
    changes to other properties wake no queries, and an unused table costs nothing.

    Removing a service advances the index to the current revision.
    """

    def __init__(self, reads: ReadView, digest: Digest, others: Callable[[], Revision]) -> None:
        super().__init__(reads, others)
        self._digest = digest
        self.rows: dict[ServiceName, Hashable] = {}
        """The digest of each service, as of the last ``refresh``."""
        self._revisions: dict[ServiceName, Revision] = {}
        """The revision of each service when its digest was computed."""
        self._changed: Revision = 0
        """The revision of the most recent digest change found so far."""
        self._seen: Revision = -1
        """The revision up to which all changes have been processed, or -1 before the first refresh.

        Some later changes may also have been processed, because other tasks can modify the catalog
        during a refresh.
        """
        self._refreshing = asyncio.Lock()
        reads.on_removal(self.rows, self._forget)

    def index(self) -> Revision:
        # The index must not pass ``_seen``. A refresh may have found one later change but missed
        # an earlier one, and a client with the higher index would never hear of that one.
        return max(min(self._changed, self._seen), self._others())

    async def refresh(self) -> None:
        needed = self._reads.catalog.history.revision
        if self._seen >= needed:
            return

        async with self._refreshing:
            if self._seen >= needed:
                return
            catalog = self._reads.catalog
            began = catalog.revision

            # The first refresh has no earlier digests to compare with, so it cannot detect removed
            # services. Assume that the table changed at the current revision.
            if self._seen < 0:
                self._changed = began

            async for name in cooperatively({*catalog.service_names(), *self.rows}):
                await self._refresh_one(catalog, name)
            self._seen = began

    def _forget(self, name: ServiceName) -> None:
        if self._revisions.pop(name, None) is not None:
            del self.rows[name]
            self._changed = self._reads.catalog.revision

    async def _refresh_one(self, catalog: CatalogReader, name: ServiceName) -> None:
        revision = catalog.service_revision(name)
        if revision == self._revisions.get(name):
            return
        if revision is None:
            self._forget(name)
            return

        digest = await self._digest(catalog, name)
        if self._reads.catalog.service(name) is None:
            self._forget(name)
            return

        self._revisions[name] = revision
        if self.rows.get(name) != digest:
            self.rows[name] = digest
            self._changed = max(self._changed, revision)


async def tags_digest(catalog: CatalogReader, name: ServiceName) -> Hashable:
    """Return the service's display name and the sorted tags of all its instances."""
    tags = set[str]()
    oldest = list[Record]()  # At most one record, in the list that ``listed_name`` expects.
    async for record in cooperatively(catalog.records(name)):
        tags.update(listed_tags(record))
        if not oldest or record.instance.incarnation < oldest[0].instance.incarnation:
            oldest = [record]
    return listed_name(name, oldest), tuple(sorted(tags))


async def nodes_digest(catalog: CatalogReader, name: ServiceName) -> Hashable:
    """Return a hash of the node names and hosts of the service's instances.

    The hosts are included because a node without a registered address uses its instance's host.
    """
    instances = (record.instance for record in catalog.records(name))
    hashes = {
        hash((node_of(instance), instance.host)) async for instance in cooperatively(instances)
    }
    return hash(frozenset(hashes))
