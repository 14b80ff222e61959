"""Notify caches, watches and waiting requests of each change to a node's catalog."""

from collections.abc import Callable, Collection
from typing import Final

from waypost._protocol.name_caches import trim_name_caches
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.registry.consumers import Consumers
from waypost._server.registry.reads.check_listeners import CheckEvents
from waypost._server.registry.reads.key_waits import KeyWaits
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.reads.role_index import RoleIndex
from waypost._server.registry.reads.watches import Watches
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Revision, ServiceName

BOOKMARK_NS: Final = 10_000_000_000
"""How often the current revision is sent to all watchers that are up to date.

With a recent revision, a watcher can resume after a reconnect without downloading a full snapshot.
"""
TRIM_NS: Final = 300_000_000_000
"""How often the caches of parsed names are trimmed. Refilling them this rarely costs little."""
_SPARE_NAMES: Final = 256
"""The number of entries that a cache of parsed names may keep in addition to two per instance.

The spare entries serve names that are not in the catalog, such as the addresses of clients.
"""


class Observers:
    """The observers of a node's catalog. Caches are invalidated before watchers are notified."""

    def __init__(self, catalog: Catalog, now_ns: int) -> None:
        self.responses = ResponseCache(catalog)
        self.roles = RoleIndex(catalog)
        self.watches = Watches(catalog, scheduler().run)
        self.key_waits = KeyWaits()
        self.check_events = CheckEvents()
        self.consumers = Consumers()
        self.on_services_changed: list[Callable[[Collection[ServiceName]], None]] = []
        """Callbacks that receive the names of changed services before the watchers are notified."""
        self.on_applied: list[Callable[[Revision, Applied], None]] = []
        """Callbacks that run after every log entry. They must be fast, because writes wait."""
        self._bookmarked_ns = self._trimmed_ns = now_ns

    def applied(self, index: Revision, applied: Applied) -> None:
        """Notify the caches, watchers and waiting requests of the changes in one log entry."""
        if applied.changed:
            self.responses.forget(applied.changed)
            self.roles.applied(applied.entry)
            for listener in self.on_services_changed:
                listener(applied.changed)
            self.watches.publish(applied.entry, applied.rerouted)
        self.check_events.applied(index, applied)
        for callback in self.on_applied:
            callback(index, applied)
        if applied.touched is not None:
            self.key_waits.publish(applied.touched)

    def restored(self, before: Catalog, catalog: Catalog) -> None:
        """Switch to a catalog from a snapshot, and bring all watchers up to date."""
        names = {*before.services.by_name, *catalog.services.by_name}
        for listener in self.on_services_changed:
            listener({*names, *before.routing_rules, *catalog.routing_rules})
        self.responses.replace(catalog)
        self.roles.replace(catalog)
        self.watches.replace(catalog)
        self.check_events.restored(catalog)
        self.key_waits.wake_all()

    def tick(self, now_ns: int, catalog: Catalog) -> None:
        """Send the current revision to all watchers and trim the caches, when either is due."""
        if now_ns - self._trimmed_ns >= TRIM_NS:
            self._trimmed_ns = now_ns
            trim_name_caches(2 * catalog.services.instance_count + _SPARE_NAMES)
        if now_ns - self._bookmarked_ns >= BOOKMARK_NS:
            self._bookmarked_ns = now_ns
            self.watches.bookmark()
