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

A ``Subscription`` holds the state for one resource type: ``dirty`` has the names that may have
changed, ``sent`` has what the client has received, and ``owes`` is True if a response is due.

See "State of the World" in the xDS protocol specification.
"""

import msgspec

from waypost._compat.xds.resources import FULL_STATE_KINDS, IN_ORDER, Kind, Resource
from waypost._compat.xds.responses import RESPONSE_BYTES_MAX, Nack, Response
from waypost._compat.xds.stream import XdsStream
from waypost._compat.xds.subscription import WILDCARD, Subscription


class SotwRequest(msgspec.Struct, frozen=True, gc=False):
    """A decoded request, which lists all names that the client wants of one resource type."""

    kind: Kind
    names: tuple[str, ...]
    nonce: str = ""
    version: str = ""
    """The version of the last response that the client accepted.

    The client may have received that response on an earlier stream or from another node.
    """
    error: str | None = None
    namespace: str = ""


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
        """True if the client has ever acknowledged or rejected a response, by sending a nonce."""


class SotwStream(XdsStream[_SotwSubscription]):
    """The protocol state of one state-of-the-world stream."""

    def receive(self, request: SotwRequest) -> Nack | None:
        """Process a request. If the client rejected the last response, return a ``Nack``."""
        if request.kind not in IN_ORDER:
            # Ignore the request, because xDS has no way to report an unsupported resource type.
            return None

        subscription = self._subscriptions.get(request.kind)
        if subscription is None:
            subscription = _SotwSubscription(request.kind)
            self._subscriptions[request.kind] = subscription
            self._set_names(subscription, request.names)
            subscription.inherit(request.names if request.version else ())
            return None

        rejection = subscription.settle(request.nonce, request.error)
        if request.nonce:
            subscription.has_responded = True
        has_changed = self._set_names(subscription, request.names)
        starts_over = not request.nonce and (subscription.has_responded or not has_changed)
        if starts_over:
            self._begin_again(subscription)
        return rejection

    def _begin_again(self, subscription: _SotwSubscription) -> None:
        """Reset the subscription so that all of its resources are sent again."""
        subscription.outstanding = None
        subscription.sent.clear()
        subscription.touch_all(self._source)
        subscription.owes = True

    def _set_names(self, subscription: _SotwSubscription, names: tuple[str, ...]) -> bool:
        """Replace the subscribed names, and return True if that changed the subscription."""
        if names:
            subscription.has_named = True
        is_implicit_wildcard = subscription.kind in FULL_STATE_KINDS and not subscription.has_named
        is_wildcard = WILDCARD in names or is_implicit_wildcard
        was_wildcard = subscription.wildcard

        # Every ACK repeats the subscription, and this comparison is much faster than the rest.
        if is_wildcard == was_wildcard and names == tuple(subscription.names):
            return False

        if is_wildcard and not was_wildcard:
            subscription.begin_wildcard(self._source)
        wanted = dict.fromkeys(names)
        wanted.pop(WILDCARD, None)
        dropped = [name for name in subscription.names if name not in wanted]
        added = [name for name in wanted if name not in subscription.names]

        subscription.drop(dropped)
        # Recheck the dropped names, because the wildcard subscription may still include them.
        if is_wildcard:
            subscription.dirty.update(dict.fromkeys(dropped))
        subscription.add(added)
        if not is_wildcard:
            subscription.end_wildcard()
        return bool(dropped or added) or is_wildcard != was_wildcard

    def _compose(self, subscription: _SotwSubscription) -> Response | None:
        """Compare some dirty names with what the client has, and return any response to send."""
        is_full_state = subscription.kind in FULL_STATE_KINDS
        sent = subscription.sent
        changed: list[Resource] = []
        size = 0

        for name in subscription.due():
            if size > RESPONSE_BYTES_MAX and not is_full_state:
                break
            if subscription.withholds(self._source, name):
                continue

            resource = subscription.refresh(self._source, name)
            before = sent.get(name)
            if resource is None:
                if before is not None and is_full_state:
                    del sent[name]
                    subscription.owes = True
            elif before is None or before.version != resource.version:
                if before is not None:
                    subscription.note_replaced(name)
                changed.append(resource)
                size += len(resource.body)
                # Only a full-state response repeats unchanged resources, so only it needs bodies.
                sent[name] = resource if is_full_state else Resource(name, resource.version, b"")
                subscription.owes = True

        # A full-state response must wait for all steps, because it deletes the omitted resources.
        needs_more_steps = bool(subscription.dirty) and (is_full_state or not changed)
        if needs_more_steps or not subscription.owes:
            return None

        subscription.owes = False
        self._nonce += 1
        resources = list(sent.values()) if is_full_state else changed
        return Response(subscription.kind, str(self._nonce), resources)
