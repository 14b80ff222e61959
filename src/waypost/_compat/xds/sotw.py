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


class SotwRequest(msgspec.Struct, frozen=True, gc=False):
    """A decoded request, which lists all names that the client wants of one resource type."""

    kind: Kind
    names: tuple[str, ...]
    nonce: str = ""
    # The version of the last response that the client accepted. The client may have received that
    # response on an earlier stream or from another node.
    version: str = ""
    error: str | None = None
    namespace: str = ""


class _SotwSubscription(Subscription[Resource]):
    """A subscription that tracks which resources have been sent to the client."""

    __slots__ = ("has_named", "has_responded")

    def __init__(self, kind: Kind) -> None:
        super().__init__(kind)
        # True if the client has ever requested a resource by name. Until then, an empty list of
        # names means a wildcard subscription.
        self.has_named = False
        # True if the client has ever acknowledged or rejected a response, by sending a nonce.
        self.has_responded = False


class SotwStream(XdsStream[_SotwSubscription]):
    def receive(self, request: SotwRequest) -> Nack | None:
        """Process a request. If the client rejected the last response, return a ``Nack``."""
        if request.kind not in IN_ORDER:
            return None  # xDS has no way to report an unsupported resource type.

        subscription = self._subscriptions.get(request.kind)
        if subscription is None:
            subscription = _SotwSubscription(request.kind)
            self._subscriptions[request.kind] = subscription
            self._set_names(subscription, request.names)
            if request.version:
                # The client has reconnected, and still has these resources from its earlier stream.
                subscription.inherit(request.names)
            return None

        # A request also acknowledges or rejects the response with its nonce.
        rejection = subscription.settle(request.nonce, request.error)
        has_changed = self._set_names(subscription, request.names)

        if request.nonce:
            subscription.has_responded = True
        else:
            # A client has no nonce to send if it changes its names before the first response has
            # arrived. Any other request without a nonce means that the client starts over.
            is_early_change = has_changed and not subscription.has_responded
            if not is_early_change:
                self._begin_again(subscription)
        return rejection

    def _begin_again(self, subscription: _SotwSubscription) -> None:
        """Reset the subscription so that all of its resources are sent again."""
        subscription.outstanding = None  # Stop waiting for the ACK of the last response.
        subscription.sent.clear()
        subscription.touch_all(self._finder)
        subscription.must_respond = True

    def _set_names(self, subscription: _SotwSubscription, names: tuple[str, ...]) -> bool:
        """Replace the subscribed names, and return True if that changed the subscription."""
        if names:
            subscription.has_named = True
        is_implicit_wildcard = subscription.kind in FULL_STATE_KINDS and not subscription.has_named
        is_wildcard = WILDCARD in names or is_implicit_wildcard
        was_wildcard = subscription.is_wildcard

        # Every ACK repeats the subscription, and this comparison is much faster than the rest.
        if is_wildcard == was_wildcard and names == tuple(subscription.names):
            return False

        wanted = dict.fromkeys(names)
        wanted.pop(WILDCARD, None)
        dropped = [name for name in subscription.names if name not in wanted]
        added = [name for name in wanted if name not in subscription.names]

        # A wildcard begins before the names change and ends afterward. A resource that moves
        # between the wildcard and the names is thus wanted throughout, and stays in ``sent``.
        if is_wildcard and not was_wildcard:
            subscription.begin_wildcard(self._finder)
        subscription.drop(dropped)
        if is_wildcard:
            subscription.dirty.add_all(dropped)  # Check whether the wildcard includes them.
        subscription.add(added)
        if not is_wildcard:
            subscription.end_wildcard()

        return bool(dropped or added) or is_wildcard != was_wildcard

    def _compose(self, subscription: _SotwSubscription) -> Response | None:
        if subscription.kind in FULL_STATE_KINDS:
            return self._compose_full_state(subscription)
        return self._compose_changes(subscription)

    def _compose_full_state(self, subscription: _SotwSubscription) -> Response | None:
        """Take one step toward a response with all subscribed listeners or clusters."""
        for name in subscription.due():
            self._update_full_state(subscription, name)

        # The client deletes the omitted resources, so wait until every name has been looked up.
        if subscription.dirty or not subscription.must_respond:
            return None
        return self._respond(subscription, list(subscription.sent.values()), removed=[])

    def _update_full_state(self, subscription: _SotwSubscription, name: str) -> None:
        """Look up one resource. If it has changed, update ``sent`` and require a response."""
        resource = subscription.refresh(self._finder, name)
        previous = subscription.sent.get(name)
        if resource is None:
            if previous is not None:
                del subscription.sent[name]
                subscription.must_respond = True
        elif _is_new_version(resource, previous):
            if previous is not None:
                subscription.note_replaced(name)  # Envoy needs a changed cluster's endpoints again.
            subscription.sent[name] = resource
            subscription.must_respond = True

    def _compose_changes(self, subscription: _SotwSubscription) -> Response | None:
        """Take one step, and return a response with the routes or endpoints that have changed."""
        changed: list[Resource] = []
        size = 0
        for name in subscription.due():
            if size > RESPONSE_BYTES_MAX:
                break
            if subscription.withholds(self._finder, name):
                continue  # This node lacks a remote site's endpoints, so the client keeps its own.

            resource = subscription.refresh(self._finder, name)
            if resource is not None and _is_new_version(resource, subscription.sent.get(name)):
                changed.append(resource)
                size += len(resource.body)
                # Later responses do not repeat the resource, so only its version is stored.
                subscription.sent[name] = Resource(name, resource.version, body=b"")

        needs_empty_response = subscription.must_respond and not subscription.dirty
        if changed or needs_empty_response:
            return self._respond(subscription, changed, removed=[])
        return None


def _is_new_version(resource: Resource, previous: Resource | None) -> bool:
    return previous is None or previous.version != resource.version
