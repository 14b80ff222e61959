"""A read view restricted to one principal's grants.

Revisions, data ages, counts and the list of cluster members are not filtered. These values reveal
that something changed, but not which service or key.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from waypost._base.protocol.native.wire import Resolve, ServiceSummary
from waypost._server.catalog.rows import Records, Row
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.needs import LIST
from waypost._server.registry.auth.principals import Principal
from waypost._server.registry.observers import CheckListener
from waypost._server.registry.reads.key_waits import KeyWaits
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Reader, Watcher, WatchOptions
from waypost._server.registry.restores import Restore
from waypost._server.registry.views.filtered_catalog import FilteredCatalog
from waypost._server.registry.views.interface import Location, ReadView
from waypost._server.registry.writes.admission import Kind
from waypost.model import Query, Revision, ServiceName, Source


def view_for(whole: ReadView, principal: Principal | None) -> ReadView:
    """Return a view restricted to a principal's grants, or ``whole`` if no grants apply."""
    if principal is None or not principal.is_limited:
        return whole
    return FilteredView(whole, principal)


def grants_revision(catalog: Catalog, principal: Principal | None) -> Revision:
    """Return a revision after which a principal's grants have not changed.

    A client whose copy is older may lack data that it can now see, although no data has changed.
    """
    latest_change = catalog.identities.revision
    if principal is None or not principal.has_token:
        return latest_change  # Without a token, the mode decides too.
    # A generation is at least the revision at which it was assigned, but may be far ahead.
    return min(principal.identity.generation, latest_change)


class FilteredView(ReadView):
    """A view that exposes only the data that a principal may see.

    Changes to the principal's grants take effect immediately.
    """

    def __init__(self, whole: ReadView, principal: Principal) -> None:
        self._whole = whole
        self._principal = principal
        self._catalog = FilteredCatalog(
            whole, principal.identity, principal.needs, principal.source
        )
        # The filtered views of other sites for the same principal, by their unfiltered view.
        self._siblings: dict[ReadView, FilteredView] = {}

    # Members filtered by grants

    @property
    def catalog(self) -> FilteredCatalog:
        # The principal has a new identity object after its grants have changed.
        if self._catalog.identity is not self._principal.identity:
            self._catalog = FilteredCatalog(
                self._whole, self._principal.identity, self._principal.needs, self._principal.source
            )
        return self._catalog

    def summary(self, service: ServiceName) -> ServiceSummary:
        self.catalog.require(service)
        return self._whole.summary(service)

    async def select_rows(self, service: ServiceName, query: Query) -> list[Row]:
        self.catalog.require(service)
        return await self._whole.select_rows(service, query)

    async def summarize(self, service: ServiceName) -> ServiceSummary:
        self.catalog.require(service)
        return await self._whole.summarize(service)

    def resolve_encoded(self, request: Resolve) -> bytes | None:
        self.catalog.require(request.service)
        return self._whole.resolve_encoded(request)

    def begin_watch(
        self, service: ServiceName, reader: Reader, since: Revision, options: WatchOptions
    ) -> Watcher:
        if service != ALL:
            self.catalog.require(service)
        else:
            self._principal.needs.add(LIST)
            if not self._allows(ALL):
                reader = _FilteredReader(reader, self._allows)
        return self._whole.begin_watch(service, reader, since, replace(options, shows=self._allows))

    def on_checks(self, listener: CheckListener) -> Callable[[], None]:
        def notify(revision: Revision, names: Iterable[ServiceName]) -> None:
            # The empty name stands for a change to a node.
            listener(revision, [name for name in names if not name or self._allows(name)])

        return self._whole.on_checks(notify)

    def at_site(self, name: str) -> FilteredView:
        return self._filtered(self._whole.at_site(name))

    def across_sites(self, always: frozenset[str] = frozenset()) -> FilteredView:
        return self._filtered(self._whole.across_sites(always))

    def is_local(self, name: ServiceName) -> bool:
        # A service that exists at no site counts as local. A hidden service gets the same result,
        # which therefore does not reveal that the service exists at another site.
        return self._whole.is_local(name) or not self.across_sites().catalog.shows(name)

    def locate(self, name: ServiceName) -> Location:
        self.across_sites().catalog.require(name)
        return self._whole.locate(name)

    def missing_sites(
        self, name: ServiceName, ages_ms: Mapping[str, int] | None = None
    ) -> list[str]:
        self.catalog.require(name)
        return self._whole.missing_sites(name, ages_ms)

    def checksum(self, name: ServiceName) -> int:
        self.across_sites().catalog.require(name)
        return self._whole.checksum(name)

    def age_ms_of(self, name: ServiceName, max_stale_ms: int = -1) -> int:
        self.catalog.require(name)
        return self._whole.age_ms_of(name, max_stale_ms)

    async def catch_up(self, name: ServiceName) -> None:
        self.catalog.require(name)
        await self._whole.catch_up(name)

    def on_site_change(self, listener: Callable[[Collection[ServiceName]], None]) -> None:
        across = self.across_sites()

        def notify(names: Collection[ServiceName]) -> None:
            listener([name for name in names if across._allows(name)])

        self._whole.on_site_change(notify)

    def on_removal(
        self, table: Collection[ServiceName], forget: Callable[[ServiceName], object]
    ) -> None:
        def forget_if_shown(name: ServiceName) -> None:
            if self._allows(name):
                forget(name)

        self._whole.on_removal(table, forget_if_shown)

    def _allows(self, name: ServiceName) -> bool:
        """Test a permission. Unlike ``catalog.shows``, do not record that the client uses it."""
        return self.catalog.allows(name)

    def _filtered(self, whole: ReadView) -> FilteredView:
        if whole is self._whole:
            return self
        if whole not in self._siblings:
            self._siblings[whole] = FilteredView(whole, self._principal)
        return self._siblings[whole]

    # Members that are the same for every principal

    @property
    def name(self) -> str:
        return self._whole.name

    @property
    def leader(self) -> str:
        return self._whole.leader

    @property
    def source(self) -> Source:
        return self._whole.source

    @property
    def revision(self) -> Revision:
        return self._whole.revision

    @property
    def age_ms(self) -> int:
        return self._whole.age_ms

    @property
    def key_waits(self) -> KeyWaits:
        return self._whole.key_waits

    @property
    def site_names(self) -> tuple[str, ...]:
        return self._whole.site_names

    @property
    def restore(self) -> Restore:
        return self._whole.restore

    def servers(self) -> list[tuple[str, str]]:
        return self._whole.servers()

    def admit(self, kind: Kind) -> None:
        self._whole.admit(kind)

    def barrier(self) -> asyncio.Future[None]:
        return self._whole.barrier()

    def require_fresh(self, max_stale_ms: int = -1, min_revision: Revision = 0) -> None:
        self._whole.require_fresh(max_stale_ms, min_revision)

    def end_watch(self, watcher: Watcher) -> None:
        self._whole.end_watch(watcher)

    def confirm_watch(
        self, watcher: Watcher, revision: Revision, connections: dict[str, int]
    ) -> None:
        self._whole.confirm_watch(watcher, revision, connections)

    def resume_watch(self, watcher: Watcher) -> None:
        self._whole.resume_watch(watcher)


class _FilteredReader:
    """Wraps a watch reader and drops the events of services that the client may not see."""

    def __init__(self, reader: Reader, allows: Callable[[ServiceName], bool]) -> None:
        self._reader = reader
        self._allows = allows
        self.send_bookmark = reader.send_bookmark

    @property
    def is_slow(self) -> bool:
        return self._reader.is_slow

    def send_snapshot(self, revision: int, records: Records) -> None:
        self._reader.send_snapshot(revision, records.only(self._allows))

    def send_changes(self, batch: ChangeBatch) -> None:
        changes = [
            change for change in batch.changes if self._allows(change.record.instance.service)
        ]
        rerouted = list(filter(self._allows, batch.rerouted))
        if len(changes) == len(batch.changes) and len(rerouted) == len(batch.rerouted):
            # Nothing is hidden. Pass the original batch, whose encoding all its readers share.
            self._reader.send_changes(batch)
        # If the reader may not see any of the changes, send nothing. The reader still receives the
        # new revision with the next periodic bookmark message.
        elif changes or rerouted:
            self._reader.send_changes(ChangeBatch(batch.revision, changes, rerouted))
