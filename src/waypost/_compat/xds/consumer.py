"""Register the client of an xDS stream as a consumer of the services that it uses.

A client consumes the services whose endpoints it requests and is allowed to see. The node needs to
know its consumers for three purposes:

- The dependency graph shows who calls each service.
- The drain of an instance waits for a receipt from each consumer.
- The access log records the requests that were denied.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from waypost._base.protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost._compat.xds.stream import XdsStream
from waypost._compat.xds.subscription import Receipt, Subscription
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.needs import RESOLVE
from waypost._server.registry.auth.principals import Principal, identity_name
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.model import ServiceName

# The number of services above which a client is considered a proxy. The dependency graph omits
# proxies, because it would have to connect them to every service.
_PROXY_SERVICES: Final = 64


class AdmittedClient(NamedTuple):
    # The client's identity and grants, or None if the stream has unrestricted access.
    principal: Principal | None

    # The client's address, and the account that the stream's memory and CPU time count toward.
    info: ClientInfo
    # A function that raises an error once the stream must end. The stream calls it regularly.
    check_access: Callable[[], None]
    # The namespace of the names that specify none, unless the client selects another.
    namespace: str


class XdsConsumer:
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
        self._services: set[ServiceName] = set()  # The subscribed services that the client may see.
        # The subscribed services that the client may not see.
        self._denied: set[ServiceName] = set()
        # The services for which the dependency graph currently lists this client.
        self._in_graph: set[ServiceName] = set()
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
        if changes := endpoints.index.take_changes():
            self._apply(changes)

    def reauthorize(self) -> None:
        """Apply the principal's new grants to the subscriptions."""
        self._apply(dict.fromkeys(self._services | self._denied, True))

    def _apply(self, changes: dict[ServiceName, bool]) -> None:
        """Record for each service that the client has subscribed (True) or unsubscribed (False)."""
        may_see = self._registry.view(self._principal).across_sites().catalog.shows
        for service, is_subscribed in changes.items():
            self._services.discard(service)
            self._denied.discard(service)
            if is_subscribed and may_see(service):
                self._services.add(service)
                if self._principal is not None:
                    self._principal.needs.add(RESOLVE, service)
            elif is_subscribed:
                self._denied.add(service)
                self._client_info.note("denied", f"resolve {service}")

        is_proxy = len(self._services) > _PROXY_SERVICES
        self._show_in_graph(set() if is_proxy else set(self._services))

    def _show_in_graph(self, services: set[ServiceName]) -> None:
        consumers = self._registry.node.observers.consumers
        for service in self._in_graph - services:
            consumers.remove(service, self._consumer)
        for service in services - self._in_graph:
            consumers.add(service, self._consumer)
        self._in_graph = services

    def request_receipt(self, service: ServiceName, done: Callable[[], None]) -> Receipt | None:
        """Request a receipt for a service's endpoints, or return None if the client has none."""
        endpoints: Subscription[Any] | None = self._stream.endpoints
        if endpoints is None or service not in self._services:
            return None
        return endpoints.request_receipt(service, done)

    def end(self, *, is_cut_off: bool) -> None:
        """Handle the end of the stream.

        If the client has left by itself, drains stop waiting for its receipts. A client that was
        cut off may still use its old endpoints, so its receipts remain unconfirmed.
        """
        self._show_in_graph(set())
        self._services.clear()
        if self._stream.endpoints is not None and not is_cut_off:
            self._stream.endpoints.receipts.confirm_all()
