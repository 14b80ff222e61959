"""A read-only copy of the instances of another site, and how old it is.

``cluster/site_link.py`` fills it.  It is an ordinary catalog without checks, keys and history, so
a door shows it with the code that it has for this site.

Invariants: every record is marked with the site's name.  The catalog's revision never goes back; it
is the other site's own, unless that site has lost its data or the link's grants have changed.
"""

import time
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from msgspec.structs import replace

from waypost._protocol.wire import SiteStatus
from waypost._server.catalog.history import Author, EntryChanges
from waypost._server.catalog.rows import Row, pack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.reads.watches import Watches
from waypost.errors import TooStale
from waypost.model import SITE_KEY, ChangeKind, InstanceId, Record, Revision, ServiceName

Updates = dict[ServiceName, dict[InstanceId, Row | None]]
"""The new rows of some instances; None removes one."""
_NOBODY: Final = Author()


class Site:
    """Another site, as this node last heard of it."""

    def __init__(self, name: str, address: str, catch_up: Callable[[], Awaitable[None]]) -> None:
        self.catch_up = catch_up
        """Wait for all that the site has acknowledged, or raise ``TooStale``."""
        self.name = name
        self.address = address
        self.catalog = Catalog()
        self.responses, self.watches = ResponseCache(self.catalog), Watches(self.catalog)
        self.cluster = ""
        """The id of its registry; empty until its first snapshot has arrived."""
        self.revision: Revision = 0
        """In its own log."""
        self.current_at_s = 0.0
        """When the copy was last known to be current, by ``time.monotonic``."""
        self.as_of_ms = 0
        """The same in Unix time while the link is down; otherwise 0."""
        self.unready_reason = "not connected yet"
        """Why the link is down; empty while it is up."""
        self.on_change: Callable[[Collection[ServiceName]], None] = lambda _: None
        self.on_first_snapshot: Callable[[], None] = lambda: None

    @property
    def age_ms(self) -> int:
        if not self.cluster:
            return AGE_UNKNOWN_MS
        return min(AGE_UNKNOWN_MS, round((time.monotonic() - self.current_at_s) * 1000))

    def require_fresh(self, max_stale_ms: int = -1) -> None:
        """Raise ``TooStale`` if nothing is known, or nothing as recent as that."""
        if not self.cluster:
            raise TooStale(self.warning())
        if 0 <= max_stale_ms < self.age_ms:
            raise TooStale(
                f"what is known of site {self.name} may be {self.age_ms} ms old, and the request "
                f"allows at most {max_stale_ms} ms: ask that site, or allow more"
            )

    def set_unready_reason(self, unready_reason: str) -> None:
        """Say why the link is down, or with an empty text that it is up."""
        has_turned = bool(unready_reason) != bool(self.unready_reason)
        self.unready_reason = unready_reason
        if has_turned:
            self.as_of_ms = (
                max(1, time.time_ns() // 1_000_000 - self.age_ms) if unready_reason else 0
            )
            self.on_change(self.catalog.service_names())

    def row_of(self, record: Record) -> Row:
        """Mark a record of that site.  Its session means nothing here."""
        instance = replace(record.instance, meta=record.instance.meta | {SITE_KEY: self.name})
        return pack(replace(record, instance=instance, session=""))

    def update(self, revision: Revision, updates: Updates) -> None:
        """Take what has changed there up to a revision, and tell the watchers here."""
        catalog, self.revision = self.catalog, revision
        entry = EntryChanges(max(revision, catalog.revision + 1))
        for name, rows in updates.items():
            self._update_service(name, rows, entry)
        catalog.revision = entry.revision if entry.changes else max(revision, catalog.revision, 1)
        if changed := entry.services():
            catalog.history.begin_after(entry.revision, 0)
            self.responses.forget(changed)
            self.watches.publish(entry)
            self.on_change(changed)

    def _update_service(
        self, name: ServiceName, rows: dict[InstanceId, Row | None], entry: EntryChanges
    ) -> None:
        table = self.catalog.services
        service = table.by_name.setdefault(name, ServiceEntry(name))
        table.instance_count -= len(service)
        for instance_id, row in rows.items():
            if row == service.rows.get(instance_id):
                continue
            service.revision = entry.revision
            if row is None:
                entry.changes.append((name, "down", _NOBODY, service.rows.pop(instance_id)))
            else:
                kind: ChangeKind = "changed" if instance_id in service.rows else "up"
                entry.changes.append((name, kind, _NOBODY, row))
                service.rows[instance_id] = row
        table.instance_count += len(service)
        if not service:
            del table.by_name[name]

    def warning(self) -> str:
        """What to tell people while the link is down."""
        known = "nothing is known of it"
        if self.cluster:
            known = f"what is known of it is {self.age_ms / 1000:.0f} s old"
        return f"the link to site {self.name} is down, and {known}: {self.unready_reason}"

    def status(self) -> SiteStatus:
        return SiteStatus(
            site=self.name,
            address=self.address,
            up=not self.unready_reason,
            revision=self.revision,
            age_ms=self.age_ms if self.cluster else None,
            services=len(self.catalog.services),
            instances=self.catalog.services.instance_count,
            unready_reason=self.unready_reason,
        )
