"""The sites that a node is linked to, and the merged view of their services."""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final
from zlib import crc32

from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.rows import pack
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.sites.lookup import Lookups, names_at
from waypost._server.registry.sites.merged_catalog import MergedCatalog
from waypost._server.registry.sites.merged_watches import MergedWatches
from waypost._server.registry.sites.site import Site
from waypost.errors import Invalid
from waypost.model import ServiceName

_COMBINATIONS_MAX: Final = 64
"""The maximum number of merged views.

Each combination of sites that a client requests needs a separate view and caches, so the limit
bounds memory use.
"""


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
        self.find = self.merged().lookups.find
        """Resolve a service name across sites, without checking permissions."""
        self.on_change: list[Callable[[Collection[ServiceName]], None]] = []
        """Callbacks that receive the service names whose instances may have changed at any site."""
        for site in self.others.values():
            site.on_change.append(partial(self.changed, site.name))
        self._revision = node.revision
        """The revision of the last call to ``_changed_here``."""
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
