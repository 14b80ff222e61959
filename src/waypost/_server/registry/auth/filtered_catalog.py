"""The catalog as one caller sees it: what he may not see is not in it.

Whoever asks for one service or key that is hidden from him is refused; a list leaves it out.  Of a
check that he may not change, he sees how it is, and not where it looks or what it found: there may
be passwords in that.

Nothing can be read here but what stands here, so what is added to the catalog is hidden at first.
Revisions are those of the whole catalog: they tell that something changed, and not what.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

from msgspec import structs

from waypost._protocol import wire
from waypost._protocol.commands import CloseLockSession, FireEvent, ReadKey
from waypost._protocol.health_checks import CheckState, NodeEntry, NodeName
from waypost._protocol.identities import Identity
from waypost._server.catalog.history import History
from waypost._server.catalog.permissions import denied, may, may_ask
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckTable, States
from waypost._server.catalog.tables.events import EventLog
from waypost._server.catalog.tables.keys import KeyTable, Pair
from waypost._server.catalog.tables.lock_sessions import LockSession, LockSessionTable
from waypost._server.catalog.tables.nodes import NodeTable
from waypost._server.catalog.tables.services import ServiceTable
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost.model import Change, Health, InstanceId, InstanceKey, Record, Revision, ServiceName


class VisibleCatalog(Catalog):
    """The part of a catalog that an identity may see: good until the next ``apply``."""

    def __init__(self, whole: Catalog, identity: Identity) -> None:
        self._whole = whole
        self._identity = identity
        self._spans_sites = whole.spans_sites
        self._shows_all = may_ask(identity, wire.WATCH)
        self.revision, self.now_ms, self.serial = whole.revision, whole.now_ms, whole.serial
        self.services = _VisibleServices(whole.services)
        self.sessions = whole.sessions  # they name no service, and no id of one is of use to others
        self.nodes = _VisibleNodes(whole.nodes, self)
        self.checks = _VisibleChecks(whole.checks, self)
        self.keys = _VisibleKeys(whole.keys, identity)
        self.lock_sessions = _VisibleLockSessions(whole.lock_sessions, identity)
        self.events = whole.events if may(identity, FireEvent("", "")) else EventLog()
        self.history = _VisibleHistory(whole.history, self)

    def shows(self, name: ServiceName) -> bool:
        # Every client is told the nodes of the registry anyway.
        is_shown = self._shows_all or name == OWN_SERVICE
        if is_shown or not self._spans_sites:
            return is_shown or may_ask(self._identity, wire.RESOLVE, name)
        return any(
            map(partial(may_ask, self._identity, wire.RESOLVE), self._whole.granted_as(name))
        )

    def shows_checks(self, name: ServiceName) -> bool:
        return may_ask(self._identity, wire.CHECKS, name)

    def require(self, name: ServiceName) -> None:
        """Raise ``Denied`` for a service that is hidden."""
        if not self.shows(name):
            raise denied(self._identity, f"resolve {name!r}")

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        self.require(name)
        return self._whole.service(name)

    def service_names(self) -> list[ServiceName]:
        names = self._whole.service_names()
        return names if self._shows_all else [name for name in names if self.shows(name)]

    def records(self, name: ServiceName) -> Iterator[Record]:
        self.require(name)
        return self._whole.records(name)

    def service_revision(self, name: ServiceName) -> Revision | None:
        self.require(name)
        return self._whole.service_revision(name)

    def since(self, name: ServiceName, revision: Revision) -> list[Change] | None:
        self.require(name)
        return self._whole.since(name, revision)

    def declared(self, record: Record) -> tuple[Health, str]:
        return self._whole.declared(record)


class _VisibleServices(ServiceTable):
    """How many services there are: what is kept of them is bounded by that."""

    __slots__ = ("_whole",)

    def __init__(self, whole: ServiceTable) -> None:
        self._whole = whole
        self.instance_count = whole.instance_count

    def __len__(self) -> int:
        return len(self._whole)


class _VisibleNodes(NodeTable):
    """The nodes that have an instance which is shown; all of them to who sees all services."""

    __slots__ = ("_catalog", "_whole")

    def __init__(self, whole: NodeTable, catalog: VisibleCatalog) -> None:
        self._whole = whole
        self._catalog = catalog
        self.revision = whole.revision

    @property
    def entries(self) -> Mapping[NodeName, NodeEntry]:  # type: ignore[override]
        entries = self._whole.entries
        return entries if self._catalog.shows("") else _SomeEntries(entries, self.has_any)

    def spellings(self, folded: NodeName) -> list[NodeName]:
        names = self._whole.spellings(folded)
        return names if self._catalog.shows("") else [each for each in names if self.has_any(each)]

    def each_on(self, name: NodeName) -> Iterator[InstanceKey]:
        return (key for key in self._whole.each_on(name) if self._catalog.shows(key[0]))

    def with_id(self, name: NodeName, instance_id: InstanceId) -> list[InstanceKey]:
        found = self._whole.with_id(name, instance_id)
        return [key for key in found if self._catalog.shows(key[0])]

    def has_any(self, name: NodeName) -> bool:
        return next(self.each_on(name), None) is not None


class _SomeEntries(Mapping[NodeName, NodeEntry]):
    """Finds the entry of a node that is shown without looking at the others."""

    def __init__(self, whole: dict[NodeName, NodeEntry], shows: Callable[[NodeName], bool]) -> None:
        self._whole = whole
        self._shows = shows

    def __getitem__(self, name: NodeName) -> NodeEntry:
        if not self._shows(name):
            raise KeyError(name)
        return self._whole[name]

    def __iter__(self) -> Iterator[NodeName]:
        return filter(self._shows, self._whole)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class _VisibleChecks(CheckTable):
    __slots__ = ("_catalog", "_whole")

    def __init__(self, whole: CheckTable, catalog: VisibleCatalog) -> None:
        self._whole = whole
        self._catalog = catalog
        self.revision, self.revisions = whole.revision, whole.revisions

    @property
    def nodes(self) -> dict[NodeName, States]:  # type: ignore[override]
        found = self._whole.nodes
        shown = found if self._catalog.shows("") else filter(self._catalog.nodes.has_any, found)
        return {name: self.of_node(name) for name in shown}

    def own(self, key: InstanceKey) -> States:
        self._catalog.require(key[0])
        return self._shown(self._whole.own(key))

    def of_node(self, node: NodeName) -> States:
        return self._shown(self._whole.of_node(node))

    def find(self, key: InstanceKey, node: NodeName, check_id: str) -> CheckState | None:
        states = self.of_node(node) if node else self.own(key)
        return next((state for state in states if state.check.id == check_id), None)

    def owners(self, node: NodeName, check_id: str) -> Iterable[InstanceKey]:
        return [key for key in self._whole.owners(node, check_id) if self._catalog.shows(key[0])]

    def _shown(self, states: Iterable[CheckState]) -> States:
        """The same, with what may be secret only where this caller may change it."""
        shows = self._catalog.shows_checks
        return tuple(each if shows(each.service) else _without_secrets(each) for each in states)


def _without_secrets(state: CheckState) -> CheckState:
    check = structs.replace(
        state.check, target="", headers={}, body="", args=(), external="", notes=""
    )
    return structs.replace(state, check=check, output="")


class _VisibleKeys(KeyTable):
    __slots__ = ("_identity", "_whole")

    def __init__(self, whole: KeyTable, identity: Identity) -> None:
        self._whole = whole
        self._identity = identity
        self.revision, self.size = whole.revision, whole.size

    def find(self, key: str) -> Pair | None:
        if not may(self._identity, ReadKey(key)):
            raise denied(self._identity, f"read the key {key[:200]!r}")
        return self._whole.find(key)

    def under(self, prefix: str) -> Iterator[Pair]:
        return (pair for pair in self._whole.under(prefix) if self._shows(pair.key))

    def revision_under(self, prefix: str) -> Revision:
        return self._whole.revision_under(prefix)

    def nearest(self, prefix: str) -> str:
        return self._whole.nearest(prefix)

    def _shows(self, key: str) -> bool:
        return may(self._identity, ReadKey(key))


class _VisibleLockSessions(LockSessionTable):
    """The lock sessions that somebody may end: his own, as a rule."""

    __slots__ = ("_identity", "_whole")

    def __init__(self, whole: LockSessionTable, identity: Identity) -> None:
        self._whole = whole
        self._identity = identity
        self.revision = whole.revision

    def find(self, lock_session_id: str) -> LockSession | None:
        return self._whole.find(lock_session_id) if self._shows(lock_session_id) else None

    def all(self) -> list[LockSession]:
        return [each for each in self._whole.all() if self._shows(each.id)]

    def _shows(self, lock_session_id: str) -> bool:
        return may(self._identity, CloseLockSession(lock_session_id))


class _VisibleHistory(History):
    __slots__ = ("_catalog", "_whole")

    def __init__(self, whole: History, catalog: VisibleCatalog) -> None:
        self._whole = whole
        self._catalog = catalog

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        found, shows = self._whole.at_or_after(at_ms), self._catalog.shows
        if found is None:
            return None
        return (each for each in found if shows(each.record.instance.service))
