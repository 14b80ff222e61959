"""The read views of this site, of another site, and of all sites merged, which hide nothing.

Their methods are documented in ``ReadView``.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from waypost._base.protocol.native import wire
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.rows import Row
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.node import Node
from waypost._server.registry.observers import CheckListener
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.key_waits import KeyWaits
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.reads.watcher import Reader, Watcher, WatchOptions
from waypost._server.registry.reads.watches import Watches
from waypost._server.registry.restores import Restore
from waypost._server.registry.views.interface import Location, ReadView
from waypost._server.registry.writes.admission import Kind
from waypost.errors import Invalid, TooStale
from waypost.model import Query, Revision, ServiceName, Source
lazy from waypost._server.registry.sites.all_sites import MergedSites, Sites
lazy from waypost._server.registry.sites.site import Site

# How long a rollback is reported, which is long enough for an alert to reach an operator.
REPORTED_NS: Final = 15 * 60 * 1_000_000_000


class RollbackDetector:
    """Detects that the log was rolled back, from a client that has seen a later revision.

    Clients are not trusted, so the problem is only a warning.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        # A client's revision that this node had not reached, and the time of the report.
        self.unconfirmed: tuple[Revision, int] | None = None
        self._reported_until_ns = 0

    def note_client_revision(self, revision: Revision) -> None:
        if revision > self._node.catalog.revision and self.unconfirmed is None:
            self.unconfirmed = revision, self._node.clock()

    def problems(self) -> Iterator[NodeProblem]:
        """Yield a warning if the log was rolled back recently.

        A client may be ahead only because this node lags. The report therefore stays unconfirmed
        until the node's data is newer than the report. If the node still lacks the revision then,
        the log was rolled back.

        The warning is limited to etcd, whose data can be restored without the registry's knowledge.
        """
        node = self._node
        now_ns = self._node.clock()
        if self.unconfirmed is not None:
            revision, at_ns = self.unconfirmed
            caught_up_ns = now_ns - (node.age_ms + 1) * 1_000_000  # The age is rounded down.
            if at_ns < caught_up_ns:
                self.unconfirmed = None
                if revision > node.revision:
                    self._reported_until_ns = now_ns + REPORTED_NS

        if now_ns < self._reported_until_ns and node.engine.status.engine == "etcd":
            message = (
                "A client has seen a later revision than etcd contains. If etcd's data was rolled "
                "back, stop all nodes and follow the restore procedure in "
                "docs/integrations/etcd.md."
            )
            yield NodeProblem("EtcdFailing", "warning", message, "rollback")


class LocalView(ReadView):
    """The view of the local site's catalog. Subclasses change only the source of service data."""

    def __init__(self, node: Node, sites: Sites | None, rollback: RollbackDetector) -> None:
        self._node = node
        self._rollback = rollback
        self._sites = sites
        self._responses: ResponseCache = node.observers.responses
        self._watches: Watches = node.observers.watches
        # The cached header of the last `Resolved` message, as (revision, age, encoded bytes). The
        # initial revision -1 matches no real one.
        self._head: tuple[Revision, int, bytes] = (-1, 0, b"")

        # The view of the local site. All views use its `_at_site` and `_across` caches.
        self._local = self

        self._at_site: dict[str, ReadView] = {}  # The views of remote sites, by name.
        # The merged views, by the set of sites that they always include.
        self._across: dict[frozenset[str], ReadView] = {}

    @property
    def name(self) -> str:
        return self._node.name

    @property
    def leader(self) -> str:
        return self._node.leader

    @property
    def source(self) -> Source:
        return "leader" if self._node.writes.can_append else "follower"

    @property
    def revision(self) -> Revision:
        return self._node.catalog.revision

    @property
    def age_ms(self) -> int:
        return self._node.freshness.age_ms()

    def servers(self) -> list[tuple[str, str]]:
        status = self._node.engine.status
        if len(status.members) != len(status.addresses):
            return []
        return sorted(zip(status.members, status.addresses, strict=True))

    @property
    def restore(self) -> Restore:
        return self._node.restore

    def admit(self, kind: Kind) -> None:
        self._node.admit(kind)

    def barrier(self) -> asyncio.Future[None]:
        return self._node.freshness.barrier()

    def require_fresh(self, max_stale_ms: int = -1, min_revision: Revision = 0) -> None:
        # A negative ``max_stale_ms`` allows data of any age.
        if 0 <= max_stale_ms < self.age_ms:
            raise TooStale(
                f"{_shown_age(self.age_ms)}, but the request allows at most {max_stale_ms} ms. "
                "Query the leader, or allow older data."
            )
        if min_revision > self._node.catalog.revision:
            raise TooStale(
                f"This node is at revision {self.revision}, but the client has already seen "
                f"{min_revision}. Try again in a moment, or use another node."
            )

    @property
    def catalog(self) -> CatalogReader:
        return self._node.catalog

    def summary(self, service: ServiceName) -> wire.ServiceSummary:
        return self._responses.summary(service)

    async def select_rows(self, service: ServiceName, query: Query) -> list[Row]:
        return await self._responses.select_rows(service, query)

    async def summarize(self, service: ServiceName) -> wire.ServiceSummary:
        return await self._responses.summarize(service)

    def resolve_encoded(self, request: wire.Resolve) -> bytes | None:
        service = request.service
        revision = self.revision
        if request.max_stale_ms >= 0 or request.min_revision > revision:
            self.require_fresh(request.max_stale_ms, request.min_revision)

        # The message has a head with the revision and age, and a tail with the instances. Each is
        # cached separately, because the head changes much more often.
        age_ms = self.age_ms_of(service, request.max_stale_ms)
        head_revision, head_age_ms, head = self._head
        if head_revision != revision or head_age_ms != age_ms:
            head = wire.resolved_head(revision, age_ms, self.source)
            self._head = (revision, age_ms, head)

        tail = self._responses.native(service, request.query)
        return None if tail is None else head + tail

    def begin_watch(
        self, service: ServiceName, reader: Reader, since: Revision, options: WatchOptions
    ) -> Watcher:
        self._rollback.note_client_revision(since)
        # If the client's cache contains instances from remote sites, start from revision 0. That
        # forces a full snapshot, which is the only way to remove those instances from the cache.
        if options.holds_other_sites:
            since = 0
        return self._watches.begin(service, reader, since, options)

    def end_watch(self, watcher: Watcher) -> None:
        self._watches.end(watcher)

    def confirm_watch(
        self, watcher: Watcher, revision: Revision, connections: dict[str, int]
    ) -> None:
        self._watches.drains.confirmed(watcher, revision, connections)

    def resume_watch(self, watcher: Watcher) -> None:
        self._watches.catch_up(watcher)

    def on_checks(self, listener: CheckListener) -> Callable[[], None]:
        listeners = self._node.observers.on_checks_changed
        listeners.append(listener)
        return lambda: listeners.remove(listener)

    @property
    def key_waits(self) -> KeyWaits:
        return self._node.observers.key_waits

    @property
    def site_names(self) -> tuple[str, ...]:
        return () if self._sites is None else self._sites.names

    def at_site(self, name: str) -> ReadView:
        if not name:
            return self

        name = name.lower()
        sites = self._require_sites()
        local = self._local
        if name == sites.own_name:
            return local

        if name not in local._at_site:
            local._at_site[name] = SiteView(local, sites.other(name))
        return local._at_site[name]

    def across_sites(self, always: frozenset[str] = frozenset()) -> ReadView:
        if self._sites is None:
            return self

        local = self._local
        if always not in local._across:
            local._across[always] = MergedView(local, self._sites.merged(always))
        return local._across[always]

    def is_local(self, name: ServiceName) -> bool:
        return self._sites is None or self._sites.find(name).is_plain

    def locate(self, name: ServiceName) -> Location:
        return self._require_sites().find(name)

    def missing_sites(
        self,
        name: ServiceName,  # noqa: ARG002
        ages_ms: Mapping[str, int] | None = None,  # noqa: ARG002
    ) -> list[str]:
        return []

    def checksum(self, name: ServiceName) -> int:
        return self._require_sites().checksum(name)

    def age_ms_of(self, name: ServiceName, max_stale_ms: int = -1) -> int:  # noqa: ARG002
        return self._node.freshness.age_ms()

    async def catch_up(self, name: ServiceName) -> None:
        """Do nothing, because only ``MergedView`` falls back to remote sites."""

    def on_site_change(self, listener: Callable[[Collection[ServiceName]], None]) -> None:
        if self._sites is not None:
            self._sites.on_change.append(listener)

    def on_removal(
        self, table: Collection[ServiceName], forget: Callable[[ServiceName], object]
    ) -> None:
        def changed(names: Collection[ServiceName]) -> None:
            if not table:
                return
            for name in names:
                if name in table and self.catalog.service(name) is None:
                    forget(name)

        if self._sites is None:
            self._node.observers.on_services_changed.append(changed)
        else:
            self.on_site_change(changed)

    def _require_sites(self) -> Sites:
        if self._sites is None:
            raise Invalid(
                "This node has no other sites configured. Start it with --site.", field="site"
            )
        return self._sites


class SiteView(LocalView):
    """A view of this node's replica of a remote site, with the replica's revision and age."""

    def __init__(self, local: LocalView, site: Site) -> None:
        super().__init__(local._node, local._sites, local._rollback)
        self._local = local
        self._site = site
        self._responses = site.responses
        self._watches = site.watches

    @property
    def leader(self) -> str:
        return "" if self._site.unready_reason else self._site.name

    @property
    def source(self) -> Source:
        return "follower"

    @property
    def revision(self) -> Revision:
        return self._site.catalog.revision

    @property
    def age_ms(self) -> int:
        return self._site.age_ms

    @property
    def catalog(self) -> CatalogReader:
        return self._site.catalog

    def barrier(self) -> asyncio.Future[None]:
        return asyncio.ensure_future(self._site.catch_up())

    def require_fresh(self, max_stale_ms: int = -1, min_revision: Revision = 0) -> None:  # noqa: ARG002
        self._site.require_fresh(max_stale_ms)

    def age_ms_of(self, name: ServiceName, max_stale_ms: int = -1) -> int:  # noqa: ARG002
        return self._site.age_ms


class MergedView(LocalView):
    """A view that falls back to remote sites. ``revision`` still refers to the local log."""

    def __init__(self, local: LocalView, merged: MergedSites) -> None:
        super().__init__(local._node, local._sites, local._rollback)
        self._local = local
        self._merged = merged
        self._responses = merged.responses

    @property
    def catalog(self) -> CatalogReader:
        return self._merged.catalog

    def missing_sites(
        self, name: ServiceName, ages_ms: Mapping[str, int] | None = None
    ) -> list[str]:
        return [site.name for site in self._merged.lookups.missing(name, ages_ms)]

    def resolve_encoded(self, request: wire.Resolve) -> bytes | None:
        self.require_sites_for(request)
        return super().resolve_encoded(request)

    def begin_watch(
        self, service: ServiceName, reader: Reader, since: Revision, options: WatchOptions
    ) -> Watcher:
        def watch_local_site(merging_reader: Reader) -> Watcher:
            return self._watches.begin(service, merging_reader, since, options)

        return self._merged.watches.begin(service, reader, options, watch_local_site)

    def end_watch(self, watcher: Watcher) -> None:
        super().end_watch(watcher)
        self._merged.watches.forget(watcher)

    def age_ms_of(self, name: ServiceName, max_stale_ms: int = -1) -> int:
        """Return the age of a service's oldest data. Raise an error if a site is too stale."""
        age_ms = self._node.freshness.age_ms()
        for site in self._merged.lookups.find(name).sites:
            site.require_fresh(max_stale_ms)
            age_ms = max(age_ms, site.age_ms)
        return age_ms

    async def catch_up(self, name: ServiceName) -> None:
        for site in self._merged.lookups.find(name).sites:
            await site.catch_up()


def _shown_age(age_ms: int) -> str:
    if age_ms == AGE_UNKNOWN_MS:
        return "This node has not contacted a leader yet, so its data may be arbitrarily old"
    return f"This node's data may be {age_ms} ms old"
