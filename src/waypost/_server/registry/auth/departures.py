"""Remember which services the recently disconnected native clients have looked up.

Before a permission is taken away, ``features/access/in_use`` looks for clients that still need it.
A client that has moved to another node has recorded nothing there yet, so the check also considers
what the client has looked up on its previous connection.
"""

from typing import Final

from waypost._server.registry.auth.needs import Needs
from waypost._server.registry.auth.seen_clients import ClientDescription, SeenClient
from waypost._server.registry.node import Node
from waypost._server.tenants import tenant_of

_DEPARTED_MAX: Final = 1_024
"""The maximum number of closed connections whose lookups are kept. It limits memory."""


class Departures:
    """The native clients that have disconnected from one node most recently."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.by_tenant: dict[str, dict[str, SeenClient]] = {}
        """The clients by tenant (a group of identities) and then by client id, oldest first."""

    def add(self, client: ClientDescription) -> None:
        """Keep a native client's lookups, because its next connection starts without a record."""
        principal = client.principal
        if principal is None:
            return

        names = [name for name in principal.needs.resolved if self._node.catalog.service(name)]
        if not names:
            return

        if sum(map(len, self.by_tenant.values())) >= _DEPARTED_MAX:
            self._forget_one()

        needs = Needs()
        needs.resolved = dict.fromkeys(names)
        of_tenant = self.by_tenant.setdefault(tenant_of(principal.identity.name), {})
        of_tenant[client.client_id] = SeenClient(
            principal.identity.name, b"", client.address, client.protocol, needs=needs
        )

    def _forget_one(self) -> None:
        """Remove the oldest entry of the largest tenant, so that no tenant can hide the others."""
        largest = max(self.by_tenant.values(), key=len)
        oldest = largest.pop(next(iter(largest)))
        if not largest:
            del self.by_tenant[tenant_of(oldest.identity)]
