"""Cache the responses to resolve requests, and the summaries of services.

The asynchronous methods process a large service in time slices. There are three caches:

- The encoded response to each service's plain query, without filters. Serving such a request takes
  one lookup and one socket write. Only the revision, age and source fields are encoded outside the
  cache.
- The summary of each service.
- The rows of a large service that match a query, plain or not.

The first two have one entry per service, which ``forget`` removes when the service changes. The
third is a ``SharedResponses``, because clients can send any number of distinct queries. It has a
size limit, and compares an entry's version with the service's revision on each lookup.

Invariant: A cached response equals the encoded result of ``select`` on the current catalog.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from waypost._base.protocol.native.wire import ServiceSummary, encode
from waypost._base.protocol.routing.queries import select
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.offers import select_in_slices
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.runtime.chunking import Steps, at_once, batches, in_slices, is_large
from waypost.model import PLAIN_QUERY, Query, Record, is_pickable, registered_name

_ANY_REVISION: Final = 0  # The `Version.revision` that every cached value satisfies.


class ResponseCache:
    def __init__(self, catalog: CatalogReader) -> None:
        self._catalog = catalog
        self._native: dict[str, bytes] = {}  # The results of `native` without filters, by service.
        self._summaries: dict[str, ServiceSummary] = {}
        self._selected = SharedResponses()  # The results of `select_rows` for large services.

    def replace(self, catalog: CatalogReader) -> None:
        """Switch to a new catalog and clear the cache."""
        self._catalog = catalog
        self._native.clear()
        self._summaries.clear()
        self._selected = SharedResponses()

    def forget(self, services: Collection[str]) -> None:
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
        latest_since_ms = list[int]()  # One item for each batch.
        oldest_records = list[Record]()  # One item for each batch.
        for batch_number, batch in enumerate(batches(rows)):
            if batch_number > 0:
                yield
            records = list(map(unpack, batch))
            pickable += sum(map(is_pickable, records))
            latest_since_ms.append(max(record.since_ms for record in records))
            oldest_records.append(min(records, key=lambda record: record.instance.incarnation))

        # The summary spells the service's name as its oldest instance has registered it.
        spelling = registered_name(oldest_records)
        summary = ServiceSummary(
            service, len(rows), pickable, revision or 0, spelling, max(latest_since_ms)
        )
        # Don't cache the summary if the service has changed during a pause.
        if self._catalog.service_revision(service) == revision:
            self._summaries[service] = summary
        return summary

    async def select_rows(self, service: str, query: Query) -> list[Row]:
        """Return the rows of a service that match a query, sorted by instance id."""
        catalog = self._catalog  # This request keeps its catalog, even if ``replace`` is called.
        rows = catalog.rows(service)
        if not is_large(rows):
            records = select(map(unpack, rows), query, catalog.routing(service))
            return list(map(pack, records))

        encoded_query = encode(query)

        async def build() -> tuple[list[Row], int]:
            """Return the matching rows, and their size in the cache."""
            revision = catalog.service_revision(service)
            chosen = await select_in_slices(catalog.rows(service), query, catalog.routing(service))
            if query.is_plain:
                self._cache_plain_response(service, chosen, revision)
            return chosen, len(encoded_query) + sum(map(len, chosen))

        def version() -> Version:
            # ``Version.revision`` would also accept a later revision, but ``state`` must be equal.
            return Version(_ANY_REVISION, state=catalog.service_revision(service))

        key = service, encoded_query
        # The builds in one lane run one at a time. The plain query has its own lane, so that it
        # does not wait behind filtered queries.
        lane = service, query.is_plain
        return await self._selected.get(key, version, build, lane)

    def _cache_plain_response(self, service: str, rows: list[Row], revision: int | None) -> None:
        """Let ``native`` serve rows that were read at ``revision``, unless they are outdated."""
        is_unchanged = self._catalog.service_revision(service) == revision
        if revision and is_unchanged:
            service_exists = True
            self._native[service] = encode(service_exists) + encode(list(map(msgspec.Raw, rows)))

    def select(self, service: str, query: Query) -> tuple[bool, list[Record]]:
        """Return whether the service exists, and its matching records sorted by id."""
        instances = self._catalog.service(service)
        if instances is None:
            return False, []
        return True, select(instances.values(), query, self._catalog.routing(service))
