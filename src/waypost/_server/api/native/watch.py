"""Send watch updates over a native connection, as frames that carry the watch id.

A watch covers one service, or all of them (``ALL``, the empty name). It starts with a *snapshot* of
the instances unless it can resume, and continues with changes. A *bookmark* reports a new revision
without changes. The client *confirms* the revisions that it has applied, which drains wait for.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.access.identities import Grants
from waypost._protocol.native import wire
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.api.native.watch_rules import AllRulesSender, ServiceRuleSender
from waypost._server.catalog.rows import Records, Row
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Watcher
from waypost._server.registry.views.interface import ReadView

SNAPSHOT_PART_BYTES: Final = 1 << 20
"""The size at which a snapshot frame ends, even if it has room for more records.

A full frame of very large instances would exceed the frame limit of clients. One service could then
break every watch of all services, such as a site link or a sync.
"""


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

        self._all_rules: AllRulesSender | None = None
        self._service_rule: ServiceRuleSender | None = None
        if wants_rules and service == ALL:
            self._all_rules = AllRulesSender(connection, watch_id, reads)
        elif wants_rules:
            self._service_rule = ServiceRuleSender(
                connection, watch_id, reads, service, is_resumed=is_resumed
            )

        self._unsent_rows: _UnsentRows | None = None
        """The snapshot that is being sent, if any."""
        self._unsent_confirmation = 0
        """The revision that the client is asked to confirm after that snapshot, or 0."""

        self.watcher: Watcher
        """The registry's side of the watch, which ``NativeWatches.begin`` sets."""
        self.size = 0
        """The number of bytes that the watch counts toward its client's limit."""
        self.consumer: Consumer | None = None
        """The entry that lists the client as a caller of the service, if it is one."""
        self.filtering_grants: Grants | None = None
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
        if self._service_rule is not None:
            self._service_rule.send_if_changed(revision)
        self._unsent_rows = _UnsentRows(revision, len(records), records.rows())
        if self._all_rules is not None:
            self._all_rules.begin_snapshot(records.services())
        self.send_next_part()

    def send_next_part(self) -> None:
        """Send the next frame of a pending snapshot.

        No changes are sent until the snapshot is complete.
        """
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
        """Send a batch of changes to the client.

        The encoded batch is cached and shared by all connections.
        """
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
