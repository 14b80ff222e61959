"""The catalog's data and read methods. All modifications go through ``apply``."""

from collections.abc import Callable, Iterator, Mapping
from typing import Annotated

import msgspec

from waypost._base.protocol.access.credentials import AuthMode
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS, CallSettings
from waypost._base.protocol.health_checks import CheckState, NodeName
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost._base.protocol.native.commands import ActFor, Command, Outcome, Suspect
from waypost._base.protocol.native.declarations import Entry, EntryChange
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import NEWEST, V4
from waypost._server.catalog.deduplication import Origins
from waypost._server.catalog.history import Author, EntryChanges, History
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.tables.checks import CheckChanges, CheckTable
from waypost._server.catalog.tables.copy_on_write import Capture
from waypost._server.catalog.tables.declarations import DeclarationTable
from waypost._server.catalog.tables.events import EventLog
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.catalog.tables.keys import KeyTable
from waypost._server.catalog.tables.lock_sessions import LockSessionTable
from waypost._server.catalog.tables.nodes import NodeTable
from waypost._server.catalog.tables.overrides import OverrideTable
from waypost._server.catalog.tables.ownership import OwnerTable
from waypost._server.catalog.tables.routing import RuleHistory
from waypost._server.catalog.tables.services import ServiceEntry, ServiceTable, key_of
from waypost._server.catalog.tables.sessions import Session, SessionTable, held_by
from waypost._server.catalog.tables.trust import Trust
from waypost.model import (
    Change,
    Health,
    InstanceId,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    SessionId,
)


class Touched(msgspec.Struct):
    """The keys, lock sessions and events that one log entry changed."""

    keys: dict[str, None] = {}
    lock_sessions: bool = False
    events: bool = False


class Crash(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The crash of a service's last instance."""

    id: InstanceId
    why: str
    at_ms: int
    owner: str


class Due(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The next run of a scheduled job on one machine."""

    at_ms: int | None = None  # The cluster time at which it is due, or None if that is unknown.
    is_missed: bool = False  # Whether a run has not started in time, and none has started since.


Dues = dict[str, dict[str, Due]]  # By program and machine.


class StoredApplication(msgspec.Struct, frozen=True, array_like=True):
    record: ApplicationRecord
    written_ms: int  # The cluster time of the latest write.
    dues: Annotated[Dues, since(V4)] = {}


class Applied(msgspec.Struct):
    """The outcomes and effects of one log entry, collected while the entry is applied."""

    outcomes: list[list[Outcome]] = []  # The outcomes of each write in the batch, in order.

    # The instance changes, which are sent to watchers and added to the history.
    entry: EntryChanges = msgspec.field(default_factory=EntryChanges)

    changed: dict[ServiceName, None] = {}  # The services whose instances or routing rules changed.
    rerouted: list[ServiceName] = []  # The services whose routing rules or declarations changed.

    # The original revision of each duplicate write, by its position in the batch.
    repeated: dict[int, Revision] = {}

    touched: Touched | None = None  # The changes to keys, lock sessions and events, if any.

    # The services whose checks or nodes changed, and also "" if any node changed.
    rechecked: dict[ServiceName, None] = {}

    checks: CheckChanges = msgspec.field(default_factory=CheckChanges)

    reattached: list[SessionId] = []  # The sessions that this entry opened, reattached or ended.
    suspected: list[Suspect] = []  # The reports of suspect sessions, except outdated ones.

    # The last records of crashed instances (see `instances/crashes.py`).
    crashed: list[Record] = []

    # The instances that an identity with a `nomad` grant removed, each with its owner's name.
    removed_by_nomad: list[tuple[InstanceKey, str]] = []

    # The existing instances that were registered, even unchanged. Empty if there are no checks.
    registered_again: list[InstanceKey] = []

    # The previous record and the new incarnation of each instance that another session took over.
    superseded: list[tuple[Record, int]] = []

    # The writes that were made on behalf of an identity, or that a node made to a routing rule.
    attributed: list[tuple[ActFor, list[Command], list[Outcome]]] = []

    # The entries that a configuration changed, each with its author, source and new value.
    configured: list[tuple[Author, str, EntryChange, Entry | None]] = []

    ran: list[ServiceName] = []  # The workers and jobs whose runs or declarations changed.

    # Whether the identities, the security mode or the trusted nodes changed.
    has_new_access: bool = False

    def touch(self) -> Touched:
        if self.touched is None:
            self.touched = Touched()
        return self.touched


class Catalog:
    """The complete state of the registry at ``revision``.

    Invariants:

    - A record's session is open and lists the record in ``held``.
    - ``serial`` increases with every incarnation or attachment that the catalog assigns.
    - A lock session that holds a key is open.

    ``spans_sites``, ``granted_as`` and the ``shows`` methods have fixed results here. They exist
    for the views that stand in for a catalog and filter its services or merge in other sites.
    """

    # True if a lookup may return a service with a different name from another site. `granted_as`
    # returns the names that authorize such a lookup.
    spans_sites = False

    def __init__(self, history: History | None = None, *, version: int = NEWEST) -> None:
        # The cluster version. A catalog that will replay a stored log must start at `V1`.
        self.version = version

        self.revision: Revision = 0  # The index of the last applied log entry.
        self.now_ms = 0  # The cluster time, which is the highest timestamp of any applied entry.
        self.wall_ms = 0  # The leader's wall clock at `now_ms`, or 0 if it is unknown.

        # The highest serial number assigned so far, which may exceed `revision`. Serial numbers
        # identify instance incarnations and session attachments.
        self.serial = 0

        # The cluster id that the last restore assigned, or empty if there was no restore.
        self.restored_as = ""

        self.restored_ms = 0  # The cluster time of the last restore.

        # Instances and their health
        self.services = ServiceTable()
        self.sessions = SessionTable()
        self.checks = CheckTable()
        self.nodes = NodeTable()
        self.overrides = OverrideTable()

        # The services whose last instance has crashed, oldest first.
        self.crashes: dict[ServiceName, Crash] = {}

        # Routing and deployments
        self.routing_rules: dict[ServiceName, RoutingRule] = {}
        self.rule_history = RuleHistory()
        self.declarations = DeclarationTable()

        # The records of the deployed applications, by their sources.
        self.applications: dict[str, StoredApplication] = {}

        # The services that enforce mutual TLS, each with the revision of that change.
        self.enforced: dict[ServiceName, Revision] = {}

        # The key-value store
        self.keys = KeyTable()
        self.lock_sessions = LockSessionTable()
        self.events = EventLog()

        # Access control and quotas
        self.identities = IdentityTable()
        self.trust = Trust()
        self.owners = OwnerTable()

        # Recent writes and changes

        # The recent writes of each client, so that a retried write is applied only once.
        self.origins = Origins()

        self.history = History() if history is None else history

        # The effects of the entry being applied, or of the last entry if none is in progress.
        self.applied = Applied()

    def next_serial(self) -> int:
        """Allocate a unique number for a new instance incarnation or session attachment."""
        self.serial = max(self.serial + 1, self.revision)
        return self.serial

    def stamp(self) -> str:
        """Return a new ``Identity.stamp``, the value that ties certificates to an identity.

        Call ``next_serial`` first. The stamp includes the time, because a serial number can repeat
        after a restore.
        """
        return f"{self.now_ms}.{self.serial}"

    # Reading

    @property
    def mode(self) -> AuthMode:
        if self.identities.is_enforced:
            return "enforced"
        return "mixed" if self.trust.is_secured else "open"

    @property
    def isolates_tenants(self) -> bool:
        """True if the rules apply that protect identities from each other.

        An open registry does not need them, because every client may change everything.
        """
        return self.mode != "open"

    def shows(self, name: ServiceName) -> bool:  # noqa: ARG002
        """Return True if the service is visible to the client. An empty name means all services."""
        return True

    def granted_as(self, name: ServiceName) -> tuple[ServiceName, ...]:
        """Return the service names to check when authorizing a lookup of ``name``.

        The lookup is allowed if the client has a resolve grant for any of these services.
        """
        return (name,)

    def shows_registered_nodes(self) -> bool:
        """Return True if the client may see every node that has an entry."""
        return True

    def shows_check_results(self, name: ServiceName) -> bool:  # noqa: ARG002
        """Return True if the client may see the target and the output of every health check."""
        return True

    def shows_checks(self, name: ServiceName) -> bool:  # noqa: ARG002
        """Return True if the client may see the details of a service's health checks.

        This is the case if the client may change the service. An empty name means node checks.
        """
        return True

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        """Return a service's records by instance id, or None if it has no instances.

        The result is a live view that is valid until the next log entry is applied.
        """
        return self.services.by_name.get(name)

    def find(self, name: ServiceName, instance_id: InstanceId) -> Record | None:
        service = self.services.by_name.get(name)
        return None if service is None else service.get(instance_id)

    def routing(self, name: ServiceName) -> RoutingRule | None:
        """Return a service's routing rule, which may exist while the service has no instances."""
        return self.routing_rules.get(name)

    def call_settings(self, name: ServiceName) -> CallSettings:
        calls = self.declarations.of(name).calls or NO_CALL_SETTINGS
        return msgspec.structs.replace(calls, mtls=True) if name in self.enforced else calls

    def rule_of(self, name: ServiceName) -> RoutingRule:
        """Return a service's routing rule, or an empty rule with revision 0 if it has none."""
        return self.routing_rules.get(name) or RoutingRule()

    @property
    def rules_revision(self) -> Revision:
        """The revision of the last change to any routing rule or call settings."""
        history = self.rule_history
        return history.changes[-1].revision if history.changes else history.floor

    def service_names(self) -> list[ServiceName]:
        """Return the sorted names of all services that have instances."""
        return sorted(self.services.by_name)

    def records(self, name: ServiceName) -> Iterator[Record]:
        """Iterate over a service's current records. Later changes do not affect the iterator."""
        return map(unpack, self.rows(name))

    def rows(self, name: ServiceName) -> list[Row]:
        service = self.services.by_name.get(name)
        return [] if service is None else list(service.rows.values())

    def ttl_ms_of(self, record: Record) -> int:
        """Return the TTL of the session that keeps an instance alive, or 0 if there is none."""
        session = self.sessions.find(record.session) if record.session else None
        return 0 if session is None else session.ttl_ms

    def service_revision(self, name: ServiceName) -> Revision | None:
        """Return the revision of a service's latest change, or None if it has no instances."""
        service = self.services.by_name.get(name)
        return None if service is None else service.revision

    def held(self, session: Session) -> list[Record]:
        """Return the records that a session keeps alive, sorted by service and instance id."""
        return sorted(held_by(session, self.services), key=key_of)

    def declared(self, record: Record) -> tuple[Health, str]:
        """Return an instance's health and reason as set by its provider or an operator.

        Unlike ``record.health``, the returned health does not take check results into account.
        """
        checked = self.checks.instances.get(key_of(record))
        if checked is None:
            return record.health, record.why
        return checked.declared, checked.why

    def check_on(
        self, node: NodeName, check_id: str, among: Callable[[ServiceName], bool] | None = None
    ) -> CheckState | None:
        """Find a check by id among the checks of a node, and then among those of its instances.

        If several instances have the check, the one with the lowest ``NodeTable.rank`` is chosen.
        ``among`` selects the services to consider. It receives "" for the node's own checks.
        """
        no_instance = ("", "")
        of_node = self.checks.find(no_instance, node, check_id)
        if of_node is not None and (among is None or among("")):
            return of_node

        candidates = self.checks.instances_with(node, check_id)
        services = {service for service, _ in candidates}
        ranks = {
            service: self.nodes.rank(node, service)
            for service in services
            if among is None or among(service)
        }
        ranked = sorted(
            (ranks[service], service, instance_id)
            for service, instance_id in candidates
            if service in ranks
        )

        for _, service, instance_id in ranked:
            # The check index may still list an instance that is being removed from the node. Use
            # the node index to confirm that the instance is still on the node.
            key = (service, instance_id)
            if key in self.nodes.with_id(node, instance_id):
                return self.checks.find(key, node="", check_id=check_id)
        return None

    def since(
        self, name: ServiceName, revision: Revision, until: Revision | None = None
    ) -> list[Change] | None:
        """Return a service's changes after a revision, or None if the history lacks them."""
        service = self.services.by_name.get(name)
        if service is not None and service.revision <= revision:
            return []
        return self.history.since(name, revision, until)

    def may_have_changed(self, name: ServiceName, revision: Revision) -> bool:
        """Return False if it is certain that a service has not changed after a revision."""
        service = self.services.by_name.get(name)
        if service is not None:
            return service.revision > revision
        entries = self.history.entries(revision, name)
        return revision < self.history.floor or any(name in entry.services() for entry in entries)

    # Snapshots and transactions

    def capture(self) -> tuple[Capture[ServiceName, ServiceEntry], Capture[int, list[Session]]]:
        """Start a point-in-time capture of the services and sessions for a snapshot.

        The deduplication table and the key-value table need no capture. While their flag
        ``is_read`` is set, they copy any data before they change it. ``release`` clears the flag.
        """
        services = Capture(self.services.by_name, ServiceEntry.copy)
        shards = {number: shard for number, shard in enumerate(self.sessions.shards) if shard}
        sessions = Capture(shards, lambda shard: list(shard.values()))

        self.services.captures.append(services)
        self.sessions.captures.append(sessions)
        self.origins.is_read = True
        self.keys.is_read = True
        return services, sessions

    def release(
        self,
        services: Capture[ServiceName, ServiceEntry],
        sessions: Capture[int, list[Session]],
    ) -> None:
        """End a capture that ``capture`` has started."""
        self.services.captures.remove(services)
        self.sessions.captures.remove(sessions)
        has_other_captures = bool(self.services.captures)
        self.origins.is_read = has_other_captures
        self.keys.is_read = has_other_captures

    def overlaid(self) -> Catalog:
        """Return a copy-on-write view of the catalog for the dry run of a transaction or a group.

        The view does not include keys or lock sessions.
        """
        copy = Catalog(self.history, version=self.version)
        copy.revision = self.revision
        copy.now_ms = self.now_ms
        copy.serial = self.serial
        copy.identities = self.identities
        copy.trust = self.trust
        copy.declarations = self.declarations
        copy.enforced = self.enforced

        copy.services = self.services.overlaid()
        copy.sessions = self.sessions.overlaid()
        copy.owners = self.owners.overlaid()
        copy.checks = self.checks.overlaid()
        copy.nodes = self.nodes.overlaid()
        copy.overrides = self.overrides.overlaid()
        return copy
