"""The subscribers of one ``LiveView``, and the ways in which they learn of its changes.

There are two kinds of subscriber:

- The *queue* of a ``Watch`` receives an event for each change at once.
- The instance *pool* of a ``LiveService`` registers callbacks. The main callback *refreshes* the
  pool, which means that it fills the pool again from the whole view.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol
from weakref import WeakSet

from waypost._client.consumer.view import View
from waypost._client.consumer.view_roles import ViewRoles
from waypost._protocol.routing.rules import RoutingRule
from waypost.model import Change, Record, ServiceName, WatchEvent


class _Queue(Protocol):
    def notify(self, changes: list[WatchEvent]) -> None: ...
    def close(self) -> None: ...


class ViewSubscribers:
    """The queues and pools that follow one view. They add and remove themselves."""

    def __init__(
        self,
        view: View,
        rule_of: Callable[[ServiceName], RoutingRule | None],
        *,
        covers_all_services: bool,
    ) -> None:
        self._view = view
        self._rule_of = rule_of
        self._covers_all_services = covers_all_services

        self.queues: WeakSet[_Queue] = WeakSet()
        self._roles: ViewRoles | None = None
        self.changed = asyncio.Event()
        """Wakes the tasks that wait for the view to change. It never stays set."""

        self.refreshes: list[Callable[[], None]] = []
        """Callbacks that fill a pool again from the view."""
        self.change_appliers: list[Callable[[Change], bool]] = []
        """Callbacks that try to apply one change to a pool. False means that it needs a refresh."""
        self.on_weights: list[Callable[[dict[str, float]], None]] = []
        """Callbacks that receive the load-balancing weights that the node sends."""
        self.suspects_by_pool: dict[object, list[Record]] = {}
        """The suspect instances that each pool contained after its latest refresh."""

    @property
    def is_empty(self) -> bool:
        return not self.refreshes and not self.queues

    # Pools

    def refresh_pools(self) -> None:
        for refresh in self.refreshes:
            refresh()

    def weigh_pools(self, weights: dict[str, float]) -> None:
        for weigh in self.on_weights:
            weigh(weights)

    def offer_to_pools(self, changes: list[Change]) -> bool:
        """Pass the changes to the pools one by one, and return True if none needs a refresh yet.

        The offering stops at the first change that needs a refresh, which then covers the rest.
        """
        for try_to_apply in self.change_appliers:
            for change in changes:
                if not try_to_apply(change):
                    return False
        return True

    # Queues

    @property
    def roles(self) -> ViewRoles:
        """The role of each instance, such as "serving", which the events of the queues include."""
        if self._roles is None:
            self._roles = ViewRoles(self._view, self._rule_of)
        return self._roles

    def deliver(self, changes: list[Change], rerouted: Iterable[ServiceName] = ()) -> None:
        """Pass the changes to the queues as events, and wake all tasks that wait for a change.

        ``rerouted`` names the services with a new routing rule, in a view of all services.
        """
        if not self.queues:
            # The roles miss these changes, so they must be computed again for the next queue.
            self._roles = None
            self.wake()
            return

        if not self._covers_all_services:
            # A view of one service does not track whether its rule has changed, so assume it has.
            rerouted = self.roles.services
        self._notify(self.roles.apply(changes, rerouted))

    def wake(self) -> None:
        """Wake the readers of the queues and all other waiting tasks, without any event."""
        self._notify([])

    def _notify(self, events: list[WatchEvent]) -> None:
        for queue in list(self.queues):
            queue.notify(events)
        self.changed.set()
        self.changed.clear()
