"""``ReadView``, the reads that every API may make.

``ReadView`` has no state, and its concrete methods use only its abstract members. A subclass that
filters the abstract members therefore filters every read. A new abstract member cannot be used
until ``FilteredView`` implements it.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.native.wire import Resolve, Services, ServiceSummary
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.observers import CheckListener
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.key_waits import KeyWaits
from waypost._server.registry.reads.watcher import Reader, Watcher, WatchOptions
from waypost._server.registry.restores import RECENT, Restore
from waypost._server.registry.writes.admission import Kind
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Unavailable, UnknownInstance, UnknownService
from waypost.model import InstanceId, Query, Record, Revision, ServiceName, Source

# The polling interval of a read that waits for this node to reach a minimum revision. It is short,
# because replication usually takes only milliseconds.
WAIT_STEP_S: Final = 0.01

# The number of times a read polls for a minimum revision before it fails. A healthy follower
# catches up in far fewer polls. If this node does not catch up, the client should try another node.
WAIT_STEPS: Final = 20


class RemoteSite(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def cluster(self) -> str:
        """The id of the site's registry, or empty until its first snapshot arrives."""
        ...


class Location(Protocol):
    """The sites that a service name resolves to. ``Lookup`` describes the fields."""

    @property
    def service(self) -> ServiceName: ...
    @property
    def instances(self) -> Mapping[InstanceId, Record] | None: ...
    @property
    def rule(self) -> RoutingRule | None: ...
    @property
    def weights(self) -> Mapping[tuple[str, InstanceId], int]: ...
    @property
    def sites(self) -> Sequence[RemoteSite]: ...
    @property
    def includes_here(self) -> bool: ...
    @property
    def is_plain(self) -> bool: ...
    @property
    def version(self) -> int: ...


class Resolution(NamedTuple):
    """The fields of a ``Resolved`` message, with records that are not decoded."""

    revision: Revision
    age_ms: int
    source: Source
    known: bool
    rows: list[Row]

    @property
    def records(self) -> list[Record]:
        return list(map(unpack, self.rows))


class ReadView(ABC):
    """A read-only view of the registry for one principal, covering one site or several.

    If the principal may not see a service or key, reading it by name raises ``Denied``, and lists
    omit it.
    """

    # The node and its freshness

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of this node."""

    @property
    @abstractmethod
    def leader(self) -> str:
        """The name of the leader, or empty if none is known."""

    @property
    @abstractmethod
    def source(self) -> Source:
        """Whether results come from the leader or from a follower."""

    @property
    @abstractmethod
    def revision(self) -> Revision:
        """The log revision that this view's data corresponds to."""

    @property
    @abstractmethod
    def age_ms(self) -> int:
        """An upper bound on how far results lag behind the committed log."""

    @abstractmethod
    def servers(self) -> list[tuple[str, str]]:
        """Return each member's name and native address, or an empty list without peers."""

    @abstractmethod
    def admit(self, kind: Kind) -> None:
        """Raise an error if the node cannot accept a request of this kind now."""

    @abstractmethod
    def barrier(self) -> asyncio.Future[None]:
        """Wait until the view includes every write acknowledged before this call."""

    @abstractmethod
    def require_fresh(self, max_stale_ms: int = -1, min_revision: Revision = 0) -> None:
        """Raise ``TooStale`` if the view is too old or has not reached ``min_revision``.

        A negative ``max_stale_ms`` allows data of any age.
        """

    @property
    @abstractmethod
    def restore(self) -> Restore:
        """The state of the registry's last restore, which reveals nothing about a service."""

    # Lookups

    @property
    @abstractmethod
    def catalog(self) -> CatalogReader:
        """The current catalog, which may be replaced during an ``await``. Do not cache it."""

    @abstractmethod
    def summary(self, service: ServiceName) -> ServiceSummary:
        """Return the summary of a known service."""

    @abstractmethod
    async def select_rows(self, service: ServiceName, query: Query) -> list[Row]:
        """Return a service's matching rows ordered by id, using time slices if it is large."""

    @abstractmethod
    async def summarize(self, service: ServiceName) -> ServiceSummary:
        """Return the summary of a known service, using time slices if it is large."""

    @abstractmethod
    def resolve_encoded(self, request: Resolve) -> bytes | None:
        """Return an encoded ``Resolved`` message immediately, or raise ``TooStale``.

        Return None if the service is so large that the request needs ``resolve``.
        """

    # Watches

    @abstractmethod
    def begin_watch(
        self, service: ServiceName, reader: Reader, since: Revision, options: WatchOptions
    ) -> Watcher:
        """Start a watch, which brings ``reader`` up to date and then sends it each change.

        An empty service name selects all services.
        """

    @abstractmethod
    def end_watch(self, watcher: Watcher) -> None:
        """Stop a watch."""

    @abstractmethod
    def confirm_watch(
        self, watcher: Watcher, revision: Revision, connections: dict[str, int]
    ) -> None:
        """Record that a reader has applied everything up to a revision."""

    @abstractmethod
    def resume_watch(self, watcher: Watcher) -> None:
        """Resume a watch whose buffer was full, and send the changes that were skipped."""

    @abstractmethod
    def on_checks(self, listener: CheckListener) -> Callable[[], None]:
        """Call ``listener(revision, services)`` for each entry that changes a check or a node.

        An empty service name indicates a change to a node. Call the returned function to
        unsubscribe.
        """

    @property
    @abstractmethod
    def key_waits(self) -> KeyWaits:
        """The subscriptions that wake requests when keys, lock sessions or events change.

        The notifications contain no data.
        """

    # Sites

    @property
    @abstractmethod
    def site_names(self) -> tuple[str, ...]:
        """The names of the local site and then the remote sites, or empty without remote sites."""

    @abstractmethod
    def at_site(self, name: str) -> ReadView:
        """Return the view of one site's services, or this view for an empty name."""

    @abstractmethod
    def across_sites(self, always: frozenset[str] = frozenset()) -> ReadView:
        """Return a view that falls back to remote sites if no local instance is healthy.

        The view also resolves site-qualified names such as ``orders.b``. The instances of the sites
        in ``always`` are included even if this site has healthy instances.
        """

    @abstractmethod
    def is_local(self, name: ServiceName) -> bool:
        """Return True if resolving a service name involves no remote site."""

    @abstractmethod
    def locate(self, name: ServiceName) -> Location:
        """Return the sites that a service name resolves to. Remote sites must be configured."""

    @abstractmethod
    def missing_sites(
        self, name: ServiceName, ages_ms: Mapping[str, int] | None = None
    ) -> list[str]:
        """Return the sites without whose data a name cannot be resolved (see ``Lookups.missing``).

        The result is always empty for a view of one site.
        """

    @abstractmethod
    def checksum(self, name: ServiceName) -> int:
        """Return a checksum of a service's instances across sites.

        Nodes with the same data return the same value.
        """

    @abstractmethod
    def age_ms_of(self, name: ServiceName, max_stale_ms: int = -1) -> int:
        """Return how stale the data about a service may be, in milliseconds.

        Raises:
            TooStale: The service resolves to a remote site whose data is older than
                ``max_stale_ms``.
        """

    @abstractmethod
    async def catch_up(self, name: ServiceName) -> None:
        """Wait until this node is up to date with the remote sites that provide a service."""

    @abstractmethod
    def on_site_change(self, listener: Callable[[Collection[ServiceName]], None]) -> None:
        """Register a listener for the names of services that may have changed at any site."""

    @abstractmethod
    def on_removal(
        self, table: Collection[ServiceName], forget: Callable[[ServiceName], object]
    ) -> None:
        """Call ``forget`` whenever a service in ``table`` loses its last instance.

        Use this method to prune a long-lived cache. If the cache were pruned only during requests,
        it would keep its entries when no further request arrives.
        """

    # Helpers that use only the abstract members above

    async def resolve(self, request: Resolve) -> Resolution:
        """Return the instances of a service, with the freshness that the request requires."""
        await self.make_fresh(request)
        if request.consistency == "linearizable":
            await self.catch_up(request.service)
        self.require_sites_for(request)

        known = self.catalog.service(request.service) is not None
        revision = self.revision
        age_ms = self.age_ms_of(request.service, request.max_stale_ms)
        rows = await self.select_rows(request.service, request.query)
        return Resolution(revision, age_ms, self.source, known, rows)

    def awaits_providers(self, name: ServiceName) -> bool:
        """Return True if a client's cache is a better source for a service than this view.

        That is the case just after a restore, until the service has a confirmed instance.
        """
        restore = self.restore
        return restore.is_recent and restore.lacks_confirmed(self.catalog.rows(name))

    def require_providers(self, *names: ServiceName) -> None:
        """Raise ``Unavailable`` if all names await their providers (see ``awaits_providers``).

        Without names, raise whenever the restore is recent. Use that for a list of many services.
        """
        if self.restore.is_recent and all(map(self.awaits_providers, names)):
            raise Unavailable(RECENT)

    def require_sites(self, *names: ServiceName, ages_ms: Mapping[str, int] | None = None) -> None:
        """Raise ``MissingSites`` if none of the names can be resolved without a missing site."""
        missing = [self.missing_sites(name, ages_ms) for name in names]
        if missing and all(missing):
            raise MissingSites(
                f"This node cannot resolve {names[0]!r}, because it has no current data from site "
                f"{' or '.join(missing[0])}. Try another node, or run 'waypost status' to see why "
                "the link is down.",
                ",".join(missing[0]),
            )

    def require_sites_for(self, request: Resolve) -> None:
        """Raise ``MissingSites`` if a request cannot be answered without a disconnected site.

        Two kinds of query can raise: one for usable instances, and one for any health state of a
        service that is unknown here. Other queries are answered from the available data, because
        operators need to see unhealthy instances.
        """
        service = request.service
        health = request.query.health
        wants_usable = health in ("resolvable", "passing")
        is_unknown = health == "any" and self.catalog.service(service) is None
        if wants_usable or is_unknown:
            self.require_sites(service, ages_ms=request.site_ages_ms)

    async def make_fresh(self, request: Resolve) -> None:
        """Wait until the view is as fresh as a request requires, or raise ``TooStale``."""
        if request.consistency == "linearizable":
            await self.barrier()
        for _ in range(WAIT_STEPS):
            if self.revision >= request.min_revision:
                break
            await asyncio.sleep(WAIT_STEP_S)
        self.require_fresh(request.max_stale_ms, request.min_revision)

    async def has_reached(self, revision: Revision, wait_s: float = 0.0) -> bool:
        """Wait until this node has reached a revision that a client saw on another node.

        Return False if the revision does not exist in the cluster. This means that the registry was
        recreated or restored from a backup, so the client must discard its cached state.

        Raises:
            TooStale: No quorum responded in time, so it is unknown whether the revision exists.
        """
        if revision <= self.revision:
            return True

        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(max(wait_s, WAIT_STEPS * WAIT_STEP_S)):
                await self.barrier()
                return revision <= self.revision

        # The barrier has failed. This raises unless the revision has arrived in the meantime.
        self.require_fresh(min_revision=revision)
        return True

    def record(self, service: ServiceName, instance_id: InstanceId) -> Record:
        """Return one instance, or raise ``UnknownService`` or ``UnknownInstance``."""
        instances = self.catalog.service(service)
        if instances is None:
            raise UnknownService(
                f"No instance of {service!r} is registered. Check the service name."
            )

        record = instances.get(instance_id)
        if record is None:
            raise UnknownInstance(
                f"Service {service!r} has no instance {instance_id!r}. If the instance has "
                "expired, register it again."
            )
        return record

    def services(self) -> Services:
        """Return the summary of every service."""
        self.admit("list")
        summaries = [self.summary(name) for name in self.catalog.service_names()]
        return Services(self.revision, self.age_ms, self.source, summaries)

    async def list_from(self, min_revision: Revision = 0) -> Services:
        """List the services as of ``min_revision`` or later, without blocking the event loop."""
        await self.make_fresh(Resolve("", min_revision=min_revision))
        self.admit("list")

        listed = Services(self.revision, self.age_ms, self.source, [])
        async for name in cooperatively(self.catalog.service_names()):
            if self.catalog.service(name) is not None:
                listed.services.append(await self.summarize(name))
        return listed

    def listen(self, service: ServiceName, reader: Reader) -> Callable[[], None]:
        """Send a service's future changes to ``reader``. Return a function that unsubscribes.

        The changes are sent while their entry is applied, which suits the node's caches and
        indexes. Use ``begin_watch`` for a watch on behalf of a client.
        """
        watcher = self.begin_watch(service, reader, self.revision, WatchOptions(is_internal=True))
        return partial(self.end_watch, watcher)
