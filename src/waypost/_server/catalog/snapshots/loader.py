"""Rebuild a catalog from the decoded frames of a snapshot."""

from waypost._base.protocol.native.wire import WRITES_PER_CLIENT
from waypost._base.protocol.versions import NEWEST
from waypost._server.catalog.deduplication import FIELDS
from waypost._server.catalog.history import History
from waypost._server.catalog.rows import pack
from waypost._server.catalog.snapshots import frames
from waypost._server.catalog.snapshots.frames import PLAIN_TABLES, Frame, damaged
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance
from waypost._server.catalog.tables.services import ServiceEntry, ServiceTable
from waypost._server.catalog.tables.sessions import HELD_ROOM_MIN, Session
from waypost.errors import CorruptData
from waypost.model import InstanceKey, ServiceName


class SnapshotLoader:
    """Rebuilds a catalog. Call ``take`` for each frame in order, and then ``finish``.

    Three frames declare how many rows follow. They are kept in ``_head``, ``_keyspace`` and
    ``_access``, so that ``finish`` can compare their counts with the rows that have arrived.
    """

    def __init__(self, changes_max: int) -> None:
        self._catalog = Catalog(History(changes_max=changes_max))
        self._has_history = False
        self._services: dict[ServiceName, ServiceEntry] = {}
        self._head: frames.Head | None = None
        self._keyspace: frames.Keyspace | None = None
        self._keyspace_rows = 0
        self._access: frames.Access | None = None
        self._table_rows = 0

        # The suspect instances, which become `ServiceTable.suspects`.
        self._suspects: dict[InstanceKey, None] = {}

    def take(self, frame: Frame) -> None:
        catalog = self._catalog
        match frame:
            case frames.Head():
                self._take_head(frame)
            case frames.Sessions():
                self._take_sessions(frame)
            case frames.Records():
                self._take_records(frame)
            case frames.Windows():
                self._take_windows(frame)
            case frames.Bulk():
                for client, seq, outcomes in frame.writes:
                    catalog.origins.restore_bulk(client, seq, outcomes)
            case frames.Keyspace() | frames.Pairs() | frames.KeyspaceRows():
                self._take_keyspace(frame)
            case frames.Access():
                self._access = frame
            case frames.Identities():
                for identity in frame.identities:
                    catalog.identities.put(identity)
            case frames.Logouts():
                catalog.identities.logouts.update(frame.rows)
            case frames.Trusted():
                catalog.identities.rules.update((rule.name, rule) for rule in frame.rules)
            case frames.Owned():
                for resource, share in frame.rows:
                    catalog.owners.put(resource, share)
            case frames.Rerouted():
                self._take_rerouted(frame)
            case frames.HistoryBlock():
                catalog.history.add_block(frame.block)
            case frames.LatestChanges():
                catalog.history.begin_after(frame.floor, frame.floor_ms)
                for entry in frame.entries:
                    catalog.history.add(entry, entry.services())
                self._has_history = True
            case _:
                self._take_table(frame)
                self._table_rows += len(frame.rows)

    def finish(self) -> Catalog:
        """Verify that the snapshot was complete, and return the catalog."""
        head = self._head
        catalog = self._catalog
        if head is None:
            raise damaged("it is empty")

        services = ServiceTable(self._services)
        catalog.services = services
        counts = (
            len(self._services),
            services.instance_count,
            len(catalog.sessions),
            len(catalog.origins),
        )
        declared = (head.services, head.instances, head.sessions, head.clients)
        if counts != declared:
            raise damaged(
                f"the counts of services, instances, sessions and clients are {counts}, but its "
                f"header declares {declared}"
            )
        if self._table_rows != head.table_rows:
            raise damaged(
                f"it has {self._table_rows} table rows, but its header declares {head.table_rows}"
            )

        services.suspects = self._suspects
        self._check_keyspace(is_declared=head.has_keyspace)
        self._finish_access()
        if not self._has_history:
            raise damaged("the end of its history is missing")
        return catalog

    def _take_head(self, head: frames.Head) -> None:
        if self._head is not None:
            raise damaged("it contains a second header")
        if head.cluster_version > NEWEST:
            raise CorruptData(
                f"The snapshot has cluster version {head.cluster_version}, but this build supports "
                f"versions up to {NEWEST}. Upgrade Waypost."
            )

        self._head = head
        catalog = self._catalog
        catalog.version = head.cluster_version
        catalog.revision = head.revision
        catalog.now_ms = head.now_ms
        catalog.wall_ms = head.wall_ms
        catalog.serial = head.serial
        catalog.origins.previous_expiry_revision = head.expiry_revision
        catalog.checks.revision = head.checks_revision
        catalog.nodes.revision = head.nodes_revision

    def _take_rerouted(self, frame: frames.Rerouted) -> None:
        history = self._catalog.rule_history
        history.floor = frame.floor
        history.floor_ms = frame.floor_ms
        for change in frame.changes:
            history.add(change)

    def _take_sessions(self, frame: frames.Sessions) -> None:
        sessions = self._catalog.sessions
        shared = sessions.shared  # Saves memory by reusing one object for equal values.
        for row in frame.sessions:
            node = shared(row.node)
            ttl_ms = shared(row.ttl_ms)
            grace_ms = shared(row.grace_ms)
            sessions.put(Session(row.id, node, row.attachment, ttl_ms, grace_ms, [], HELD_ROOM_MIN))

    def _take_windows(self, frame: frames.Windows) -> None:
        for client, fields in frame.windows:
            # A window is a flat list with ``FIELDS`` items for each write.
            if not fields or len(fields) % FIELDS or len(fields) > FIELDS * WRITES_PER_CLIENT:
                raise damaged(
                    f"the write window of client {client!r} has an invalid length of "
                    f"{len(fields)} fields"
                )
            self._catalog.origins.restore_window(client, fields)

    def _take_records(self, frame: frames.Records) -> None:
        service = self._services.get(frame.service)
        if service is None:
            service = ServiceEntry(frame.service)
            self._services[frame.service] = service
            service.revision = frame.revision

        name = service.name
        find = self._catalog.sessions.find
        for record in frame.records:
            session_id = record.session
            instance_id = record.instance.id
            if session_id:  # Rebuild the session's list of instances, which is not stored.
                session = find(session_id)
                if session is None:
                    raise damaged(
                        f"an instance of {name!r} refers to the missing session {session_id!r}"
                    )
                session.held.extend((name, instance_id))

            if record.suspect:
                self._suspects[name, instance_id] = None
            service.rows[instance_id] = pack(record)
            if record.instance.node:
                self._catalog.nodes.moved((name, instance_id), before="", node=record.instance.node)

    def _take_table(self, frame: frames.TableFrame) -> None:
        checks = self._catalog.checks
        nodes = self._catalog.nodes
        match frame:
            case frames.Checked():
                for service, instance_id, declared, why, states, is_evicted in frame.rows:
                    if instance_id not in self._services.get(service, ()):
                        raise damaged(
                            f"it has checks for the missing instance {instance_id!r} of {service!r}"
                        )
                    node = self._services[service][instance_id].instance.node
                    checked = CheckedInstance(declared, why, states, node, is_evicted)
                    checks.store((service, instance_id), checked)
            case frames.NodeChecks():
                for node, states in frame.rows:
                    checks.put_of_node(node, states)
            case frames.Nodes():
                for entry in frame.rows:
                    nodes.set_entry(entry.name, entry)
            case frames.Restored():
                for row in frame.rows:
                    self._catalog.restored_as, self._catalog.restored_ms = row
            case _:
                table = PLAIN_TABLES[type(frame)].table_of(self._catalog)
                table.update(frame.rows)

    def _take_keyspace(self, frame: frames.KeyspaceFrame) -> None:
        keys = self._catalog.keys
        lock_sessions = self._catalog.lock_sessions
        if isinstance(frame, frames.Keyspace):
            if self._keyspace is not None:
                raise damaged("it contains a second keyspace")
            self._keyspace = frame
            events = self._catalog.events
            keys.revision = frame.revision
            keys.forgotten = frame.forgotten
            lock_sessions.revision = frame.lock_sessions_revision
            events.count = frame.events_fired
            events.latest.extend(frame.events)
        elif self._keyspace is None:
            raise damaged("key data precedes the keyspace header")
        elif isinstance(frame, frames.KeyspaceRows):
            for lock_session in frame.lock_sessions:
                lock_sessions.put(lock_session)
            lock_sessions.restore_delays(frame.delays)
            keys.restore_tombstones(frame.tombstones)
            self._keyspace_rows += (
                len(frame.lock_sessions) + len(frame.delays) + len(frame.tombstones)
            )
        else:
            for pair in frame.pairs:
                if pair.holder and lock_sessions.find(pair.holder) is None:
                    raise damaged(
                        f"key {pair.key!r} is held by the missing lock session {pair.holder!r}"
                    )
                keys.restore_pair(pair)

    def _check_keyspace(self, *, is_declared: bool) -> None:
        keyspace = self._keyspace
        if is_declared != (keyspace is not None):
            raise damaged("its header and its keyspace contradict each other")
        counts = len(self._catalog.keys), self._keyspace_rows
        if keyspace is not None and counts != (keyspace.pairs, keyspace.rows):
            raise damaged(
                f"the counts of keys and keyspace rows are {counts}, but the keyspace header "
                f"declares {(keyspace.pairs, keyspace.rows)}"
            )

    def _finish_access(self) -> None:
        """Check that no identity or owner is missing, and install the access settings."""
        table = self._catalog.identities
        access = self._access
        if access is None or access.identities != len(table.by_name):
            raise damaged("some of its identities are missing")
        if access.owned != len(self._catalog.owners.owned):
            raise damaged("some of its owners are missing")

        self._catalog.trust = access.trust
        table.revision = access.revision
        table.is_enforced = access.is_enforced
        table.recount()
