"""A catalog restricted to one identity's grants.

Reading a hidden service or key by name raises ``Denied``, and lists omit hidden entries. Revisions
are those of the whole catalog. They show that something changed, but not which entry.

``FilteredCatalog`` inherits nothing from the catalog, so it exposes only the members written here.
Three of its methods test whether the identity may resolve a service:

- ``allows`` returns True or False.
- ``shows`` also records an allowed service in ``Needs``, the permissions that the client has used.
- ``require`` records the service too, but raises ``Denied`` instead of returning False.

The last two run on every request, so they repeat the first test of ``allows`` to save a call.
The methods named ``shows_*`` are about nodes and checks instead, and record nothing.

A permission is often tested with ``may`` and a dummy command. For example, an identity may change
the checks of a service if it may run ``Deregister`` for that service.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from waypost._protocol.access.identities import Identity
from waypost._protocol.calls.call_settings import CallSettings
from waypost._protocol.health_checks import CheckState, NodeName
from waypost._protocol.native import wire
from waypost._protocol.native.commands import (
    Deregister,
    DropNode,
    FireEvent,
)
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.access.grants import may_request, may_see_namespace, may_view
from waypost._server.catalog.access.permissions import denied_lookup, may
from waypost._server.catalog.rows import Row
from waypost._server.catalog.tables.events import EventLog
from waypost._server.registry.auth.needs import LIST, RESOLVE, Needs
from waypost._server.registry.reads.catalog_reader import (
    CatalogReader,
    NodeReader,
)
from waypost._server.registry.views.filtered_tables import (
    FilteredChecks,
    FilteredHistory,
    FilteredKeys,
    FilteredLockSessions,
    FilteredNodes,
    FilteredServices,
)
from waypost._server.registry.views.interface import ReadView
from waypost.model import Health, InstanceId, Record, Revision, ServiceName


class FilteredCatalog:
    """The part of a view's current catalog that an identity may see.

    Every access is delegated to the view. This object therefore stays valid after writes, and does
    not keep an old catalog in memory after a snapshot has replaced it.
    """

    def __init__(self, view: ReadView, identity: Identity, needs: Needs | None = None) -> None:
        self._view = view
        self._needs = needs or Needs()
        self.identity = identity
        self.spans_sites = view.catalog.spans_sites
        self._shows_all = may_request(identity, wire.WATCH)
        """Whether the identity may see every service."""
        self._shows_own_namespace = may_see_namespace(identity.grants, identity.grants.namespace)
        """Whether the identity may see every service of its own namespace."""
        self._shows_root_namespace = may_see_namespace(identity.grants, "")
        """Whether the identity may see every service without a namespace (no "/" in its name)."""
        self._last_shown: ServiceName | None = None
        """The last service name that passed the permission check.

        The name is cached because one request checks the same service several times, and matching
        grants is expensive.
        """

    @property
    def _whole(self) -> CatalogReader:
        """The unfiltered catalog."""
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
        return FilteredKeys(self._whole.keys, self.identity, self._needs)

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
        """Return True if the identity may see a node."""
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
        """Raise ``Denied`` if the identity may not resolve a service."""
        if not (self._shows_all or name == self._last_shown or self.allows(name)):
            raise denied_lookup(self.identity, name)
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
