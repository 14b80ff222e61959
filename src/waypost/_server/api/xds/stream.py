"""Track the subscriptions and pending updates of one xDS stream.

This module does no I/O or encoding. ``sotw`` and ``delta`` define how the two protocol variants
interpret requests and build responses.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from waypost._server.api.xds.names import name_of, service_of
from waypost._server.api.xds.resources import CDS, IN_ORDER, Kind, Resource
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


def size_of(name: str) -> int:
    """Return the approximate memory of a subscribed name, which its resource also contains."""
    return _NAME_BYTES + 2 * len(name.encode())


def validate_name(name: str) -> None:
    """Raise ``Invalid`` if a resource name is too long."""
    if len(name) > STRING_CHARS_MAX:
        raise Invalid(
            f"A resource name has {len(name)} characters, but the limit is {STRING_CHARS_MAX}. "
            "Use the name of a service.",
            field="resource_names",
        )


class Source(Protocol):
    """The interface through which a stream looks up resources."""

    def find(self, kind: Kind, name: str) -> Resource | None:
        """Return the resource with this name, or None if the name is invalid."""
        ...

    def lists(self, name: str) -> bool:
        """Return True if a wildcard subscription includes this name."""
        ...

    def names(self) -> list[str]:
        """Return all names that a wildcard subscription includes."""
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


class Subscription(Generic[_Sent]):
    """A stream's subscription to one resource type.

    At most one response is outstanding, meaning that it awaits an ACK or NACK. Changes that occur
    in the meantime are coalesced into the next response.
    """

    __slots__ = (
        "_by_service",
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
        self.names: dict[str, ServiceName] = {}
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
        self._by_service: dict[ServiceName, list[str]] = {}

    def add(self, names: Iterable[str]) -> None:
        """Subscribe to the given names. Raise ``Overloaded`` if there are too many in total."""
        for name in names:
            if name not in self.names:
                validate_name(name)
                self.size += size_of(name)
                service = service_of(name)
                self.names[name] = service
                self._by_service.setdefault(service, []).append(name)
            self.dirty[name] = None
        if len(self.names) > NAMES_MAX:
            raise Overloaded(
                f"The stream subscribes to {len(self.names)} resources, but the limit is "
                f"{NAMES_MAX}. Subscribe to fewer resources, or use a wildcard."
            )

    def drop(self, names: Iterable[str]) -> None:
        """Unsubscribe from the given names."""
        for name in names:
            service = self.names.pop(name, None)
            if service is not None:
                self.size -= size_of(name)
                left = self._by_service[service]
                left.remove(name)
                if not left:
                    del self._by_service[service]

    def begin_wildcard(self, source: Source) -> None:
        """Start a wildcard subscription."""
        self.wildcard = True
        self.owes = True
        # Send only clusters to a wildcard subscription. The listeners are intended for gRPC
        # clients, which always request a listener by name.
        if self.kind == CDS:
            self.dirty.update(dict.fromkeys(source.names()))

    def covers(self, name: str) -> bool:
        """Return True if the client subscribes to the name, directly or by wildcard."""
        return name in self.names or (
            self.wildcard and self.kind == CDS and name == name_of(service_of(name))
        )

    def touch(self, services: Collection[ServiceName]) -> bool:
        """Mark the resources of the changed services as dirty.

        Return True if at least one resource was newly marked.
        """
        before = len(self.dirty)
        for service in services:
            for name in self._by_service.get(service, ()):
                self.dirty[name] = None
            if self.wildcard and self.kind == CDS:
                self.dirty[name_of(service)] = None
        return len(self.dirty) > before

    def touch_all(self, source: Source) -> None:
        self.dirty.update(dict.fromkeys(self.names))
        self.dirty.update(dict.fromkeys(self.sent))
        if self.wildcard and self.kind == CDS:
            self.dirty.update(dict.fromkeys(source.names()))

    def find(self, source: Source, name: str) -> Resource | None:
        """Return the named resource, or None if the client is not subscribed to it."""
        if name in self.names or (self.covers(name) and source.lists(name)):
            return source.find(self.kind, name)
        return None

    def settle(self, nonce: str, error: str | None) -> Nack | None:
        """Process an ACK or NACK for the outstanding response, ignoring stale nonces."""
        sent = self.outstanding
        if sent is None or not nonce or nonce != sent.nonce:
            return None
        self.outstanding = None
        if error is None:
            return None
        return Nack(self.kind, [r.name for r in sent.resources] + sent.removed, error)


_SubscriptionT = TypeVar("_SubscriptionT", bound=Subscription[Any])


class XdsStream(ABC, Generic[_SubscriptionT]):
    def __init__(self, source: Source) -> None:
        self._source = source
        self._subscriptions: dict[Kind, _SubscriptionT] = {}
        self._nonce = 0

    @property
    def size(self) -> int:
        """The approximate number of bytes that the stream's subscriptions use."""
        return sum(subscription.size for subscription in self._subscriptions.values())

    def touch(self, services: Collection[ServiceName]) -> bool:
        """Mark changed services as dirty. Return True if this stream is affected."""
        touched = [subscription.touch(services) for subscription in self._subscriptions.values()]
        return any(touched)

    def touch_all(self) -> None:
        for subscription in self._subscriptions.values():
            subscription.touch_all(self._source)

    def due(self) -> list[tuple[Kind, str]]:
        """Return the resources that ``take`` may have to encode."""
        ready = [each for each in self._subscriptions.values() if each.outstanding is None]
        return [(each.kind, name) for each in ready for name in each.dirty]

    def take(self) -> Response | None:
        """Return the next response to send, or None if there is nothing to send."""
        for kind in IN_ORDER:
            subscription = self._subscriptions.get(kind)
            if subscription is None or subscription.outstanding is not None:
                continue
            is_due = subscription.dirty or subscription.owes
            if is_due and (response := self._compose(kind, subscription)) is not None:
                return response
        return None

    @abstractmethod
    def _compose(self, kind: Kind, subscription: _SubscriptionT) -> Response | None:
        """Build the next response for one resource type, or return None if nothing changed."""
