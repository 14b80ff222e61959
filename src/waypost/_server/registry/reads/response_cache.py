"""Cache the encoded responses to the most common queries until the queried service changes.

Serving a resolve request without filters takes one cache lookup and one socket write. Only the
revision, age and source fields are encoded outside the cache. The asynchronous methods process a
large service in time slices.

The entries are keyed by service and removed when the service changes, so a lookup compares no
versions and the catalog bounds the cache. Clients can send any number of distinct filters, so the
filtered rows of a large service go to ``SharedResponses``, which has a size limit.

Invariant: A cached response equals the encoded result of ``select`` on the current catalog.
"""

from collections.abc import Collection

import msgspec

from waypost._protocol.native.wire import ServiceSummary, encode
from waypost._protocol.routing.queries import select
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.offers import select_in_slices
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.runtime.chunking import (
    Steps,
    at_once,
    batches,
    in_slices,
    is_large,
)
from waypost.model import PLAIN_QUERY, Query, Record, is_pickable, registered_name


class ResponseCache:
    """The cached service summaries, and the native API's responses to unfiltered queries."""

    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog
        self._native: dict[str, bytes] = {}
        """The results of ``native`` for the query without filters, by service."""
        self._summaries: dict[str, ServiceSummary] = {}
        self._selected = SharedResponses()
        """The results of ``select_rows`` for large services."""

    def replace(self, catalog: CatalogReader) -> None:
        """Switch to a new catalog and clear the cache."""
        self._catalog = catalog
        self._native.clear()
        self._summaries.clear()
        self._selected = SharedResponses()

    def forget(self, services: Collection[str]) -> None:
        """Invalidate the cached responses for the given services."""
        for cache in (self._native, self._summaries):
            if cache:
                for service in filter(cache.__contains__, services):
                    del cache[service]

    def native(self, service: str, query: Query = PLAIN_QUERY) -> bytes | None:
        """Return the encoded tail of a ``Resolved`` message for a service.

        The tail consists of a flag that indicates whether the service exists, followed by the
        service's records. Return None if the response must be built with ``select_rows``.
        """
        is_plain = query.is_plain
        cached = self._native.get(service) if is_plain else None
        if cached is None and not is_large(self._catalog.rows(service)):
            known, records = self.select(service, query)
            cached = encode(known) + encode(records)
            # Don't cache unknown names, because clients can request any number of them.
            if known and is_plain:
                self._native[service] = cached
        return cached

    def summary(self, service: str) -> ServiceSummary:
        """Return the summary of a service, which must exist."""
        return self._summaries.get(service) or at_once(self._summarize(service))

    async def summarize(self, service: str) -> ServiceSummary:
        """Return the summary of a service, which must exist when the call begins."""
        return self._summaries.get(service) or await in_slices(self._summarize(service))

    def _summarize(self, service: str) -> Steps[ServiceSummary]:
        rows = self._catalog.rows(service)
        revision = self._catalog.service_revision(service)
        assert rows, "a listed service must have instances"

        pickable = 0
        # Each batch adds its latest ``since_ms`` and its oldest record to these lists.
        since_ms = list[int]()
        oldest = list[Record]()
        for batch in batches(rows):
            if oldest:  # Pause between batches, but not before the first one.
                yield
            records = list(map(unpack, batch))
            pickable += sum(map(is_pickable, records))
            since_ms.append(max(record.since_ms for record in records))
            oldest.append(min(records, key=lambda record: record.instance.incarnation))

        summary = ServiceSummary(
            service, len(rows), pickable, revision or 0, registered_name(oldest), max(since_ms)
        )
        # Don't cache the summary if the service has changed during a pause.
        if self._catalog.service_revision(service) == revision:
            self._summaries[service] = summary
        return summary

    async def select_rows(self, service: str, query: Query) -> list[Row]:
        """Return the rows of a service that match a query, sorted by instance id."""
        catalog = self._catalog
        rows = catalog.rows(service)
        if not is_large(rows):
            records = select(map(unpack, rows), query, catalog.routing(service))
            return list(map(pack, records))

        encoded_query = encode(query)

        async def build() -> tuple[list[Row], int]:
            """Return the matching rows, and their size in the cache."""
            revision = catalog.service_revision(service)
            chosen = await select_in_slices(catalog.rows(service), query, catalog.routing(service))
            is_unchanged = self._catalog.service_revision(service) == revision
            if query.is_plain and revision and is_unchanged:
                # Let ``native`` serve the next request. True means that the service exists.
                self._native[service] = encode(True) + encode(list(map(msgspec.Raw, chosen)))
            return chosen, len(encoded_query) + sum(map(len, chosen))

        def version() -> Version:
            # A cached result can be used only if the service's revision is exactly the same.
            return Version(revision=0, state=catalog.service_revision(service))

        key = service, encoded_query
        lane = service, query.is_plain
        return await self._selected.get(key, version, build, lane)

    def select(self, service: str, query: Query) -> tuple[bool, list[Record]]:
        """Return whether the service exists, and its matching records sorted by id."""
        instances = self._catalog.service(service)
        if instances is None:
            return False, []
        return True, select(instances.values(), query, self._catalog.routing(service))
