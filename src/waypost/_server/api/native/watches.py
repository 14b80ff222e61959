"""Open and authorize the watches of one native connection, and send their updates.

A watch covers one service, or all of them (``ALL``, the empty name). It starts with a snapshot of
the instances unless it can resume, and continues with changes. Routing rules go ahead of the events
that they apply to. The client confirms the revisions that it has applied, so that a drain can wait
until no client uses the drained instance.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._base.protocol.native import wire
from waypost._base.protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.session import ConnectionSession
from waypost._server.catalog.access.grants import may_request, may_see_namespace
from waypost._server.catalog.access.permissions import denied_lookup
from waypost._server.catalog.rows import Records, Row
from waypost._server.features.container import Features
from waypost._server.registry.auth.limits import Usage
from waypost._server.registry.auth.principals import (
    Principal,
    identity_grants,
    identity_name,
    identity_usage,
)
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.node import Node
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Watcher, WatchOptions
from waypost._server.registry.views.filtered import grants_revision
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Invalid, Overloaded, Unavailable
from waypost.model import ServiceName, validate_service

# The number of services per `RULES` frame. Even the largest rules then fit the frame limit.
RULES_PER_FRAME: Final = 256

# A snapshot frame ends at this size, even if it has room for more records. A full frame of very
# large instances would exceed the frame limit of clients. One service could then break every watch
# of all services, such as a site link or a sync.
SNAPSHOT_PART_BYTES: Final = 1 << 20


class _ServiceRuleSender:
    """Sends the rule (in RULE frames) and the call settings (in CALLS frames) of one service."""

    __slots__ = ("_call_settings", "_connection", "_id", "_reads", "_rule", "_service", "has_sent")

    def __init__(
        self,
        connection: FramedConnection,
        watch_id: int,
        reads: ReadView,
        service: str,
        *,
        is_resumed: bool,
    ) -> None:
        self._connection = connection
        self._id = watch_id
        self._reads = reads
        self._service = service
        self.has_sent = False

        # The rule in the latest RULE frame, or None if the service had no rule.
        self._rule: RoutingRule | None = None

        # The call settings that the client has. A resumed watch does not know them at first.
        self._call_settings = msgspec.UNSET if is_resumed else NO_CALL_SETTINGS

    def send_if_changed(self, revision: int) -> None:
        """Send any new rule and call settings ahead of the event for ``revision``.

        A client that is ahead of this node keeps its own rule and settings, which may be newer.
        """
        catalog = self._reads.catalog
        is_shown = catalog.shows(self._service)
        is_client_ahead = revision > self._reads.revision
        if is_client_ahead:
            return

        rule = catalog.routing(self._service) if is_shown else None
        if not self.has_sent or rule != self._rule:
            self.has_sent = True
            self._rule = rule
            self._connection.send(wire.RULE, self._id, wire.encode(_for_consumers(rule)))

        calls = catalog.call_settings(self._service) if is_shown else NO_CALL_SETTINGS
        if calls != self._call_settings:
            self._call_settings = calls
            self._connection.send(wire.CALLS, self._id, wire.encode(calls))


class _AllRulesSender:
    """Sends the rules for a watch of all services, many in each RULES frame."""

    __slots__ = ("_connection", "_id", "_reads", "_unsent")

    def __init__(self, connection: FramedConnection, watch_id: int, reads: ReadView) -> None:
        self._connection = connection
        self._id = watch_id
        self._reads = reads
        # The services of the current snapshot whose rules have yet to be sent, if any.
        self._unsent: Iterator[ServiceName] | None = None

    def begin_snapshot(self, services: Iterator[ServiceName]) -> None:
        self._unsent = services

    def send_snapshot_part(self) -> bool:
        """Send the next frame of a snapshot's rules, if any. Return True if more may remain."""
        if self._unsent is None:
            return False
        has_more = self._send_frame(self._unsent)
        if not has_more:
            self._unsent = None
        return has_more

    def send_for_changes(self, batch: ChangeBatch) -> None:
        """Send the rules of the services that a batch of changes affects."""
        # A service that is new to the client may have a rule that has not changed recently.
        # Therefore send the rule of every changed service, not only the changed rules.
        changed = {change.record.instance.service for change in batch.changes}
        names = iter(changed.union(batch.rerouted))
        has_more = True
        while has_more:
            has_more = self._send_frame(names, batch.rerouted)

    def _send_frame(
        self, names: Iterator[ServiceName], rerouted: Collection[ServiceName] = ()
    ) -> bool:
        """Send one frame with the rules of the next services. Return True if more may remain.

        A service without a rule is only included if it is in ``rerouted``, which lists the services
        whose rule has just changed. The client then learns that the rule was removed.
        """
        catalog = self._reads.catalog
        frame_names = list(islice(names, RULES_PER_FRAME))
        rules: dict[ServiceName, dict[str, object] | None] = {}
        for name in filter(catalog.shows, frame_names):
            rule = catalog.routing(name)
            if rule or name in rerouted:
                rules[name] = _for_consumers(rule)

        if rules:
            self._connection.send(wire.RULES, self._id, wire.encode(rules))
        return len(frame_names) == RULES_PER_FRAME


def _for_consumers(rule: RoutingRule | None) -> dict[str, object] | None:
    """Return the fields of a rule that consumers use. The others decode to their defaults.

    Every watch receives the rule, and a rollout's plan and verdict would be most of its size.
    """
    if rule is None:
        return None

    rollout = None
    if rule.rollout is not None:
        rollout = {
            "version": rule.rollout.version,
            "limit": rule.rollout.limit,
            "state": rule.rollout.state,
        }
    return {**msgspec.structs.asdict(rule), "rollout": rollout, "accepted": ()}


class _UnsentRows(NamedTuple):
    """The rest of a snapshot that is being sent. A row is an encoded instance."""

    revision: int
    remaining: int
    rows: Iterator[Row]


class NativeWatch:
    """A watch on a native connection.

    It receives updates from a ``ReadView`` and sends them to the client as frames.

    If the client has asked for routing rules, they are sent ahead of the instances: by
    ``_service_rule`` in a watch of one service, and by ``_all_rules`` in a watch of all services.

    A snapshot may need many frames, so ``send_next_part`` sends one at a time: first the rules of
    all services, then the rows, and then any request for confirmation that came up meanwhile.
    """

    __slots__ = (
        "_all_rules",
        "_catch_up_soon",
        "_connection",
        "_id",
        "_service_rule",
        "_unsent_confirmation",
        "_unsent_rows",
        "consumer",
        "filtering_grants",
        "reads",
        "size",
        "watcher",
    )

    def __init__(
        self,
        connection: FramedConnection,
        watch_id: int,
        reads: ReadView,
        service: str,
        catch_up_soon: Callable[[], None],
        *,
        wants_rules: bool,
        is_resumed: bool,
    ) -> None:
        """Create a watch. ``catch_up_soon`` schedules the next call of ``send_next_part``."""
        self._catch_up_soon = catch_up_soon
        self._connection = connection
        self.reads = reads
        self._id = watch_id

        self._all_rules: _AllRulesSender | None = None
        self._service_rule: _ServiceRuleSender | None = None
        if wants_rules and service == ALL:
            self._all_rules = _AllRulesSender(connection, watch_id, reads)
        elif wants_rules:
            self._service_rule = _ServiceRuleSender(
                connection, watch_id, reads, service, is_resumed=is_resumed
            )

        self._unsent_rows: _UnsentRows | None = None  # The snapshot that is being sent, if any.

        # The revision that the client is asked to confirm after the snapshot in `_unsent_rows`, or
        # 0.
        self._unsent_confirmation = 0

        self.watcher: Watcher  # The registry's side of the watch. `NativeWatches.begin` sets it.
        self.size = 0  # The bytes that the watch counts toward its client's limit.
        # The entry that lists the client as a caller of the service, if it is one.
        self.consumer: Consumer | None = None
        # The client's grants when the watch started. None unless the watch covers all services and
        # is filtered by those grants.
        self.filtering_grants: Grants | None = None

    @property
    def is_slow(self) -> bool:
        """True if changes must wait, because of a full write buffer or an unfinished snapshot."""
        return self._connection.is_slow or self._unsent_rows is not None

    @property
    def is_behind(self) -> bool:
        """True if a part of a snapshot or some changes have yet to be sent."""
        return self._unsent_rows is not None or self.watcher.is_lagging

    def send_snapshot(self, revision: int, records: Records) -> None:
        if self._service_rule is not None:
            self._service_rule.send_if_changed(revision)
        self._unsent_rows = _UnsentRows(revision, len(records), records.rows())
        if self._all_rules is not None:
            self._all_rules.begin_snapshot(records.services())
        self.send_next_part()

    def send_next_part(self) -> None:
        """Send the next frame of a pending snapshot. No changes are sent until it is complete."""
        if self._unsent_rows is None:
            return
        if self._all_rules is not None:
            has_more_rules = self._all_rules.send_snapshot_part()
            if has_more_rules:
                self._catch_up_soon()
                return

        revision, remaining, rows = self._unsent_rows
        part: list[msgspec.Raw] = []
        size = 0
        for row in islice(rows, wire.RECORDS_PER_SNAPSHOT_MAX):
            part.append(msgspec.Raw(row))
            size += len(row)
            if size >= SNAPSHOT_PART_BYTES:
                break

        remaining -= len(part)
        has_more = remaining > 0
        self._unsent_rows = _UnsentRows(revision, remaining, rows) if has_more else None
        self._connection.send(wire.SNAPSHOT, self._id, wire.encode((revision, part, has_more)))

        if has_more:
            self._catch_up_soon()
        elif self._unsent_confirmation:
            self.request_confirmation(self._unsent_confirmation)

    def request_confirmation(self, revision: int) -> None:
        """Ask the client to confirm a revision, as soon as all of it has been sent."""
        if self._unsent_rows is None:
            self._unsent_confirmation = 0
            self._connection.send(wire.CONFIRM, self._id, wire.encode(revision))
        else:
            self._unsent_confirmation = revision

    def send_changes(self, batch: ChangeBatch) -> None:
        """Send a batch of changes, whose encoding all connections share."""
        if self._all_rules is not None:
            self._all_rules.send_for_changes(batch)

        if not batch.changes:
            self.send_bookmark(batch.revision)
            return

        # ``rerouted`` names the services whose rule or call settings may have changed. A resumed
        # watch has had no snapshot, so it may have yet to send the rule for the first time.
        service_rule = self._service_rule
        if service_rule is not None and (batch.rerouted or not service_rule.has_sent):
            service_rule.send_if_changed(batch.revision)

        body = batch.encoded.get("native")
        if body is None:
            body = wire.encode((batch.revision, batch.changes))
            batch.encoded["native"] = body
        self._connection.send(wire.CHANGES, self._id, body)

    def send_bookmark(self, revision: int) -> None:
        """Tell the client that its instances are still current at a revision."""
        if self._service_rule is not None:
            self._service_rule.send_if_changed(revision)
        self._connection.send(wire.BOOKMARK, self._id, wire.encode(revision))

    def request_sample(self) -> None:
        """Ask the client for a sample of its load balancing decisions, for diagnostics."""
        self._connection.send(wire.WHICH, self._id)

    def send_weights(self, body: bytes) -> None:
        """Send load-based weights for the instances, unless the watch is slow."""
        if not self.is_slow:
            self._connection.send(wire.WEIGHTS, self._id, body)


class NativeWatches:
    """The open watches of one connection, keyed by watch id.

    A ``wire.Watch`` request opens a ``NativeWatch``, which sends the frames. The watch's
    ``watcher`` is its entry in the registry, which supplies the changes.
    """

    __slots__ = (
        "_connection",
        "_features",
        "_is_catching_up",
        "_node",
        "_open",
        "_opened_ns",
        "_session",
        "_usage",
        "_was_limited",
    )

    def __init__(
        self,
        connection: FramedConnection,
        session: ConnectionSession,
        node: Node,
        features: Features,
    ) -> None:
        self._features = features
        self._connection = connection
        self._session = session
        self._node = node
        self._open: dict[int, NativeWatch] = {}
        self._opened_ns = node.clock()

        # The counters that the watches count toward, or None if the client has no limits.
        self._usage: Usage | None = None

        # True if the client's grants restricted its reads when the latest watch began.
        self._was_limited = False

        self._is_catching_up = False  # True while a call of `catch_up` is scheduled.

    def poll_confirmations(self) -> bool:
        """Ask the client to confirm all updates that were sent. Return True if it has done so."""
        for watch in self._open.values():
            watch.watcher.request_confirmation()
        return all(watch.watcher.seen >= watch.watcher.sent for watch in self._open.values())

    def reconsider(self, principal: Principal, reads: ReadView) -> None:
        """Recheck the open watches after the client's permissions may have changed.

        Raise ``Denied`` or ``Unavailable`` if any watch is affected.
        """
        # With other sites, the service that a name such as "orders.b" means can change during a
        # watch. Whether the grants are then checked again was decided when the watch began.
        has_watches_across_sites = self._open and reads.site_names
        if has_watches_across_sites and self._was_limited != principal.is_limited:
            raise Unavailable(
                "The registry's authentication mode has changed. Reconnect to continue watching."
            )

        for watch in self._open.values():
            is_filtered = watch.filtering_grants is not None
            if not is_filtered:
                _require_watching(reads, principal, watch.watcher.service)
            elif watch.filtering_grants != principal.identity.grants or not principal.is_limited:
                # The watch is filtered by grants that no longer apply, so it must restart.
                raise Unavailable(
                    "The grants of this client have changed. Reconnect to continue watching."
                )
            watch.watcher.sees_by = principal.sees_authors(watch.watcher.service)

    def begin(
        self, watch_id: int, request: wire.Watch, principal: Principal | None, reads: ReadView
    ) -> None:
        """Open a watch, and send either a snapshot or the changes that the client has missed."""
        service = request.service if request.service == ALL else validate_service(request.service)
        self._was_limited = principal is not None and principal.is_limited
        filtering_grants = _authorize(request, service, principal, reads)
        self._node.admit("watch")
        since = self._resume_at(request)
        if service != ALL:
            _require_sites(request, service, reads)
        elif since < grants_revision(self._node.catalog, principal):
            since = 0  # New grants can show or hide services that have not changed.
        self._require_room(watch_id)

        watch = self._add_watch(watch_id, request, service, principal, reads)
        watch.filtering_grants = filtering_grants
        options = WatchOptions(
            confirms=True,
            send_request=watch.request_confirmation,
            sees_by=None if principal is None else principal.sees_authors(service),
            may_be_ahead=bool(self._node.native_addresses),
            holds_other_sites=request.holds_other_sites,
        )
        watch.watcher = watch.reads.begin_watch(service, watch, since, options)

        if request.weights:
            self._send_weights_if_allowed(watch, service, principal)
        if request.consumer and service != ALL:
            self._add_consumer(watch, service, principal, request.consumer)

    def _add_watch(
        self,
        watch_id: int,
        request: wire.Watch,
        service: str,
        principal: Principal | None,
        reads: ReadView,
    ) -> NativeWatch:
        """Create a watch that is not started yet, and count it toward the client's limits."""
        self._usage = identity_usage(principal)
        size = len(service.encode())
        self._connection.client_info.hold_watch(self._usage, size)

        # A watch of all services has only local instances, so it needs the local rules.
        view = reads if service == ALL else reads.across_sites()
        watch = NativeWatch(
            self._connection,
            watch_id,
            view,
            service,
            self._catch_up_soon,
            wants_rules=request.rule,
            is_resumed=request.since > 0,
        )
        watch.size = size
        self._open[watch_id] = watch
        return watch

    def _send_weights_if_allowed(
        self, watch: NativeWatch, service: str, principal: Principal | None
    ) -> None:
        """Subscribe a watch to the weights that are computed from the load of the instances.

        This needs its own permission check. The name 'orders.b' can mean the service 'orders' at
        site b or the unrelated service 'orders.b'. A grant for 'orders' allows watching that name,
        but must not expose the load data of 'orders.b'.
        """
        is_allowed = (
            principal is None
            or not principal.is_limited
            or may_request(principal.identity, wire.WATCH, service)
        )
        if is_allowed:
            self._features.load_rounds.listen(service, watch.send_weights)

    def _add_consumer(
        self, watch: NativeWatch, service: str, principal: Principal | None, claimed_name: str
    ) -> None:
        """List the client as a caller of the service, for diagnostics."""
        get_name = partial(self.consumer_name, principal, claimed_name[:CONSUMER_CHARS_MAX])
        watch.consumer = Consumer(identity_name(principal), get_name, watch.request_sample)
        self._node.observers.consumers.add(service, watch.consumer)

    def _require_room(self, watch_id: int) -> None:
        """Raise an error if the id is in use, or if the connection has too many watches."""
        if watch_id in self._open:
            raise Invalid(
                f"A watch with id {watch_id} is already open. Use a different id.", field="id"
            )
        if len(self._open) >= wire.WATCHES_PER_CONNECTION_MAX:
            raise Overloaded(
                f"This connection already has {wire.WATCHES_PER_CONNECTION_MAX} open watches. Use "
                "a single watch for all services, or open another connection."
            )

    def _resume_at(self, request: wire.Watch) -> int:
        """Return the revision after which a watch can resume, or 0 if it needs a snapshot.

        A watch cannot resume if the client saw its revision before this node started, but the node
        started with an older revision. The data directory may have been replaced with an old copy.
        In that case, the log has reused the client's revision for other changes.
        """
        startup = self._node.startup
        uptime_at_connect_ns = self._opened_ns - startup.started_ns
        was_seen_before_start = request.since_age_ms * 1_000_000 > uptime_at_connect_ns
        if was_seen_before_start and request.since > startup.revision:
            self._features.registry.rollback.note_client_revision(request.since)
            return 0
        return request.since

    def consumer_name(self, principal: Principal | None, claimed: str) -> str:
        """Return the client's first registered service, or else its identity or its own name."""
        session_id = self._session.id
        session = self._node.catalog.sessions.find(session_id) if session_id else None
        if session is not None and session.held:
            return session.held[0]  # The list alternates service names and instance ids.
        return identity_name(principal) or claimed[:CONSUMER_CHARS_MAX]

    def on_choice(self, watch_id: int, body: bytes) -> None:
        """Pass on the client's response to ``NativeWatch.request_sample``."""
        watch = self._open.get(watch_id)
        if watch is not None and watch.consumer is not None:
            watch.consumer.on_sample(body)

    def end(self, watch_id: int) -> None:
        """Close a watch. Unknown ids are ignored."""
        watch = self._open.pop(watch_id, None)
        if watch is not None:
            watch.reads.end_watch(watch.watcher)
            if watch.consumer is not None:
                self._node.observers.consumers.remove(watch.watcher.service, watch.consumer)
            self._features.load_rounds.forget(watch.watcher.service, watch.send_weights)
            self._connection.client_info.release_watch(self._usage, watch.size)
            # Both refer to the watch, and the cycles would delay freeing them.
            del watch.watcher, watch.consumer

    def on_seen(self, watch_id: int, body: bytes) -> None:
        """Record that the client has applied the watch's updates up to a revision.

        The body has the revision, either alone or with counts of the client's open connections.
        """
        seen = wire.decode_seen(body)
        connections: dict[str, int]
        if isinstance(seen, int):
            revision = seen
            connections = {}
        else:
            revision, connections = seen

        watch = self._open.get(watch_id)
        if watch is not None:
            watch.reads.confirm_watch(watch.watcher, min(revision, watch.watcher.sent), connections)

    def catch_up(self) -> None:
        """Send pending updates for each watch until none are left or the write buffer is full."""
        self._is_catching_up = False
        for watch in list(self._open.values()):
            is_write_buffer_full = self._connection.is_slow
            if is_write_buffer_full:
                break
            has_unsent_updates = watch.is_behind
            if has_unsent_updates and not scheduler().has_time():
                self._catch_up_soon()
                break

            watch.send_next_part()
            # The changes follow once the snapshot is complete and the write buffer has room.
            if not watch.is_slow:
                watch.reads.resume_watch(watch.watcher)

    def _catch_up_soon(self) -> None:
        """Schedule ``catch_up`` for a later time slice."""
        if not self._is_catching_up:
            self._is_catching_up = True
            scheduler().defer(self.catch_up, account=self._connection.client_info.account)

    def end_all(self) -> None:
        """End all watches, because the connection has closed.

        If this node dropped the connection, the client may still be running and using its cached
        instances. A drain then keeps waiting for these watches.
        """
        for watch_id, watch in list(self._open.items()):
            watch.watcher.is_dropped = self._connection.client_info.is_dropped
            self.end(watch_id)


def _authorize(
    request: wire.Watch, service: str, principal: Principal | None, reads: ReadView
) -> Grants | None:
    """Check that a watch is allowed. Return the grants that filter it, or None if none do.

    A partial watch of all services is never denied. It gets the services that the client may see.
    """
    limited = principal if principal is not None and principal.is_limited else None
    is_partial = service == ALL and (request.partial or _sees_own_namespace(limited))
    if not is_partial:
        _require_watching(reads, principal, service)
        return None
    return None if limited is None else limited.identity.grants


def _require_sites(request: wire.Watch, service: str, reads: ReadView) -> None:
    """Raise ``MissingSites`` if a watch needs the data of another site that this node lacks.

    A client that has instances of other sites would drop them, and a new client would wrongly learn
    that the service does not exist.
    """
    all_sites = reads.across_sites()
    is_new = not request.since
    if request.holds_other_sites or (is_new and all_sites.catalog.service(service) is None):
        all_sites.require_sites(service, ages_ms=request.site_ages_ms)


def _sees_own_namespace(principal: Principal | None) -> bool:
    """Return True if the principal may see the namespace that it belongs to."""
    grants = identity_grants(principal)
    return may_see_namespace(grants, grants.namespace)


def _require_watching(reads: ReadView, principal: Principal | None, name: str) -> None:
    """Raise ``Denied`` if the principal is not allowed to watch the named service."""
    if principal is not None and not reads.across_sites().catalog.shows(name):
        raise denied_lookup(principal.identity, name, principal.source)
