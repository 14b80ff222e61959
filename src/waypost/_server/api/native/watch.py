"""Send watch updates over a native connection, as frames that carry the watch id.

A watch covers one service, or all of them (``ALL``, the empty name). It starts with a *snapshot* of
the instances unless it can resume, and continues with changes. A *bookmark* reports a new revision
without changes. The client *confirms* the revisions that it has applied, which drains wait for.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.access.identities import Grants
from waypost._protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._protocol.native import wire
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.catalog.rows import Records, Row
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Watcher
from waypost._server.registry.views.interface import ReadView
from waypost.model import ServiceName

SNAPSHOT_PART_BYTES: Final = 1 << 20
"""The size at which a snapshot frame ends, even if it has room for more records.

A full frame of very large instances would exceed the frame limit of clients. One service could then
break every watch of all services, such as a site link or a sync.
"""
RULES_PER_FRAME: Final = 256
"""The number of services per ``RULES`` frame. Even the largest rules then fit the frame limit."""


class _UnsentRows(NamedTuple):
    """The rest of a snapshot that is being sent. A row is an encoded instance."""

    revision: int
    remaining: int
    rows: Iterator[Row]


class NativeWatch:
    """A watch on a native connection.

    It receives updates from a ``ReadView`` and sends them to the client as frames.

    A snapshot may need many frames, so ``send_next_part`` sends one at a time: first the routing
    rules (``_unsent_rules``), then the rows (``_unsent_rows``), and then any request for
    confirmation that came up meanwhile (``_unsent_request``).
    """

    __slots__ = (
        "_call_settings",
        "_catch_up_soon",
        "_connection",
        "_id",
        "_rule_service",
        "_sent_rule",
        "_unsent_request",
        "_unsent_rows",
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
        self._sent_rule: RoutingRule | msgspec.UnsetType | None = msgspec.UNSET
        """The rule that was sent last, None for "no rule", or UNSET if nothing was sent yet."""
        self._call_settings = None if is_resumed else NO_CALL_SETTINGS
        """The call settings that the client has, or None if they are unknown."""
        self.reads = reads
        self._id = watch_id
        self._unsent_rows: _UnsentRows | None = None
        """The snapshot that is being sent, if any."""
        self._unsent_rules: Iterator[ServiceName] | None = None
        """The services whose rules must precede the rows of that snapshot."""
        self._unsent_request = 0
        """The revision that the client is asked to confirm after that snapshot, or 0."""
        self.watcher: Watcher
        """The registry's side of the watch, which ``NativeWatches.begin`` sets."""
        self.size = 0
        """The number of bytes that the watch counts toward its client's limit."""
        self.consumer: Consumer | None = None
        """The entry that lists the client as a caller of the service, if it is one."""
        self.grants: Grants | None = None
        """The client's grants at the time when the watch started.

        This is None unless the watch covers all services and is filtered by those grants.
        """

    @property
    def is_slow(self) -> bool:
        """True if changes must wait, because of a full write buffer or an unfinished snapshot."""
        return self._connection.is_slow or self._unsent_rows is not None

    @property
    def is_behind(self) -> bool:
        """True if a part of a snapshot or some changes have yet to be sent."""
        return self._unsent_rows is not None or self.watcher.is_lagging

    def send_snapshot(self, revision: int, records: Records) -> None:
        """Start sending a snapshot of the watched instances."""
        self._send_rule_and_settings(revision)
        self._unsent_rows = _UnsentRows(revision, len(records), records.rows())
        self._unsent_rules = records.services() if self._rule_service == ALL else None
        self.send_next_part()

    def send_next_part(self) -> None:
        """Send the next frame of a pending snapshot.

        No changes are sent until the snapshot is complete.
        """
        if self._unsent_rows is None:
            return
        if self._unsent_rules is not None:
            has_more_rules = self._send_rules(self._unsent_rules)
            if has_more_rules:
                self._catch_up_soon()
                return

        revision, left, rows = self._unsent_rows
        part: list[msgspec.Raw] = []
        size = 0
        for row in islice(rows, wire.RECORDS_PER_SNAPSHOT_MAX):
            part.append(msgspec.Raw(row))
            size += len(row)
            if size >= SNAPSHOT_PART_BYTES:
                break

        left -= len(part)
        has_more = left > 0
        self._unsent_rows = _UnsentRows(revision, left, rows) if left else None
        self._connection.send(wire.SNAPSHOT, self._id, wire.encode((revision, part, has_more)))

        if left:
            self._catch_up_soon()
        elif self._unsent_request:
            self.send_request(self._unsent_request)

    def send_request(self, revision: int) -> None:
        """Ask the client to confirm a revision, as soon as all of it has been sent."""
        if self._unsent_rows is None:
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

        if batch.rerouted or self._sent_rule is msgspec.UNSET:
            self._send_rule_and_settings(batch.revision)
        body = batch.encoded.get("native")
        if body is None:
            body = wire.encode((batch.revision, batch.changes))
            batch.encoded["native"] = body
        self._connection.send(wire.CHANGES, self._id, body)

    def send_bookmark(self, revision: int) -> None:
        """Tell the client that its instances are still current at a revision."""
        self._send_rule_and_settings(revision)
        self._connection.send(wire.BOOKMARK, self._id, wire.encode(revision))

    def _send_rule_and_settings(self, revision: int) -> None:
        """Send any new rule and call settings ahead of the event for ``revision``.

        A client that is ahead of this node keeps its own rule and settings, which may be newer.
        """
        if not self._rule_service:  # The client wants no rule (None), or all rules (``ALL``).
            return

        catalog = self.reads.catalog
        is_shown = catalog.shows(self._rule_service)
        is_client_ahead = revision > self.reads.revision
        if not is_client_ahead:
            rule = catalog.routing(self._rule_service) if is_shown else None
            if rule != self._sent_rule:
                self._sent_rule = rule
                self._connection.send(wire.RULE, self._id, wire.encode(_for_consumers(rule)))

            calls = catalog.call_settings(self._rule_service) if is_shown else NO_CALL_SETTINGS
            if calls != self._call_settings:
                self._call_settings = calls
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
        """Ask the client for a sample of its load balancing decisions, for diagnostics."""
        self._connection.send(wire.WHICH, self._id)

    def send_weights(self, body: bytes) -> None:
        """Send load-based weights for the instances, unless the watch is slow."""
        if not self.is_slow:
            self._connection.send(wire.WEIGHTS, self._id, body)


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
