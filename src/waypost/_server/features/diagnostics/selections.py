"""Keep the overview's order and totals between its refreshes, and examine only what has changed.

A *selection* is the part of the registry that one set of grants shows. A ``_Census`` counts it, and
a ``_Ranking`` filters and sorts it. A selection exists only while requests use it, and the node
observes changes only while a selection exists.

Invariant: After ``_Selection.update``, a selection equals a new one. Each input of a service's row
therefore causes the service to be examined again:

- A log entry or a traffic report names the service.
- The record of an application that deploys the service has changed.
- The service has traffic, and the stored traffic has aged (``Traffic.age``).
- The result of ``ServiceList.evidence_of`` has changed.
"""

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left, insort
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, cast

import msgspec

from waypost._base.protocol.access.identities import Grants, Identity
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost._base.protocol.native.diagnostics import ServiceHealth
from waypost._client.settings.variables import NO_NAMESPACE
from waypost._server.catalog.access.grants import may_request
from waypost._server.catalog.state import Applied
from waypost._server.features.diagnostics.service_list import ServiceList, ServiceRow
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.features.traffic.reports import Traffic
from waypost._server.indexes import add_count
from waypost._server.registry.auth.needs import LIST
from waypost._server.registry.auth.principals import PRINCIPAL, effective_identity
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import cooperatively, in_groups
from waypost.model import Query, Revision, ServiceName, namespace_of

# How long an unused selection is kept. The console's slowest poll repeats every ten seconds.
IDLE_NS: Final = 30_000_000_000

# The number of selections. An open console uses three, which equal consoles share.
SELECTIONS_MAX: Final = 64

# The number of names in all selections together, which take about 40 MB.
_NAMES_MAX: Final = 200_000

_ALWAYS_KEPT: Final = 3  # One console's selections are kept at any size.


class Filter(NamedTuple):
    """The services that the overview lists, and their order."""

    namespace: str
    text: str  # A part of the name, in lowercase.
    query: Query | None  # What one of the instances must match.
    order: str  # A key of `ORDERS`.


class Totals(msgspec.Struct):
    """The numbers of services that pass a filter, over all pages."""

    matching: int = 0
    down: int = 0
    degraded: int = 0
    with_bad_calls: int = 0
    without_reports: int = 0

    def add(self, row: ServiceRow, count: int) -> None:
        self.matching += count
        self.down += count * (row.health.state == "down")
        self.degraded += count * (row.health.state == "degraded")
        self.with_bad_calls += count * row.has_bad_calls
        self.without_reports += count * (not row.has_reports)


class Page(NamedTuple):
    services: list[ServiceHealth]
    totals: Totals


class Visible(NamedTuple):
    """All that a principal may see, regardless of the filter."""

    namespaces: list[str]  # The sorted namespaces of the services, workers and jobs.
    registered: tuple[int, int]  # The number of services with instances, and of these instances.


class _Entry(msgspec.Struct, frozen=True, gc=False):
    row: ServiceRow
    place: tuple[Any, ...]  # The sort key, which ends with the service's name.


class _Selection(ABC):
    def __init__(self, node: Node, services: ServiceList, grants: Grants) -> None:
        self._node = node
        self._services = services
        self._identity = Identity("", grants, generation=0)
        self._lock = asyncio.Lock()
        self.used_ns = 0

        # The names to examine. Selections share these sets, so none may be modified.
        catalog = node.catalog
        table = catalog.declarations
        self.pending = [
            {*catalog.services.by_name, *catalog.crashes, *table.services},
            {*table.workers, *table.jobs},
        ]

        # Evidence sends no notification, so this has its value at the latest examination.
        self._evidence: dict[ServiceName, object] = {}

    @property
    @abstractmethod
    def size(self) -> int:
        """The number of names that the selection stores."""

    @abstractmethod
    async def _examine(self, name: ServiceName) -> None:
        """Replace a name's part in the selection."""

    def _includes(self, name: ServiceName) -> bool:
        return may_request(self._identity, wire.RESOLVE, name)

    async def update(self) -> None:
        """Examine the pending names. If the request is canceled, they stay pending."""
        async with self._lock:
            batches = self.pending.copy()
            names = await self._with_new_evidence()
            for batch in batches:
                async for group in in_groups(batch):
                    names.update(filter(self._includes, group))

            async for name in cooperatively(names):
                evidence = self._services.evidence_of(name)
                await self._examine(name)
                self._note_evidence(name, evidence)
            del self.pending[: len(batches)]

    def _note_evidence(self, name: ServiceName, before: object | None) -> None:
        if before != self._services.evidence_of(name):
            self._evidence[name] = object()  # The examination may have read either value.
        elif before is None:
            self._evidence.pop(name, None)
        else:
            self._evidence[name] = before

    async def _with_new_evidence(self) -> set[ServiceName]:
        evidence_of = self._services.evidence_of
        changed = set[ServiceName]()
        async for group in in_groups(self._services.with_evidence().union(self._evidence)):
            for name in filter(self._includes, group):
                if evidence_of(name) != self._evidence.get(name):
                    changed.add(name)
        return changed


class _Census(_Selection):
    def __init__(self, node: Node, services: ServiceList, grants: Grants) -> None:
        super().__init__(node, services, grants)
        self._instances: dict[ServiceName, int] = {}  # By service, worker and job.
        self._namespaces: dict[str, int] = {}
        self._service_count = 0
        self._instance_count = 0

    @property
    def size(self) -> int:
        return len(self._instances)

    def visible(self) -> Visible:
        return Visible(sorted(self._namespaces), (self._service_count, self._instance_count))

    async def _examine(self, name: ServiceName) -> None:
        if name in self._instances:
            self._add(name, self._instances.pop(name), -1)

        catalog = self._node.catalog
        if self._services.is_known(name) or catalog.declarations.program_kind(name):
            self._instances[name] = len(catalog.service(name) or ())
            self._add(name, self._instances[name], 1)

    def _add(self, name: ServiceName, instances: int, count: int) -> None:
        add_count(self._namespaces, namespace_of(name) or NO_NAMESPACE, count)
        self._service_count += count * (instances > 0)
        self._instance_count += count * instances


class _Ranking(_Selection):
    def __init__(
        self, node: Node, services: ServiceList, grants: Grants, traffic: Traffic, wanted: Filter
    ) -> None:
        super().__init__(node, services, grants)
        self._traffic = traffic
        self._wanted = wanted
        self._traffic_age = traffic.age
        self._with_traffic: set[ServiceName] = set()

        # The result of the query for each service, with the revision for which it is valid.
        self._matches: dict[ServiceName, tuple[Revision, bool]] = {}
        self._entries: dict[ServiceName, _Entry] = {}
        self._places: list[tuple[Any, ...]] = []  # Sorted.
        self._totals = Totals()

    @property
    def size(self) -> int:
        return max(len(self._entries), len(self._matches))

    def page(self, offset: int, limit: int) -> Page:
        places = self._places[offset : offset + limit]
        services = [self._entries[place[-1]].row.health for place in places]
        return Page(services, msgspec.structs.replace(self._totals))

    async def update(self) -> None:
        age = self._traffic.age
        if age != self._traffic_age:
            self.pending.append(self._with_traffic.union(self._traffic.store.services))
            self._traffic_age = age
        await super().update()

    def _includes(self, name: ServiceName) -> bool:
        wanted = self._wanted
        is_wanted = wanted.text in name and is_in_namespace(wanted.namespace, name)
        return is_wanted and super()._includes(name)

    async def _examine(self, name: ServiceName) -> None:
        entry = None
        if await self._matches_query(name) and self._services.is_known(name):
            if self._traffic.has_any(name):
                self._with_traffic.add(name)
            else:
                self._with_traffic.discard(name)

            row = await self._services.row_of(name)
            if self._services.is_known(name):  # The judgment may have paused.
                entry = _Entry(row, self._services.place_of(row, self._wanted.order))
        self._replace(name, entry)

    async def _matches_query(self, name: ServiceName) -> bool:
        if self._wanted.query is None:
            return True

        revision = self._node.catalog.service_revision(name)
        tested_at, matches = self._matches.pop(name, (None, False))
        if revision is None:
            return False

        if tested_at != revision:
            matches = await self._services.has_match(name, self._wanted.query)
        self._matches[name] = revision, matches
        return matches

    def _replace(self, name: ServiceName, entry: _Entry | None) -> None:
        old = self._entries.get(name)
        if entry is None:
            self._with_traffic.discard(name)
        if old == entry:
            return

        if old is not None:
            del self._entries[name]
            del self._places[bisect_left(self._places, old.place)]
            self._totals.add(old.row, -1)
        if entry is not None:
            self._entries[name] = entry
            insort(self._places, entry.place)
            self._totals.add(entry.row, 1)


class Selections:
    """The selections in use, and the changes that they have not received yet."""

    def __init__(self, node: Node, traffic: Traffic, services: ServiceList) -> None:
        self._node = node
        self._traffic = traffic
        self._services = services

        # The selections by grants, filter and `_restores`, the least recently used one first.
        self._selections: dict[tuple[Grants, str, int], _Selection] = {}
        self._restores = 0
        self._changed: set[ServiceName] = set()
        self._applications: dict[str, ApplicationRecord] = {}

    def attach(self) -> None:
        self._node.observers.on_restored.append(self._on_restored)
        self._node.on_second.append(self._expire)

    async def visible(self) -> Visible:
        census = await self._updated(None, partial(_Census, self._node, self._services))
        return census.visible()

    async def page(self, wanted: Filter, offset: int, limit: int) -> Page:
        """Return a page of the services that the principal may see."""
        principal = PRINCIPAL.get()
        if principal is not None and principal.is_limited:
            principal.needs.add(LIST)

        def create(grants: Grants) -> _Ranking:
            return _Ranking(self._node, self._services, grants, self._traffic, wanted)

        ranking = await self._updated(wanted, create)
        return ranking.page(offset, limit)

    async def _updated[S: _Selection](
        self, wanted: Filter | None, create: Callable[[Grants], S]
    ) -> S:
        """Find or create the principal's selection for a filter, and bring it up to date."""
        self._pass_on_changes()
        if not self._selections:
            self._node.observers.on_applied.append(self._on_applied)
            self._traffic.on_counts.append(self._on_counts)

        grants = effective_identity(PRINCIPAL.get()).grants
        key = grants, repr(wanted), self._restores  # A query is not hashable.
        selection = cast("S", self._selections.pop(key, None) or create(grants))
        selection.used_ns = self._node.clock()
        self._selections[key] = selection
        if len(self._selections) > SELECTIONS_MAX:
            self._drop_oldest()

        await selection.update()

        while len(self._selections) > _ALWAYS_KEPT and self._is_too_large():
            self._drop_oldest()
        return selection

    def _is_too_large(self) -> bool:
        return sum(selection.size for selection in self._selections.values()) > _NAMES_MAX

    def _expire(self) -> None:
        # Drop only one at a time, because freeing a large selection takes milliseconds.
        oldest = next(iter(self._selections.values()), None)
        if oldest is not None and self._node.clock() - oldest.used_ns > IDLE_NS:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        del self._selections[next(iter(self._selections))]
        if not self._selections:
            self._node.observers.on_applied.remove(self._on_applied)
            self._traffic.on_counts.remove(self._on_counts)
            self._changed = set()
            self._applications = {}

    def _pass_on_changes(self) -> None:
        self._note_deploys()
        if self._changed:
            for selection in self._selections.values():
                selection.pending.append(self._changed)
            self._changed = set()

    def _note_deploys(self) -> None:
        """Note the programs of each changed application, which may have paused or resumed them."""
        before = self._applications
        after = {name: stored.record for name, stored in self._node.catalog.applications.items()}
        for records, others in (before, after), (after, before):
            for name, record in records.items():
                if record is not others.get(name):
                    self._changed.update(program.service for program in record.programs.values())
        self._applications = after

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        self._changed.update(applied.changed, applied.rechecked, applied.ran)

    def _on_counts(self, _identity: str, name: ServiceName, *_: object) -> None:
        self._changed.add(name)

    def _on_restored(self) -> None:
        """Stop using the present selections, because the skipped changes are unknown."""
        self._restores += 1
