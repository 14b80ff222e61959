"""This site's catalog, in which each name stands for what ``lookup.py`` says.

Its revisions only tell caches that something has changed.  They mean nothing to another node.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any

from waypost._server.catalog.history import History
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.node import Node
from waypost._server.registry.sites.lookup import Lookups
from waypost.model import Change, Health, InstanceId, Record, Revision, ServiceName


class MergedCatalog(Catalog):
    """For reading only.  All but the instances is this site's own."""

    spans_sites = True

    def __init__(self, node: Node, lookups: Lookups) -> None:
        self._node = node
        self._lookups = lookups
        self.history = _MergedHistory(node, self, lookups)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node.catalog, name)

    @property
    def revision(self) -> Revision:  # type: ignore[override]
        return self._node.catalog.revision + self._lookups.version

    def granted_as(self, name: ServiceName) -> tuple[ServiceName, ...]:
        found = self._lookups.find(name)
        return (found.service,) if found.instances else (found.service, name)

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        return self._lookups.find(name).instances

    def service_names(self) -> list[ServiceName]:
        catalogs = [self._node.catalog, *(site.catalog for site in self._lookups.sites.values())]
        return sorted({name for each in catalogs for name in each.services.by_name})

    def records(self, name: ServiceName) -> Iterator[Record]:
        instances = self._lookups.find(name).instances
        return map(unpack, list(instances.rows.values()) if instances else [])

    def service_revision(self, name: ServiceName) -> Revision | None:
        found = self._lookups.find(name)
        return found.version if found.instances else None

    def declared(self, record: Record) -> tuple[Health, str]:
        return (record.health, record.why) if record.site else self._node.catalog.declared(record)


class _MergedHistory(History):
    """No history of other sites is kept, so all that has spilled over counts as new."""

    def __init__(self, node: Node, catalog: MergedCatalog, lookups: Lookups) -> None:
        self._node = node
        self._catalog = catalog
        self._lookups = lookups

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        here = self._node.catalog.history.at_or_after(at_ms)
        if here is None:
            return None
        names = self._catalog.service_names()
        spilled = [self._catalog.records(name) for name in names if self._lookups.find(name).sites]
        return chain(here, (Change(each.revision, "up", each, at_ms) for each in chain(*spilled)))
