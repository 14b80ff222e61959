"""One view, with its subscribers, its age and its cache entry.

A ``ViewWatch`` passes the registry's events to the ``apply_*`` methods. If the registry is
unreachable at first, the view loads the cache instead.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.missing_sites import MissingSites
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import HOLD_MAX_S, is_unconfirmed
from waypost._client.balance.explanation import Choice
from waypost._client.consumer.cached_service import CachedService, as_of_ms_of, outranks_backup
from waypost._client.consumer.subscribers import RefreshScheduler, ViewSubscribers
from waypost._client.consumer.suspects import Suspects
from waypost._client.consumer.view import FROM_WATCH, HOLD_S, View
from waypost._client.consumer.view_context import ViewContext
from waypost.errors import Unavailable, WaypostError
from waypost.model import Change, Record, Revision, ServiceName, is_resolvable

# How often an unchanged view is rewritten to the disk cache, so that it does not look stale there.
RESAVE_S: Final = 60.0


class StagedRouting:
    """The routing that takes effect with the next event of a watch.

    If a write changes both a service's routing rule and its instances, the node sends a ``RULE``
    frame and then a ``CHANGES`` frame. The view applies the rule only with the changes, so that
    subscribers never see the new rule together with the old instances.
    """

    def __init__(
        self, rule: RoutingRule | None = None, calls: CallSettings = NO_CALL_SETTINGS
    ) -> None:
        self.rule = rule  # The routing rule, in a view of one service.
        self.calls = calls  # The call settings, in a view of one service.

        # The rules that have changed, in a view of all services. None removes a rule.
        self.rule_changes: dict[ServiceName, RoutingRule | None] = {}

    def remove_omitted(self, rules: dict[ServiceName, RoutingRule]) -> None:
        """Stage the removal of those ``rules`` that the node has not sent again."""
        self.rule_changes = dict.fromkeys(rules) | self.rule_changes

    def apply_rule_changes(self, rules: dict[ServiceName, RoutingRule]) -> list[ServiceName]:
        """Move ``rule_changes`` into ``rules``, and return the services whose rule differs now."""
        changes = self.rule_changes
        self.rule_changes = {}

        rerouted = [name for name, rule in changes.items() if rule != rules.get(name)]
        for name in rerouted:
            if rule := changes[name]:
                rules[name] = rule
            else:
                del rules[name]
        return rerouted


class LiveView:
    """The instances and the routing of one service, or of all services if the name is empty.

    A view is in one of three states:

    - Not loaded: It has no data yet. ``ready`` waits for the end of this state.
    - Live: A watch delivers the data. The view is also current if the node has a quorum.
    - Loaded, but not live: The data comes from the cache or from a watch that has been lost. The
      next event of a watch makes the view live again. A static view stays in this state.
    """

    def __init__(self, service: ServiceName, context: ViewContext) -> None:
        self.service = service
        self._context = context

        # The data
        self.view = View()
        self.rule: RoutingRule | None = None
        self.calls = NO_CALL_SETTINGS

        # The rule of each service, in a view of all services.
        self._rules: dict[ServiceName, RoutingRule] = {}

        self.is_static = False  # Whether the instances are static, and so need no watch.
        # The revision of the cache entry that the view was loaded from, or 0 after a snapshot.
        self.cached_revision: Revision = 0
        # When the view was last current, as of the latest connect, disconnect or load.
        self.checkpoint_ms = 0

        self._has_unsaved_changes = True
        self._saved_at = 0.0

        # The components
        self.subscribers = ViewSubscribers(
            self.view,
            lambda name: self._rules.get(name, self.rule),
            covers_all_services=not service,
        )
        self.scheduler = RefreshScheduler(self._refresh, self._after_refresh)
        self.suspects = Suspects(self.view, self._suspects_changed)
        self._hold_timer: asyncio.TimerHandle | None = None
        self.is_stopped = False

        # The state of the watch, which ``ViewWatch`` maintains

        # The id of the watch on the current connection, or 0 if the watch is not active.
        self.watch_id = 0

        # The registry's rejection of the watch, until a retry succeeds.
        self.error: WaypostError | None = None
        self.retried_error: WaypostError | None = None  # The cause of the watch's latest retry.
        # The node's rejection of the watch because it lacks a remote site.
        self.missing_sites: MissingSites | None = None

        # Whether the web console has requested a report on the next load-balancing decision.
        self.is_choice_wanted = False

        # Whether the service is only one possible meaning of a host name, and was not chosen. The
        # client does not call such a service, so the watch does not list it as a consumer.
        self.is_guess = False

        # Callbacks that ``ViewWatch`` sets
        self.on_refreshed: Callable[[], None] = lambda: None
        self.on_guess_changed: Callable[[], None] = lambda: None
        self.report_choice: Callable[[Choice], None] = lambda _: None

    def set_guess(self, is_guess: bool) -> None:
        """Change ``is_guess``, and let the watch tell the registry."""
        if is_guess != self.is_guess:
            self.is_guess = is_guess
            self.on_guess_changed()

    def stop(self) -> None:
        """Start no further watches or connection tests."""
        self.is_stopped = True
        self.suspects.stop()

    # The state of the view

    @property
    def is_loaded(self) -> bool:
        """Whether the view has been loaded, even if the service has no instances."""
        return self.view.source is not None

    @property
    def is_live(self) -> bool:
        """Whether a watch delivers the data, as opposed to the cache or an earlier connection."""
        return self.view.source == FROM_WATCH

    @property
    def _is_current(self) -> bool:
        return self.is_live and self._context.has_quorum

    @property
    def is_replaceable(self) -> bool:
        """Whether an unused view may be removed, because no data would be lost.

        During an outage, a loaded view must stay, because it could not be loaded again.
        """
        return self.view.source in (None, FROM_WATCH) or self.error is not None

    @property
    def awaits_site(self) -> bool:
        """Whether the node cannot load the view until it has copied a remote site."""
        return self.missing_sites is not None

    @property
    def _is_rejected(self) -> bool:
        return self.error is not None or self.awaits_site

    @property
    def can_report(self) -> bool:
        return self._context.can_report

    def may_be_outdated(self) -> bool:
        """Return True if the view may be out of date because the registry is down."""
        return self.is_loaded and not (self._is_current or self.is_static or self._is_rejected)

    # The age of the data

    def checkpoint(self) -> None:
        """Note when the view was last current, because the connection is about to change."""
        self.checkpoint_ms = self._current_at_ms()

    def _current_at_ms(self) -> int:
        """Return the Unix time at which the view last matched the registry."""
        last_contact_at_ms = self._context.last_contact_at_ms()
        is_connected = last_contact_at_ms != 0
        if not (self.is_live and is_connected):
            return self.checkpoint_ms

        node = self._context.node
        if node is not None and node.is_stale:
            # For a node without a quorum, ``last_contact_at_ms`` is the time at which the node was
            # last current. The view may have been current later than that, through another node.
            return max(self.checkpoint_ms, last_contact_at_ms)
        return last_contact_at_ms

    @property
    def as_of_s(self) -> float:
        """The most recent Unix time at which all records were known to be up to date.

        This can be earlier than the view's own time, because the registry's copy of a remote site
        may itself be out of date.
        """
        records = list(self.view.records.values())
        at_ms = self._current_at_ms()
        return min((as_of_ms_of(record, at_ms) for record in records), default=at_ms) / 1000

    @property
    def age_s(self) -> float:
        return max(0.0, time.time() - self.as_of_s)

    # Loading

    async def ready(self, timeout_s: float) -> None:
        """Wait until the view is loaded from the registry or, failing that, from the cache.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
            WaypostError: The registry rejected the client or the watch.
        """
        if not self.is_loaded:
            await self._load(timeout_s)
            if self.view.source == "disk":
                self._context.warn_of_disk_cache(self.service, self.age_s)

    async def _load(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_loaded:
                    if self.error is not None:
                        raise self.error
                    if self.missing_sites is not None:
                        raise MissingSites(self.missing_sites.message, self.missing_sites.field)
                    await self._wait_for_response()
        except TimeoutError:
            self.load_from_cache()
            if not self.is_loaded:
                raise self._timeout_error(timeout_s) from None

    def _timeout_error(self, timeout_s: float) -> Unavailable:
        if self._context.channel.is_turned_away:
            return self._context.channel.unavailable()
        problem = f"Could not watch {self.service or 'all services'} within {timeout_s:g} s."
        return Unavailable(self._context.channel.timeout_message(problem, self.retried_error))

    async def _wait_for_response(self) -> None:
        """Wait for the watch's next event, or load the cache if the registry is unreachable.

        A silent registry counts as unreachable only if the cache has a usable instance. Otherwise,
        the caller would gain nothing from the cache, so the wait continues.
        """
        channel = self._context.channel
        try:
            async with channel.unless_silent(self._has_cached_instances):
                await channel.connected(give_up="always")  # Raises once all addresses have failed.
                if not self.is_loaded and not self._is_rejected:
                    await self.subscribers.changed.wait()
        except Unavailable, TimeoutError:
            self.load_from_cache()
            if not self.is_loaded:
                await channel.connected()  # Nothing is cached, so wait for a reconnect.

    def _has_cached_instances(self) -> bool:
        cached = self.cached()
        return cached is not None and any(map(is_resolvable, cached.records))

    def load_from_cache(self) -> None:
        """Load the view from the cache, unless the view is already loaded or nothing is cached."""
        cache = self._context.cache
        recalled = self._context.recall(self.service)
        if recalled is None or self.is_loaded:
            return

        entry, source = recalled
        self.is_static = cache.is_static(self.service)
        records = entry.records
        if self.missing_sites is not None:
            records = self.missing_sites.still_valid(records)
            if not records:
                return

        self.checkpoint_ms = entry.as_of_ms
        self.cached_revision = entry.revision
        self.rule, self.calls = cache.routing_of(entry)
        self._notify(self.view.load(entry.cluster, records, source))
        self.suspects.dropped = dict(entry.dropped)

    def unload(self) -> None:
        """Drop the instances and the routing from the cache. The watch must not have started."""
        self.is_static = False
        if not self.is_loaded:
            return

        removals = self.view.keep_only([])
        self.view.cluster = ""
        self.view.source = None
        self.cached_revision = 0
        self.rule = None
        self.calls = NO_CALL_SETTINGS

        self._notify(removals)
        self.suspects.stop()
        self.scheduler.flush()

    # Events of the watch

    def apply_snapshot(
        self, cluster: str, revision: Revision, records: list[Record], routing: StagedRouting
    ) -> None:
        """Replace the instances and the routing with those of a complete snapshot."""
        if not self.is_loaded:
            self._load_cache_if_better(cluster, records)
        if not self.is_loaded:
            self._recall_dropped_suspects(records)

        changes = self.view.replace(cluster, revision, records)
        routing.remove_omitted(self._rules)  # The node sends all rules with a snapshot.
        self._publish(changes, routing)

    def _load_cache_if_better(self, cluster: str, records: list[Record]) -> None:
        """Load the cache first if the snapshot comes from a backup that knows less than the cache.

        The view then keeps the cached instances while their providers reconnect.
        """
        is_from_backup = any(map(is_unconfirmed, records))
        if is_from_backup and outranks_backup(self.cached(), cluster, records):
            self.load_from_cache()
            self.cached_revision = 0  # The snapshot is about to supply the revision.

    def _recall_dropped_suspects(self, records: list[Record]) -> None:
        """Learn from the cache which suspect instances an earlier process has found unreachable."""
        if any(record.suspect for record in records):
            cached = self.cached()
            if cached is not None:
                self.suspects.dropped = dict(cached.dropped)

    def apply_changes(
        self, revision: Revision, changes: Iterable[Change], routing: StagedRouting
    ) -> None:
        """Advance to a revision. If there are no changes, only the routing can change."""
        self._publish(self.view.apply(revision, changes), routing, may_postpone=True)

    def apply_missing_sites(self, error: MissingSites) -> None:
        """Keep or load only the instances that the node's error does not contradict."""
        self.missing_sites = error
        self.load_from_cache()

        still_valid = error.still_valid(self.view.records.values())
        self._notify(self.view.keep_only(still_valid))

    def watch_lost(self) -> None:
        """Note that the watch is no longer active. The view keeps its instances."""
        self.watch_id = 0
        self.missing_sites = None
        self.view.mark_disconnected()
        self._context.cache.hurry(self.service)
        self.note_whether_current()
        self.subscribers.weigh_pools({})
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None

    def note_whether_current(self) -> None:
        self.suspects.failures.set_registry_up(self._is_current)

    def _publish(
        self, changes: list[Change], routing: StagedRouting, *, may_postpone: bool = False
    ) -> None:
        """Finish an event whose changes are already in ``view``, and inform the subscribers."""
        is_rerouted = self.rule is not routing.rule or self.calls is not routing.calls
        if is_rerouted:
            self.rule = routing.rule
            self.calls = routing.calls
            self._has_unsaved_changes = True

        # The event shows that the watch works.
        self.error = self.retried_error = None
        self.missing_sites = None
        self._context.note_registry_result(self.service)
        self.note_whether_current()
        if self.view.held and self._hold_timer is None:
            self._extend_hold(held_s=0.0)

        if may_postpone and not is_rerouted and self._try_to_postpone(changes):
            return
        self._notify(changes, routing.apply_rule_changes(self._rules))

    # Holding instances after a loss of the registry's data

    def _extend_hold(self, held_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._hold_timer = loop.call_later(HOLD_S, self._end_hold_if_due, held_s + HOLD_S)

    def _end_hold_if_due(self, held_s: float) -> None:
        """Remove the instances that nobody has registered again since the registry lost its data.

        They may still be running, so the pools keep calling them as suspects. While a restored
        registry still waits for providers, the hold is extended instead, up to ``HOLD_MAX_S``.
        """
        if self.view.held and held_s < HOLD_MAX_S and self.view.awaits_providers:
            self._extend_hold(held_s)
            return

        self._hold_timer = None
        changes = self.view.end_hold()
        self._notify(changes)
        removed = [change.record for change in changes if change.kind == "down"]
        self.suspects.lost.add(removed, heard_ms=self.checkpoint_ms)

    # Informing the subscribers

    def _notify(self, changes: list[Change], rerouted: Iterable[ServiceName] = ()) -> None:
        """Schedule an urgent refresh of the pools, and pass the changes to the queues."""
        if changes:
            self._has_unsaved_changes = True
            self.suspects.lost.forget_registered(changes)

        # Schedule the refresh before waking the readers of the queues, so that application code
        # never receives a change that its ``Service`` objects do not reflect yet.
        self.scheduler.schedule_urgent()
        self.subscribers.deliver(changes, rerouted)

    def _try_to_postpone(self, changes: list[Change]) -> bool:
        """Delay the refresh and return True, if the changes are minor for all pools.

        A refresh of a large service is slow. Each pool therefore registers a callback in
        ``change_appliers``, which applies a single change if it can do so without a refresh.
        """
        # The queues of watches and the lost instances depend on the full ``_notify``.
        needs_notify = self.subscribers.queues or self.suspects.lost.records
        if needs_notify or self.scheduler.is_urgent:
            return False
        if not changes or not self.subscribers.change_appliers:
            return False
        if not self.subscribers.offer_to_pools(changes):
            return False

        self.scheduler.schedule_postponed()
        self._has_unsaved_changes = True
        self.subscribers.deliver(changes)  # There are no queues, so this only wakes waiting tasks.
        return True

    def _suspects_changed(self) -> None:
        if not self.is_stopped:
            self._has_unsaved_changes = True
            self._notify([])
            self.scheduler.flush()

    def _refresh(self) -> None:
        self.subscribers.refresh_pools()
        self.test_suspects()

    def _after_refresh(self, now: float) -> None:
        self._save_if_due(now)
        self.on_refreshed()

    def refresh_rollout(self) -> None:
        """Refresh the pools if the service has a rollout, because ``can_report`` has changed."""
        if self.rule is not None and self.rule.rollout is not None:
            self.subscribers.refresh_pools()

    def test_suspects(self) -> None:
        """Test the connections to the suspect instances that the pools use now."""
        if not self.is_stopped:
            self.suspects.set_in_use(
                chain.from_iterable(self.subscribers.suspects_by_pool.values())
            )

    # The cache

    def cached(self) -> CachedService | None:
        """Return the latest known state of the service, from the view or else from the cache."""
        if self.is_loaded:
            return self._cache_entry()
        recalled = self._context.recall(self.service)
        return None if recalled is None else recalled.entry

    async def wait_until_cached(self) -> None:
        """Wait until a view that has just been loaded and refreshed is in the disk cache."""
        await self._context.cache.flush_once(self.service)

    def _save_if_due(self, now: float) -> None:
        is_due = self._has_unsaved_changes or now - self._saved_at > RESAVE_S
        if is_due and self._is_cacheable():
            self._has_unsaved_changes = False
            self._saved_at = now
            self._context.cache.write_later(self.service, self._cache_entry)

    def save_before_removal(self) -> None:
        """Cache the instances of a view that is being removed, for use during a later outage."""
        cache = self._context.cache
        # Don't let the names of services that are gone push useful entries out of the cache.
        is_useful = self.view.records or cache.remembers(self.service)
        if is_useful and self._is_cacheable():
            cache.remember(self._cache_entry())

    def _is_cacheable(self) -> bool:
        # After a restore from a backup, the view holds on to its earlier instances until their
        # providers reconnect. Other processes need those instances too, so the old entry must stay.
        is_holding = bool(self.view.held) and self.view.awaits_providers
        return bool(self.service) and self.is_live and not is_holding

    def _cache_entry(self) -> CachedService:
        records = list(self.view.records.values())
        revision = self.view.revision or self.cached_revision
        entry = self._context.cache.new_entry(
            self.service, self.view.cluster, self._current_at_ms(), records, revision
        )
        dropped = list(self.suspects.dropped.items())
        return replace(entry, rule=self.rule, calls=self.calls, is_rule_known=True, dropped=dropped)
