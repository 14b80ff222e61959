"""Decide in which order the responses of one xDS stream are sent.

A stream has up to four subscriptions: CDS (clusters), EDS (endpoints), LDS (listeners) and RDS
(routes). This module does no I/O or encoding. ``sotw`` and ``delta`` define how the two protocol
variants interpret requests and build responses.

A resource is *dirty* if it may have changed since it was last sent. Each call of ``take`` is one
*step*, which looks up a limited number of dirty resources. The response that results is
*outstanding* until the client accepts it (ACK) or rejects it (NACK).
"""

from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Any, Generic, TypeVar

from waypost._compat.xds.resources import CDS, EDS, IN_ORDER, RDS, Kind
from waypost._compat.xds.responses import Response
from waypost._compat.xds.subscription import Source, Subscription
from waypost.model import ServiceName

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
        if subscription.kind == RDS and clusters and clusters.cluster_order.delays_routes:
            return clusters.is_idle and subscription.outstanding is None
        return subscription.outstanding is None

    def take(self) -> Response | None:
        """Take one step, and return the next response if it is complete.

        If the result is None and ``due`` is not empty, call this method again.
        """
        clusters = self._subscriptions.get(CDS)
        routes = self._subscriptions.get(RDS)

        # Once the response with the changed clusters has been composed, ``owes`` is False, and
        # their endpoints can follow.
        if clusters and clusters.cluster_order.replaced and not clusters.owes:
            self._repeat_endpoints(clusters)
        if clusters and clusters.is_idle:
            clusters.cluster_order.delays_routes = False

        for kind in IN_ORDER:
            subscription = self._subscriptions.get(kind)
            if subscription is None or not self._may_send(subscription):
                continue

            if subscription.is_unsupported:
                # An empty response would make Envoy delete its listeners without a warning.
                subscription.owes = False
            subscription.outstanding = self._compose(subscription)
            subscription.check_receipts()
            # The later types must wait until every dirty resource of this type has been looked up.
            is_finished = subscription.end_step()
            if not is_finished or subscription.outstanding is not None:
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
            for name in clusters.cluster_order.replaced:
                if endpoints.sent.pop(name, None) is not None:
                    endpoints.dirty[name] = None
        # A client that reconnects may not have subscribed to endpoints yet. It does so before it
        # acknowledges the clusters, so keep the names until one of the two has happened.
        if endpoints is not None or clusters.is_idle:
            clusters.cluster_order.replaced.clear()

    @abstractmethod
    def _compose(self, subscription: _SubscriptionT) -> Response | None:
        """Process the names that are due, and return a response if one is complete."""
