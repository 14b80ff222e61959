"""The interface through which the DNS zone reads the catalog. ``CatalogView`` implements it.

A client's ``scope`` is its namespace and its grants, or None if it sees everything.
"""

from collections.abc import Mapping
from typing import Protocol

from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row
from waypost._server.registry.namespaces import DnsScope
from waypost.model import Record


class ZoneData(Protocol):
    """The catalog data that the zone reads."""

    @property
    def revision(self) -> int:
        """The current catalog revision."""
        ...

    @property
    def age_ms(self) -> int:
        """An upper bound on how stale this node's data is, in milliseconds."""
        ...

    def service(self, name: str) -> Mapping[str, Record] | None:
        """Return a service's instances, keyed by id.

        Return None if the service has no instances or is hidden from DNS clients.
        """
        ...

    def rows(self, name: str) -> list[Row]:
        """Return the encoded instances of a service that ``service`` has returned."""
        ...

    def routing(self, name: str) -> RoutingRule | None:
        """Return the routing rule of a service that ``service`` has returned."""
        ...

    def awaits_site(self, name: str) -> bool:
        """Return True if the name cannot be resolved until a remote site has been copied."""
        ...

    def awaits_providers(self, names: tuple[str, ...]) -> bool:
        """Return True if the registry was just restored, and no name has a confirmed instance."""
        ...

    def hides(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if DNS must not reveal anything about a service, even whether it exists."""
        ...

    def has_service_below(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if the client may see a service such as "eu.NAME"."""
        ...

    def has_node_below(self, name: str, scope: DnsScope | None) -> bool:
        """Return True if the client may see a node such as "web-1.NAME"."""
        ...

    def service_revision(self, name: str) -> int | None:
        """Return the revision of a service's latest change, or None if it has no instances."""
        ...

    def hosts_of_node(self, name: str, scope: DnsScope | None) -> list[str]:
        """Return the known addresses of a machine."""
        ...

    def meta_of_node(self, name: str, scope: DnsScope | None) -> Mapping[str, str]:
        """Return the metadata of a machine."""
        ...

    def nodes_at(self, address: bytes, scope: DnsScope | None) -> list[str]:
        """Return the names of the machines and cluster members that have this address."""
        ...

    def services_at(self, address: bytes) -> list[str]:
        """Return the names of the services that have a usable instance at this address."""
        ...
