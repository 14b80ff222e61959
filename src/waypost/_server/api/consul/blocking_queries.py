"""Blocking queries: an answer that waits until what it reads has changed.

A query reads a ``Topic``.  A client that gives the index of its last answer waits until the topic
has changed since; when its time is up it is told what it knows already.  The index is a revision of
the registry, and these hold:

- an index that was told is not above the revision of the state that was told with it;
- whatever changes a topic later has a higher one;
- so a client that is told nothing has missed nothing, on whichever node it asks next, and is told
  an index that is not lower than the one it came with.

A client with an index that this node has yet to reach waits until it has; if that takes longer than
it would wait, or than a majority may take to answer, it is told so by an error, and asks elsewhere.
Only where a majority knows of nothing so new the index is from another life of the data: then the
lower one, ``AHEAD_S`` later, tells the client to begin anew.

An answer that found nothing has the index of the moment, which is not below that of whatever it
did not find; so what was deleted needs no memory of its own.

Source: Consul's documentation of blocking queries, and ``agent/blockingquery``.
"""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Final, Protocol

from starlette.types import Receive

from waypost._client.rng import random
from waypost._server.api.consul.names import listed_name, node_of
from waypost._server.api.http_server.disconnects import ClientGone, disconnected
from waypost._server.catalog.rows import Records
from waypost._server.registry.chunking import cooperatively
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.watches import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost.model import Revision, ServiceName

TIMED: Final = 1 << 50
"""An index from here on is no revision: see ``spill_over``.  JavaScript counts up to 2**53."""
AHEAD_S: Final = 2.0
JITTER: Final = 16
"""A wait is extended by up to this fraction of it, so that clients do not return all at once."""
WAITING_MAX: Final = 20_000
"""On one node; further queries wait no longer than ``CROWDED_WAIT_S``."""
CROWDED_WAIT_S: Final = 1.0

Wake = Callable[[], None]
LOOK_S: Final = 0.01
"""Changes within this time are examined together."""
Digest = Callable[[CatalogReader, ServiceName], Hashable]


class Topic(Protocol):
    """What a query reads."""

    def index(self) -> Revision:
        """The index of the present answer: at most the registry's revision."""
        ...

    def has_changed(self, since: Revision) -> bool:
        """Whether the answer may differ from the one at ``since``, which is not in the future."""
        ...

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` at each change from now on; returns a function that ends this."""
        ...


class Waits:
    """All blocking queries that wait at this door."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: set[Wake] = set()
        self.is_closing = False

    def __len__(self) -> int:
        return len(self._wakes)

    def close(self) -> None:
        """Answer all of them now; later queries do not wait."""
        self.is_closing = True
        for wake in list(self._wakes):
            wake()

    async def hold(self, topic: Topic, since: Revision, wait_s: float, receive: Receive) -> int:
        """Wait as asked, and return the index to answer with; raises ``ClientGone``.

        Raises ``TooStale`` where the answer might be older than what the client knows.  The answer
        is to be made before anything else is awaited.
        """
        is_known_revision = _is_timed(topic, since) or await self._reads.has_reached(since, wait_s)
        if not is_known_revision:
            wait_s = min(wait_s, AHEAD_S)
        if since > 0 and not self._is_over(topic, since):
            await self._wait(topic, since, wait_s, receive)
        return max(topic.index(), since if is_known_revision else 1, 1)

    def _is_over(self, topic: Topic, since: Revision) -> bool:
        has_reached = self._reads.revision >= since or _is_timed(topic, since)
        return self.is_closing or (has_reached and topic.has_changed(since))

    async def _wait(self, topic: Topic, since: Revision, wait_s: float, receive: Receive) -> None:
        loop = asyncio.get_running_loop()
        if len(self._wakes) >= WAITING_MAX:
            wait_s = min(wait_s, CROWDED_WAIT_S)
        else:
            wait_s += random() * wait_s / JITTER
        over: asyncio.Future[bool] = loop.create_future()

        def wake() -> None:
            if not over.done() and self._is_over(topic, since):
                over.set_result(True)

        def time_up() -> None:
            if not over.done():
                over.set_result(False)

        self._wakes.add(wake)
        gone = asyncio.ensure_future(disconnected(receive))
        timer = loop.call_later(wait_s, time_up)
        # Nothing is awaited between looking at the topic and watching it, so no change is missed.
        unwatch = topic.watch(wake)
        try:
            await asyncio.wait((over, gone), return_when=asyncio.FIRST_COMPLETED)
            if not over.done():
                raise ClientGone
        finally:
            unwatch()
            timer.cancel()
            gone.cancel()
            self._wakes.discard(wake)


def _is_timed(topic: Topic, since: Revision) -> bool:
    return since >= TIMED and topic.index() >= TIMED


def remaining(wait_s: float) -> Callable[[], float]:
    """Start a countdown; returns a function that tells how many seconds are left."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    return lambda: deadline - loop.time()


class ServiceTopics:
    """The topics of single services, and the queries that changes of their checks wake."""

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads
        self._wakes: dict[ServiceName, dict[Wake, None]] = {}
        self._stop: Callable[[], None] | None = None

    def topic(self, name: ServiceName) -> "ServiceTopic":
        return ServiceTopic(self, self._reads, name)

    def watch_checks(self, name: ServiceName, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` at each change of a check or of a node that affects a service."""
        if self._stop is None:
            self._stop = self._reads.on_checks(self._rechecked)
        self._wakes.setdefault(name, {})[wake] = None

        def unwatch() -> None:
            wakes = self._wakes[name]
            del wakes[wake]
            if not wakes:
                del self._wakes[name]
            if not self._wakes and self._stop is not None:
                self._stop()
                self._stop = None

        return unwatch

    def _rechecked(self, revision: Revision, services: Sequence[ServiceName]) -> None:  # noqa: ARG002
        for name in services:
            for wake in list(self._wakes.get(name, ())):
                wake()


class ServiceTopic:
    """The instances of one service, their checks, and those of their nodes."""

    __slots__ = ("_name", "_reads", "_services")

    def __init__(self, services: ServiceTopics, reads: ReadView, name: ServiceName) -> None:
        self._services = services
        self._reads = reads
        self._name = name

    def index(self) -> Revision:
        """The revision of its latest change; the present revision if there is no such service."""
        return service_index(self._reads.catalog, self._name)

    def has_changed(self, since: Revision) -> bool:
        """Whether it changed; of a removed service, whether it may have been removed since."""
        catalog = self._reads.catalog
        if catalog.service(self._name) is not None:
            return service_index(catalog, self._name) > since
        changes = catalog.since(self._name, since)
        return changes is None or bool(changes)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` at its changes, as a watch: a drain waits for these queries, too."""
        stop = self._reads.listen(self._name, WakingReader(wake))
        unwatch = self._services.watch_checks(self._name, wake)

        def end() -> None:
            stop()
            unwatch()

        return end


def service_index(catalog: CatalogReader, name: ServiceName) -> Revision:
    """The revision of a service's latest change; the present one if there is no such service."""
    revision = catalog.service_revision(name)
    if revision is None:
        return catalog.revision
    return max(revision, catalog.checks.revision_of(name))


class Constant:
    """A topic that does not change while this server runs."""

    __slots__ = ()

    def index(self) -> Revision:
        return 1

    def has_changed(self, since: Revision) -> bool:  # noqa: ARG002
        return False

    def watch(self, wake: Wake) -> Callable[[], None]:  # noqa: ARG002
        return _nothing


CONSTANT: Final = Constant()


class WakingReader:
    """A reader of a watch that only wakes a query."""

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


# Keys, lock sessions and events


class KeyTopic:
    """One key.

    A key or a prefix that is not there has the index of all keys, as in Consul: whatever makes it
    appear has a higher one, and whoever comes with a lower one is answered at once.  Clients count
    on that which ask for several in turn, such as Spring's for its configuration: they must not
    sleep on one that is not there while another changes.  So an empty prefix also wakes for what is
    beside it.

    A topic that was woken has changed: only what it reads wakes it, so that a large prefix is not
    read again for each of those who wait.
    """

    __slots__ = ("_key", "_reads", "_was_woken")

    def __init__(self, reads: ReadView, key: str) -> None:
        self._reads = reads
        self._key = key
        self._was_woken = False

    def index(self) -> Revision:
        """The revision of the key; that of all keys if it does not exist."""
        found = self._reads.catalog.keys.find(self._key)
        return self._reads.catalog.keys.revision if found is None else found.revision

    def has_changed(self, since: Revision) -> bool:
        """Whether it was set or removed; if it does not exist, whether any key was."""
        return self._was_woken or self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        def woken() -> None:
            self._was_woken = True
            wake()

        return self._reads.key_waits.on_key(self._key, woken)


class PrefixTopic:
    """All keys that begin with a prefix."""

    __slots__ = ("_prefix", "_reads", "_was_woken")

    def __init__(self, reads: ReadView, prefix: str) -> None:
        self._reads = reads
        self._prefix = prefix
        self._was_woken = False

    def index(self) -> Revision:
        """The revision of the latest change under it; that of all keys if it has none."""
        return self._reads.catalog.keys.revision_under(self._prefix)

    def has_changed(self, since: Revision) -> bool:
        """Whether anything under it was set or removed."""
        return self._was_woken or self._reads.catalog.keys.has_changed_under(self._prefix, since)

    def watch(self, wake: Wake) -> Callable[[], None]:
        """Call ``wake`` at changes under it; while it has no key, also at changes beside it."""

        def woken() -> None:
            self._was_woken = True
            wake()

        keys, prefix = self._reads.catalog.keys, self._prefix
        is_there = next(keys.under(prefix), None) is not None
        return self._reads.key_waits.on_prefix(prefix if is_there else keys.nearest(prefix), woken)


class LockSessionsTopic:
    """All lock sessions."""

    __slots__ = ("_reads",)

    def __init__(self, reads: ReadView) -> None:
        self._reads = reads

    def index(self) -> Revision:
        """The revision at which the latest of them was created or ended."""
        return self._reads.catalog.lock_sessions.revision

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self._reads.key_waits.on_lock_sessions(wake)


class EventsTopic:
    """The latest events, all or those of one name."""

    __slots__ = ("_name", "_reads")

    def __init__(self, reads: ReadView, name: str) -> None:
        self._reads = reads
        self._name = name

    def index(self) -> Revision:
        """The revision of the latest event of that name; of any name if there is none."""
        events = self._reads.catalog.events.latest
        latest = events[-1].revision if events else 0
        return next(
            (each.revision for each in reversed(events) if self._name in ("", each.name)), latest
        )

    def has_changed(self, since: Revision) -> bool:
        """Whether there was one since; a forgotten event may have had that name."""
        events = self._reads.catalog.events.latest
        if len(events) == events.maxlen and events[0].revision > since:
            return True
        return any(each.revision > since and self._name in ("", each.name) for each in events)

    def watch(self, wake: Wake) -> Callable[[], None]:
        return self._reads.key_waits.on_events(wake)


class Table:
    """All services: a topic that any change of an instance changes."""

    is_slow = False

    def __init__(self, reads: ReadView, others: Callable[[], Revision]) -> None:
        """``others`` tells the revision of what the query reads beside services."""
        self._reads = reads
        self._others = others
        self._notified_revision: Revision = -1
        """The index for which waiting queries were last woken."""
        self._wakes: dict[Wake, None] = {}
        self._stops: list[Callable[[], None]] = []
        self._look: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Bring the index up to the catalog's revision."""

    # As a topic

    def index(self) -> Revision:
        return max(self._reads.catalog.history.revision, self._others())

    def has_changed(self, since: Revision) -> bool:
        return self.index() > since

    def watch(self, wake: Wake) -> Callable[[], None]:
        if not self._wakes:
            self._stops = [
                self._reads.listen("", self),
                self._reads.on_checks(lambda revision, services: self._soon()),  # noqa: ARG005
            ]
            self._soon()  # something may have changed since the last refresh
        self._wakes[wake] = None

        def unwatch() -> None:
            self._wakes.pop(wake, None)
            if not self._wakes:
                for stop in self._stops:
                    stop()
                self._stops = []
                if self._look is not None:
                    self._look.cancel()
                    self._look = None

        return unwatch

    # As the reader of a watch of everything

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._soon()

    def send_changes(self, batch: ChangeBatch) -> None:  # noqa: ARG002
        self._soon()

    def send_bookmark(self, revision: int) -> None:
        """Nothing changed."""

    def _soon(self) -> None:
        if self._look is None:
            self._look = asyncio.create_task(self._wake_when_changed())

    async def _wake_when_changed(self) -> None:
        looked_at = -1
        while looked_at != self._reads.revision:
            await asyncio.sleep(LOOK_S)
            looked_at = self._reads.revision
            await self.refresh()
            if (index := self.index()) != self._notified_revision:
                self._notified_revision = index
                for wake in list(self._wakes):
                    wake()
        self._look = None


class DigestTable(Table):
    """One property of all services: their tags, or their nodes.

    It keeps a digest of each service and the revision at which that last changed.  It is brought up
    to date when somebody asks, and, while somebody waits, a moment after each change; so changes
    that a query does not read wake nobody, and a table that nobody reads costs nothing.

    The removal of a service moves the index to the present revision.
    """

    def __init__(self, reads: ReadView, digest: Digest, others: Callable[[], Revision]) -> None:
        super().__init__(reads, others)
        self._digest = digest
        self.rows: dict[ServiceName, Hashable] = {}
        """The digest of each service; up to date after ``refresh``."""
        self._revisions: dict[ServiceName, Revision] = {}
        self._changed: Revision = 0
        """Of the latest change of a digest that was found."""
        self._seen: Revision = -1
        """Every change up to here was found.  A refresh takes a while, and may find later ones."""
        self._refreshing = asyncio.Lock()

    def index(self) -> Revision:
        return max(min(self._changed, self._seen), self._others())

    async def refresh(self) -> None:
        needed = self._reads.catalog.history.revision
        async with self._refreshing:
            if self._seen >= needed:
                return
            catalog = self._reads.catalog
            began = catalog.revision
            if self._seen < 0:  # a service may have been removed at any revision up to now
                self._changed = began
            async for name in cooperatively({*catalog.service_names(), *self.rows}):
                self._refresh_one(catalog, name)
            self._seen = began

    def _refresh_one(self, catalog: CatalogReader, name: ServiceName) -> None:
        revision = catalog.service_revision(name)
        if revision == self._revisions.get(name):
            return
        if revision is None:
            del self._revisions[name], self.rows[name]
            self._changed = catalog.revision
            return
        self._revisions[name] = revision
        digest = self._digest(catalog, name)
        if self.rows.get(name) != digest:
            self.rows[name] = digest
            self._changed = max(self._changed, revision)


def tags_digest(catalog: CatalogReader, name: ServiceName) -> Hashable:
    """The name of a service and all its tags, sorted."""
    records = (catalog.service(name) or {}).values()
    tags = sorted({tag for record in records for tag in record.instance.tags})
    return listed_name(name, records), tuple(tags)


def nodes_digest(catalog: CatalogReader, name: ServiceName) -> Hashable:
    """A hash of a service's nodes, each with the address that it would have without an entry."""
    records = catalog.records(name)
    return hash(frozenset((node_of(record.instance), record.instance.host) for record in records))
