"""A catalog restricted to one identity's grants.

Reading a hidden service or key by name raises ``Denied``, and lists omit hidden entries. Revisions
are those of the whole catalog. They show that something changed, but not which entry.

``FilteredCatalog`` and its tables wrap the unfiltered ones, ``_whole``, and inherit nothing from
them, so they expose only the members written here. Three methods test whether the identity may
resolve a service:

- ``allows`` returns True or False.
- ``shows`` also records an allowed service in ``Needs``, the permissions that the client has used.
- ``require`` records the service too, but raises ``Denied`` instead of returning False.

The last two run on every request, so they repeat the first test of ``allows`` to save a call.
The methods named ``shows_*`` are about nodes and checks instead, and record nothing.

A permission is often tested with ``may`` and a dummy command. For example, an identity may change
the checks of a service if it may run ``Deregister`` for that service.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain

from msgspec import structs

from waypost._base.protocol.access.identities import Identity, key_patterns
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.health_checks import (
    CheckState,
    NodeEntry,
    NodeName,
    masked_url,
    without_url_secrets,
)
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    CloseLockSession,
    Deregister,
    DropNode,
    FireEvent,
    ReadKey,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.access.grants import may_request, may_see_namespace, may_view
from waypost._server.catalog.access.permissions import denied_lookup, denied_read, may
from waypost._server.catalog.rows import Row
from waypost._server.catalog.tables.checks import States
from waypost._server.catalog.tables.events import EventLog
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.lock_sessions import LockSession
from waypost._server.registry.auth.needs import LIST, READ_KEY, READ_KEYS, RESOLVE, Needs
from waypost._server.registry.reads.catalog_reader import (
    CatalogReader,
    CheckReader,
    HistoryReader,
    KeyReader,
    LockSessionReader,
    NodeReader,
    ServiceCounts,
)
from waypost._server.registry.views.interface import ReadView
from waypost.model import Change, Health, InstanceId, InstanceKey, Record, Revision, ServiceName


class FilteredServices:
    """The unfiltered service and instance counts, which are used to size caches."""

    def __init__(self, whole: ServiceCounts) -> None:
        self._whole = whole
        self.instance_count = whole.instance_count

    def __len__(self) -> int:
        return len(self._whole)


class FilteredNodes:
    def __init__(self, whole: NodeReader, catalog: FilteredCatalog) -> None:
        self._whole = whole
        self._catalog = catalog
        self.revision = whole.revision

    @property
    def entries(self) -> Mapping[NodeName, NodeEntry]:
        return _VisibleEntries(self._whole.entries, self._catalog.shows_node)

    def names(self) -> list[NodeName]:
        return list(filter(self._catalog.shows_node, self._whole.names()))

    def spellings(self, folded: NodeName) -> list[NodeName]:
        return list(filter(self._catalog.shows_node, self._whole.spellings(folded)))

    def rank(self, name: NodeName, service: ServiceName) -> int:
        return self._whole.rank(name, service)

    def each_on(self, name: NodeName) -> Iterator[InstanceKey]:
        for key in self._whole.each_on(name):
            service, _ = key
            if self._catalog.allows(service):
                yield key

    def with_id(self, name: NodeName, instance_id: InstanceId) -> list[InstanceKey]:
        keys = self._whole.with_id(name, instance_id)
        return [(service, own_id) for service, own_id in keys if self._catalog.allows(service)]

    def has_any(self, name: NodeName) -> bool:
        return next(self.each_on(name), None) is not None


class _VisibleEntries(Mapping[NodeName, NodeEntry]):
    """A mapping of node entries that checks visibility on access instead of filtering up front."""

    def __init__(
        self, whole: Mapping[NodeName, NodeEntry], shows: Callable[[NodeName], bool]
    ) -> None:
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


class FilteredChecks:
    """A check table that hides the fields which may contain passwords.

    An identity sees all fields of the checks that it may change. In other checks, a viewer or an
    admin sees everything but the credentials. Other identities also lose the target and the output.
    """

    def __init__(self, whole: CheckReader, catalog: FilteredCatalog) -> None:
        self._whole = whole
        self._catalog = catalog
        self.revision = whole.revision

    @property
    def nodes(self) -> dict[NodeName, States]:
        shown = filter(self._catalog.shows_node, self._whole.nodes)
        return {name: self.of_node(name) for name in shown}

    def own(self, key: InstanceKey) -> States:
        service, _ = key
        self._catalog.require(service)
        states = self._whole.own(key)
        return self.shown(states) if states else ()

    def of_node(self, node: NodeName) -> States:
        return self.shown(self._whole.of_node(node))

    def revision_of(self, service: ServiceName) -> Revision:
        return self._whole.revision_of(service) if self._catalog.allows(service) else 0

    def shown(self, states: Iterable[CheckState]) -> States:
        """Return the check states, hiding secrets in checks that the identity may not change."""
        return tuple(map(self._shown, states))

    def _shown(self, state: CheckState) -> CheckState:
        if self._catalog.shows_checks(state.service):
            return state
        if self._catalog.shows_check_results(state.service):
            return _without_credentials(state)
        return _without_secrets(state)


def _without_credentials(state: CheckState) -> CheckState:
    """Remove the fields of a check that may contain credentials, such as its headers."""
    check = structs.replace(state.check, headers={}, body="", args=(), external="")
    if check.kind == "http":
        # The registry's probes mask their output, but an agent of another build may not.
        output = without_url_secrets(state.output, check.target)
        check = structs.replace(check, target=masked_url(check.target))
        return structs.replace(state, check=check, output=output)
    return structs.replace(state, check=check)


def _without_secrets(state: CheckState) -> CheckState:
    """Remove the credentials of a check, and also its target, notes and output."""
    check = _without_credentials(state).check
    check = structs.replace(check, target="", notes="", tls_server_name="", registered_from="")
    return structs.replace(state, check=check, output="")


def readable_chunks(
    keys: KeyReader, identity: Identity, prefix: str, after: str = ""
) -> Iterable[list[Pair]]:
    """Return ``keys.chunks_under`` without the keys that an identity may not read.

    Within a namespace, this follows the grants, so the hidden keys cost nothing.
    """
    if "/" not in prefix:
        chunks = keys.chunks_under(prefix, after)
        return ([pair for pair in chunk if may(identity, ReadKey(pair.key))] for chunk in chunks)
    if may(identity, ReadKey(prefix, is_prefix=True)):
        return keys.chunks_under(prefix, after)

    grants = identity.grants
    patterns = key_patterns(grants.keys + grants.keys_read, grants.namespace, prefix)
    readable = list[list[Pair]]()
    covered: tuple[str, ...] = ()
    # In this order, a pattern with a wildcard comes directly before those that it includes.
    for start, is_exact in sorted({(p.removesuffix("*"), not p.endswith("*")) for p in patterns}):
        if not start.startswith(prefix) or start.startswith(covered):
            continue
        if not is_exact:
            covered = (start,)
            readable += keys.chunks_under(start, after)
        elif start > after and (pair := keys.find(start)):
            readable.append([pair])
    return readable


class FilteredKeys:
    def __init__(self, whole: KeyReader, identity: Identity, needs: Needs, source: str) -> None:
        self._source = source
        self._needs = needs
        self._whole = whole
        self._identity = identity
        self.revision = whole.revision

    def find(self, key: str) -> Pair | None:
        if not may(self._identity, ReadKey(key)):
            raise denied_read(self._identity, ReadKey(key), self._source)
        self._needs.add(READ_KEY, key)
        return self._whole.find(key)

    def under(self, prefix: str) -> Iterator[Pair]:
        return chain.from_iterable(self.chunks_under(prefix))

    def chunks_under(self, prefix: str, after: str = "") -> Iterable[list[Pair]]:
        self._needs.add(READ_KEYS, prefix)
        return readable_chunks(self._whole, self._identity, prefix, after)

    def revision_under(self, prefix: str) -> Revision:
        return self._whole.revision_under(prefix)

    def has_changed_under(self, prefix: str, revision: Revision) -> bool:
        return self._whole.has_changed_under(prefix, revision)

    def nearest(self, prefix: str) -> str:
        return self._whole.nearest(prefix)


class FilteredLockSessions:
    """A lock session table that contains only the sessions that an identity may close."""

    def __init__(self, whole: LockSessionReader, identity: Identity) -> None:
        self._whole = whole
        self._identity = identity
        self.revision = whole.revision

    def find(self, lock_session_id: str) -> LockSession | None:
        return self._whole.find(lock_session_id) if self._shows(lock_session_id) else None

    def all(self) -> list[LockSession]:
        return [session for session in self._whole.all() if self._shows(session.id)]

    def _shows(self, lock_session_id: str) -> bool:
        return may(self._identity, CloseLockSession(lock_session_id))


class FilteredHistory:
    def __init__(self, whole: HistoryReader, catalog: FilteredCatalog) -> None:
        self._whole = whole
        self._catalog = catalog
        self.revision = whole.revision

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        changes = self._whole.at_or_after(at_ms)
        shows = self._catalog.allows
        if changes is None:
            return None
        return (change for change in changes if shows(change.record.instance.service))


class FilteredCatalog:
    """The part of a view's current catalog that an identity may see.

    Every access is delegated to the view. This object therefore stays valid after writes, and does
    not keep an old catalog in memory after a snapshot has replaced it.
    """

    def __init__(
        self, view: ReadView, identity: Identity, needs: Needs | None = None, source: str = ""
    ) -> None:
        self._view = view
        self._source = source  # The configuration that declares the identity, for refusals.
        self._needs = needs or Needs()
        self.identity = identity
        self.spans_sites = view.catalog.spans_sites
        self._shows_all = may_request(identity, wire.WATCH)
        # Whether the identity may see every service of its own namespace.
        self._shows_own_namespace = may_see_namespace(identity.grants, identity.grants.namespace)

        # Whether the identity may see every service without a namespace (no "/" in its name).
        self._shows_root_namespace = may_see_namespace(identity.grants, "")

        # The last service name that passed the permission check. The name is cached because one
        # request checks the same service several times, and matching grants is expensive.
        self._last_shown: ServiceName | None = None

    @property
    def _whole(self) -> CatalogReader:
        return self._view.catalog

    @property
    def revision(self) -> Revision:
        return self._whole.revision

    @property
    def now_ms(self) -> int:
        return self._whole.now_ms

    @property
    def services(self) -> FilteredServices:
        return FilteredServices(self._whole.services)

    @property
    def nodes(self) -> NodeReader:
        nodes = self._view.catalog.nodes
        return nodes if self._shows_all else FilteredNodes(nodes, self)

    @property
    def checks(self) -> FilteredChecks:
        return FilteredChecks(self._whole.checks, self)

    @property
    def keys(self) -> FilteredKeys:
        return FilteredKeys(self._whole.keys, self.identity, self._needs, self._source)

    @property
    def lock_sessions(self) -> FilteredLockSessions:
        return FilteredLockSessions(self._whole.lock_sessions, self.identity)

    @property
    def events(self) -> EventLog:
        shown = EventLog()
        events = self._whole.events.latest
        # An identity sees the events that it may fire.
        shown.latest.extend(
            event for event in events if may(self.identity, FireEvent("", event.name))
        )
        return shown

    @property
    def history(self) -> FilteredHistory:
        return FilteredHistory(self._whole.history, self)

    def shows(self, name: ServiceName) -> bool:
        """Return True if the identity may see a service, and if so, record that it uses it."""
        is_shown = self._shows_all or name == self._last_shown or self.allows(name)
        if is_shown and name and name not in self._needs.resolved:
            self._needs.add(RESOLVE, name)
        return is_shown

    def allows(self, name: ServiceName) -> bool:
        """Return the result of ``shows`` without recording that the client uses the service."""
        if self._shows_all or name == self._last_shown:
            return True
        if not name:
            return False

        if self._shows_root_namespace and "/" not in name:  # The usual grant is '*'.
            self._last_shown = name
            return True

        if self.spans_sites:
            # A name such as "orders.b" may stand for the service "orders" at the site b.
            may_resolve = partial(may_request, self.identity, wire.RESOLVE)
            return any(map(may_resolve, self._whole.granted_as(name)))

        if not may_request(self.identity, wire.RESOLVE, name):
            return False
        self._last_shown = name
        return True

    def shows_registered_nodes(self) -> bool:
        """Return True if the identity may see every node that has an entry."""
        return self._shows_all or self._shows_root_namespace

    def shows_node(self, name: NodeName) -> bool:
        if self._shows_all:
            return True

        # An identity that sees all services without a namespace sees every registered node.
        # Otherwise, any token could hide a node from it by registering an instance on that node.
        if self._shows_root_namespace and name in self._whole.nodes.entries:
            return True

        # A node is visible if one of its instances is.
        if self.nodes.has_any(name):
            return True

        # A node without instances is in no namespace, so it is visible to every identity that sees
        # its whole namespace.
        return self._shows_own_namespace and not self._whole.nodes.has_any(name)

    def granted_as(self, name: ServiceName) -> tuple[ServiceName, ...]:
        self.require(name)
        return self._whole.granted_as(name)

    def shows_check_results(self, name: ServiceName) -> bool:
        """Return True if the identity sees the target and output of a service's checks."""
        return may_view(self.identity.grants, name) or self.identity.grants.admin

    def shows_checks(self, name: ServiceName) -> bool:
        """Return True if the identity may change the checks of a service, and so sees all fields.

        The name "" selects the checks of nodes.
        """
        if not name:
            return may(self.identity, DropNode(""))
        return may(self.identity, Deregister(name, ""))

    def require(self, name: ServiceName) -> None:
        if not (self._shows_all or name == self._last_shown or self.allows(name)):
            raise denied_lookup(self.identity, name, self._source)
        if name not in self._needs.resolved:
            self._needs.add(RESOLVE, name)

    def service(self, name: ServiceName) -> Mapping[InstanceId, Record] | None:
        self.require(name)
        return self._whole.service(name)

    def find(self, name: ServiceName, instance_id: InstanceId) -> Record | None:
        self.require(name)
        return self._whole.find(name, instance_id)

    def routing(self, name: ServiceName) -> RoutingRule | None:
        self.require(name)
        return self._whole.routing(name)

    @property
    def rules_revision(self) -> Revision:
        return self._whole.rules_revision

    def service_names(self) -> list[ServiceName]:
        self._needs.add(LIST)
        names = self._whole.service_names()
        if self._shows_all:
            return names
        # Test the usual grant inline. Calling ``allows`` for 20,000 names would stall the loop.
        return [
            name
            for name in names
            if (self._shows_root_namespace and "/" not in name) or self.allows(name)
        ]

    def call_settings(self, name: ServiceName) -> CallSettings:
        self.require(name)
        return self._whole.call_settings(name)

    def records(self, name: ServiceName) -> Iterator[Record]:
        self.require(name)
        return self._whole.records(name)

    def service_revision(self, name: ServiceName) -> Revision | None:
        self.require(name)
        return self._whole.service_revision(name)

    def may_have_changed(self, name: ServiceName, revision: Revision) -> bool:
        self.require(name)
        return self._whole.may_have_changed(name, revision)

    def declared(self, record: Record) -> tuple[Health, str]:
        self.require(record.instance.service)
        return self._whole.declared(record)

    def rows(self, name: ServiceName) -> list[Row]:
        self.require(name)
        return self._whole.rows(name)

    def ttl_ms_of(self, record: Record) -> int:
        self.require(record.instance.service)
        return self._whole.ttl_ms_of(record)

    def check_on(
        self, node: NodeName, check_id: str, among: Callable[[ServiceName], bool] | None = None
    ) -> CheckState | None:
        def is_wanted(name: ServiceName) -> bool:
            if among is not None and not among(name):
                return False
            return not name or self.allows(name)  # A check of the node itself has no service.

        state = self._whole.check_on(node, check_id, is_wanted)
        return None if state is None else self.checks.shown([state])[0]
