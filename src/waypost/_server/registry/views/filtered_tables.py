"""The tables of a ``FilteredCatalog``, which show only what one identity may see.

Each class wraps an unfiltered table, ``_whole``, and implements the same protocol from
``catalog_reader``. ``Needs`` records the permissions that the client has used.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Protocol

from msgspec import structs

from waypost._protocol.access.identities import Identity
from waypost._protocol.access.key_names import quoted_key
from waypost._protocol.health_checks import (
    CheckState,
    NodeEntry,
    NodeName,
    masked_url,
    without_url_secrets,
)
from waypost._protocol.native.commands import (
    CloseLockSession,
    ReadKey,
)
from waypost._server.catalog.access.permissions import denied, may
from waypost._server.catalog.tables.checks import States
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.lock_sessions import LockSession
from waypost._server.registry.auth.needs import READ_KEY, READ_KEYS, Needs
from waypost._server.registry.reads.catalog_reader import (
    CheckReader,
    HistoryReader,
    KeyReader,
    LockSessionReader,
    NodeReader,
    ServiceCounts,
)
from waypost.model import Change, InstanceId, InstanceKey, Revision, ServiceName


class Visibility(Protocol):
    """Decides what one identity may see. ``FilteredCatalog`` implements this protocol."""

    def allows(self, name: ServiceName) -> bool:
        """Return True if the identity may see a service."""
        ...

    def require(self, name: ServiceName) -> None:
        """Raise ``Denied`` if the identity may not see a service."""

    def shows_node(self, name: NodeName) -> bool:
        """Return True if the identity may see a node."""
        ...

    def shows_checks(self, name: ServiceName) -> bool:
        """Return True if the identity sees all fields of a service's checks."""
        ...

    def shows_check_results(self, name: ServiceName) -> bool:
        """Return True if the identity sees the target and output of a service's checks."""
        ...


class FilteredServices:
    """The unfiltered service and instance counts, which are used to size caches."""

    def __init__(self, whole: ServiceCounts) -> None:
        self._whole = whole
        self.instance_count = whole.instance_count

    def __len__(self) -> int:
        return len(self._whole)


class FilteredNodes:
    """A node table that contains only the nodes and instances that the identity may see."""

    def __init__(self, whole: NodeReader, visibility: Visibility) -> None:
        self._whole = whole
        self._visibility = visibility
        self.revision = whole.revision

    @property
    def entries(self) -> Mapping[NodeName, NodeEntry]:
        return _VisibleEntries(self._whole.entries, self._visibility.shows_node)

    def names(self) -> list[NodeName]:
        return list(filter(self._visibility.shows_node, self._whole.names()))

    def spellings(self, folded: NodeName) -> list[NodeName]:
        return list(filter(self._visibility.shows_node, self._whole.spellings(folded)))

    def rank(self, name: NodeName, service: ServiceName) -> int:
        return self._whole.rank(name, service)

    def on(self, name: NodeName) -> list[InstanceKey]:
        return sorted(self.each_on(name))

    def each_on(self, name: NodeName) -> Iterator[InstanceKey]:
        for key in self._whole.each_on(name):
            service, _ = key
            if self._visibility.allows(service):
                yield key

    def with_id(self, name: NodeName, instance_id: InstanceId) -> list[InstanceKey]:
        keys = self._whole.with_id(name, instance_id)
        return [(service, own_id) for service, own_id in keys if self._visibility.allows(service)]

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

    def __init__(self, whole: CheckReader, visibility: Visibility) -> None:
        self._whole = whole
        self._visibility = visibility
        self.revision = whole.revision

    @property
    def nodes(self) -> dict[NodeName, States]:
        shown = filter(self._visibility.shows_node, self._whole.nodes)
        return {name: self.of_node(name) for name in shown}

    def own(self, key: InstanceKey) -> States:
        service, _ = key
        self._visibility.require(service)
        states = self._whole.own(key)
        return self.shown(states) if states else ()

    def of_node(self, node: NodeName) -> States:
        return self.shown(self._whole.of_node(node))

    def revision_of(self, service: ServiceName) -> Revision:
        return self._whole.revision_of(service) if self._visibility.allows(service) else 0

    def shown(self, states: Iterable[CheckState]) -> States:
        """Return the check states, hiding secrets in checks that the identity may not change."""
        return tuple(map(self._shown, states))

    def _shown(self, state: CheckState) -> CheckState:
        if self._visibility.shows_checks(state.service):
            return state
        if self._visibility.shows_check_results(state.service):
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


class FilteredKeys:
    """A key-value table that contains only the keys that an identity may read."""

    def __init__(self, whole: KeyReader, identity: Identity, needs: Needs) -> None:
        self._needs = needs
        self._whole = whole
        self._identity = identity
        self.revision = whole.revision

    def find(self, key: str) -> Pair | None:
        if not may(self._identity, ReadKey(key)):
            raise denied(self._identity, f"read the key {quoted_key(key)}")
        self._needs.add(READ_KEY, key)
        return self._whole.find(key)

    def under(self, prefix: str) -> Iterator[Pair]:
        self._needs.add(READ_KEYS, prefix)
        return (pair for pair in self._whole.under(prefix) if self._shows(pair.key))

    def chunks_under(self, prefix: str, after: str = "") -> Iterable[list[Pair]]:
        self._needs.add(READ_KEYS, prefix)
        chunks = self._whole.chunks_under(prefix, after)
        return ([pair for pair in chunk if self._shows(pair.key)] for chunk in chunks)

    def revision_under(self, prefix: str) -> Revision:
        return self._whole.revision_under(prefix)

    def has_changed_under(self, prefix: str, revision: Revision) -> bool:
        return self._whole.has_changed_under(prefix, revision)

    def nearest(self, prefix: str) -> str:
        return self._whole.nearest(prefix)

    def _shows(self, key: str) -> bool:
        return may(self._identity, ReadKey(key))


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
    """A history that contains only the changes of the services that an identity may see."""

    def __init__(self, whole: HistoryReader, visibility: Visibility) -> None:
        self._whole = whole
        self._visibility = visibility
        self.revision = whole.revision

    def at_or_after(self, at_ms: int) -> Iterator[Change] | None:
        changes = self._whole.at_or_after(at_ms)
        shows = self._visibility.allows
        if changes is None:
            return None
        return (change for change in changes if shows(change.record.instance.service))
