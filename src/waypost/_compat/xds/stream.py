"""Decide in which order the responses of one xDS stream are sent.

A stream has up to four subscriptions, one for each kind. This module does no I/O or encoding.
``sotw`` and ``delta`` define how the two protocol variants interpret requests and build responses.

Each call of ``take`` is one step. A subscription is idle while it has neither dirty resources nor
an outstanding response.

Envoy must never have a route to a cluster that it cannot use, so a change is sent in this order:

1. The new and the changed clusters.
2. Their endpoints. Envoy needs those of a replaced cluster again, even if they are the same as
   before.
3. The routes, once the client has acknowledged the new clusters.
4. The removal of the retired clusters, which the routes no longer use, once the client has
   acknowledged the routes.

The ``cluster_order`` of the CDS subscription records which of these actions are pending.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Any

from waypost._compat.xds.resources import CDS, EDS, IN_ORDER, RDS, Kind, Resource, Response
from waypost._compat.xds.subscription import ResourceFinder, Subscription
from waypost.model import ServiceName


class XdsStream[SubscriptionT: Subscription[Any]](ABC):
    """The subscriptions of one stream, and the order in which their responses are sent."""

    def __init__(self, finder: ResourceFinder) -> None:
        self._finder = finder
        self._subscriptions: dict[Kind, SubscriptionT] = {}
        self._nonce = 0

    @property
    def size(self) -> int:
        """The approximate number of bytes that the stream's subscriptions use."""
        return sum(subscription.total_size for subscription in self._subscriptions.values())

    @property
    def endpoints(self) -> SubscriptionT | None:
        return self._subscriptions.get(EDS)

    def ignores(self, kind: Kind) -> bool:
        """Return True if the client's request for this type is unsupported and gets no response."""
        return kind not in self._subscriptions or self._subscriptions[kind].is_unsupported

    def touch(self, services: Collection[ServiceName]) -> bool:
        """Mark changed services as dirty. Return True if this stream is affected."""
        namespace = self._finder.namespace
        touched = [
            subscription.touch(services, namespace) for subscription in self._subscriptions.values()
        ]
        return any(touched)

    def touch_all(self) -> None:
        for subscription in self._subscriptions.values():
            subscription.touch_all(self._finder)

    def due(self) -> list[tuple[Kind, str]]:
        """Return the resources that ``take`` may have to encode."""
        ready = filter(self._may_send, self._subscriptions.values())
        return [(subscription.kind, name) for subscription in ready for name in subscription.due()]

    def _may_send(self, subscription: SubscriptionT) -> bool:
        """Return False if a subscription must wait for an ACK.

        Every subscription waits for the ACK of its own response. Routes also wait for the ACK of a
        new cluster, because Envoy fails a request whose route names a cluster that is not ready.
        Envoy sends that ACK only when it has the cluster's endpoints.
        """
        clusters = self._subscriptions.get(CDS)
        if subscription.kind == RDS and clusters and clusters.cluster_order.delays_routes:
            return clusters.is_idle and subscription.outstanding is None
        return subscription.outstanding is None

    def take(self) -> Response | None:
        """Take one step, and return the next response if it is complete.

        If the result is None and ``due`` is not empty, call this method again.
        """
        clusters = self._subscriptions.get(CDS)
        if clusters:
            self._repeat_endpoints(clusters)
            self._release_routes(clusters)

        for kind in IN_ORDER:
            subscription = self._subscriptions.get(kind)
            if subscription is None or not self._may_send(subscription):
                continue

            response = self._take_step(subscription)
            is_finished = subscription.dirty.end_step()
            if response is not None:
                return response
            if not is_finished:
                return None  # The later types wait until this type has been looked up completely.

        if clusters:
            self._remove_retired(clusters)
        return None

    def _take_step(self, subscription: SubscriptionT) -> Response | None:
        """Look up some of a subscription's dirty resources, and return any resulting response."""
        if subscription.is_unsupported:
            # An empty response would make Envoy delete its listeners without a warning.
            subscription.must_respond = False

        response = self._compose(subscription)
        subscription.outstanding = response
        if response is None:
            # A draining instance may be waiting to learn that the client is up to date.
            subscription.receipts.confirm_accepted()
        return response

    def _repeat_endpoints(self, clusters: SubscriptionT) -> None:
        """Schedule the endpoints of the replaced clusters, after those clusters have been sent.

        Envoy holds back a changed cluster, and all later ones, until it gets the endpoints again.
        """
        replaced = clusters.cluster_order.replaced
        if not replaced:
            return
        if clusters.must_respond:
            return  # The response with the replaced clusters has not been composed yet.

        endpoints = self.endpoints
        if endpoints is not None:
            for name in replaced:
                endpoints.resend(name)

        # A client that reconnects subscribes to endpoints before it acknowledges the clusters.
        may_subscribe_later = endpoints is None and not clusters.is_idle
        if not may_subscribe_later:
            replaced.clear()

    def _release_routes(self, clusters: SubscriptionT) -> None:
        """Stop delaying the routes once the client has acknowledged all clusters."""
        if clusters.is_idle:
            clusters.cluster_order.delays_routes = False

    def _remove_retired(self, clusters: SubscriptionT) -> None:
        """Schedule the removal of the retired clusters, once the routes have been acknowledged."""
        routes = self._subscriptions.get(RDS)
        if routes is None or routes.is_idle:
            # The next step looks the clusters up, and removes those that no longer exist.
            retired = clusters.cluster_order.retired
            clusters.dirty.add_all(retired)
            retired.clear()

    def _respond(
        self, subscription: SubscriptionT, resources: list[Resource], removed: list[str]
    ) -> Response:
        subscription.must_respond = False
        self._nonce += 1
        return Response(subscription.kind, str(self._nonce), resources, removed)

    @abstractmethod
    def _compose(self, subscription: SubscriptionT) -> Response | None:
        """Process the names that are due, and return a response if one is complete."""
