"""Local views of services, which watches keep up to date.

All subscribers of a service share one watch on the registry. The watch resumes after a reconnect,
and the view keeps its data while disconnected. When a drain is waiting, the node requests a
confirmation, which the client sends once all subscribers have applied the earlier changes.

A view never goes back to an older state. If the connected node is behind the view or the cache, the
view keeps its data and starts its watch once the node has caught up. If the node proves to be
current instead, the registry has lost writes, and the view starts again from a snapshot.

A subscriber that falls too far behind receives the difference to the latest state instead of every
change, so its backlog stays bounded.

A subscriber is either the instance pool of a ``LiveService`` or the ``ChangeQueue`` of a ``Watch``.
A queue receives each change at once. A pool is filled again from the whole view, which is called a
*refresh*. A refresh is scheduled, so that one refresh covers many changes, and to *settle* a view
is to run its scheduled refresh.
"""

import asyncio
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import Final, Self

from msgspec.structs import replace

from waypost._balance.explanation import Choice
from waypost._client.consumer.consumer_name import own_name
from waypost._client.consumer.node_progress import POLL, NodeProgress
from waypost._client.consumer.service_cache import (
    CachedService,
    ServiceCache,
    as_of_ms_of,
    is_older,
    outranks_backup,
    site_ages_ms,
)
from waypost._client.consumer.suspects import Suspects
from waypost._client.consumer.view import Key, View
from waypost._client.consumer.view_roles import ViewRoles
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, error_of
from waypost._client.settings.namespace import DefaultNamespace
from waypost._os.client_thread import ClientLoop, on_client_loop
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._protocol.missing_sites import MissingSites
from waypost._protocol.native import wire
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import HOLD_MAX_S, is_unconfirmed
from waypost.errors import Denied, Unavailable, WaypostError
from waypost.model import Change, Record, Revision, ServiceName, Source, WatchEvent, is_resolvable

log = SafeLogger("waypost.client")

PENDING_MAX: Final = 4096
"""The maximum number of unread changes that a watch buffers.

The limit bounds memory use when the application reads changes too slowly.
"""
REPORTED_CANDIDATES_MAX: Final = 30
"""The maximum number of candidate instances in a load-balancing report to the web console.

The limit keeps the report small.
"""
REPORTED_WHY_CHARS_MAX: Final = 200
"""The maximum length of a candidate's explanation, which also keeps that report small."""

REWATCH_S: Final = 0.5
"""The delay before retrying a watch after a temporary error.

The delay gives a leader election time to finish.
"""
DENIED_REWATCH_S: Final = 5.0
"""The delay before retrying a denied watch, in case an admin has added the grant.

The node records each denial, so the delay is longer than ``REWATCH_S``.
"""
REST: Final = 10
"""The throttling factor for views that are slow to refresh.

The interval between refreshes is at least this many times the duration of the last refresh. A
large, constantly changing view therefore uses at most a tenth of the process's time. With 10,000
instances, updates are delayed by about 0.1 s.
"""
REST_MAX_S: Final = 1.0
"""The longest interval that throttling causes, which is well within the wait of a drain.

A refresh can also be slow just once, because it imports a library or the process is paused.
"""
REST_FROM_S: Final = 0.001
"""Views that take longer than this to refresh are throttled (see ``REST``).

Faster refreshes cost too little to be worth throttling.
"""
POSTPONE_S: Final = 1.0
"""How long a refresh waits if all pools have postponed the changes (``ServicePool.postpone``).

A new instance gets its first calls this much later, which is one step of its slow start.
"""
HOLD_S: Final = 5.0
"""How long a view retains its instances after the registry has lost its data.

The period is longer than the maximum reconnection backoff, so providers have time to register their
instances again.
"""
REFRESH_S: Final = 60.0
"""How often an unchanged view is rewritten to the disk cache.

Rewriting updates the entry's timestamp, so that current data does not appear stale.
"""


class LiveView:
    """A local copy of one service's instances, together with the subscribers to that copy.

    If the service name is empty, the view covers all services.

    ``view.source`` says where the data comes from. It is None until the view is loaded, "follower"
    while a watch delivers the data, and "cache" or "disk" otherwise.

    ``begin`` starts the watch, which is active while ``watch_id`` is not 0. ``begin`` is called
    again after every reconnect, status of the node and retry delay. It starts no watch while the
    node is behind the view (``_waiting_since``), after a rejection (``_may_begin``) or after
    ``stop`` (``_is_forgotten``).

    The node sends routing rules and call settings before the event that they belong to. They wait
    in the ``_next_*`` attributes until ``_publish`` applies them together with that event.
    """

    def __init__(self, service: ServiceName, views: "LiveViews") -> None:
        self.service = service
        self.key = service
        """The key under which ``LiveViews`` stores this view."""
        self.short_name = ""
        """The name as the program wrote it, or "" if ``service`` is final.

        The first connection can change the default namespace, and with it the full name.
        """
        self.view = View()
        self.is_static = False
        """Whether the view has static instances, and needs no watch."""
        self.rule: RoutingRule | None = None
        """The service's routing rule. It changes together with the instances in ``view``."""
        self._next_rule: RoutingRule | None = None
        """The rule that takes effect with the next event of the watch."""
        self._rules: dict[ServiceName, RoutingRule] = {}
        """The rules in a view of all services. They change in the same way as ``rule``."""
        self._next_rules: dict[ServiceName, RoutingRule | None] = {}
        """The changes to ``_rules`` that take effect with the next event. None removes a rule."""
        self._roles: ViewRoles | None = None
        self.calls = NO_CALL_SETTINGS
        """The service's call settings. They change in the same way as ``rule``."""
        self._next_calls = NO_CALL_SETTINGS
        self.suspects = Suspects(self.view, self._suspects_changed)
        self.suspects_in_use: dict[object, list[Record]] = {}
        """The suspect instances in each subscriber's pool."""
        self.watches: weakref.WeakSet[ChangeQueue] = weakref.WeakSet()
        self.refreshes: list[Callable[[], None]] = []
        """Callbacks that run after the view changes, at most once per loop iteration."""
        self.postponers: list[Callable[[Change], bool]] = []
        """Callbacks that receive a change, and return True if their pool needs no refresh yet."""
        self.is_postponed = False
        """Whether a refresh is scheduled only for changes that all pools have postponed."""
        self.on_weights: list[Callable[[dict[str, float]], None]] = []
        """Callbacks that receive the load-balancing weights that the node sends."""
        self.is_guess = False
        """Whether the service is one of several readings of a host name, and not the chosen one.

        The client does not call such a service, so the watch does not name the client as a
        consumer.
        """
        self.is_choice_wanted = False
        """Whether the web console has requested a report on the next load-balancing decision."""
        self.error: WaypostError | None = None
        """The error with which the registry rejected the watch, until a retry succeeds."""
        self._may_begin = True
        """False after a rejection, until a retry is due. Only a denial is retried."""
        self._missing: MissingSites | None = None
        """The error with which the node rejected the last attempt because it lacks a site."""
        self.watch_id = 0
        """The id of the watch on the current connection, or 0 if the watch is not active."""
        self._sampling_watch_id = 0
        """The id of the watch on which the node last asked for a load-balancing decision."""
        self._to_confirm: Revision = 0
        """The revision whose confirmation the node has requested for this watch, or 0."""
        self._is_forgotten = False
        self._views = views
        self._changed = asyncio.Event()
        self._due: asyncio.Handle | None = None
        """The event loop handle of the scheduled refresh, or None if no refresh is scheduled."""
        self._rests_until = 0.0
        """The event loop time before which throttling delays a refresh. See ``REST``."""
        self._parts: list[Record] = []
        """The records of a multi-frame snapshot that have been received so far."""
        self._as_of_ms = 0
        """The Unix time at which the view was last known to be up to date, in milliseconds.

        While the client is disconnected, the age of the view is computed from this time.
        """
        self._cached_revision: Revision = 0
        """The revision of the cache entry from which the view was loaded, until a snapshot arrives.
        """
        self._waiting_since: float | None = None
        """The event loop time since which the view has been waiting for a node to catch up."""
        self._saved_at = 0.0
        """The event loop time of the last save to the cache. 0 makes the next refresh save."""
        self._hold: asyncio.TimerHandle | None = None
        """The timer that removes stale instances after the registry has lost its data."""

    @property
    def is_known(self) -> bool:
        """Whether the view has been loaded, even if the service has no instances."""
        return self.view.source is not None

    @property
    def roles(self) -> ViewRoles:
        """The roles of the instances, which are tracked only while the view has a watch."""
        if self._roles is None:
            self._roles = ViewRoles(self.view, lambda name: self._rules.get(name, self.rule))
        return self._roles

    @property
    def is_replaceable(self) -> bool:
        """Whether the view may be dropped. During an outage, it could not be loaded again."""
        return self.view.source in (None, "follower") or self.error is not None

    @property
    def awaits_site(self) -> bool:
        """Whether the node cannot load the view until it has copied a remote site."""
        return self._missing is not None

    @property
    def age_s(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return max(0.0, time.time() - self.as_of_s)

    @property
    def as_of_s(self) -> float:
        """The most recent Unix time at which all records were known to be up to date.

        Records from remote sites may be older than local records, and are taken into account.
        """
        records = list(self.view.records.values())
        at_ms = self.current_at_ms()
        return min((as_of_ms_of(record, at_ms) for record in records), default=at_ms) / 1000

    def current_at_ms(self) -> int:
        """Return the Unix time at which the view was last current, in milliseconds."""
        last_contact_at_ms = self._views.last_contact_at_ms()
        if self.view.source != "follower" or not last_contact_at_ms:
            return self._as_of_ms
        # A node without a quorum reports when its own data was last current. The view may have been
        # current later than that, through another node.
        is_stale = self._views.node is not None and self._views.node.is_stale
        return max(self._as_of_ms, last_contact_at_ms) if is_stale else last_contact_at_ms

    async def ready(self, timeout_s: float) -> None:
        """Wait until the view is loaded from the registry or, failing that, from the cache.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
            WaypostError: The registry rejected the watch.
        """
        if self.is_known:
            return

        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_known:
                    if self.error is not None:
                        raise self.error
                    if self._missing is not None:
                        raise MissingSites(self._missing.message, self._missing.field)
                    await self._wait_for_response()
        except TimeoutError:
            self._recall()
            if not self.is_known:
                raise Unavailable(
                    "The registry did not respond to the watch on "
                    f"{self.service or 'all services'} within {timeout_s:g} s."
                ) from None

    async def loaded(self) -> None:
        """Wait until an active watch has received its first event, and all parts of a snapshot."""
        while self.watch_id and (self._parts or self.view.source != "follower"):
            await self._changed.wait()

    async def _wait_for_response(self) -> None:
        """Wait for the watch's next event, or load the cache if the registry is unreachable."""
        channel = self._views.channel
        # Give up on the registry early only if the cache has a usable instance. Otherwise, the
        # caller gains nothing from the cache, which may also be old.
        cached = self.cached()
        has_instances = cached is not None and any(map(is_resolvable, cached.records))

        try:
            if has_instances:
                await channel.connected_promptly()
            else:
                await channel.connected(patient=False)
        except Unavailable:
            self._recall()
            if self.is_known:
                return
            await channel.connected()

        if self.is_known or self.error is not None or self._missing is not None:
            return

        try:
            async with channel.unless_silent(lambda: has_instances):
                await self._changed.wait()
        except Unavailable:
            self._recall()

    def _recall(self) -> None:
        """Load the view from the cache, because the registry cannot provide it."""
        cache = self._views.cache
        recalled = cache.recall(self.service)
        if recalled is None or self.is_known:
            return

        known, source = recalled
        self.is_static = cache.is_static(self.service)
        records = known.records
        if self._missing is not None:
            records = self._missing.still_valid(records)
            if not records:
                return

        self._as_of_ms = known.as_of_ms
        self._cached_revision = known.revision
        self.rule, self.calls = cache.routing_of(known)
        self._notify(self.view.load(known.cluster, records, source))
        self.suspects.dropped = dict(known.dropped)

    def rename(self, service: ServiceName) -> None:
        """Follow another service, and drop the cached instances. The watch must not have begun."""
        self.service = service
        self.is_static = False
        if self.is_known:
            removals = self.view.retain([])
            self.view.cluster = ""
            self.view.source = None
            self._cached_revision = 0
            self.rule = None
            self.calls = NO_CALL_SETTINGS
            self._notify(removals)
            self.suspects.stop()
            self.settle(even_if_throttled=True)

    # Connection events

    def begin(self) -> None:
        """Start the watch on the current connection, unless it is already active."""
        # This method also runs after each status of the node.
        self.suspects.set_view_current(self._is_current)

        if self._views.cache.is_static(self.service):
            # Load the static instances only once the default namespace is final, because a call
            # names its target by the full name. ``rename`` keeps the name here, and only drops the
            # instances that the view had before.
            if not self.is_static and self._views.namespace.is_final:
                self.rename(self.service)
                self._recall()
            return

        self.is_static = False
        connection = self._views.connection
        if connection is None or self.watch_id or not self._may_begin or self._is_forgotten:
            return

        node = self._views.node
        assert node is not None
        if self._must_wait_for(node):
            self.lost()
            node.poll()
            return

        self._start_watch(connection)

    def _start_watch(self, connection: NodeConnection) -> None:
        self._parts = []
        self._waiting_since = None
        self._to_confirm = 0
        self.watch_id = connection.next_id()
        self._views.by_id[self.watch_id] = self

        since = self.view.resume_at(connection.welcome.cluster)
        if since:
            self._next_rule = self.rule
            self._next_calls = self.calls
            # The age is at least 1, because 0 means that it is unknown.
            since_age_ms = max(1, time.time_ns() // 1_000_000 - self._as_of_ms)
        else:
            self._next_rule = None
            self._next_calls = NO_CALL_SETTINGS
            since_age_ms = 0
        self._next_rules = {}

        ages_ms = None
        if since or connection.welcome.sites:
            ages_ms = site_ages_ms(self.cached())

        watch = wire.Watch(
            self.service,
            since,
            weights=True,
            consumer="" if self.is_guess else own_name(self._views.namespace.name),
            holds_other_sites=ages_ms is not None,
            site_ages_ms=ages_ms,
            since_age_ms=since_age_ms,
            rule=True,
        )
        connection.send_frame(wire.WATCH, self.watch_id, wire.encode(watch))

    def _must_wait_for(self, node: NodeProgress) -> bool:
        """Return True if watching on this node would replace the data with an older state.

        If the node is behind, this method starts the wait, and loads an empty view from the cache.
        If the node is still behind although it has been current since the wait began, this method
        rolls the view back and returns False.
        """
        # A node with a quorum resumes a watch correctly even if it lags behind the view. The
        # revisions need comparing only if the node has no quorum, if the view comes from the cache
        # and cannot resume, or if the view is already waiting.
        must_compare = node.is_stale or self._cached_revision or self._waiting_since is not None
        if not must_compare:
            return False

        known = self.cached()
        if known is None or not is_older(node.cluster, node.revision, node.as_of_ms, known):
            return False

        if self._waiting_since is None:
            self._waiting_since = asyncio.get_running_loop().time()
            self._recall()
        if node.current_at < self._waiting_since:
            return True

        # The node has every committed write, so the registry has lost the newer state.
        self.view.roll_back()
        return False

    def cached(self) -> CachedService | None:
        """Return the latest known state of the service, from the view or else from the cache."""
        if self.is_known:
            return self._cache_entry()
        recalled = self._views.cache.recall(self.service)
        return None if recalled is None else recalled[0]

    def take(self, cluster: str, kind: int, body: bytes) -> None:
        """Process a watch event."""
        match kind:
            case wire.SNAPSHOT:
                self._take_snapshot(cluster, wire.decode_snapshot(body))
            case wire.CHANGES:
                changes = wire.decode_changes(body)
                reported = self.view.apply(changes.revision, changes.changes)
                self._publish(reported, may_postpone=True)
            case wire.BOOKMARK:
                self._publish(self.view.apply(wire.decode_number(body), ()))
            case wire.CONFIRM:
                self._to_confirm = wire.decode_number(body)
                self._confirm()
            case wire.WHICH:
                self.is_choice_wanted = True
                self._sampling_watch_id = self.watch_id
            case wire.WEIGHTS:
                self._weigh(wire.decode_weights(body))
            case wire.RULE:
                self._next_rule = wire.decode_rule(body)
            case wire.RULES:
                self._next_rules |= wire.decode_rules(body)
            case wire.CALLS:
                self._next_calls = wire.decode_calls(body)
            case _:
                self._refused(error_of(wire.decode_fault(body)))

    def _take_snapshot(self, cluster: str, snapshot: wire.Snapshot) -> None:
        """Collect one part of a snapshot, and apply the snapshot after its last part."""
        self._parts += snapshot.records
        if snapshot.more:
            return

        records = self._parts
        self._parts = []
        self._cached_revision = 0
        if snapshot.revision < self.view.resume_at(cluster):
            self._wait_for_node()
            return

        # A registry that was restored from a backup may know less than the cache.
        is_restored = not self.is_known and any(map(is_unconfirmed, records))
        if is_restored and outranks_backup(self.cached(), cluster, records):
            self._recall()
            self._cached_revision = 0

        # An earlier process may have found some of the suspects unreachable.
        if not self.is_known and any(record.suspect for record in records):
            cached = self.cached()
            if cached is not None:
                self.suspects.dropped = dict(cached.dropped)

        reported = self.view.replace(cluster, snapshot.revision, records)
        # The rules that the node has not sent with the snapshot no longer exist, so they are marked
        # for removal with None.
        self._next_rules = dict.fromkeys(self._rules) | self._next_rules
        self._publish(reported)

    def _publish(self, changes: list[Change], *, may_postpone: bool = False) -> None:
        """Apply the routing that preceded an event, and pass its changes to the subscribers."""
        is_rerouted = self.rule is not self._next_rule or self.calls is not self._next_calls
        if is_rerouted:
            self.rule = self._next_rule
            self.calls = self._next_calls
            self._saved_at = 0.0

        self.error = None
        self._missing = None
        self.suspects.set_view_current(self._is_current)
        if self.view.held and self._hold is None:
            self._hold = asyncio.get_running_loop().call_later(HOLD_S, self._lapse, HOLD_S)

        if may_postpone and not is_rerouted and self._postpone(changes):
            return
        self._notify(changes, self._apply_rules())

    def _postpone(self, changes: list[Change]) -> bool:
        """Schedule a late refresh and return True, unless a subscriber needs the changes now."""
        has_prompt_refresh = self._due is not None and not self.is_postponed
        if has_prompt_refresh or self.watches or self.suspects.lost:
            return False
        if not changes or not self.postponers:
            return False
        for postpone in self.postponers:
            if not all(map(postpone, changes)):
                return False

        if self._due is None:
            self._due = asyncio.get_running_loop().call_later(POSTPONE_S, self._settle)
        self.is_postponed = True
        self._saved_at = 0.0
        self._roles = None
        self._notify_followers([])
        return True

    def _apply_rules(self) -> list[ServiceName]:
        """Apply the ``RULES`` frames before an event, and return the services with a new rule."""
        rules = self._next_rules
        self._next_rules = {}

        rerouted = [name for name, rule in rules.items() if rule != self._rules.get(name)]
        for name in rerouted:
            if rule := rules[name]:
                self._rules[name] = rule
            else:
                del self._rules[name]
        return rerouted

    def _wait_for_node(self) -> None:
        """Stop a watch whose node is behind the view, until the node is known to be current."""
        self._unwatch()
        self._waiting_since = asyncio.get_running_loop().time()
        self.begin()

    def set_guess(self, is_guess: bool) -> None:
        """Change ``is_guess``, and renew the watch, which tells the registry of its consumer."""
        if is_guess != self.is_guess:
            self.is_guess = is_guess
            if self.watch_id:
                self._unwatch()
                self.begin()

    def _unwatch(self) -> None:
        self._views.by_id.pop(self.watch_id, None)
        if self.watch_id and self._views.connection is not None:
            self._views.connection.send_frame(wire.UNWATCH, self.watch_id)
        self.lost()

    def report_choice(self, choice: Choice) -> None:
        """Send a load-balancing decision to the registry, unless the watch has restarted."""
        connection = self._views.connection
        if self.watch_id != self._sampling_watch_id or connection is None:
            return

        # The candidates that have an explanation come first.
        ranked = sorted(choice.candidates, key=lambda candidate: not candidate.why)
        reported = tuple(
            replace(candidate, why=candidate.why[:REPORTED_WHY_CHARS_MAX])
            for candidate in ranked[:REPORTED_CANDIDATES_MAX]
        )
        body = wire.encode(replace(choice, candidates=reported))
        connection.send_frame(wire.CHOICE, self.watch_id, body)

    def _weigh(self, weights: dict[str, float]) -> None:
        for weigh in self.on_weights:
            weigh(weights)

    def lost(self) -> None:
        """Handle a lost connection. The view keeps its instances."""
        self.watch_id = 0
        self._missing = None
        self.view.lost()
        self.suspects.set_view_current(self._is_current)
        self._weigh({})
        if self._hold is not None:
            self._hold.cancel()
            self._hold = None

    def note_time(self) -> None:
        """Record the time of the last contact with the registry, if the watch is connected."""
        self._as_of_ms = self.current_at_ms()

    def _refused(self, error: WaypostError) -> None:
        """Handle an error that has ended the watch, and schedule a retry if one can succeed."""
        del self._views.by_id[self.watch_id]
        self.watch_id = 0

        if isinstance(error, MissingSites):
            self.lost()
            self._missing = error
            self._recall()
            self._notify(self.view.retain(error.still_valid(self.view.records.values())))

        if error.retryable:
            log.info("watching %r: %s", self.service, error)
            asyncio.get_running_loop().call_later(REWATCH_S, self.begin)
            return

        self.error = error
        self._may_begin = False
        if isinstance(error, Denied):
            asyncio.get_running_loop().call_later(DENIED_REWATCH_S, self._retry_denied)
        self._notify_followers([])

    def _retry_denied(self) -> None:
        self._may_begin = True
        self.begin()

    def _lapse(self, held_s: float) -> None:
        """Remove the instances that the view has held for ``held_s`` since a loss of data.

        While a restored registry still waits for providers, the hold is extended instead, up to
        ``HOLD_MAX_S``. The removed instances stay in use as suspects.
        """
        if self.view.held and held_s < HOLD_MAX_S and self.view.awaits_providers:
            self._hold = asyncio.get_running_loop().call_later(HOLD_S, self._lapse, held_s + HOLD_S)
            return

        self._hold = None
        changes = self.view.lapse()
        self._notify(changes)
        removed = [change.record for change in changes if change.kind == "down"]
        self.suspects.keep(removed, self._as_of_ms)

    @property
    def _is_current(self) -> bool:
        """Whether a watch delivers the data, from a node that has a quorum."""
        return self.view.source == "follower" and self._views.has_quorum

    def may_be_outdated(self) -> bool:
        """Return True if the view may be out of date because the registry is down."""
        was_refused = self.error is not None or self.awaits_site
        return self.is_known and not (self._is_current or self.is_static or was_refused)

    def _suspects_changed(self) -> None:
        if not self._is_forgotten:
            self._saved_at = 0.0
            self._notify([])
            self.settle(even_if_throttled=True)

    # Subscribers

    @property
    def can_report(self) -> bool:
        """See ``LiveViews.can_report``."""
        return self._views.can_report

    def refresh_rollout(self) -> None:
        """Refresh the subscribers if they treat a rollout differently now."""
        if self.rule is not None and self.rule.rollout is not None:
            for refresh in self.refreshes:
                refresh()

    def _notify(self, changes: list[Change], rerouted: Iterable[ServiceName] = ()) -> None:
        """Schedule a refresh of the pools, and pass the changes to the watches.

        ``rerouted`` names the services with a new rule, in a view of all services.
        """
        if changes:
            self._saved_at = 0.0
            self.suspects.forget_lost(changes)

        if self._due is not None and self.is_postponed:
            self._due.cancel()
            self._due = None
            self.is_postponed = False
        if self._due is None:
            # Schedule the refresh before waking the watchers, so that application code never
            # receives a change that its ``Service`` objects do not reflect yet.
            loop = asyncio.get_running_loop()
            if loop.time() < self._rests_until:
                self._due = loop.call_at(self._rests_until, self._settle)
            else:
                self._due = loop.call_soon(self._settle)

        events: list[WatchEvent] = []
        if self.watches:
            # A view of one service does not track whether its rule has changed.
            maybe_rerouted = self.roles.services if self.service else rerouted
            events = self.roles.apply(changes, maybe_rerouted)
        else:
            self._roles = None
        self._notify_followers(events)

    def _notify_followers(self, events: list[WatchEvent]) -> None:
        """Pass events to the watches, and wake all tasks that wait for this view to change."""
        for watch in list(self.watches):
            watch.notify(events)
        self._changed.set()
        self._changed.clear()

    def settle(self, *, even_if_throttled: bool = False) -> None:
        """Run the scheduled refresh immediately, if there is one.

        If the view is being throttled, the refresh only runs when ``even_if_throttled`` is True.
        """
        if self._due is None:
            return
        if even_if_throttled or asyncio.get_running_loop().time() >= self._rests_until:
            self._due.cancel()
            self._settle()

    async def stored(self) -> None:
        """Wait until a view that has just been loaded and refreshed is in the disk cache."""
        await self._views.cache.flush_once(self.service)

    def _settle(self) -> None:
        """Refresh the subscribers, update the cache, and send a requested confirmation."""
        self._due = None
        loop = asyncio.get_running_loop()
        began = loop.time()

        for refresh in self.refreshes:
            refresh()
        self.is_postponed = False
        self.test_suspects()

        took_s = loop.time() - began
        rest_s = min(REST * took_s, REST_MAX_S) if took_s > REST_FROM_S else 0
        self._rests_until = began + rest_s
        self._save(began + took_s)

        if self.refreshes or self.watches:
            self._confirm()
        elif self.watch_id:
            self._views.forget(self)

    def test_suspects(self) -> None:
        """Test the connections to the suspect instances that the subscribers use now."""
        if not self._is_forgotten:
            self.suspects.use(chain.from_iterable(self.suspects_in_use.values()))

    def _confirm(self) -> None:
        """Send the requested confirmation, unless a subscriber may still use an older state."""
        connection = self._views.connection
        is_applied = self._due is None or self.is_postponed
        if self._to_confirm and is_applied and self.watch_id and connection is not None:
            counts = self._views.connections_to_drained(self)
            seen = (self._to_confirm, counts) if counts else self._to_confirm
            connection.send_frame(wire.SEEN, self.watch_id, wire.encode(seen))
            self._to_confirm = 0

    def stop(self) -> None:
        """Start no further watches or connection tests."""
        self._is_forgotten = True
        self.suspects.stop()

    def end(self) -> None:
        """Stop the watch permanently, and cache the instances for use during a later outage."""
        self.stop()
        # Don't let the names of services that are gone push useful entries out of the cache.
        is_useful = self.view.records or self._views.cache.remembers(self.service)
        if is_useful and self._is_cacheable:
            self._views.cache.remember(self._cache_entry())
        self._unwatch()

    @property
    def _is_cacheable(self) -> bool:
        view = self.view
        # After a restore, the cache entry from before the restore must not be overwritten while
        # this view still holds its instances. Other processes need those instances too.
        is_holding = bool(view.held) and view.awaits_providers
        return bool(self.service) and view.source == "follower" and not is_holding

    def _save(self, now: float) -> None:
        if not self._is_cacheable:
            return
        if not self._saved_at or now - self._saved_at > REFRESH_S:
            self._saved_at = now
            self._views.cache.write_later(self.service, self._cache_entry)

    def _cache_entry(self) -> CachedService:
        """Build a cache entry from the current state of the view."""
        records: list[Record] = list(self.view.records.values())
        revision = self.view.revision or self._cached_revision
        known = self._views.cache.known(
            self.service, self.view.cluster, self.current_at_ms(), records, revision
        )
        dropped = list(self.suspects.dropped.items())
        return replace(
            known,
            rule=self.rule,
            calls=self.calls,
            is_rule_known=True,
            dropped=dropped,
        )


class LiveViews:
    """All live views of one client."""

    def __init__(self, channel: Channel, cache: ServiceCache, namespace: DefaultNamespace) -> None:
        self.channel = channel
        self.namespace = namespace
        self.cache = cache
        self.connection: NodeConnection | None = None
        self.node: NodeProgress | None = None
        """The progress of the connected node, or None if the client has never connected."""
        self.by_id: dict[int, LiveView] = {}
        """The views by their watch id on the current connection."""
        self.can_report = False
        """Whether traffic reports reach a node that has a quorum, and so can end a rollout."""
        self.connections_to_drained: Callable[[LiveView], dict[str, int]] = lambda _: {}
        """Counts the open streams and tunnels to each draining instance of a view."""
        self._by_service: dict[ServiceName, LiveView] = {}
        """The views by their ``key``, which is normally the full name of the service.

        If a second view has the same full name, a newline and a suffix make its key unique.
        """
        self._loop = asyncio.get_running_loop()
        self._seen_before = 0, 0.0
        """The highest revision that the client had seen when it connected, and the loop time."""

    @property
    def is_watching(self) -> bool:
        """Whether the client has any view."""
        return bool(self._by_service)

    async def loaded(self) -> None:
        """Wait until the node has sent the state of every view whose watch is active."""
        for live_view in list(self.by_id.values()):
            await live_view.loaded()

    def settle(self) -> None:
        """Run the scheduled refresh of every view now, even if the view is being throttled."""
        for live_view in list(self._by_service.values()):
            live_view.settle(even_if_throttled=True)

    def follow(self, name: str) -> LiveView:
        """Return the view for a name in the program, and start watching it if necessary.

        An empty name stands for all services.
        """
        service = self.namespace.full_name(name) if name else ""
        may_be_renamed = name and not self.namespace.is_certain(name)
        short_name = name.lower() if may_be_renamed else ""

        key = service
        live_view = self._by_service.get(key)
        if live_view is not None and live_view.short_name != short_name:
            # The two names may turn out to be different services, so each needs its own view.
            # No service name contains a newline.
            key = f"{service}\n{short_name}"
            live_view = self._by_service.get(key)

        if live_view is None:
            live_view = LiveView(service, self)
            live_view.key = key
            live_view.short_name = short_name
            self._by_service[key] = live_view
            live_view.begin()
            self._poll_if_stale()
        return live_view

    def qualify_again(self) -> None:
        """Correct the names of the views, now that the default namespace is final."""
        views = self._by_service.values()
        self._by_service = {}
        for number, live_view in enumerate(views):
            name = live_view.short_name
            live_view.short_name = ""

            service = self.namespace.full_name(name) if name else live_view.service
            live_view.key = f"{service}\n{number}" if service in self._by_service else service
            self._by_service[live_view.key] = live_view
            if service != live_view.service:
                live_view.rename(service)

    def find(self, service: ServiceName) -> LiveView | None:
        """Return the view of a service, or None if there is no loaded view."""
        live_view = self._by_service.get(service)
        return live_view if live_view is not None and live_view.is_known else None

    def forget(self, live_view: LiveView) -> None:
        """Remove a view that has no subscribers left."""
        del self._by_service[live_view.key]
        live_view.end()

    def forget_unused(self) -> None:
        """Remove all views that have no subscribers, including those of rejected watches."""
        for live_view in list(self._by_service.values()):
            if live_view.is_replaceable and not live_view.refreshes and not live_view.watches:
                self.forget(live_view)

    def is_behind(self, service: ServiceName, revision: Revision) -> bool:
        """Return True if a connected view of the service has not yet received ``revision``."""
        for key in (service, ""):  # The view of all services includes this one.
            live_view = self._by_service.get(key)
            if live_view is None:
                continue
            if live_view.view.source == "follower" and live_view.view.revision < revision:
                return True
        return False

    def last_contact_at_ms(self) -> int:
        """Return the Unix time in milliseconds at which the registry last sent data.

        Return 0 if the client is disconnected. If the node has no quorum, return the time at which
        its data was last current.
        """
        connection = self.connection  # Read once, as another thread may reset the attribute.
        if connection is None:
            return 0

        if (node := self.node) is not None and node.is_stale:
            return node.as_of_ms
        ago_s = self._loop.time() - connection.last_contact_at
        return int((time.time() - ago_s) * 1000)

    # ChannelListener callbacks

    def connected(self, connection: NodeConnection) -> None:
        """Resume all watches on a new connection."""
        self._note_time()
        if self.connection is not None:
            self.connection.on_event = _ignore
        if self.node is not None:
            self.node.close()

        self.node = node = NodeProgress(connection, self._begin_all)
        self._seen_before = self.channel.seen, self._loop.time()
        self.connection = connection
        connection.on_event = self._take

        leave = connection.on_going

        def on_going() -> None:
            leave()
            # A node also tells its clients to leave when it loses its quorum. Poll its status, in
            # case this client finds no better node and stays.
            node.poll(POLL.cap_ms / 1000 / 2)

        connection.on_going = on_going

        self.by_id.clear()
        for live_view in self._by_service.values():
            live_view.watch_id = 0
        self._begin_all()

    def _check_for_lost_writes(self) -> None:
        """Lower ``Channel.seen`` if the registry has lost that revision.

        Reads require at least that revision, so none of them could succeed. A node with a lower
        revision may only be lagging. The writes are lost if the node has also been current since
        the client connected.
        """
        node = self.node
        seen, connected_at = self._seen_before
        if node is None or node.revision >= seen:
            return
        if node.current_at < connected_at:
            node.poll()
            return

        log.warning("The registry went back from revision %d to %d.", seen, node.revision)
        self.channel.seen = node.revision
        self._seen_before = (0, 0.0)
        self.cache.forget_revisions()

    def _begin_all(self) -> None:
        self._check_for_lost_writes()
        for live_view in list(self._by_service.values()):
            live_view.begin()
        self._poll_if_stale()
        self._update_can_report()

    @property
    def has_quorum(self) -> bool:
        """Whether the client's node has a quorum, as far as the client knows."""
        return self.node is not None and not self.node.is_stale

    def _update_can_report(self) -> None:
        connection = self.connection
        can_report = (
            self.has_quorum and connection is not None and connection.welcome.traffic_ms > 0
        )
        if can_report != self.can_report:
            self.can_report = can_report
            for live_view in self._by_service.values():
                live_view.refresh_rollout()

    def _poll_if_stale(self) -> None:
        if self.node is not None and self.node.is_stale and self._by_service:
            self.node.poll()

    def disconnected(self) -> None:
        """Mark all views as disconnected. They keep their instances."""
        self._note_time()
        if self.node is not None:
            self.node.close()
        self.connection = None
        self.by_id.clear()
        for live_view in self._by_service.values():
            live_view.lost()
        self._update_can_report()

    def close(self) -> None:
        """Close all watches, and wake any readers that are waiting for a change."""
        self.settle()
        self.disconnected()
        for live_view in self._by_service.values():
            live_view.stop()
            for watch in list(live_view.watches):
                watch.close()
        self._by_service.clear()

    def _note_time(self) -> None:
        for live_view in self._by_service.values():
            live_view.note_time()

    def _take(self, kind: int, watch_id: int, body: bytes) -> None:
        live_view = self.by_id.get(watch_id)
        if live_view is not None and self.connection is not None:  # Ignore watches that have ended.
            live_view.take(self.connection.welcome.cluster, kind, body)


class Watch:
    """An asynchronous iterator over the changes to one service or to all services.

    Create it with ``Registry.watch``. It yields an "up" ``WatchEvent`` for each existing instance,
    and then every later change of an instance or its role, once and in order, even across
    reconnects. A reader that falls far behind receives only the net changes. If the time of a
    change is unknown, its ``at_ms`` is 0.

    Iterate from one task only. Iteration ends when the watch is closed, and can raise the same
    errors as ``ready``.
    """

    def __init__(self, queue: "ChangeQueue") -> None:
        self._queue = queue

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent:
        if not self._queue.taken:
            await self._queue.fill()
        try:
            return self._queue.taken.popleft()
        except IndexError:
            raise StopAsyncIteration from None

    async def take(self) -> list[WatchEvent]:
        """Wait for at least one change, and return all changes that are available.

        Returns:
            The changes in order, or an empty list if the watch is closed.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        if not self._queue.taken:
            await self._queue.fill()
        return [self._queue.taken.popleft() for _ in range(len(self._queue.taken))]

    async def ready(self) -> None:
        """Wait until the current instances are known, even if there are none.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._queue.ready()

    @property
    def revision(self) -> Revision:
        """The latest registry revision that the watch has received."""
        return self._queue.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._queue.live_view.view.source

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._queue.live_view.age_s

    def close(self) -> None:
        """Stop watching and end the iteration. Closing twice has no effect."""
        self._queue.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class ChangeQueue:
    """Buffers the changes of a ``LiveView`` for one ``Watch`` or ``BlockingWatch``."""

    def __init__(self, live_view: LiveView, client_loop: ClientLoop, timeout_s: float) -> None:
        """Subscribe to a view. This must be called on ``client_loop``."""
        self._client_loop = client_loop
        self.taken: deque[WatchEvent] = deque()
        """The changes that are ready to be delivered to the application.

        ``fill`` appends to this queue, and only the reading task removes items. If that task is
        canceled, the unread changes stay in the queue.
        """
        self.live_view = live_view
        self._timeout_s = timeout_s
        self._known: dict[Key, WatchEvent] = {}
        """The last event about each current instance that has been added to ``taken``."""
        self._pending: deque[WatchEvent] = deque()
        """The buffer of changes that have not been moved to ``taken`` yet."""
        self._is_behind = False
        """Whether the buffer has overflowed and changes were dropped.

        If so, the next read computes the net changes by comparing ``_known`` with the current view.
        """
        self.is_closed = False
        """Whether the watch is closed. Only the client loop sets this flag."""
        self._changed = asyncio.Event()
        live_view.watches.add(self)
        self.notify(live_view.roles.since({}))

    async def fill(self) -> None:
        """Wait for changes, and move them to the ``taken`` queue.

        If the watch is closed, return without adding any changes.
        """
        try:
            await self._fill()
        except Unavailable:
            if not self.is_closed:
                raise

    @on_client_loop
    async def _fill(self) -> None:
        await self._wait_for_change()
        self._move_to_taken()
        await self.live_view.stored()

    @on_client_loop
    async def ready(self) -> None:
        """Wait until the view is loaded, and move the pending changes to ``taken``."""
        await self.live_view.ready(self._timeout_s)
        self._move_to_taken()
        await self.live_view.stored()

    def close(self) -> None:
        """Unsubscribe and discard unread changes. Closing twice has no effect."""
        self.taken.clear()
        if not self.is_closed:
            with suppress(Unavailable):  # A closed client has already closed its queues.
                self._client_loop.call(self._close)

    def _close(self) -> None:
        self.is_closed = True
        self.live_view.watches.discard(self)
        self._pending.clear()
        self._changed.set()

    def notify(self, changes: list[WatchEvent]) -> None:
        """Add changes to the buffer, and wake the task that is waiting to read them."""
        if not self._is_behind:
            if len(self._pending) + len(changes) > PENDING_MAX:
                self._pending.clear()
                self._is_behind = True
            else:
                self._pending.extend(changes)
        self._changed.set()

    async def _wait_for_change(self) -> None:
        view = self.live_view.view
        while not self._pending and not self.is_closed:
            if self.live_view.error is not None:
                raise self.live_view.error
            if view.source is None and not self.live_view.awaits_site:
                with suppress(MissingSites):  # The iteration continues once the site is copied.
                    await self.live_view.ready(self._timeout_s)
            elif self._is_behind:
                self._is_behind = False
                self._pending.extend(self.live_view.roles.since(self._known))
            else:
                self._changed.clear()
                await self._changed.wait()

    def _move_to_taken(self) -> None:
        self.live_view.settle()  # Update ``Service`` objects before delivering the changes.
        self.taken.extend([self._pop() for _ in range(len(self._pending))])

    def _pop(self) -> WatchEvent:
        """Remove the oldest pending change, record it in ``_known`` and return it."""
        change = self._pending.popleft()

        key = change.record.instance.service, change.record.instance.id
        if change.kind == "down":
            self._known.pop(key, None)
        else:
            self._known[key] = change
        return change


def _ignore(kind: int, frame_id: int, body: bytes) -> None:
    """Discard an event from a connection that has been replaced."""
