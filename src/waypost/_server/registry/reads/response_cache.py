"""Keeps the encoded answers to the most common queries until their service changes.

A resolve without filters costs one look-up and one write.  Only the revision, the age and the
source are encoded anew for each answer.

Invariant: a kept answer equals what ``select`` and the encoder would give for the present catalog.
"""

from collections import Counter
from collections.abc import Iterable

from waypost._protocol.diagnostics import ServiceHealth
from waypost._protocol.queries import select
from waypost._protocol.wire import ServiceSummary, encode
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import PLAIN_QUERY, Query, Record, is_pickable, registered_name


class ServiceHealths(dict[str, ServiceHealth]):
    """Counts the instances of a service when it is first asked for."""

    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog

    def __missing__(self, service: str) -> ServiceHealth:
        records = list(self._catalog.records(service))
        counts = Counter[str]("suspect" if each.suspect else each.health for each in records)
        health = ServiceHealth(service, len(records), sum(map(is_pickable, records)), dict(counts))
        return self.setdefault(service, health) if records else health


class ResponseCache:
    """The encoded answers of the native door to queries without filters."""

    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog
        self._native: dict[str, bytes] = {}
        self._summaries: dict[str, ServiceSummary] = {}
        self.healths = ServiceHealths(catalog)

    def replace(self, catalog: CatalogReader) -> None:
        """Forget everything, because the catalog was replaced."""
        self._catalog = catalog
        self._native.clear()
        self._summaries.clear()
        self.healths = ServiceHealths(catalog)

    def forget(self, services: Iterable[str]) -> None:
        """Forget the answers of services that changed."""
        for service in services if self._native or self._summaries or self.healths else ():
            self.healths.pop(service, None)
            self._native.pop(service, None)
            self._summaries.pop(service, None)

    def native(self, service: str) -> bytes:
        """The tail of an encoded ``Resolved``: whether the service is known, and its records."""
        cached = self._native.get(service)
        if cached is None:
            known, records = self.select(service, PLAIN_QUERY)
            cached = encode(known) + encode(records)
            if known:  # clients may ask for any number of unknown names
                self._native[service] = cached
        return cached

    def summary(self, service: str) -> ServiceSummary:
        """The summary of a known service."""
        cached = self._summaries.get(service)
        if cached is None:
            instances = self._catalog.service(service)
            assert instances, "a listed service has instances"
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
        """Return whether the service is known, and its matching records, ordered by id."""
        instances = self._catalog.service(service)
        if instances is None:
            return False, []
        return True, select(instances.values(), query)
