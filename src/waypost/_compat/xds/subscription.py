"""Track which resources of one type an xDS client wants, has received, and still has to get.

A client subscribes to resources by name, or to all of them with a *wildcard*. The types are CDS
(clusters), EDS (endpoints), LDS (listeners) and RDS (routes). The module uses these terms:

- A name is *dirty* if its resource may have changed since it was last sent.
- A *step* looks up a limited number of dirty names, so that it does not block the event loop for
  long. A *pass* is a series of steps that ends when no name is dirty.
- A response is *outstanding* until the client accepts it (ACK) or rejects it (NACK).

A ``dict[str, None]`` serves as a set that keeps its order.
"""

from bisect import bisect
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import accumulate, islice
from typing import Final, Generic, Protocol, TypeVar

from waypost._compat.xds.cluster_order import ClusterOrder
from waypost._compat.xds.name_limits import size_of, validate_count, validate_name
from waypost._compat.xds.names import (
    GRPC,
    full_resource,
    is_canonical,
    name_of,
    service_of,
    short_resource,
    variant_of,
)
from waypost._compat.xds.receipts import Receipt, Receipts
from waypost._compat.xds.resources import CDS, EDS, LDS, Kind, Resource
from waypost._compat.xds.responses import Nack, Response
from waypost.model import ServiceName

_Sent = TypeVar("_Sent")

WILDCARD: Final = "*"
_CHARS_AT_ONCE: Final = 16_384
"""The total length of the names in one step. Long percent-encoded names are slow to decode."""
NAMES_AT_ONCE: Final = 128
"""The number of resources to look up in one step. Encoding this many takes up to 10 ms."""


class Source(Protocol):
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


class Subscription(Generic[_Sent]):
    """A stream's subscription to one resource type.

    ``add`` and ``touch`` make names dirty. In each step, ``due`` selects some of the dirty names,
    ``refresh`` looks each one up, and the protocol variant compares the result with ``sent``. The
    differences form a response, which is ``outstanding`` until ``settle`` receives the client's ACK
    or NACK.

    At most one response is outstanding. Changes that occur in the meantime are coalesced into the
    next response.
    """

    __slots__ = (
        "_by_service",
        "_inherited",
        "_postponed",
        "_receipts",
        "_service_changes",
        "_unlisted",
        "_unnamed_size",
        "cluster_order",
        "dirty",
        "kind",
        "names",
        "outstanding",
        "owes",
        "sent",
        "size",
        "wildcard",
    )

    def __init__(self, kind: Kind) -> None:
        self.kind = kind

        # What the client wants.
        self.names: dict[str, ServiceName | None] = {}
        """The subscribed names, each with its service.

        The service is None until ``refresh`` first parses the name, and "" if the name is invalid.
        """
        self._by_service: dict[ServiceName, dict[str, None]] = {}
        """The inverse of ``names``, for the names that have been parsed."""
        self.wildcard = False
        self.size = 0
        """The approximate number of bytes that ``names`` uses."""

        # What has to be looked up.
        self.dirty: dict[str, None] = {}
        """The names of the resources that may have changed since they were last sent."""
        self._unnamed_size = 0
        """An upper bound on the memory of the dirty names that are not in ``names``."""
        self._unlisted: Iterator[str] = iter(())
        """The names that a wildcard subscription has yet to look up.

        Whenever ``dirty`` becomes empty, the next batch of these names moves there.
        """
        self._postponed: dict[str, None] | None = None
        """The names that have changed during a pass over ``dirty``, or None between passes.

        They wait for the next pass, because constant changes would keep this one from ending.
        """

        # What the client has.
        self.sent: dict[str, _Sent] = {}
        """The resources or versions that were sent to the client, keyed by name."""
        self.outstanding: Response | None = None
        self.owes = False
        """True if the client expects a response, even if the response is empty."""

        # Only for a subscription to clusters.
        self.cluster_order = ClusterOrder()

        # Only for a subscription to endpoints.
        self._inherited: dict[str, None] = {}
        """The names whose endpoints the client has only from an earlier stream."""
        self._receipts = Receipts()
        self._service_changes: dict[ServiceName, bool] = {}
        """The changes that the next call of ``take_service_changes`` returns."""

    # Subscribing and unsubscribing

    def add(self, names: Iterable[str]) -> None:
        """Subscribe to the given names. Raise ``Overloaded`` if there are too many in total."""
        wanted = dict.fromkeys(names)
        new = [name for name in wanted if name not in self.names]
        validate_name(max(new, key=len, default=""))
        self.size += size_of(new)
        self.names.update(dict.fromkeys(new))
        self.dirty.update(wanted)
        validate_count(len(self.names))

    def drop(self, names: Iterable[str]) -> None:
        """Unsubscribe from the given names.

        No removal has to be sent, because the client discards a resource when it unsubscribes.
        """
        dropped = self.names.keys() & names
        self.size -= size_of(dropped)
        self.count_unnamed(dropped)
        self._receipts.note_dropped(dropped)

        for name in dropped:
            service = self.names.pop(name)
            self._inherited.pop(name, None)
            if service is not None:
                self._remove_from_index(name, service)

            # Keep the record of what was sent if the wildcard still includes the name. Unlike
            # ``covers``, this test does not parse a name that was never parsed. Such a name is
            # still dirty, so ``refresh`` will check it.
            is_covered = self.lists_all and (service is None or is_canonical(name))
            if not is_covered:
                self.sent.pop(name, None)

    def _remove_from_index(self, name: str, service: ServiceName) -> None:
        remaining = self._by_service[service]
        del remaining[name]
        if not remaining:
            del self._by_service[service]
            self._note_service(service, is_subscribed=False)

    def count_unnamed(self, names: Collection[str]) -> None:
        """Add names that are not in ``names``, but may be dirty, to ``total_size``.

        Such names use memory until a step processes them, which may have to wait for an ACK. The
        count starts again from zero once no name is dirty.
        """
        earlier_size = self._unnamed_size if self.dirty else 0
        self._unnamed_size = earlier_size + size_of(names)

    @property
    def total_size(self) -> int:
        """The approximate number of bytes that the subscribed and the dirty names use."""
        return self.size + (self._unnamed_size if self.dirty else 0)

    # Wildcard subscriptions

    def begin_wildcard(self, source: Source) -> None:
        """Start a wildcard subscription."""
        self.wildcard = True
        self.owes = True
        self._list_all(source)

    def end_wildcard(self) -> None:
        """End the wildcard subscription, if there is one."""
        if self.wildcard:
            self.wildcard = False
            self._unlisted = iter(())
            self.sent = {name: sent for name, sent in self.sent.items() if name in self.names}

    @property
    def lists_all(self) -> bool:
        """True if the client receives every service without naming it.

        Only clusters are sent to a wildcard subscription. The listeners are intended for gRPC
        clients, which always request a listener by name.
        """
        return self.wildcard and self.kind == CDS

    @property
    def is_unsupported(self) -> bool:
        """True if the client only requests all listeners, as Envoy does."""
        return self.wildcard and self.kind == LDS and not self.names

    def _list_all(self, source: Source) -> None:
        if self.lists_all:
            self._unlisted = iter(source.names())
            self._list_more()

    def _list_more(self) -> None:
        """Mark the next batch of the wildcard's names as dirty."""
        self.dirty.update(dict.fromkeys(islice(self._unlisted, NAMES_AT_ONCE)))

    def covers(self, name: str) -> bool:
        """Return True if the client subscribes to the name, directly or by wildcard."""
        return name in self.names or (self.lists_all and is_canonical(name))

    # Looking up the resources that may have changed

    def touch(self, services: Collection[ServiceName], namespace: str) -> bool:
        """Mark the resources of the changed services as dirty.

        Return True if at least one resource was newly marked.
        """
        changed = self.dirty if self._postponed is None else self._postponed
        before = len(changed)
        # Any change may be the first copy of a remote site, so recheck the names that ``withholds``
        # has held back.
        changed.update(self._inherited)
        for service in services:
            for name in self._by_service.get(service, ()):
                changed[name] = None
            if self.lists_all:
                changed[short_resource(name_of(service), namespace)] = None
        return len(changed) > before

    def touch_all(self, source: Source) -> None:
        """Mark every resource as dirty."""
        self.dirty.update(dict.fromkeys(self.names))
        self.dirty.update(dict.fromkeys(self.sent))
        self._list_all(source)

    def due(self) -> list[str]:
        """Return the dirty names for the next step."""
        if self.outstanding is not None:
            return []

        # Stop after the name that exceeds ``_CHARS_AT_ONCE``, so that a step has at least one name.
        names = list(islice(self.dirty, NAMES_AT_ONCE))
        running_lengths = list(accumulate(map(len, names)))
        fitting = bisect(running_lengths, _CHARS_AT_ONCE)
        return names[: fitting + 1]

    def end_step(self) -> bool:
        """Finish a step, and return True if that completes the pass.

        While the pass continues, ``touch`` collects new changes in ``_postponed``. At the end of
        the pass, those names become dirty.
        """
        if self.dirty:
            self._postponed = self._postponed or {}
            return False
        self.dirty = self._postponed or {}
        self._postponed = None
        return True

    def refresh(self, source: Source, name: str) -> Resource | None:
        """Mark a dirty name as clean, and return its resource if the client is subscribed to it."""
        del self.dirty[name]
        self._receipts.note_looked_up(name)

        if not self.dirty:
            self._unnamed_size = 0
            self._list_more()

        if name in self.names and self.names[name] is None:
            self._index_by_service(name, source.namespace)

        # A name with a suffix, such as ``orders:h2``, has no further clusters of its own.
        if self.lists_all and ":" not in name:
            self._list_further(source, service_of(full_resource(name, source.namespace)))

        if name in self.names or (self.covers(name) and source.lists(name)):
            return source.find(self.kind, name)
        return None

    def _index_by_service(self, name: str, namespace: str) -> None:
        """Parse a new name, so that ``touch`` finds it when its service changes."""
        service = service_of(full_resource(name, namespace))
        self.names[name] = service
        self._by_service.setdefault(service, {})[name] = None
        self._note_service(service, is_subscribed=True)

    def _list_further(self, source: Source, service: ServiceName) -> None:
        """Mark a service's other clusters, such as ``orders:h2`` for ``orders``, as dirty."""
        further = source.further_clusters(service)
        self.cluster_order.set_further_clusters(service, further)
        self.dirty.update(dict.fromkeys(further))  # The call settings may have changed.

    def note_replaced(self, name: str) -> None:
        """Record that the next response replaces a resource that the client has."""
        if self.kind == CDS and variant_of(name) != GRPC:
            self.cluster_order.replaced[name] = None

    def remove_retired(self) -> None:
        """Recheck the clusters to which the client's routes no longer refer."""
        self.dirty.update(self.cluster_order.retired)
        self.cluster_order.retired.clear()

    # The client's acknowledgements

    @property
    def is_idle(self) -> bool:
        """True if the client has acknowledged every change."""
        return self.outstanding is None and not self.dirty

    def settle(self, nonce: str, error: str | None) -> Nack | None:
        """Process an ACK or NACK for the outstanding response, ignoring stale nonces."""
        sent = self.outstanding
        if sent is None or not nonce or nonce != sent.nonce:
            return None

        self.outstanding = None
        names = [resource.name for resource in sent.resources] + sent.removed
        if error is None:
            self._receipts.rejected.difference_update(names)
        else:
            self._receipts.rejected |= self.names.keys() & names

        self.check_receipts()
        return None if error is None else Nack(self.kind, names, error)

    # Subscriptions to endpoints

    def inherit(self, names: Iterable[str]) -> None:
        """Record the resources that the client has kept from an earlier stream."""
        if self.kind == EDS:
            self._inherited = dict.fromkeys(self.names.keys() & names)

    def withholds(self, source: Source, name: str) -> bool:
        """Return True if a dirty name must not be sent yet, and in that case mark it as clean.

        This applies while the client has endpoints from an earlier stream and this node has not
        copied the remote site that they depend on. The node's incomplete list would replace them.
        """
        if name in self._inherited:
            if source.awaits_site(name):
                del self.dirty[name]
                return True
            del self._inherited[name]
        return False

    def take_service_changes(self) -> dict[ServiceName, bool]:
        """Return the services whose endpoints were added (True) or dropped since the last call."""
        changes = self._service_changes
        self._service_changes = {}
        return changes

    def _note_service(self, service: ServiceName, *, is_subscribed: bool) -> None:
        if self.kind == EDS and service:
            self._service_changes[service] = is_subscribed

    def request_receipt(self, service: ServiceName, done: Callable[[], None]) -> Receipt:
        """Recheck a service's resources, and call ``done`` once the client has accepted them."""
        self.touch([service], namespace="")  # Only a wildcard subscription needs the namespace.
        return self._receipts.request(self._by_service[service], done)

    def check_receipts(self) -> None:
        """Confirm the receipts whose resources the client has accepted or no longer uses."""
        if self.outstanding is None:
            self._receipts.confirm_accepted()

    def waive_receipts(self) -> None:
        """Stop the waits for this subscription, because its client has left."""
        self._receipts.confirm_all()
