"""Passes the changes of one view on to its subscribers.

A queue receives an event for each change at once, with the instance's role. A role depends on the
other instances and on the service's routing rule, so one change can alter several roles.

The cost of a refresh grows with the size of the service. A change therefore only schedules one, and
one refresh covers all changes until it runs.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, Protocol
from weakref import WeakSet

from waypost._base.protocol.routing.roles import Roles
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.consumer.view import Key, View, diff
from waypost.model import Change, Record, Role, ServiceName, WatchEvent

# The interval between slow refreshes is at least this many times the duration of the last one. A
# large, constantly changing view therefore uses at most a tenth of the process's time. With 10,000
# instances, updates are delayed by about 0.1 s.
THROTTLE_FACTOR: Final = 10

# The longest interval that throttling causes, which is well within the wait of a drain. The limit
# is needed because a single refresh can be very slow, for example if it imports a library or the
# process is paused.
THROTTLE_MAX_S: Final = 1.0

# Refreshes that take longer than this are throttled. Faster ones cost too little to matter.
THROTTLE_FROM_S: Final = 0.001

# How long a refresh waits if all pools have postponed the changes (`ServicePool.postpone`). A new
# instance gets its first calls this much later, which is one step of its slow start.
POSTPONE_S: Final = 1.0


class ViewRoles:
    """The roles of a view's instances. All watches of the view share them."""

    def __init__(self, view: View, rule_of: Callable[[ServiceName], RoutingRule | None]) -> None:
        self._view = view
        self._rule_of = rule_of

        # The roles of each service that has a usable instance.
        self.services = defaultdict[ServiceName, Roles](Roles)

        # Load the view's current records as additions. No watch needs the resulting events.
        self.apply(diff({}, view.records, view.revision), rerouted=())

    def apply(self, changes: list[Change], rerouted: Iterable[ServiceName]) -> list[WatchEvent]:
        """Return an event for each change, and then for each other instance with a new role.

        The view must already have the changes, and the new rules of the ``rerouted`` services.
        """
        affected = dict.fromkeys(rerouted)  # The keys are an ordered set of services.
        changed = set[Key]()
        for change in changes:
            instance = change.record.instance
            record = None if change.kind == "down" else change.record
            self.services[instance.service].put(instance.id, record)
            affected[instance.service] = None
            changed.add((instance.service, instance.id))

        reassigned: list[Key] = []
        for service in affected:
            reassigned += self._decide(service)

        at_ms = changes[-1].at_ms if changes else 0
        events = [self._event(change) for change in changes]
        events += [self._new_role(key, at_ms) for key in reassigned if key not in changed]

        for service in affected:
            if not self.services[service].groups:
                del self.services[service]
        return events

    def _decide(self, service: ServiceName) -> list[Key]:
        """Decide the roles in a service again, and return the instances whose role has changed."""
        roles = self.services[service]
        # A group consists of similar instances that always share a role. Between the groups whose
        # role has changed, ``decide`` yields None to let a caller pause, which is not needed here.
        changed_groups = [group for group in roles.decide(self._rule_of(service)) if group]
        return [(service, instance_id) for instance_id in roles.members(changed_groups)]

    def since(self, known: dict[Key, WatchEvent]) -> list[WatchEvent]:
        """Return the net changes for a reader, given its last event about each instance."""
        known_records = {key: event.record for key, event in known.items()}
        changes = diff(known_records, self._view.records, self._view.revision)
        changed = {
            (change.record.instance.service, change.record.instance.id) for change in changes
        }

        new_roles: list[WatchEvent] = []
        for key, event in known.items():
            if key not in changed and event.role != self._role_of(event.record):
                new_roles.append(self._new_role(key, at_ms=0))

        # The reader learns of the instances that start serving before those that stop.
        new_roles.sort(key=lambda event: event.role != "serving")
        return [self._event(change) for change in changes] + new_roles

    def _role_of(self, record: Record) -> Role:
        roles = self.services.get(record.instance.service)
        return "down" if roles is None else roles.of(record)

    def _event(self, change: Change) -> WatchEvent:
        role: Role = "down" if change.kind == "down" else self._role_of(change.record)
        return WatchEvent(
            change.revision, change.kind, change.record, change.at_ms, change.by, role
        )

    def _new_role(self, key: Key, at_ms: int) -> WatchEvent:
        return self._event(Change(self._view.revision, "changed", self._view.records[key], at_ms))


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

        # Wakes the tasks that wait for the view to change. It never stays set.
        self.changed = asyncio.Event()

        self.refreshes: list[Callable[[], None]] = []

        # Callbacks that try to apply one change to a pool. False means that it needs a refresh.
        self.change_appliers: list[Callable[[Change], bool]] = []

        # Callbacks that receive the load-balancing weights that the node sends.
        self.on_weights: list[Callable[[dict[str, float]], None]] = []

        # The suspect instances that each pool contained after its latest refresh.
        self.suspects_by_pool: dict[object, list[Record]] = {}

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


class RefreshScheduler:
    """Schedules at most one refresh at a time. It is in one of three states:

    - Idle: No refresh is scheduled.
    - Postponed, after ``schedule_postponed``: The refresh runs after ``POSTPONE_S``.
    - Urgent, after ``schedule_urgent``: The refresh runs in the next iteration of the event loop,
      or when the throttling ends. An urgent refresh replaces a postponed one.

    The scheduler is idle again once the refresh has run.
    """

    def __init__(self, refresh: Callable[[], None], on_done: Callable[[float], None]) -> None:
        """Create an idle scheduler. ``on_done`` receives the loop time at which a refresh ended."""
        self._refresh = refresh
        self._on_done = on_done
        # The scheduled refresh, or None in the idle state.
        self._handle: asyncio.Handle | None = None

        self.is_postponed = False

        # Whether the scheduled refresh must run before a pool is used. `Freshness` runs it.
        self.is_required = False

        self._throttled_until = 0.0  # The event loop time before which no urgent refresh starts.

    @property
    def is_urgent(self) -> bool:
        return self._handle is not None and not self.is_postponed

    def schedule_urgent(self) -> None:
        """Make sure that a refresh runs as soon as the throttling allows."""
        if self._handle is not None and self.is_postponed:
            self._handle.cancel()
            self._handle = None
            self.is_postponed = False
        if self._handle is not None:
            return

        loop = asyncio.get_running_loop()
        if loop.time() < self._throttled_until:
            self._handle = loop.call_at(self._throttled_until, self._run)
        else:
            self._handle = loop.call_soon(self._run)

    def schedule_postponed(self) -> None:
        """Make sure that a refresh runs within ``POSTPONE_S``. The state must not be urgent."""
        if self._handle is None:
            self._handle = asyncio.get_running_loop().call_later(POSTPONE_S, self._run)
        self.is_postponed = True

    def require_before_use(self) -> None:
        """Make the next use of a pool wait for the scheduled refresh, if there is one.

        Unlike ``flush``, this lets many writes in a row share one refresh.
        """
        self.is_required = self._handle is not None

    def flush(self) -> None:
        """Run the scheduled refresh now, if there is one, even during throttling."""
        if self._handle is not None:
            self._handle.cancel()
            self._run()

    def flush_unless_throttled(self) -> None:
        """Run the scheduled refresh now, if there is one and the throttling has ended."""
        if self._handle is not None and asyncio.get_running_loop().time() >= self._throttled_until:
            self.flush()

    def _run(self) -> None:
        self._handle = None
        loop = asyncio.get_running_loop()
        began_at = loop.time()

        try:
            self._refresh()
        finally:
            self.is_required = False
        self.is_postponed = False

        took_s = loop.time() - began_at
        interval_s = 0.0
        if took_s > THROTTLE_FROM_S:
            interval_s = min(THROTTLE_FACTOR * took_s, THROTTLE_MAX_S)
        self._throttled_until = began_at + interval_s
        self._on_done(began_at + took_s)
