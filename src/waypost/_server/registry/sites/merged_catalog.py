"""A view of the local catalog in which service names resolve across sites (see ``lookup.py``).

The revisions of this view are used only to invalidate caches, and cannot be compared between nodes.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import chain

from waypost._protocol.calls.call_settings import CallSettings
from waypost._protocol.health_checks import CheckState, NodeName
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.tables.events import EventLog
from waypost._server.registry.reads.catalog_reader import (
    CatalogReader,
    CheckReader,
    HistoryReader,
    KeyReader,
    LockSessionReader,
    NodeReader,
    ServiceCounts,
)
from waypost._server.registry.sites.lookup import Lookups
from waypost.model import Change, Health, InstanceId, Record, Revision, ServiceName


class MergedCatalog:
    """A ``CatalogReader`` with the instances of all sites. All other data is local."""

    spans_sites = True

    def __init__(self, here: Callable[[], CatalogReader], lookups: Lookups) -> None:
        self._here = here
        self._lookups = lookups
        self.history: HistoryReader = _MergedHistory(here, self, lookups)

    @property
    def revision(self) -> Revision:
        return self._here().revision + self._lookups.version

    def granted_as(self, name: ServiceName) -> tuple[ServiceName, ...]:
        """Return the names of which a grant must cover at least one to resolve ``name``.

        The instances of "orders.b" need a grant for "orders". If there are none, the result reveals
        nothing, so a grant for the name "orders.b" is also enough.
        """
        lookup = self._lookups.find(name)
        return (lookup.service,) if lookup.instances else (lookup.service, name)

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        return self._lookups.find(name).instances

    def find(self, name: ServiceName, instance_id: InstanceId) -> Record | None:
        return (self.service(name) or {}).get(instance_id)

    def routing(self, name: ServiceName) -> RoutingRule | None:
        """Return the rule of the site that serves a name's calls."""
        return self._lookups.find(name).rule

    def call_settings(self, name: ServiceName) -> CallSettings:
        """Return the local site's call settings, even for remote instances.

        The settings name the certificate that callers accept, which no other site may choose.
        """
        lookup = self._lookups.find(name)
        # If 'orders.b' has no instances, a client without a grant for 'orders' may resolve it. The
        # settings of 'orders' must not be revealed in that case.
        return self._here().call_settings(lookup.service if lookup.instances else name)

    def service_names(self) -> list[ServiceName]:
        elsewhere = (site.catalog.service_names() for site in self._lookups.sites.values())
        return sorted({*self._here().service_names(), *chain(*elsewhere)})

    def records(self, name: ServiceName) -> Iterator[Record]:
        return map(unpack, self.rows(name))

    def rows(self, name: ServiceName) -> list[Row]:
        instances = self._lookups.find(name).instances
        return list(instances.rows.values()) if instances else []

    def service_revision(self, name: ServiceName) -> Revision | None:
        lookup = self._lookups.find(name)
        return lookup.version if lookup.instances else None

    def may_have_changed(self, name: ServiceName, revision: Revision) -> bool:  # noqa: ARG002
        """Return True, because there is no common change history across sites."""
        return True

    def declared(self, record: Record) -> tuple[Health, str]:
        return (record.health, record.why) if record.site else self._here().declared(record)

    # This view hides nothing. ``FilteredCatalog`` applies the grants.

    def shows(self, name: ServiceName) -> bool:  # noqa: ARG002
        return True

    def shows_registered_nodes(self) -> bool:
        return True

    def shows_check_results(self, name: ServiceName) -> bool:  # noqa: ARG002
        return True

    def shows_checks(self, name: ServiceName) -> bool:  # noqa: ARG002
        return True

    # Delegated to the local catalog

    @property
    def rules_revision(self) -> Revision:
        return self._here().rules_revision

    @property
    def now_ms(self) -> int:
        return self._here().now_ms

    @property
    def services(self) -> ServiceCounts:
        return self._here().services

    @property
    def nodes(self) -> NodeReader:
        return self._here().nodes

    @property
    def checks(self) -> CheckReader:
        return self._here().checks

    @property
    def keys(self) -> KeyReader:
        return self._here().keys

    @property
    def lock_sessions(self) -> LockSessionReader:
        return self._here().lock_sessions

    @property
    def events(self) -> EventLog:
        return self._here().events

    def ttl_ms_of(self, record: Record) -> int:
        return self._here().ttl_ms_of(record)

    def check_on(
        self, node: NodeName, check_id: str, among: Callable[[ServiceName], bool] | None = None
    ) -> CheckState | None:
        return self._here().check_on(node, check_id, among)


class _MergedHistory:
    """The local change history, extended with the remote instances that are used for failover.

    This node stores no history for remote sites, so remote instances are always reported as new.
    """

    def __init__(
        self, here: Callable[[], CatalogReader], catalog: MergedCatalog, lookups: Lookups
    ) -> None:
        self._here = here
        self._catalog = catalog
        self._lookups = lookups

    @property
    def revision(self) -> Revision:
        return self._here().history.revision

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        here = self._here().history.at_or_after(at_ms)
        if here is None:
            return None

        names = self._catalog.service_names()
        with_remote_sites = [name for name in names if self._lookups.find(name).sites]
        records = chain(*map(self._catalog.records, with_remote_sites))
        remote = (Change(record.revision, "up", record, at_ms) for record in records)
        return chain(here, remote)
