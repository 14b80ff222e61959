"""Represent an xDS stream as a consumer: in drains, in the dependency graph and in the access log.

A client consumes the services whose endpoints it requests and may see.
"""

from collections.abc import Callable
from typing import Any, Final

from waypost._compat.xds.receipts import Receipt
from waypost._compat.xds.stream import XdsStream
from waypost._compat.xds.subscription import Subscription
from waypost._protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.needs import RESOLVE
from waypost._server.registry.auth.principals import Principal, identity_name
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.operations.services import NodeRegistry
from waypost.model import ServiceName

_PROXY_SERVICES: Final = 64
"""A client with more services is a proxy, which the graph would connect to every service."""


class XdsConsumer:
    """The client of one stream."""

    def __init__(
        self,
        registry: NodeRegistry,
        stream: XdsStream[Any],
        principal: Principal | None,
        client_info: ClientInfo,
    ) -> None:
        self._registry = registry
        self._stream = stream
        self._client_info = client_info
        self._principal = principal
        self._identity = identity_name(principal)
        self._name = ""
        self._services: set[ServiceName] = set()
        self._denied: set[ServiceName] = set()
        self._listed: set[ServiceName] = set()
        # An xDS client cannot report its load-balancing decisions.
        self._consumer = Consumer(
            self._identity, lambda: self._identity or self._name or "xds", lambda: None
        )

    def update(self, name: str) -> None:
        """Apply the changes to the stream's subscriptions. ``name`` is the client's own name."""
        self._name = name[:CONSUMER_CHARS_MAX]
        endpoints = self._stream.endpoints
        if endpoints is None:
            return
        if changes := endpoints.take_service_changes():
            self._apply(changes)

    def reauthorize(self) -> None:
        """Apply the principal's new grants to the subscriptions."""
        self._apply(dict.fromkeys(self._services | self._denied, True))

    def _apply(self, changes: dict[ServiceName, bool]) -> None:
        shows = self._registry.view(self._principal).across_sites().catalog.shows
        for service, is_subscribed in changes.items():
            self._services.discard(service)
            self._denied.discard(service)
            if is_subscribed and shows(service):
                self._services.add(service)
                if self._principal is not None:
                    self._principal.needs.add(RESOLVE, service)
            elif is_subscribed:
                self._denied.add(service)
                self._client_info.note("denied", f"resolve {service}")

        is_proxy = len(self._services) > _PROXY_SERVICES
        self._list(set() if is_proxy else set(self._services))

    def _list(self, services: set[ServiceName]) -> None:
        consumers = self._registry.node.observers.consumers
        for service in self._listed - services:
            consumers.remove(service, self._consumer)
        for service in services - self._listed:
            consumers.add(service, self._consumer)
        self._listed = services

    def request_receipt(self, service: ServiceName, done: Callable[[], None]) -> Receipt | None:
        """Request a receipt for a service's endpoints, or return None if the client has none."""
        endpoints: Subscription[Any] | None = self._stream.endpoints
        if endpoints is None or service not in self._services:
            return None
        return endpoints.request_receipt(service, done)

    def end(self, *, is_cut_off: bool) -> None:
        """Handle the end of the stream. Running drains count a cut-off client as unconfirmed."""
        self._list(set())
        self._services.clear()
        if self._stream.endpoints is not None and not is_cut_off:
            self._stream.endpoints.waive_receipts()
