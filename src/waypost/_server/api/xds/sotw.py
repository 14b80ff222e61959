"""The state of the world: one stream of the protocol that gRPC speaks, and Envoy may.

Requests come in by ``receive``, changes by ``touch``; ``take`` yields what to send next.  So a
client that is slow to read or to answer is told the latest state when it comes back, and costs no
more than the names that changed meanwhile.

- Every request says all names that the client wants now, whatever response it answers: these
  always count.  Whether it takes or refuses a response is read only from the answer to the latest.
- A taken response is not answered.  What the client has is not told again, unless it asks as if it
  had nothing: without a nonce, after it answered one, or for what it wants already.
- A response with listeners or clusters holds all of them, and what it leaves out is deleted; one
  with routes or endpoints holds those that changed.

Source: the xDS protocol, "State of the World".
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
    """Of the latest response that it took, maybe on an earlier stream and from another node."""
    error: str | None = None


class _SotwSubscription(Subscription[Resource]):
    """A subscription, with the resources that the client has."""

    __slots__ = ("has_named", "has_responded")

    def __init__(self, kind: Kind) -> None:
        super().__init__(kind)
        self.has_named = False
        """No names mean all to one who never gave any; to another, they mean none."""
        self.has_responded = False


class SotwStream(XdsStream[_SotwSubscription]):
    def receive(self, request: SotwRequest) -> Nack | None:
        """Take in a request; returns what it refuses."""
        if request.kind not in IN_ORDER:
            return None  # there are none of it, and there is no way to say so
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
        """Tell everything anew."""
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
        if subscription.wildcard:  # which may list them too, or not
            subscription.dirty.update(dict.fromkeys(dropped))
        subscription.add([name for name in wanted if name not in subscription.names])
        for name in [name for name in subscription.sent if not subscription.covers(name)]:
            del subscription.sent[name]  # the client forgets it by itself

    def _compose(self, kind: Kind) -> Response | None:
        subscription = self._subscriptions.get(kind)
        if (
            subscription is None
            or subscription.outstanding is not None
            or not (subscription.dirty or subscription.owes)
        ):
            return None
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
        subscription.sent.update(changed)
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
