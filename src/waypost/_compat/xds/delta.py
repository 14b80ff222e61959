"""The incremental xDS protocol, which Envoy uses with ``DELTA_GRPC``.

Unlike in the state-of-the-world protocol (``sotw``), a request lists only the subscriptions to add
and remove, and a response lists only the changed and removed resources. A reconnecting client sends
the versions that it has and receives the differences.

- A requested name that is not a valid service name is reported as removed, so that the client does
  not wait for it.
- Resubscribing, by name or by wildcard, resends the resource, because the client may have discarded
  it.

In a ``Subscription``, ``sent`` has the version of each resource that the client is known to have.

See "Incremental xDS" in the xDS protocol specification.
"""

import msgspec

from waypost._compat.xds.limits import validate_name
from waypost._compat.xds.resources import (
    FULL_STATE_KINDS,
    IN_ORDER,
    RESPONSE_BYTES_MAX,
    Kind,
    Nack,
    Resource,
    Response,
)
from waypost._compat.xds.stream import XdsStream
from waypost._compat.xds.subscription import WILDCARD, Subscription

_GONE = ""  # The version recorded for a resource that has been reported as removed.

# The version recorded for a resource that must be resent even if the client has it.
_UNKNOWN = "unknown"

# The length above which a client's version is not stored. Resource versions are much shorter.
_VERSION_CHARS_MAX = 64


class DeltaRequest(msgspec.Struct, frozen=True, gc=False):
    kind: Kind
    subscribe: tuple[str, ...] = ()
    unsubscribe: tuple[str, ...] = ()
    # The resource versions that the client kept from an earlier stream, keyed by name.
    initial: dict[str, str] = {}
    nonce: str = ""
    error: str | None = None
    namespace: str = ""


# A subscription that tracks the version of each resource that the client has.
_DeltaSubscription = Subscription[str]


class DeltaStream(XdsStream[_DeltaSubscription]):
    def receive(self, request: DeltaRequest) -> Nack | None:
        """Process a request. If the client rejected the last response, return a ``Nack``."""
        if request.kind not in IN_ORDER:
            return None  # xDS has no way to report an unsupported resource type.

        subscription = self._subscriptions.get(request.kind)
        if subscription is None:
            self._begin_subscription(request)
            return None

        # A request also acknowledges or rejects the response with its nonce.
        refusal = subscription.settle(request.nonce, request.error)
        self._unsubscribe(subscription, request.unsubscribe)
        self._subscribe(subscription, request)
        return refusal

    def _begin_subscription(self, request: DeltaRequest) -> None:
        subscription = _DeltaSubscription(request.kind)
        self._subscriptions[request.kind] = subscription
        self._subscribe(subscription, request)
        # For some types, a first request without names is an implicit wildcard subscription.
        if not request.subscribe and request.kind in FULL_STATE_KINDS:
            subscription.begin_wildcard(self._finder)

        self._remember(subscription, request.initial)
        subscription.inherit(request.initial)

    def _subscribe(self, subscription: _DeltaSubscription, request: DeltaRequest) -> None:
        if WILDCARD in request.subscribe:
            subscription.begin_wildcard(self._finder)
            # Resend everything that the client had before.
            subscription.sent = dict.fromkeys(subscription.sent, _UNKNOWN)
            subscription.dirty.add_all(subscription.sent)

        names = [name for name in request.subscribe if name != WILDCARD]
        for name in names:
            subscription.sent.pop(name, None)
        subscription.add(names)

    def _unsubscribe(self, subscription: _DeltaSubscription, names: tuple[str, ...]) -> None:
        if WILDCARD in names:
            subscription.end_wildcard()
        subscription.drop(names)

        for name in names:
            # ``drop`` leaves a name in ``sent`` only if a wildcard subscription may include it. The
            # client cannot tell whether it does, so resend the resource or report it as removed.
            if name in subscription.sent:
                subscription.sent[name] = _UNKNOWN
                subscription.dirty.add(name)

    def _remember(self, subscription: _DeltaSubscription, versions: dict[str, str]) -> None:
        """Record the versions that a reconnecting client has, and mark them for a comparison."""
        # With a wildcard subscription to all services, accept every name for now. Checking
        # thousands of names is slow, so ``_compose`` does that in small steps.
        wants_all_clusters = subscription.wants_all_clusters
        if wants_all_clusters:
            validate_name(max(versions, key=len, default=""))
            subscription.dirty.count_extra(versions)  # Account for the memory of these names.

        for name, version in versions.items():
            if wants_all_clusters or name in subscription.names:
                is_storable = 0 < len(version) <= _VERSION_CHARS_MAX
                subscription.sent[name] = version if is_storable else _UNKNOWN
                subscription.dirty.add(name)

    def _compose(self, subscription: _DeltaSubscription) -> Response | None:
        """Compare some dirty names with what the client has, and return any response to send."""
        changed = list[Resource]()
        gone = list[str]()
        size = 0

        for name in subscription.due():
            if size > RESPONSE_BYTES_MAX:
                break
            if subscription.withholds(self._finder, name):
                continue  # This node lacks a remote site's endpoints, so the client keeps its own.

            resource = subscription.refresh(self._finder, name)
            sent_version = subscription.sent.pop(name, None)
            if resource is not None:
                subscription.sent[name] = resource.version
                if sent_version != resource.version:
                    if sent_version is not None:
                        subscription.note_replaced(name)
                    changed.append(resource)
                    size += len(resource.body)
            elif name in subscription.names:
                # The client has asked for a name that does not exist. It is told only once.
                subscription.sent[name] = _GONE
                if sent_version != _GONE:
                    gone.append(name)
            elif sent_version not in (None, _GONE) and subscription.covers(name):
                # The client had this resource only through its wildcard subscription.
                gone.append(name)

        owes_empty_response = subscription.must_respond and not subscription.dirty
        if changed or gone or owes_empty_response:
            return self._respond(subscription, changed, gone)
        return None
