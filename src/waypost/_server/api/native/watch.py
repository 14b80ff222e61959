"""Send watch updates over a native connection, as frames that carry the watch id.

A watch covers one service, or all of them (``ALL``, the empty name). It starts with a *snapshot* of
the instances unless it can resume, and continues with changes. A *bookmark* reports a new revision
without changes. The client *confirms* the revisions that it has applied, which drains wait for.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from waypost._protocol.access.identities import Grants
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._protocol.native import wire
from waypost._protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.session import ConnectionSession
from waypost._server.catalog.permissions import (
    denied_lookup,
    may_request,
    may_see_namespace,
)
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
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.scheduler import scheduler
from waypost.errors import Invalid, Overloaded, Unavailable
from waypost.model import ServiceName, validate_service

SNAPSHOT_PART_BYTES: Final = 1 << 20
"""The size at which a snapshot frame ends, even if it has room for more records.

A full frame of very large instances would exceed the frame limit of clients. One service could then
break every watch of all services, such as a site link or a sync.
"""
RULES_PER_FRAME: Final = 256
"""The number of services per ``RULES`` frame. Even the largest rules then fit the frame limit."""


class NativeWatch:
    """A watch on a native connection.

    It receives updates from a ``ReadView`` and sends them to the client as frames.

    A snapshot may need many frames, so ``send_next_part`` sends one at a time: first the routing
    rules (``_unsent_rules``), then the rows (``_unsent``), and then any request for confirmation
    that came up meanwhile (``_unsent_request``).
    """

    __slots__ = (
        "_calls",
        "_catch_up_soon",
        "_connection",
        "_id",
        "_rule",
        "_rule_service",
        "_unsent",
        "_unsent_request",
        "_unsent_rules",
        "consumer",
        "grants",
        "reads",
        "size",
        "watcher",
    )

    def __init__(
        self,
        connection: FramedConnection,
        watch_id: int,
        reads: ReadView,
        rule_service: str | None,
        catch_up_soon: Callable[[], None],
        *,
        is_resumed: bool,
    ) -> None:
        """Create a watch.

        ``rule_service`` is the service whose routing rule the client wants, ``ALL`` for every rule,
        or None. ``catch_up_soon`` schedules the next call of ``send_next_part``.
        """
        self._catch_up_soon = catch_up_soon
        self._connection = connection
        self._rule_service = rule_service
        self._rule: RoutingRule | msgspec.UnsetType | None = msgspec.UNSET
        """The rule that was sent last, None for "no rule", or UNSET if nothing was sent yet."""
        self._calls = None if is_resumed else NO_CALL_SETTINGS
        """The call settings that the client has, or None if they are unknown."""
        self.reads = reads
        self._id = watch_id
        self._unsent: tuple[int, int, Iterator[Row]] | None = None
        """The snapshot that is being sent, as (revision, remaining row count, row iterator)."""
        self._unsent_rules: Iterator[ServiceName] | None = None
        """The services whose rules must precede the rows of that snapshot."""
        self._unsent_request = 0
        """The revision that the client is asked to confirm after that snapshot, or 0."""
        self.watcher: Watcher
        self.size = 0
        """The number of bytes that the watch counts toward its client's limit."""
        self.consumer: Consumer | None = None
        self.grants: Grants | None = None
        """The client's grants at the time when the watch started.

        This is None unless the watch covers all services and is filtered by those grants.
        """

    @property
    def is_slow(self) -> bool:
        return self._connection.is_slow or self._unsent is not None

    @property
    def is_behind(self) -> bool:
        """True if a part of a snapshot or some changes have yet to be sent."""
        return self._unsent is not None or self.watcher.is_lagging

    def send_snapshot(self, revision: int, records: Records) -> None:
        self._send_rule(revision)
        self._unsent = revision, len(records), records.rows()
        self._unsent_rules = records.services() if self._rule_service == ALL else None
        self.send_next_part()

    def send_next_part(self) -> None:
        """Send the next frame of a pending snapshot.

        No changes are sent until the snapshot is complete.
        """
        if self._unsent is None:
            return
        if self._unsent_rules is not None and self._send_rules(self._unsent_rules):
            self._catch_up_soon()
            return

        revision, left, rows = self._unsent
        part: list[msgspec.Raw] = []
        size = 0
        for row in islice(rows, wire.RECORDS_PER_SNAPSHOT_MAX):
            part.append(msgspec.Raw(row))
            size += len(row)
            if size >= SNAPSHOT_PART_BYTES:
                break

        left -= len(part)
        self._unsent = (revision, left, rows) if left else None
        has_more = left > 0
        self._connection.send(wire.SNAPSHOT, self._id, wire.encode((revision, part, has_more)))

        if left:
            self._catch_up_soon()
        elif self._unsent_request:
            self.send_request(self._unsent_request)

    def send_request(self, revision: int) -> None:
        """Ask the client to confirm a revision, as soon as all of it has been sent."""
        if self._unsent is None:
            self._unsent_request = 0
            self._connection.send(wire.CONFIRM, self._id, wire.encode(revision))
        else:
            self._unsent_request = revision

    def send_changes(self, batch: ChangeBatch) -> None:
        """Send a batch of changes to the client.

        The encoded batch is cached and shared by all connections.
        """
        if self._rule_service == ALL:
            # A service that is new to the client may have a rule that has not changed recently.
            # Therefore send the rule of every changed service, not only the changed rules.
            changed = {change.record.instance.service for change in batch.changes}
            names = iter(changed.union(batch.rerouted))
            has_more = True
            while has_more:
                has_more = self._send_rules(names, batch.rerouted)

        if not batch.changes:
            self.send_bookmark(batch.revision)
            return

        if batch.rerouted or self._rule is msgspec.UNSET:
            self._send_rule(batch.revision)
        body = batch.encoded.get("native")
        if body is None:
            body = wire.encode((batch.revision, batch.changes))
            batch.encoded["native"] = body
        self._connection.send(wire.CHANGES, self._id, body)

    def send_bookmark(self, revision: int) -> None:
        self._send_rule(revision)
        self._connection.send(wire.BOOKMARK, self._id, wire.encode(revision))

    def _send_rule(self, revision: int) -> None:
        """Send any new rule and call settings ahead of the event for ``revision``.

        A client that is ahead of this node keeps its own rule and settings, which may be newer.
        """
        if not self._rule_service:  # The client wants no rule (None), or all rules (``ALL``).
            return

        catalog = self.reads.catalog
        is_shown = catalog.shows(self._rule_service)
        if revision <= self.reads.revision:
            rule = catalog.routing(self._rule_service) if is_shown else None
            if rule != self._rule:
                self._rule = rule
                self._connection.send(wire.RULE, self._id, wire.encode(_for_consumers(rule)))

            calls = catalog.call_settings(self._rule_service) if is_shown else NO_CALL_SETTINGS
            if calls != self._calls:
                self._calls = calls
                self._connection.send(wire.CALLS, self._id, wire.encode(calls))

    def _send_rules(
        self, names: Iterator[ServiceName], rerouted: Collection[ServiceName] = ()
    ) -> bool:
        """Send one frame with the rules of the next services. Return True if more may remain.

        A service without a rule is only included if it is in ``rerouted``, which lists the services
        whose rule has just changed. The client then learns that the rule was removed.
        """
        catalog = self.reads.catalog
        frame_names = list(islice(names, RULES_PER_FRAME))
        rules: dict[ServiceName, dict[str, object] | None] = {}
        for name in filter(catalog.shows, frame_names):
            rule = catalog.routing(name)
            if rule or name in rerouted:
                rules[name] = _for_consumers(rule)

        if rules:
            self._connection.send(wire.RULES, self._id, wire.encode(rules))
        return len(frame_names) == RULES_PER_FRAME

    def request_sample(self) -> None:
        self._connection.send(wire.WHICH, self._id)

    def send_weights(self, body: bytes) -> None:
        if not self.is_slow:
            self._connection.send(wire.WEIGHTS, self._id, body)


class NativeWatches:
    """The open watches of one connection, keyed by watch id."""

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
        self._usage: Usage | None = None
        """The counters that the watches count toward, or None if the client has no limits."""
        self._was_limited = False
        """True if the client's grants restricted its reads when the latest watch began."""
        self._is_catching_up = False
        """True while a call of ``catch_up`` is scheduled."""

    def poll_confirmations(self) -> bool:
        """Ask the client to confirm all updates that were sent. Return True if it has done so."""
        for native in self._open.values():
            native.watcher.request_confirmation()
        return all(native.watcher.seen >= native.watcher.sent for native in self._open.values())

    def reconsider(self, principal: Principal, reads: ReadView) -> None:
        """Recheck the open watches after the client's permissions may have changed.

        Raise ``Denied`` or ``Unavailable`` if any watch is affected.
        """
        if self._open and reads.site_names and self._was_limited != principal.is_limited:
            raise Unavailable(
                "The registry's authentication mode has changed. Reconnect to continue watching."
            )

        for native in self._open.values():
            if native.grants is None:
                _require_watching(reads, principal, native.watcher.service)
            # The watch is filtered by the old grants, so it must restart if they no longer apply.
            elif native.grants != principal.identity.grants or not principal.is_limited:
                raise Unavailable(
                    "The grants of this client have changed. Reconnect to continue watching."
                )
            native.watcher.sees_by = principal.sees_authors(native.watcher.service)

    def begin(
        self, watch_id: int, watch: wire.Watch, principal: Principal | None, reads: ReadView
    ) -> None:
        """Open a watch, and send either a snapshot or the changes that the client has missed."""
        service = watch.service if watch.service == ALL else validate_service(watch.service)
        limited = principal if principal is not None and principal.is_limited else None
        self._was_limited = limited is not None

        # A partial watch gets those services that the client may see, instead of being denied.
        is_partial = service == ALL and (watch.partial or _sees_own_namespace(limited))
        if not is_partial:
            _require_watching(reads, principal, service)

        self._node.admit("watch")
        since = self._resume_at(watch)
        # A missing site must not make a client start without its instances, or drop those that it
        # has. Neither can happen to a client that resumes and has no remote instances.
        if service != ALL and (watch.holds_other_sites or not watch.since):
            _require_sites(reads.across_sites(), service, watch)

        self._require_room(watch_id)

        usage = identity_usage(principal)
        self._usage = usage
        size = len(service.encode())
        self._connection.client_info.hold_watch(usage, size)

        rule_service = service if watch.rule else None
        # A watch of all services has only local instances, so it needs the local rules.
        watched = reads if service == ALL else reads.across_sites()
        native = NativeWatch(
            self._connection,
            watch_id,
            watched,
            rule_service,
            self._catch_up_soon,
            is_resumed=watch.since > 0,
        )
        self._open[watch_id] = native
        native.size = size
        if limited is not None and is_partial:
            native.grants = limited.identity.grants

        options = WatchOptions(
            confirms=True,
            send_request=native.send_request,
            sees_by=principal is not None and principal.sees_authors(service),
            may_be_ahead=bool(self._node.native_addresses),
            holds_other_sites=watch.holds_other_sites,
        )
        native.watcher = native.reads.begin_watch(service, native, since, options)

        # Check a separate permission before sending weights. The name 'orders.b' can mean the
        # service 'orders' at site b or the unrelated service 'orders.b'. A grant for 'orders'
        # allows watching that name, but must not expose the load data of 'orders.b'.
        if watch.weights:
            may_see_weights = limited is None or may_request(limited.identity, wire.WATCH, service)
            if may_see_weights:
                self._features.load_rounds.listen(service, native.send_weights)

        if watch.consumer and service != ALL:
            name = partial(self.consumer_name, principal, watch.consumer[:CONSUMER_CHARS_MAX])
            native.consumer = Consumer(identity_name(principal), name, native.request_sample)
            self._node.observers.consumers.add(service, native.consumer)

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

    def _resume_at(self, watch: wire.Watch) -> int:
        """Return the revision after which a watch can resume, or 0 if it needs a snapshot.

        A watch cannot resume if the client saw its revision before this node started, but the node
        started with an older revision. The data directory may have been replaced with an old copy.
        In that case, the log has reused the client's revision for other changes.
        """
        startup = self._node.startup
        uptime_at_connect_ns = self._opened_ns - startup.started_ns
        is_from_before = watch.since_age_ms * 1_000_000 > uptime_at_connect_ns
        if is_from_before and watch.since > startup.revision:
            self._features.registry.rollback.note_client_revision(watch.since)
            return 0
        return watch.since

    def consumer_name(self, principal: Principal | None, claimed: str) -> str:
        """Return the client's first registered service, or else its identity or its own name."""
        session_id = self._session.id
        session = self._node.catalog.sessions.find(session_id) if session_id else None
        if session is not None and session.held:
            return session.held[0]
        return identity_name(principal) or claimed[:CONSUMER_CHARS_MAX]

    def on_choice(self, watch_id: int, body: bytes) -> None:
        """Pass on the client's response to ``NativeWatch.request_sample``."""
        native = self._open.get(watch_id)
        if native is not None and native.consumer is not None:
            native.consumer.on_sample(body)

    def end(self, watch_id: int) -> None:
        """Close a watch. Unknown ids are ignored."""
        native = self._open.pop(watch_id, None)
        if native is not None:
            native.reads.end_watch(native.watcher)
            if native.consumer is not None:
                self._node.observers.consumers.remove(native.watcher.service, native.consumer)
            self._features.load_rounds.forget(native.watcher.service, native.send_weights)
            self._connection.client_info.release_watch(self._usage, native.size)
            # Both refer to the watch, and the cycles would delay freeing them.
            del native.watcher, native.consumer

    def seen(self, watch_id: int, revision: int, connections: dict[str, int]) -> None:
        """Record that the client has applied the watch's updates up to ``revision``."""
        native = self._open.get(watch_id)
        if native is not None:
            native.reads.confirm_watch(
                native.watcher, min(revision, native.watcher.sent), connections
            )

    def catch_up(self) -> None:
        """Send pending updates for each watch until none are left or the write buffer is full."""
        self._is_catching_up = False
        for native in list(self._open.values()):
            if self._connection.is_slow:
                break
            if native.is_behind and not scheduler().has_time():
                self._catch_up_soon()
                break
            native.send_next_part()
            if not native.is_slow:
                native.reads.resume_watch(native.watcher)

    def _catch_up_soon(self) -> None:
        """Schedule ``catch_up`` for a later time slice."""
        if not self._is_catching_up:
            self._is_catching_up = True
            scheduler().defer(self.catch_up, account=self._connection.client_info.account)

    def end_all(self) -> None:
        """End all watches. A drain keeps waiting for them if the client may still be running."""
        for watch_id, native in list(self._open.items()):
            native.watcher.is_dropped = self._connection.client_info.is_dropped
            self.end(watch_id)


def _require_sites(reads: ReadView, name: str, watch: wire.Watch) -> None:
    """Raise ``MissingSites`` if the first snapshot would lack the instances of a missing site."""
    if watch.holds_other_sites or reads.catalog.service(name) is None:
        reads.require_sites(name, ages_ms=watch.site_ages_ms)


def _sees_own_namespace(principal: Principal | None) -> bool:
    grants = identity_grants(principal)
    return may_see_namespace(grants, grants.namespace)


def _require_watching(reads: ReadView, principal: Principal | None, name: str) -> None:
    """Raise ``Denied`` if the principal is not allowed to watch the named service."""
    if principal is not None and not reads.across_sites().catalog.shows(name):
        raise denied_lookup(principal.identity, name)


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
