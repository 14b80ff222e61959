"""The state-of-the-world (SotW) xDS protocol, which gRPC uses and Envoy supports.

``receive`` processes requests, ``touch`` marks changed services, and ``take`` returns the next
response. A slow client receives only the latest state when it catches up, and costs only the set of
changed names in the meantime.

- Every request lists the client's full subscription, which is applied regardless of the nonce. An
  ACK or NACK only counts if its nonce matches the latest response.
- An ACK triggers no response. Resources are only resent if the client starts over by sending a
  request without a nonce, either after it has used a nonce or with an unchanged subscription.
- A listener or cluster response contains all subscribed resources, and omitted resources are
  deleted. A route or endpoint response contains only the changed resources.

See "State of the World" in the xDS protocol specification.
"""

import msgspec

from waypost._server.api.xds.resources import FULL_STATE_KINDS, IN_ORDER, Kind, Resource
from waypost._server.api.xds.stream import (
    RESPONSE_BYTES_MAX,
    WILDCARD,
    Nack,
    Response,
    Subscription,
    XdsStream,
)


class SotwRequest(msgspec.Struct, frozen=True, gc=False):
    kind: Kind
    names: tuple[str, ...]
    nonce: str = ""
    version: str = ""
    """The version of the last response that the client accepted.

    The client may have received that response on an earlier stream or from another node.
    """
    error: str | None = None


class _SotwSubscription(Subscription[Resource]):
    """A subscription that tracks which resources have been sent to the client."""

    __slots__ = ("has_named", "has_responded")

    def __init__(self, kind: Kind) -> None:
        super().__init__(kind)
        self.has_named = False
        """True if the client has ever requested a resource by name.

        Until then, an empty list of names means a wildcard subscription.
        """
        self.has_responded = False


class SotwStream(XdsStream[_SotwSubscription]):
    def receive(self, request: SotwRequest) -> Nack | None:
        """Process a request. If the client rejected the last response, return a ``Nack``."""
        if request.kind not in IN_ORDER:
            # Ignore the request, because xDS has no way to report an unsupported resource type.
            return None
        subscription = self._subscriptions.get(request.kind)
        if subscription is None:
            subscription = self._subscriptions[request.kind] = _SotwSubscription(request.kind)
            self._set_names(subscription, request.names)
            return None
        refusal = subscription.settle(request.nonce, request.error)
        subscription.has_responded = subscription.has_responded or bool(request.nonce)
        wanted_before = (subscription.wildcard, set(subscription.names))
        self._set_names(subscription, request.names)
        wants_no_more = wanted_before == (subscription.wildcard, set(subscription.names))
        if not request.nonce and (subscription.has_responded or wants_no_more):
            self._begin_again(subscription)
        return refusal

    def _begin_again(self, subscription: _SotwSubscription) -> None:
        """Reset the subscription so that all of its resources are sent again."""
        subscription.outstanding = None
        subscription.sent.clear()
        subscription.touch_all(self._source)
        subscription.owes = True

    def _set_names(self, subscription: _SotwSubscription, names: tuple[str, ...]) -> None:
        subscription.has_named = subscription.has_named or bool(names)
        is_wild = WILDCARD in names or (
            subscription.kind in FULL_STATE_KINDS and not subscription.has_named
        )
        if is_wild and not subscription.wildcard:
            subscription.begin_wildcard(self._source)
        subscription.wildcard = is_wild
        wanted = dict.fromkeys(name for name in names if name != WILDCARD)
        dropped = [name for name in subscription.names if name not in wanted]
        subscription.drop(dropped)
        # Recheck the dropped names, because the wildcard subscription may still include them.
        if subscription.wildcard:
            subscription.dirty.update(dict.fromkeys(dropped))
        subscription.add([name for name in wanted if name not in subscription.names])
        for name in [name for name in subscription.sent if not subscription.covers(name)]:
            # No removal has to be sent, because the client discards a resource when it
            # unsubscribes.
            del subscription.sent[name]

    def _compose(self, kind: Kind, subscription: _SotwSubscription) -> Response | None:
        changed: dict[str, Resource] = {}
        gone: list[str] = []
        left: dict[str, None] = {}
        size = 0
        for name in subscription.dirty:
            if size > RESPONSE_BYTES_MAX and kind not in FULL_STATE_KINDS:
                left[name] = None
                continue
            resource = subscription.find(self._source, name)
            before = subscription.sent.get(name)
            if resource is None:
                if before is not None and kind in FULL_STATE_KINDS:
                    gone.append(name)
            elif before is None or before.version != resource.version:
                changed[name] = resource
                size += len(resource.body)
        for name, resource in changed.items():
            # Only a full-state response repeats unchanged resources, so only it needs their bodies.
            is_repeated = kind in FULL_STATE_KINDS
            subscription.sent[name] = (
                resource if is_repeated else Resource(name, resource.version, b"")
            )
        for name in gone:
            del subscription.sent[name]
        subscription.dirty = left
        if not (changed or gone or subscription.owes):
            return None
        subscription.owes = False
        is_whole = kind in FULL_STATE_KINDS
        self._nonce += 1
        subscription.outstanding = Response(
            kind, str(self._nonce), list((subscription.sent if is_whole else changed).values())
        )
        return subscription.outstanding
