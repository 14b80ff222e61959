"""Record the permissions that DNS clients have used, which are called their needs.

A DNS query has no credentials, so the grants of the identity ``dns`` apply to all DNS clients.
"""

from waypost._protocol.access.credentials import DNS
from waypost._protocol.access.identities import IMPLIED, Grants
from waypost._protocol.versions import V2
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.needs import RESOLVE, Needs
from waypost._server.registry.node import Node
from waypost.model import ServiceName, namespace_of, qualified


def is_dns_local_only(catalog: Catalog) -> bool:
    """Return True if the nodes' DNS ports answer only loopback, until an admin allows ``dns``.

    The implied grants of ``dns`` serve only the nodes' own machines and the agents.
    """
    if not catalog.identities.is_enforced or catalog.version < V2:
        return False
    dns = catalog.identities.by_name.get(DNS)
    return dns is None or dns.grants == Grants()  # A revocation stores empty grants.


class DnsNeeds:
    """The needs of all DNS clients of one node together.

    The DNS server only notes its queries in ``lookups``. ``collect`` converts them into ``needs``.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.lookups: dict[tuple[ServiceName, ...], str] = {}
        """The services of the latest DNS queries, each with the namespace of its client."""
        self.needs = Needs()
        self.latest_remote: tuple[str, int] | None = None
        """The address of the latest client on another machine that was served, and the time."""

    def collect(self) -> None:
        """Move the queries from ``lookups`` into ``needs``."""
        dns_identity = self._node.catalog.identities.by_name.get(DNS, IMPLIED[DNS])
        dns_namespace = dns_identity.grants.namespace
        for services, client_namespace in self.lookups.items():
            for service in services:
                self.needs.add(RESOLVE, _name_in_grants(service, client_namespace, dns_namespace))
        self.lookups.clear()


def _name_in_grants(service: ServiceName, client_namespace: str, dns_namespace: str) -> str:
    """Return the name that the identity ``dns`` must be granted for a client to see a service.

    The grants of ``dns`` for its own namespace apply in each client's namespace. If ``dns`` is in
    "prod", a client in "test" thus sees "test/orders" if ``dns`` may resolve "prod/orders".
    """
    if namespace_of(service) != client_namespace:
        return service
    return qualified(service.removeprefix(f"{client_namespace}/"), dns_namespace)
