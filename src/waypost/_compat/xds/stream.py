"""Track the subscriptions and pending updates of one xDS stream.

This module does no I/O or encoding. ``sotw`` and ``delta`` define how the two protocol variants
interpret requests and build responses.

The module uses these terms:

- A name is *dirty* if its resource may have changed since it was last sent.
- A *step* looks up a limited number of dirty names, so that it does not block the event loop for
  long. A *pass* is a series of steps that ends when no name is dirty.
- A response is *outstanding* until the client accepts it (ACK) or rejects it (NACK).
- The *further clusters* of a service are those that Envoy needs besides the cluster with the plain
  name, such as ``orders:h2`` besides ``orders``.
- CDS, EDS, LDS and RDS are the resource types for clusters, endpoints, listeners and routes.
"""

from abc import ABC, abstractmethod
from bisect import bisect
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import accumulate, islice
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from waypost._compat.xds.names import (
    GRPC,
    full_resource,
    is_canonical,
    name_of,
    service_of,
    short_resource,
    variant_of,
)
from waypost._compat.xds.resources import CDS, EDS, IN_ORDER, LDS, RDS, Kind, Resource
from waypost.errors import Invalid, Overloaded
from waypost.model import ServiceName
from waypost.model._limits import STRING_CHARS_MAX

_Sent = TypeVar("_Sent")

WILDCARD: Final = "*"
NAMES_MAX: Final = 50_000
"""The maximum number of resource names per subscription.

The limit bounds the memory that one client can use. A client that needs more resources can use a
wildcard subscription.
"""
_NAME_BYTES: Final = 128
"""The approximate memory overhead of one subscribed name."""
RESPONSE_BYTES_MAX: Final = 65_536
"""The size above which a response is split, if the protocol variant allows splitting.

The value is far below gRPC's default message size limit of 4 MB.
"""
_CHARS_AT_ONCE: Final = 16_384
"""The total length of the names in one step. Long percent-encoded names are slow to decode."""
NAMES_AT_ONCE: Final = 128
"""The number of resources to look up in one step. Encoding this many takes up to 10 ms."""


def size_of(names: Collection[str]) -> int:
    """Return the approximate memory that subscribed names use, in bytes.

    The text of each name counts twice, because its resource also contains the name.
    """
    return _NAME_BYTES * len(names) + 2 * len("".join(names).encode())


def validate_name(name: str) -> None:
    """Raise ``Invalid`` if a resource name is too long."""
    if len(name) > STRING_CHARS_MAX:
        raise Invalid(
            f"A resource name has {len(name)} characters, but the limit is {STRING_CHARS_MAX}. "
            "Use the name of a service.",
            field="resource_names",
        )


def validate_count(count: int) -> None:
    """Raise ``Overloaded`` if a request or a subscription has too many names."""
    if count > NAMES_MAX:
        raise Overloaded(
            f"The stream names {count} resources, but the limit is {NAMES_MAX}. Subscribe to "
            "fewer resources, or use a wildcard."
        )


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


class Response(msgspec.Struct, frozen=True, gc=False):
    """A discovery response, before encoding."""

    kind: Kind
    nonce: str
    resources: list[Resource]
    removed: list[str] = []


class Nack(msgspec.Struct, frozen=True, gc=False):
    """A client's rejection of a response. The client keeps its previous resources."""

    kind: Kind
    names: list[str]
    """The names of all resources in the rejected response, some of which may be valid."""
    why: str


class Receipt:
    """A request to learn when a client has accepted the current state of some resources.

    The receipt stays in its subscription's ``pending`` set until it is confirmed or withdrawn. Only
    a confirmation calls ``done``.
    """

    __slots__ = ("_done", "_pending", "is_confirmed", "names", "unread")

    def __init__(
        self, names: Iterable[str], pending: "set[Receipt]", done: Callable[[], None]
    ) -> None:
        self.names = set(names)
        self.unread = self.names.copy()
        """The names whose resources have not been looked up since the request."""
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
        "_further",
        "_inherited",
        "_postponed",
        "_receipts",
        "_rejected",
        "_retired",
        "_service_changes",
        "_unlisted",
        "_unnamed_size",
        "delays_routes",
        "dirty",
        "kind",
        "names",
        "outstanding",
        "owes",
        "replaced",
        "sent",
        "size",
        "wildcard",
    )

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self.names: dict[str, ServiceName | None] = {}
        """The subscribed names, each with its service.

        The service is None until ``refresh`` first parses the name, and "" if the name is invalid.
        """
        self.size = 0
        """The approximate number of bytes that the names use."""
        self.wildcard = False
        self.sent: dict[str, _Sent] = {}
        """The resources or versions that were sent to the client, keyed by name."""
        self.dirty: dict[str, None] = {}
        """The names of the resources that may have changed since they were last sent."""
        self.owes = False
        """True if the client expects a response, even if the response is empty."""
        self.outstanding: Response | None = None
        self._unnamed_size = 0
        """An upper bound on the memory of the dirty names that are not in ``names``."""
        self._by_service: dict[ServiceName, dict[str, None]] = {}
        """The inverse of ``names``, for the names that have been parsed."""
        self._inherited: dict[str, None] = {}
        """The names whose endpoints the client has only from an earlier stream."""
        self._unlisted: Iterator[str] = iter(())
        """The names that a wildcard subscription has yet to look up.

        Whenever ``dirty`` becomes empty, the next batch of these names moves there.
        """
        self._postponed: dict[str, None] | None = None
        """The names that have changed during a pass over ``dirty``, or None between passes.

        They wait for the next pass, because constant changes would keep this one from ending.
        """
        self._further: dict[ServiceName, list[str]] = {}
        """The further clusters that a wildcard subscription includes, by service."""
        self._retired: dict[str, None] = {}
        """The further clusters to remove once the client's routes no longer use them."""
        self.delays_routes = False
        """True if the client has not acknowledged a new cluster to which the routes refer."""
        self.replaced: dict[str, None] = {}
        """The changed clusters of Envoy whose endpoints have not been sent again."""
        self._receipts: set[Receipt] = set()
        self._rejected: set[str] = set()
        """The names whose latest response the client has rejected."""
        self._service_changes: dict[ServiceName, bool] = {}
        """The changes that the next call of ``take_service_changes`` returns."""

    def add(self, names: Iterable[str]) -> None:
        """Subscribe to the given names. Raise ``Overloaded`` if there are too many in total."""
        wanted = dict.fromkeys(names)
        new = [name for name in wanted if name not in self.names]
        validate_name(max(new, key=len, default=""))
        self.size += size_of(new)
        self.names.update(dict.fromkeys(new))
        self.dirty.update(wanted)
        validate_count(len(self.names))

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

    def inherit(self, names: Iterable[str]) -> None:
        """Record the resources that the client has kept from an earlier stream."""
        if self.kind == EDS:
            self._inherited = dict.fromkeys(self.names.keys() & names)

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
        return Receipt(self._by_service[service], self._receipts, done)

    def check_receipts(self) -> None:
        """Confirm the receipts whose resources the client has accepted or no longer uses."""
        if self.outstanding is not None:
            return

        for receipt in list(self._receipts):
            if not receipt.unread and receipt.names.isdisjoint(self._rejected):
                receipt.confirm()

    def waive_receipts(self) -> None:
        """Stop the waits for this subscription, because its client has left."""
        for receipt in list(self._receipts):
            receipt.confirm()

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

    def drop(self, names: Iterable[str]) -> None:
        """Unsubscribe from the given names.

        No removal has to be sent, because the client discards a resource when it unsubscribes.
        """
        dropped = self.names.keys() & names
        self.size -= size_of(dropped)
        self.count_unnamed(dropped)
        self._rejected -= dropped
        for receipt in self._receipts:
            receipt.unread -= dropped

        for name in dropped:
            service = self.names.pop(name)
            self._inherited.pop(name, None)
            if service is not None:
                remaining = self._by_service[service]
                del remaining[name]
                if not remaining:
                    del self._by_service[service]
                    self._note_service(service, is_subscribed=False)

            # Keep the record of what was sent if the wildcard still includes the name. Unlike
            # ``covers``, this test does not parse a name that was never parsed. Such a name is
            # still dirty, so ``refresh`` will check it.
            is_covered = self.lists_all and (service is None or is_canonical(name))
            if not is_covered:
                self.sent.pop(name, None)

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
        self.dirty.update(dict.fromkeys(islice(self._unlisted, NAMES_AT_ONCE)))

    def covers(self, name: str) -> bool:
        """Return True if the client subscribes to the name, directly or by wildcard."""
        return name in self.names or (self.lists_all and is_canonical(name))

    def touch(self, services: Collection[ServiceName], namespace: str) -> bool:
        """Mark the resources of the changed services as dirty.

        Return True if at least one resource was newly marked.
        """
        changed = self.dirty if self._postponed is None else self._postponed
        before = len(changed)
        # Any change may be the first copy of a remote site, so recheck the withheld names.
        changed.update(self._inherited)
        for service in services:
            for name in self._by_service.get(service, ()):
                changed[name] = None
            if self.lists_all:
                changed[short_resource(name_of(service), namespace)] = None
        return len(changed) > before

    def touch_all(self, source: Source) -> None:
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
        for receipt in self._receipts:
            receipt.unread.discard(name)

        if not self.dirty:
            self._unnamed_size = 0
            self._list_more()

        if name in self.names and self.names[name] is None:
            service = service_of(full_resource(name, source.namespace))
            self.names[name] = service
            self._by_service.setdefault(service, {})[name] = None
            self._note_service(service, is_subscribed=True)

        # A name with a suffix, such as ``orders:h2``, has no further clusters of its own.
        if self.lists_all and ":" not in name:
            self._list_further(source, service_of(full_resource(name, source.namespace)))

        if name in self.names or (self.covers(name) and source.lists(name)):
            return source.find(self.kind, name)
        return None

    def _list_further(self, source: Source, service: ServiceName) -> None:
        """Mark a service's further clusters as dirty, and retire those that it no longer has."""
        before = self._further.pop(service, ())
        if current := source.further_clusters(service):
            self._further[service] = current
        self._retired.update((name, None) for name in before if name not in current)
        for name in current:
            self.dirty[name] = None  # The call settings may have changed.
            if name not in before:
                self.delays_routes = True

    def note_replaced(self, name: str) -> None:
        """Record that the next response replaces a resource that the client has."""
        if self.kind == CDS and variant_of(name) != GRPC:
            self.replaced[name] = None

    def remove_retired(self) -> None:
        """Recheck the clusters to which the client's routes no longer refer."""
        self.dirty.update(self._retired)
        self._retired.clear()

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
            self._rejected.difference_update(names)
        else:
            self._rejected |= self.names.keys() & names

        self.check_receipts()
        return None if error is None else Nack(self.kind, names, error)


_SubscriptionT = TypeVar("_SubscriptionT", bound=Subscription[Any])


class XdsStream(ABC, Generic[_SubscriptionT]):
    """The subscriptions of one stream, and the order in which their responses are sent."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._subscriptions: dict[Kind, _SubscriptionT] = {}
        self._nonce = 0

    @property
    def size(self) -> int:
        """The approximate number of bytes that the stream's subscriptions use."""
        return sum(subscription.total_size for subscription in self._subscriptions.values())

    @property
    def endpoints(self) -> _SubscriptionT | None:
        """The subscription to endpoints, if the client has one."""
        return self._subscriptions.get(EDS)

    def ignores(self, kind: Kind) -> bool:
        """Return True if the client's request for this type is unsupported and gets no response."""
        return kind not in self._subscriptions or self._subscriptions[kind].is_unsupported

    def touch(self, services: Collection[ServiceName]) -> bool:
        """Mark changed services as dirty. Return True if this stream is affected."""
        namespace = self._source.namespace
        touched = [
            subscription.touch(services, namespace) for subscription in self._subscriptions.values()
        ]
        return any(touched)

    def touch_all(self) -> None:
        for subscription in self._subscriptions.values():
            subscription.touch_all(self._source)

    def due(self) -> list[tuple[Kind, str]]:
        """Return the resources that ``take`` may have to encode."""
        ready = filter(self._may_send, self._subscriptions.values())
        return [(subscription.kind, name) for subscription in ready for name in subscription.due()]

    def _may_send(self, subscription: _SubscriptionT) -> bool:
        """Return False if a subscription must wait for an ACK.

        Every subscription waits for the ACK of its own response. Routes also wait for the ACK of a
        new cluster, because Envoy fails a request whose route names a cluster that is not ready.
        Envoy sends that ACK only when it has the cluster's endpoints.
        """
        clusters = self._subscriptions.get(CDS)
        if subscription.kind == RDS and clusters and clusters.delays_routes:
            return clusters.is_idle and subscription.outstanding is None
        return subscription.outstanding is None

    def take(self) -> Response | None:
        """Take one step, and return the next response if it is complete.

        If the result is None and ``due`` is not empty, call this method again.
        """
        clusters = self._subscriptions.get(CDS)
        routes = self._subscriptions.get(RDS)

        # ``owes`` is False once the response with the replaced clusters has been composed.
        if clusters and clusters.replaced and not clusters.owes:
            self._repeat_endpoints(clusters)
        if clusters and clusters.is_idle:
            clusters.delays_routes = False

        for kind in IN_ORDER:
            subscription = self._subscriptions.get(kind)
            if subscription is None or not self._may_send(subscription):
                continue

            if subscription.is_unsupported:
                # An empty response would make Envoy delete its listeners without a warning.
                subscription.owes = False
            subscription.outstanding = self._compose(subscription)
            subscription.check_receipts()
            has_finished_pass = subscription.end_step()
            if not has_finished_pass or subscription.outstanding is not None:
                return subscription.outstanding

        # The client has acknowledged its current routes, which use no retired cluster.
        if clusters and (routes is None or routes.is_idle):
            clusters.remove_retired()
        return None

    def _repeat_endpoints(self, clusters: _SubscriptionT) -> None:
        """Schedule the endpoints of the changed clusters, after those clusters have been sent.

        Envoy holds back a changed cluster, and all later ones, until it gets the endpoints again.
        """
        endpoints = self.endpoints
        if endpoints is not None:
            for name in clusters.replaced:
                if endpoints.sent.pop(name, None) is not None:
                    endpoints.dirty[name] = None
        # A client that reconnects may not have subscribed to endpoints yet. It does so before it
        # acknowledges the clusters, so keep the names until one of the two has happened.
        if endpoints is not None or clusters.is_idle:
            clusters.replaced.clear()

    @abstractmethod
    def _compose(self, subscription: _SubscriptionT) -> Response | None:
        """Process the names that are due, and return a response if one is complete."""
