"""A read-only replica of a remote site's instances and routing rules.

``cluster/site_links.py`` keeps the replica up to date. The replica is an ordinary catalog without
checks, keys or history, so the APIs can use the same code for local and remote sites.

Invariants: Every record is tagged with the site's name. Only services with instances have rules.
The replica's revision never decreases. That revision equals the remote site's revision, unless the
remote site has lost its data or has changed this node's permissions.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.wire import SiteStatus
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.history import Author, EntryChanges
from waypost._server.catalog.rows import Row, pack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.reads.watches import Watches
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import TooStale
from waypost.model import SITE_KEY, ChangeKind, InstanceId, Record, Revision, ServiceName

# New rows by service and instance id. None removes the instance.
Updates = dict[ServiceName, dict[InstanceId, Row | None]]

# New routing rules by service. None removes the rule.
Rules = Mapping[ServiceName, RoutingRule | None]

_NOBODY: Final = Author()

# How long after its start a node waits for the first copy of a remote site. Meanwhile, a name
# without a site suffix may fail to resolve (see `Lookups.missing`). This gives an operator time to
# repair the link. Without a limit, a site that is gone for good would make clients keep removed
# instances forever.
AWAIT_S: Final = 3_600


class Site:
    """The last known state of another site."""

    def __init__(self, name: str, address: str, catch_up: Callable[[], Awaitable[None]]) -> None:
        # Waits until this replica has all writes that the remote site has acknowledged, or raises
        # `TooStale` if it cannot catch up.
        self.catch_up = catch_up
        self.name = name
        self.address = address
        self.catalog = Catalog()
        self.responses = ResponseCache(self.catalog)
        self.watches = Watches(self.catalog, lambda steps: scheduler().run(steps))
        self.cluster = ""  # The site's cluster id, or "" until its first snapshot arrives.
        self.awaited_until_s = time.monotonic() + AWAIT_S
        # The last revision of the remote log that this replica has applied.
        self.revision: Revision = 0
        # The monotonic time at which the replica was last known to be up to date.
        self.current_at_s = 0.0

        # The Unix time at which the replica was last up to date, or 0 while the site is connected.
        self.as_of_ms = 0

        # Why the remote site is disconnected, or "" while it is connected.
        self.unready_reason = "The link has not connected yet."

        # Callbacks that receive the names of the services whose instances may have changed.
        self.on_change: list[Callable[[Collection[ServiceName]], None]] = []

    def notify(self, changed: Collection[ServiceName]) -> None:
        """Run the callbacks. The first snapshot is also a change, even if it has no services."""
        for callback in self.on_change:
            callback(changed)

    @property
    def is_copied(self) -> bool:
        """Whether the site's first snapshot has arrived."""
        return bool(self.cluster)

    @property
    def is_awaited(self) -> bool:
        """Whether the site has not been copied yet, and the node still expects the first copy."""
        return not self.cluster and time.monotonic() < self.awaited_until_s

    @property
    def age_ms(self) -> int:
        if not self.cluster:
            return AGE_UNKNOWN_MS
        return min(AGE_UNKNOWN_MS, round((time.monotonic() - self.current_at_s) * 1000))

    def require_fresh(self, max_stale_ms: int = -1) -> None:
        """Raise ``TooStale`` if the site's data is missing or older than ``max_stale_ms``."""
        if not self.cluster:
            raise TooStale(self.warning())
        if 0 <= max_stale_ms < self.age_ms:
            raise TooStale(
                f"The copy of site {self.name} may be {self.age_ms} ms old, but the request "
                f"allows at most {max_stale_ms} ms. Query that site directly, or allow older data."
            )

    def set_unready_reason(self, unready_reason: str) -> None:
        """Record why the site is disconnected. An empty reason marks the site as connected."""
        has_link_changed = bool(unready_reason) != bool(self.unready_reason)
        self.unready_reason = unready_reason
        if not has_link_changed:
            return

        if unready_reason:
            now_ms = time.time_ns() // 1_000_000
            self.as_of_ms = max(1, now_ms - self.age_ms)  # 0 would mean "connected".
        else:
            self.as_of_ms = 0
        self.notify(self.catalog.service_names())

    def row_of(self, record: Record) -> Row:
        """Encode a remote site's record, adding the site name and removing the session id."""
        instance = replace(record.instance, meta=record.instance.meta | {SITE_KEY: self.name})
        return pack(replace(record, instance=instance, session=""))

    def update(self, revision: Revision, updates: Updates, rules: Rules) -> None:
        """Apply the site's changes up to ``revision``, and notify the local watchers.

        A service in ``updates`` keeps its rule unless ``rules`` has an entry for it.
        """
        catalog = self.catalog
        self.revision = revision
        # The replica's revision must advance with each change, even if the remote site's revision
        # has not.
        entry = EntryChanges(max(revision, catalog.revision + 1))

        rerouted: list[ServiceName] = []
        for name, rows in updates.items():
            self._update_service(name, rows, entry)
            rule = rules.get(name, catalog.routing(name))
            if self._update_rule(name, rule, entry.revision):
                rerouted.append(name)

        changed = {*entry.services(), *rerouted}
        if not changed:
            # The revision is at least 1, because 0 means "no data yet" to a watcher.
            catalog.revision = max(revision, catalog.revision, 1)
        else:
            catalog.revision = entry.revision
            # The replica keeps no history, so a watcher that missed this change needs a snapshot.
            catalog.history.begin_after(entry.revision, 0)
            self.responses.forget(changed)
            self.watches.publish(entry, rerouted)
            self.notify(changed)

    def _update_rule(self, name: ServiceName, rule: RoutingRule | None, revision: Revision) -> bool:
        """Store a service's rule, and return True if the rule has changed."""
        rules = self.catalog.routing_rules
        service = self.catalog.services.by_name.get(name)
        if service is None:
            rules.pop(name, None)
            return False

        if rule is not None and rule.canary:
            rule = replace(rule, is_remote=True)
        if rule == rules.get(name):
            return False

        if rule is None:
            del rules[name]
        else:
            rules[name] = rule
        service.revision = revision
        return True

    def _update_service(
        self, name: ServiceName, rows: dict[InstanceId, Row | None], entry: EntryChanges
    ) -> None:
        """Store a service's new rows, and add each actual change to ``entry``."""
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
        """Return the warning that operators see while the remote site is disconnected."""
        known = "no data has been copied yet"
        if self.is_copied:
            known = f"the local copy is {self.age_ms / 1000:.0f} s old"
        return f"The link to site {self.name} is down, and {known}. {self.unready_reason}"

    def status(self) -> SiteStatus:
        return SiteStatus(
            site=self.name,
            address=self.address,
            up=not self.unready_reason,
            revision=self.revision,
            age_ms=self.age_ms if self.is_copied else None,
            services=len(self.catalog.services),
            instances=self.catalog.services.instance_count,
            unready_reason=self.unready_reason,
        )
