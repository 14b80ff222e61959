"""The sites that a node is linked to, and the merged view of their services."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Final
from zlib import crc32

from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.health_checks import CheckState, NodeName
from waypost._base.protocol.problems import NodeProblem
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.events import EventLog
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.registry.reads.catalog_reader import (
    CatalogReader,
    CheckReader,
    HistoryReader,
    KeyReader,
    LockSessionReader,
    NodeReader,
    ServiceCounts,
)
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.sites.lookup import Lookups, names_at
from waypost._server.registry.sites.merged_watches import MergedWatches
from waypost._server.registry.sites.site import Site
from waypost.errors import Invalid
from waypost.model import Change, Health, InstanceId, Record, Revision, ServiceName

# The maximum number of merged views. Each combination of sites that a client requests needs a
# separate view and caches, so the limit bounds memory use.
_COMBINATIONS_MAX: Final = 64


class MergedCatalog:
    """A ``CatalogReader`` with the instances of all sites. All other data is local.

    Its revisions are used only to invalidate caches, and cannot be compared between nodes.
    """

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


class MergedSites:
    """The catalog, response cache and watches that combine local and remote instances."""

    def __init__(self, node: Node, lookups: Lookups) -> None:
        self.lookups = lookups
        self.catalog = MergedCatalog(lambda: node.catalog, lookups)
        self.responses = ResponseCache(self.catalog)
        self.watches = MergedWatches(lambda: node.revision, lookups)


class Sites:
    """The local site and this node's read-only replicas of all remote sites."""

    def __init__(self, node: Node, own_name: str, others: Iterable[Site]) -> None:
        self._node = node
        self.own_name = own_name
        self.others = {site.name: site for site in others}
        self.names = (own_name, *self.others)
        self._merged: dict[frozenset[str], MergedSites] = {}
        # Resolves a service name across sites, without checking permissions.
        self.find = self.merged().lookups.find

        # Callbacks that receive the service names whose instances may have changed at any site.
        self.on_change: list[Callable[[Collection[ServiceName]], None]] = []

        for site in self.others.values():
            site.on_change.append(partial(self.changed, site.name))
        self._revision = node.revision  # The revision of the last call to `_changed_here`.
        node.observers.on_services_changed.append(self._changed_here)
        node.problems.add(self._problems)

    def merged(self, always: frozenset[str] = frozenset()) -> MergedSites:
        """Return the merged catalog, cache and watches for a set of sites.

        The instances of the sites in ``always`` are included even if the local site has healthy
        instances.
        """
        if always not in self._merged:
            if len(self._merged) >= _COMBINATIONS_MAX:
                raise Invalid(
                    f"Clients have already requested {_COMBINATIONS_MAX} different sets of "
                    "regions, which is the limit per node. Request one of the existing sets.",
                    field="regions",
                )
            lookups = Lookups(lambda: self._node.catalog, self.own_name, self.others, always)
            self._merged[always] = MergedSites(self._node, lookups)
        return self._merged[always]

    def other(self, name: str) -> Site:
        """Return another site by name, or raise ``Invalid``."""
        if name not in self.others:
            known = ", ".join(self.names)
            raise Invalid(f"Site {name[:80]!r} is unknown. Use one of: {known}.", field="site")
        return self.others[name]

    def _changed_here(self, services: Collection[ServiceName]) -> None:
        self.changed(self.own_name, services)

        # The local call settings of "orders" also apply to "orders.b", which selects site b. The
        # rule history records the changes of call settings along with those of routing rules.
        catalog = self._node.catalog
        reconfigured = catalog.rule_history.services_after(self._revision)
        self._revision = catalog.revision
        for site in self.others.values():
            # None means that the history is too short, so any service may have changed.
            names = site.catalog.service_names() if reconfigured is None else reconfigured
            if names:
                self.changed(site.name, names)

    def changed(self, site: str, services: Collection[ServiceName]) -> None:
        """Invalidate caches and notify watchers after services have changed at any site."""
        names = set(services)
        for service in services:
            names |= names_at(service, site)

        for merged in self._merged.values():
            merged.lookups.forget(names)
            merged.responses.forget(names)
            merged.watches.changed(names)

        for listener in self.on_change:
            listener(names)

    def checksum(self, name: ServiceName) -> int:
        """Return a checksum of a service's instances and rule, for comparing data between nodes."""
        lookup = self.find(name)
        catalogs = [site.catalog for site in lookup.sites]
        if lookup.includes_here:
            catalogs.append(self._node.catalog)

        checksum = 0
        for catalog in catalogs:
            if service := catalog.services.by_name.get(lookup.service):
                checksum += sum(map(crc32, service.rows.values()))
            if rule := catalog.routing(lookup.service):
                checksum += crc32(pack(rule))
        return checksum

    def _problems(self) -> list[NodeProblem]:
        down = (site for site in self.others.values() if site.unready_reason)
        return [NodeProblem("SiteLinkDown", "error", site.warning(), site.name) for site in down]

    def metrics(self) -> list[Metric]:
        def by_site(name: str, value: Callable[[Site], float]) -> Metric:
            return metric(
                name, [({"site": site.name}, value(site)) for site in self.others.values()]
            )

        return [
            by_site("waypost_site_up", lambda site: int(not site.unready_reason)),
            by_site("waypost_site_age_seconds", lambda site: site.age_ms / 1000),
            by_site("waypost_site_revision", lambda site: site.revision),
            by_site("waypost_site_instances", lambda site: site.catalog.services.instance_count),
        ]
