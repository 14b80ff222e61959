"""Cache the encoded responses to the most common queries until the queried service changes.

Serving a resolve request without filters takes one cache lookup and one socket write. Only the
revision, age and source fields are encoded outside the cache.

Invariant: A cached response equals the encoded result of ``select`` on the current catalog.
"""

from collections import Counter
from collections.abc import Iterable

from waypost._protocol.diagnostics import ServiceHealth
from waypost._protocol.queries import select
from waypost._protocol.wire import ServiceSummary, encode
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import PLAIN_QUERY, Query, Record, is_pickable, registered_name


class ServiceHealths(dict[str, ServiceHealth]):
    """A cache of instance counts by health state, computed on first access to each service."""

    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog

    def __missing__(self, service: str) -> ServiceHealth:
        records = list(self._catalog.records(service))
        counts = Counter[str]("suspect" if each.suspect else each.health for each in records)
        health = ServiceHealth(service, len(records), sum(map(is_pickable, records)), dict(counts))
        return self.setdefault(service, health) if records else health


class ResponseCache:
    """The cached service summaries, and the native API's responses to unfiltered queries."""

    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog
        self._native: dict[str, bytes] = {}
        self._summaries: dict[str, ServiceSummary] = {}
        self.healths = ServiceHealths(catalog)

    def replace(self, catalog: CatalogReader) -> None:
        """Switch to a new catalog and clear the cache."""
        self._catalog = catalog
        self._native.clear()
        self._summaries.clear()
        self.healths = ServiceHealths(catalog)

    def forget(self, services: Iterable[str]) -> None:
        """Invalidate the cached responses for the given services."""
        for service in services if self._native or self._summaries or self.healths else ():
            self.healths.pop(service, None)
            self._native.pop(service, None)
            self._summaries.pop(service, None)

    def native(self, service: str) -> bytes:
        """Return the encoded tail of a ``Resolved`` message for a service.

        The tail consists of a flag that indicates whether the service exists, followed by the
        service's records.
        """
        cached = self._native.get(service)
        if cached is None:
            known, records = self.select(service, PLAIN_QUERY)
            cached = encode(known) + encode(records)
            if known:  # Don't cache unknown names, because clients can request any number of them.
                self._native[service] = cached
        return cached

    def summary(self, service: str) -> ServiceSummary:
        """Return the summary of a service, which must exist."""
        cached = self._summaries.get(service)
        if cached is None:
            instances = self._catalog.service(service)
            assert instances, "a listed service must have instances"
            records = instances.values()
            cached = ServiceSummary(
                service,
                len(instances),
                sum(map(is_pickable, records)),
                self._catalog.service_revision(service) or 0,
                registered_name(records),
                max(record.since_ms for record in records),
            )
            self._summaries[service] = cached
        return cached

    def select(self, service: str, query: Query) -> tuple[bool, list[Record]]:
        """Return whether the service exists, and its matching records sorted by id."""
        instances = self._catalog.service(service)
        if instances is None:
            return False, []
        return True, select(instances.values(), query)
