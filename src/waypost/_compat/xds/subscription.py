"""Track which resources of one type an xDS client wants, has received, and still has to get.

A wildcard includes only the canonical names, as Waypost spells Envoy's clusters, such as ``orders``
or ``orders:h2``, but not ``orders:8080``.

``ClusterOrder`` has the state for the order in which ``stream`` sends changes to Envoy.

Besides the cluster with a service's plain name, such as ``orders``, Envoy may need further
clusters, such as ``orders:h2``.

Several names can refer to the same service, such as ``orders`` and ``orders:h2``. When the service
changes, all of them must be looked up again.

A ``dict[str, None]`` serves as a set that keeps its order.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, Protocol

from waypost._compat.xds.dirty_names import DirtyNames
from waypost._compat.xds.limits import size_of, validate_count, validate_name
from waypost._compat.xds.names import (
    GRPC,
    full_resource,
    is_canonical,
    name_of,
    service_of,
    short_resource,
    variant_of,
)
from waypost._compat.xds.resources import CDS, EDS, LDS, Kind, Nack, Resource, Response
from waypost.model import ServiceName

WILDCARD: Final = "*"


class ClusterOrder:
    __slots__ = ("_further", "delays_routes", "replaced", "retired")

    def __init__(self) -> None:
        # The further clusters that a wildcard subscription includes, by service.
        self._further: dict[ServiceName, list[str]] = {}
        # True if the client has not acknowledged a new cluster to which the routes refer.
        self.delays_routes = False
        # The further clusters to remove once the client's routes no longer use them.
        self.retired: dict[str, None] = {}
        # The changed clusters whose endpoints have not been sent again.
        self.replaced: dict[str, None] = {}

    def set_further_clusters(self, service: ServiceName, current: list[str]) -> None:
        """Record a service's further clusters, and retire those that it no longer has."""
        before = self._further.pop(service, ())
        if current:
            self._further[service] = current

        for name in before:
            if name not in current:
                self.retired[name] = None
        for name in current:
            if name not in before:
                self.delays_routes = True


class ServiceIndex:
    """Groups the resource names of one subscription by service.

    Invalid names are grouped under the service "". With ``records_changes``, the index also records
    when a service gets a name or loses its last one.
    """

    __slots__ = ("_changes", "_records_changes", "_service_by_name", "names_by_service")

    def __init__(self, *, records_changes: bool) -> None:
        # The names of each service. The inner dictionary serves as an ordered set.
        self.names_by_service: dict[ServiceName, dict[str, None]] = {}

        self._service_by_name: dict[str, ServiceName] = {}
        self._records_changes = records_changes
        self._changes: dict[ServiceName, bool] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._service_by_name

    def add(self, name: str, service: ServiceName) -> None:
        self._service_by_name[name] = service
        self.names_by_service.setdefault(service, {})[name] = None
        self._record_change(service, is_subscribed=True)

    def discard(self, name: str) -> bool:
        """Remove a name, and return True if it was in the index."""
        service = self._service_by_name.pop(name, None)
        if service is None:
            return False

        remaining = self.names_by_service[service]
        del remaining[name]
        if not remaining:
            del self.names_by_service[service]
            self._record_change(service, is_subscribed=False)
        return True

    def take_changes(self) -> dict[ServiceName, bool]:
        """Return the services that were added (True) or removed (False) since the last call."""
        changes = self._changes
        self._changes = {}
        return changes

    def _record_change(self, service: ServiceName, *, is_subscribed: bool) -> None:
        if self._records_changes and service:
            self._changes[service] = is_subscribed


class Receipt:
    """A request to learn when a client has accepted the current state of some resources.

    The receipt stays in the ``pending`` set until it is confirmed or withdrawn. Only a confirmation
    calls ``done``.
    """

    __slots__ = ("_done", "_pending", "is_confirmed", "names", "unread")

    def __init__(
        self, names: Iterable[str], pending: set[Receipt], done: Callable[[], None]
    ) -> None:
        self.names = set(names)
        # The names whose resources have not been looked up since the request.
        self.unread = self.names.copy()
        self.is_confirmed = False
        self._pending = pending
        self._done = done
        pending.add(self)

    def confirm(self) -> None:
        self.is_confirmed = True
        self.withdraw()
        self._done()

    def withdraw(self) -> None:
        self._pending.discard(self)


class Receipts:
    """The pending receipts of one subscription.

    A receipt is confirmed once all of its resources have been looked up again, and the client has
    acknowledged any response that resulted.
    """

    __slots__ = ("_pending", "rejected")

    def __init__(self) -> None:
        self._pending: set[Receipt] = set()
        # The subscribed names whose latest response the client has rejected.
        self.rejected: set[str] = set()

    def request(self, names: Iterable[str], done: Callable[[], None]) -> Receipt:
        """Add a receipt that calls ``done`` once the client has accepted these resources."""
        return Receipt(names, self._pending, done)

    def note_looked_up(self, name: str) -> None:
        for receipt in self._pending:
            receipt.unread.discard(name)

    def note_dropped(self, names: set[str]) -> None:
        """Stop waiting for the resources from which the client has unsubscribed."""
        self.rejected -= names
        for receipt in self._pending:
            receipt.unread -= names

    def confirm_accepted(self) -> None:
        """Confirm the receipts whose resources the client has accepted or no longer uses.

        The caller must ensure that the client has answered every response.
        """
        for receipt in list(self._pending):
            if not receipt.unread and receipt.names.isdisjoint(self.rejected):
                receipt.confirm()

    def confirm_all(self) -> None:
        """Confirm every receipt, whatever the state of its resources."""
        for receipt in list(self._pending):
            receipt.confirm()


class ResourceFinder(Protocol):
    """The interface through which a stream looks up resources."""

    @property
    def namespace(self) -> str:
        """The namespace of the resource names that do not specify one.

        It does not apply to ``ServiceName`` arguments, which already include their namespace.
        """
        ...

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Return the resource with this name, or None if the name is invalid."""
        ...

    def awaits_site(self, name: str) -> bool:
        """Return True if the endpoints are unknown until a remote site has been copied."""
        ...

    def lists(self, name: str) -> bool:
        """Return True if a wildcard subscription includes this name."""
        ...

    def names(self) -> Iterable[str]:
        """Return the names of the services that a wildcard subscription includes."""
        ...

    def further_clusters(self, service: ServiceName) -> list[str]:
        """Return the names of Envoy's clusters for a service, except for the plain name."""
        ...


class Subscription[Sent]:
    """A stream's subscription to one resource type.

    ``add`` and ``touch`` make names dirty. In each step, ``due`` selects some of the dirty names,
    ``refresh`` looks each one up, and the protocol variant compares the result with ``sent``. The
    differences form a response, which is ``outstanding`` until ``settle`` receives the client's ACK
    or NACK.

    At most one response is outstanding. Changes that occur in the meantime are coalesced into the
    next response.
    """

    __slots__ = (
        "_inherited",
        "_names_size",
        "cluster_order",
        "dirty",
        "index",
        "is_wildcard",
        "kind",
        "must_respond",
        "names",
        "outstanding",
        "receipts",
        "sent",
    )

    def __init__(self, kind: Kind) -> None:
        self.kind = kind

        # What the client wants.
        self.is_wildcard = False
        self.names: dict[str, None] = {}  # The names that the client has requested explicitly.
        self._names_size = 0
        # The requested names by service. Parsing is slow, so a name is added at its first lookup.
        self.index = ServiceIndex(records_changes=kind == EDS)

        # What the client has, and what it still has to get.

        # The resources or versions that were sent to the client, keyed by name.
        self.sent: dict[str, Sent] = {}

        self.dirty = DirtyNames()
        self.outstanding: Response | None = None
        self.must_respond = False  # True if a response must be sent, even if it is empty.

        # Only for a subscription to clusters.

        # The changes to clusters that routes must wait for, or that endpoints must follow.
        self.cluster_order = ClusterOrder()

        # Only for a subscription to endpoints.

        # The names whose endpoints the client has only from an earlier stream.
        self._inherited: dict[str, None] = {}
        # The requests of draining instances to learn when the client has their new endpoints.
        self.receipts = Receipts()

    @property
    def total_size(self) -> int:
        """The approximate number of bytes that the subscribed and the dirty names use."""
        return self._names_size + self.dirty.extra_size

    # Subscribing and unsubscribing

    def add(self, names: Iterable[str]) -> None:
        """Subscribe to the given names. Raise ``Overloaded`` if there are too many in total."""
        wanted = dict.fromkeys(names)
        new = [name for name in wanted if name not in self.names]
        validate_name(max(new, key=len, default=""))
        self._names_size += size_of(new)
        self.names.update(dict.fromkeys(new))
        self.dirty.add_all(wanted)
        validate_count(len(self.names))

    def drop(self, names: Iterable[str]) -> None:
        """Unsubscribe from the given names.

        No removal has to be sent, because the client discards a resource when it unsubscribes. It
        keeps a resource that its wildcard may still include, so such a name stays in ``sent``.
        """
        dropped = self.names.keys() & names
        self._names_size -= size_of(dropped)
        self.dirty.count_extra(dropped)
        self.receipts.note_dropped(dropped)

        for name in dropped:
            del self.names[name]
            self._inherited.pop(name, None)
            was_parsed = self.index.discard(name)

            if self.wants_all_clusters:
                if not was_parsed:
                    continue  # Parsing is slow. The name is still dirty, so a step will check it.
                if is_canonical(name):
                    continue
            self.sent.pop(name, None)

    def begin_wildcard(self, finder: ResourceFinder) -> None:
        self.is_wildcard = True
        self.must_respond = True
        if self.wants_all_clusters:
            self.dirty.set_backlog(finder.names())

    def end_wildcard(self) -> None:
        if self.is_wildcard:
            self.is_wildcard = False
            self.dirty.clear_backlog()
            self.sent = {name: sent for name, sent in self.sent.items() if name in self.names}

    @property
    def wants_all_clusters(self) -> bool:
        """True for a wildcard subscription to clusters, the only wildcard that gets resources.

        The listeners are intended for gRPC clients, which always request a listener by name.
        """
        return self.is_wildcard and self.kind == CDS

    @property
    def is_unsupported(self) -> bool:
        """True if the client only requests all listeners, as Envoy does."""
        return self.is_wildcard and self.kind == LDS and not self.names

    def covers(self, name: str) -> bool:
        """Return True if the client wants this name, whether or not the resource exists."""
        return name in self.names or (self.wants_all_clusters and is_canonical(name))

    # Looking up the resources that may have changed

    def touch(self, services: Collection[ServiceName], namespace: str) -> bool:
        """Mark the changed services' resources as dirty. Return True if any was not dirty yet."""
        # Any change may be the first copy of a remote site, so recheck the names that ``withholds``
        # has held back.
        changed = list(self._inherited)
        names_by_service = self.index.names_by_service
        for service in services:
            changed += names_by_service.get(service, ())
            if self.wants_all_clusters:
                changed.append(short_resource(name_of(service), namespace))

        if not changed:
            return False
        return self.dirty.add_changed(changed)

    def touch_all(self, finder: ResourceFinder) -> None:
        self.dirty.add_all(self.names)
        self.dirty.add_all(self.sent)
        if self.wants_all_clusters:
            self.dirty.set_backlog(finder.names())

    def due(self) -> list[str]:
        """Return the dirty names for the next step, or none while a response is outstanding."""
        if self.outstanding is not None:
            return []
        return self.dirty.next_step()

    def refresh(self, finder: ResourceFinder, name: str) -> Resource | None:
        """Remove a name from ``dirty``, and return its current resource.

        Return None if the client does not want the resource, or if it does not exist.
        """
        self.dirty.remove(name)
        self.dirty.refill()
        self.receipts.note_looked_up(name)

        if name in self.names:
            self._add_to_index(finder, name)
        if self.wants_all_clusters:
            self._add_further_clusters(finder, name)

        if name in self.names or (self.covers(name) and finder.lists(name)):
            return finder.find(self.kind, name)
        return None

    def _add_to_index(self, finder: ResourceFinder, name: str) -> None:
        """Parse a name if it is new, so that ``touch`` finds it when its service changes."""
        if name not in self.index:
            self.index.add(name, service_of(full_resource(name, finder.namespace)))

    def _add_further_clusters(self, finder: ResourceFinder, name: str) -> None:
        """Mark a service's other clusters, such as ``orders:h2`` for ``orders``, as dirty."""
        if ":" in name:
            return  # A name with a suffix has no further clusters of its own.

        service = service_of(full_resource(name, finder.namespace))
        further = finder.further_clusters(service)
        self.cluster_order.set_further_clusters(service, further)
        self.dirty.add_all(further)  # The call settings may have changed.

    def resend(self, name: str) -> None:
        """Send a resource that the client already has again, even if it is unchanged."""
        if name in self.sent:
            del self.sent[name]
            self.dirty.add(name)

    def note_replaced(self, name: str) -> None:
        """Record that the next response replaces a resource that the client has.

        This matters only for Envoy's clusters. Unlike gRPC, Envoy does not use a changed cluster
        until it has received the cluster's endpoints again.
        """
        if self.kind == CDS and variant_of(name) != GRPC:
            self.cluster_order.replaced[name] = None

    # The client's acknowledgements

    @property
    def is_idle(self) -> bool:
        """True if the client has acknowledged every change."""
        return self.outstanding is None and not self.dirty

    def settle(self, nonce: str, error: str | None) -> Nack | None:
        """Process an ACK or NACK for the outstanding response, ignoring stale nonces."""
        response = self.outstanding
        if response is None or not nonce or nonce != response.nonce:
            return None

        self.outstanding = None
        names = [resource.name for resource in response.resources] + response.removed
        if error is None:
            self.receipts.rejected.difference_update(names)
        else:
            self.receipts.rejected |= self.names.keys() & names

        self.receipts.confirm_accepted()
        return None if error is None else Nack(self.kind, names, error)

    def request_receipt(self, service: ServiceName, done: Callable[[], None]) -> Receipt:
        """Recheck a service's resources, and call ``done`` once the client has accepted them."""
        self.touch([service], namespace="")  # Only a wildcard subscription needs the namespace.
        return self.receipts.request(self.index.names_by_service[service], done)

    # Endpoints from an earlier stream

    def inherit(self, names: Iterable[str]) -> None:
        """Record the resources that the client has kept from an earlier stream."""
        if self.kind == EDS:
            self._inherited = dict.fromkeys(self.names.keys() & names)

    def withholds(self, finder: ResourceFinder, name: str) -> bool:
        """Return True if a name must not be sent yet, and in that case remove it from ``dirty``.

        This applies while the client has endpoints from an earlier stream and this node has not
        copied the remote site that they depend on. The node's incomplete list would replace them.
        """
        if name in self._inherited:
            if finder.awaits_site(name):
                self.dirty.remove(name)
                return True
            del self._inherited[name]
        return False
