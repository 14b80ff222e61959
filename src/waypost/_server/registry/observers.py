"""Notify caches, watches and waiting requests of each change to a node's catalog.

An observer that raises an exception affects no other one, and becomes a problem of the node. A
cache is then emptied, a watcher gets a snapshot, and a listener gets the changed names again.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from waypost._base.net.name_caches import trim_name_caches
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.registry.consumers import Consumers
from waypost._server.registry.reads.key_waits import KeyWaits
from waypost._server.registry.reads.response_cache import ResponseCache
from waypost._server.registry.reads.role_index import RoleIndex
from waypost._server.registry.reads.watches import Watches
from waypost._server.runtime.problems import Problems
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Revision, ServiceName

CheckListener = Callable[[Revision, Sequence[ServiceName]], None]

# How often the current revision is sent to all watchers that are up to date. With a recent
# revision, a watcher can resume after a reconnect without downloading a full snapshot.
BOOKMARK_NS: Final = 10_000_000_000

# How often failed observers are retried. Each attempt may cost a snapshot per watcher.
REPAIR_NS: Final = 1_000_000_000

# How often the caches of parsed names are trimmed. Refilling them this rarely costs little.
TRIM_NS: Final = 300_000_000_000

# The number of entries that a cache of parsed names may keep in addition to two per instance. The
# spare entries serve names that are not in the catalog, such as the addresses of clients.
_SPARE_NAMES: Final = 256


_Listener = Callable[[Collection[ServiceName]], None]


class Observers:
    """The observers of a node's catalog. Caches are invalidated before watchers are notified."""

    def __init__(self, catalog: Catalog, problems: Problems, now_ns: int) -> None:
        self._catalog = catalog
        # Calls a function and returns True, or reports its exception and returns False.
        self._guard = problems.guard
        self.responses = ResponseCache(catalog)
        self.roles = RoleIndex(catalog)
        self.watches = Watches(catalog, scheduler().run, problems.crashed)
        self.key_waits = KeyWaits()
        self.consumers = Consumers()

        # Callbacks that receive the names of changed services before the watchers are notified.
        self.on_services_changed: list[_Listener] = []

        # Callbacks that run when an entry changes a check or a node (see `ReadView`).
        self.on_checks_changed: list[CheckListener] = []

        # Callbacks that run after every log entry. They must be fast, because writes wait.
        self.on_applied: list[Callable[[Revision, Applied], None]] = []

        # Callbacks that run when a snapshot has replaced the catalog, so that entries were skipped.
        self.on_restored: list[Callable[[], None]] = []

        # The names that each listener has failed to handle, which `tick` passes to it again.
        self._missed: dict[_Listener, set[ServiceName]] = {}
        self._repaired_ns = now_ns
        self._bookmarked_ns = now_ns
        self._trimmed_ns = now_ns

    def applied(self, index: Revision, applied: Applied) -> None:
        """Notify the caches, watchers and waiting requests of the changes in one log entry."""
        guard = self._guard
        if applied.changed:
            if not guard(self.responses.forget, applied.changed):
                self.responses.replace(self._catalog)
            if not guard(self.roles.applied, applied.entry):
                self.roles.replace(self._catalog)
            self._notify(self.on_services_changed, applied.changed)
            if not guard(self.watches.publish, applied.entry, applied.rerouted):
                self.watches.suspend_all()

        if applied.rechecked:
            services = list(applied.rechecked)
            for listener in list(self.on_checks_changed):
                guard(listener, index, services)

        for callback in self.on_applied:
            guard(callback, index, applied)

        if applied.touched is not None and not guard(self.key_waits.publish, applied.touched):
            guard(self.key_waits.wake_all)

    def _notify(self, listeners: list[_Listener], names: Collection[ServiceName]) -> None:
        for listener in listeners:
            if not self._guard(listener, names):
                self._missed.setdefault(listener, set()).update(names)

    def restored(self, before: Catalog, catalog: Catalog) -> None:
        """Switch to a catalog from a snapshot, and bring all watchers up to date."""
        self._catalog = catalog
        for callback in self.on_restored:
            self._guard(callback)

        names = {*before.services.by_name, *catalog.services.by_name}
        names.update(before.routing_rules, catalog.routing_rules)
        self._notify(self.on_services_changed, names)

        self.responses.replace(catalog)
        self.roles.replace(catalog)
        if not self._guard(self.watches.replace, catalog):
            self.watches.suspend_all()

        for listener in list(self.on_checks_changed):
            self._guard(listener, catalog.revision, [*catalog.service_names(), ""])
        self._guard(self.key_waits.wake_all)

    def tick(self, now_ns: int) -> None:
        """Retry failed observers, trim the caches and send bookmarks, when each is due."""
        if now_ns - self._repaired_ns >= REPAIR_NS:
            self._repaired_ns = now_ns
            missed = self._missed
            self._missed = {}
            for listener, names in missed.items():
                self._notify([listener], names)
            self.watches.repair()

        if now_ns - self._trimmed_ns >= TRIM_NS:
            self._trimmed_ns = now_ns
            trim_name_caches(2 * self._catalog.services.instance_count + _SPARE_NAMES)

        if now_ns - self._bookmarked_ns >= BOOKMARK_NS:
            self._bookmarked_ns = now_ns
            self.watches.bookmark()
