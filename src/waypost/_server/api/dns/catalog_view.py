"""The catalog as clients see it: services by name, and machines and services by address.

A registry of more than ``INDEXED_MAX`` instances finds no services by their address.
"""

from collections.abc import Mapping
from typing import Final

from waypost._protocol.host_port import split_host_port
from waypost._server.api.dns.names import read_host
from waypost._server.registry.reads.own_service import OWN_META, OWN_SERVICE, own_records
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost.model import Record, resolvable

INDEXED_MAX: Final = 50_000


class CatalogView:
    """The catalog as clients of this door see it."""

    def __init__(self, reads: ReadView, address: str = "") -> None:
        """``address``: of this node's native port."""
        self._address = address
        self._look_at(reads)

    def look_at(self, reads: ReadView) -> None:
        """Show this view from now on, and nothing that was kept of the one before."""
        self.close()
        self._look_at(reads)

    def _look_at(self, reads: ReadView) -> None:
        self._reads = reads
        self._across = reads.across_sites()
        self._by_address = InstanceIndex(reads, _address_of)
        self._servers: tuple[int, dict[str, str]] = (0, {})
        """A number that falls with each change of the registry's own nodes, and these nodes."""
        self._nodes: tuple[object, dict[bytes, list[str]]] = (None, {})

    @property
    def revision(self) -> int:
        return self._across.catalog.revision

    @property
    def age_ms(self) -> int:
        """How old it may be."""
        return self._reads.age_ms

    @property
    def advertised_host(self) -> str:
        """Where other nodes reach this one; empty if there are no others."""
        return split_host_port(dict(self._reads.servers()).get(self._reads.name, ""))[0]

    def service(self, name: str) -> Mapping[str, Record] | None:
        """The instances of a service, by id; None if it has none."""
        if self.hides(name):
            return None
        found = self._across.catalog.service(name)
        return own_records(self._members()) if found is None and name == OWN_SERVICE else found

    def hides(self, name: str) -> bool:
        """Whether nothing may be told of a service."""
        return not self._across.catalog.shows(name)

    def awaits_site(self, name: str) -> bool:
        """Return whether a name resolves to a site whose first snapshot has not arrived."""
        if self.hides(name):
            return False
        return any(not site.cluster for site in self._across.locate(name).sites)

    def service_revision(self, name: str) -> int | None:
        """The revision of its latest change; None if it has no instance."""
        if self.hides(name):
            return None
        found = self._across.catalog.service_revision(name)
        if found is None and name == OWN_SERVICE:
            members = self._members()
            if members != self._servers[1]:
                self._servers = self._servers[0] - 1, members  # below every revision
            return self._servers[0]
        return found

    def hosts_of_node(self, name: str) -> list[str]:
        """The addresses of a machine or of a node of the registry; its name is in lower case.

        Its registered address comes first.  The addresses of the instances on it, which may be
        those of containers, stand in only where nothing else is known.
        """
        reads = self._reads
        written = self._written(name)
        if written:
            entry = reads.catalog.nodes.entries.get(written)
            if entry is not None and entry.address:
                return [entry.address]
        own = [
            split_host_port(address)[0]
            for node, address in self._members().items()
            if node.lower() == name
        ]
        on_it = reads.catalog.nodes.each_on(written)
        return own or sorted({reads.record(*key).instance.host for key in on_it})

    def meta_of_node(self, name: str) -> Mapping[str, str]:
        """The metadata that was registered for a node."""
        entry = self._reads.catalog.nodes.entries.get(self._written(name))
        if entry is None or not entry.meta:
            return OWN_META if any(name == each.lower() for each in self._members()) else {}
        return entry.meta

    def nodes_at(self, address: bytes) -> list[str]:
        """The machines that were registered with an address, and members of the cluster."""
        catalog, members = self._reads.catalog, self._members()
        state = catalog.nodes.revision, members
        if self._nodes[0] != state:
            places = {name: split_host_port(each)[0] for name, each in members.items()}
            places |= {name: e.address for name, e in catalog.nodes.entries.items() if e.address}
            found: dict[bytes, list[str]] = {}
            for name, host in sorted(places.items()):
                there = read_host(host)
                if isinstance(there, bytes):
                    found.setdefault(there, []).append(name)
            self._nodes = state, found
        return self._nodes[1].get(address, [])

    def services_at(self, address: bytes) -> list[str]:
        """The services that have a usable instance on an address, by name."""
        if self._reads.catalog.services.instance_count > INDEXED_MAX:
            self.close()
            return []
        by_service: dict[str, list[Record]] = {}
        for record in self._by_address.find_at_once(address):
            by_service.setdefault(record.instance.service, []).append(record)
        return [service for service, records in by_service.items() if resolvable(records)]

    def close(self) -> None:
        self._by_address.close()

    def _members(self) -> dict[str, str]:
        """The nodes of the registry itself, and their native addresses."""
        servers = self._reads.servers()
        if not servers and self._address:
            return {self._reads.name: self._address}
        return dict(servers)

    def _written(self, name: str) -> str:
        """The node's name as it was registered; empty if none is known by that name."""
        return max(self._reads.catalog.nodes.spellings(name), default="")


def _address_of(record: Record) -> list[bytes]:
    host = read_host(record.instance.host)
    return [host] if isinstance(host, bytes) else []
