"""The data of the catalog and the methods that read it. ``apply`` changes it."""

from collections.abc import Iterator, Mapping

import msgspec

from waypost._protocol.commands import ActFor, Command, Outcome
from waypost._protocol.health_checks import CheckState, NodeName
from waypost._protocol.identities import AuthMode
from waypost._server.catalog import speedups
from waypost._server.catalog.capture import Capture
from waypost._server.catalog.deduplication import Origins
from waypost._server.catalog.history import EntryChanges, History
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.tables.checks import CheckTable
from waypost._server.catalog.tables.events import EventLog
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.catalog.tables.keys import KeyTable
from waypost._server.catalog.tables.lock_sessions import LockSessionTable
from waypost._server.catalog.tables.nodes import NodeTable
from waypost._server.catalog.tables.ownership import OwnerTable
from waypost._server.catalog.tables.services import ServiceEntry, ServiceTable, key_of
from waypost._server.catalog.tables.sessions import Session, SessionTable, held_by
from waypost._server.catalog.tables.trust import Trust
from waypost.model import Change, Health, InstanceId, Record, Revision, ServiceName, SessionId


class Touched(msgspec.Struct):
    """What one entry changed of keys, lock sessions and events, for those who wait for it."""

    keys: dict[str, None] = {}
    lock_sessions: bool = False
    events: bool = False


class Applied(msgspec.Struct):
    """What came of one entry; filled in while it is applied."""

    outcomes: list[list[Outcome]] = []
    """Parallel to the parts of the batch."""
    entry: EntryChanges = msgspec.field(default_factory=EntryChanges)
    """What it changed of instances: what watchers are told, and the history keeps."""
    changed: dict[ServiceName, None] = {}
    """The services of these instances."""
    repeated: dict[int, Revision] = {}
    """Of the parts that an earlier entry had too, by their number: its revision."""
    touched: Touched | None = None
    """Which keys, if any."""
    rechecked: dict[ServiceName, None] = {}
    """Of which services a check changed, or a node; the empty name stands for a node itself."""
    reattached: list[SessionId] = []
    """Sessions that are attached anew, wherever that is, or have ended."""
    superseded: list[tuple[Record, int]] = []
    """Instances that another session took over: as they were, and their present incarnation."""
    attributed: list[tuple[ActFor, list[Command], list[Outcome]]] = []
    """The writes that say for whom they are, with what came of them."""
    has_new_access: bool = False
    """Whether an identity, the mode, or the trust in nodes has changed."""

    def touch(self) -> Touched:
        """Begin to tell of keys, lock sessions and events, or go on."""
        if self.touched is None:
            self.touched = Touched()
        return self.touched


class Catalog:
    """All that the registry knows, as of ``revision``.

    Invariants: the session of a record is open, and its ``held`` lists the record; no incarnation
    and no attachment is above ``serial``; the lock session that holds a key is open.
    """

    spans_sites = False
    """Whether a name may stand for another service than itself: see ``granted_as``."""

    def __init__(self, history: History | None = None) -> None:
        self.revision: Revision = 0
        """Index of the last entry applied."""
        self.now_ms = 0
        """Cluster time: the highest stamp applied."""
        self.serial = 0
        """The highest incarnation or attachment given so far: no revision, and often above it."""
        self.services = ServiceTable()
        self.sessions = SessionTable()
        self.checks = CheckTable()
        self.nodes = NodeTable()
        self.keys = KeyTable()
        self.lock_sessions = LockSessionTable()
        self.events = EventLog()
        self.identities = IdentityTable()
        self.trust = Trust()
        self.owners = OwnerTable()
        self.origins = Origins()
        self.history = History() if history is None else history
        self.is_compiled = speedups.IS_ACTIVE
        """Whether the compiled part applies what it can.  The results are the same without it."""
        self.applied = Applied()
        """What came of the last entry, or of the one that is being applied so far."""

    def next_serial(self) -> int:
        """Draw an incarnation or an attachment."""
        self.serial = serial = max(self.serial + 1, self.revision)
        return serial

    # Reading

    @property
    def mode(self) -> AuthMode:
        """How far the registry is secured."""
        if self.identities.is_enforced:
            return "enforced"
        return "mixed" if self.trust.is_secured else "open"

    def shows(self, name: ServiceName) -> bool:  # noqa: ARG002
        """Whether a service may be told to whoever reads this; the empty name stands for all."""
        return True

    def granted_as(self, name: ServiceName) -> tuple[ServiceName, ...]:
        """The services of which a caller must be allowed to resolve one, to read this name."""
        return (name,)

    def shows_checks(self, name: ServiceName) -> bool:  # noqa: ARG002
        """Whether it has the addresses and the output of a service's checks; "" stands for all."""
        return True

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        """Show a service's records by id: a live view, good until the next entry."""
        return self.services.by_name.get(name)

    def service_names(self) -> list[ServiceName]:
        """List the services that have an instance, by name."""
        return sorted(self.services.by_name)

    def records(self, name: ServiceName) -> Iterator[Record]:
        """Go through the records that a service has now, while the catalog may go on."""
        return map(unpack, self.rows(name))

    def rows(self, name: ServiceName) -> list[Row]:
        """Return the encoded records of a service."""
        service = self.services.by_name.get(name)
        return [] if service is None else list(service.rows.values())

    def ttl_ms_of(self, record: Record) -> int:
        """Return the TTL of the session that keeps an instance alive, or 0 if there is none."""
        session = self.sessions.find(record.session) if record.session else None
        return 0 if session is None else session.ttl_ms

    def service_revision(self, name: ServiceName) -> Revision | None:
        """Tell the revision of a service's latest change; None if it has no instance."""
        service = self.services.by_name.get(name)
        return None if service is None else service.revision

    def held(self, session: Session) -> list[Record]:
        """List what a session keeps alive, by service and id."""
        return sorted(held_by(session, self.services), key=key_of)

    def declared(self, record: Record) -> tuple[Health, str]:
        """Tell how an instance is without its checks, as its provider said or an operator, and why.

        A record shows the worst of this and of what its checks found.
        """
        checked = self.checks.instances.get(key_of(record))
        return (record.health, record.why) if checked is None else (checked.declared, checked.why)

    def check_on(self, node: NodeName, check_id: str) -> CheckState | None:
        """Find a check of a node, or of what is on it."""
        of_node = self.checks.find(("", ""), node, check_id)
        if of_node is not None:
            return of_node
        for key in sorted(self.checks.owners(node, check_id)):
            if key in self.nodes.with_id(node, key[1]):  # or it is just leaving the node
                return self.checks.find(key, "", check_id)
        return None

    def since(self, name: ServiceName, revision: Revision) -> list[Change] | None:
        """Tell a service's changes after a revision; None if some of them are forgotten."""
        service = self.services.by_name.get(name)
        if service is not None and service.revision <= revision:
            return []
        return self.history.since(name, revision)

    # Keeping a revision of it while it goes on

    def capture(self) -> tuple[Capture[ServiceName, ServiceEntry], Capture[int, list[Session]]]:
        """Hold on to services and sessions as they are now, until ``release``.

        Until then the windows of origins and the pieces of keys are replaced, and not changed.
        """
        services = Capture(self.services.by_name, ServiceEntry.copy)
        sessions = Capture(
            {n: each for n, each in enumerate(self.sessions.shards) if each}, _listed
        )
        self.services.captures.append(services)
        self.sessions.captures.append(sessions)
        self.origins.is_read = self.keys.is_read = True
        return services, sessions

    def release(
        self,
        services: Capture[ServiceName, ServiceEntry],
        sessions: Capture[int, list[Session]],
    ) -> None:
        self.services.captures.remove(services)
        self.sessions.captures.remove(sessions)
        self.origins.is_read = self.keys.is_read = bool(self.services.captures)

    def overlaid(self) -> "Catalog":
        """What a transaction is tried on: the same without keys and lock sessions."""
        copy = Catalog(self.history)
        copy.revision, copy.now_ms, copy.serial = self.revision, self.now_ms, self.serial
        copy.services, copy.sessions = self.services.overlaid(), self.sessions
        copy.checks, copy.nodes = self.checks.overlaid(), self.nodes.overlaid()
        return copy


def _listed(shard: dict[SessionId, Session]) -> list[Session]:
    return list(shard.values())
