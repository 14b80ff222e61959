"""Render nodes in Consul's JSON format.

There are three kinds of node:

- A registered node has an entry in the catalog.
- Each registry server is a node.
- Any other node exists only because an instance runs on it. That is the node that the instance
  names, or else a node named after the instance's host.
"""

import ipaddress
import uuid
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import chain
from typing import Any, Final

from waypost._base.net.host_port import split_host_port
from waypost._base.net.name_caches import name_cache
from waypost._base.protocol.health_checks import NodeEntry, NodeName
from waypost._compat.consul.filters import has_pairs
from waypost._compat.consul.names import node_of
from waypost._compat.consul.precedence import FIRST_RANK, rank_of
from waypost._server.catalog.transactions import IMPLIED_REVISION
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.own_service import OWN_META
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost.model import Instance

# The maximum number of entries in the node cache and in the address cache. The limit bounds memory
# use when the catalog is large.
_CACHED_MAX: Final = 4_096

# The UUID namespace in which a node without an id gets one that is derived from its name.
_NAMESPACE: Final = uuid.UUID("6f1ad3c3-5a0b-4b4e-9d8e-3f6f0f5b3a10")


@lru_cache(1)  # The servers rarely change.
def hosts_of(servers: tuple[tuple[str, str], ...]) -> Mapping[str, str]:
    """Return the host of each server by name, given the names and addresses."""
    return {name: split_host_port(address)[0] for name, address in servers}


def known_address(catalog: CatalogReader, server_hosts: Mapping[str, str], name: str) -> str:
    """Return the address of a registered node, a server or a node named by its IP, or ""."""
    entry = catalog.nodes.entries.get(name)
    if entry is not None and entry.address:
        return entry.address
    return server_hosts.get(name) or (name if ip_family(name) else "")


class NodesView:
    """Renders nodes in Consul's JSON format.

    Results are cached and never invalidated, so create a new view for each request.
    """

    __slots__ = ("_catalog", "_rendered", "datacenter", "servers")

    def __init__(
        self, catalog: CatalogReader, servers: list[tuple[str, str]], datacenter: str
    ) -> None:
        self._catalog = catalog
        self.datacenter = datacenter
        self.servers = hosts_of(tuple(servers))  # The host of each registry server, by name.
        self._rendered: dict[tuple[str, str], dict[str, Any]] = {}

    def address(self, name: str, default_address: str = "") -> str:
        """Return the address of a node or registry server.

        If no address is known, return ``default_address``, or the node's name if that is empty.
        """
        return self.known_address(name) or default_address or name

    def known_address(self, name: str) -> str:
        return known_address(self._catalog, self.servers, name)

    def render_node_of(self, instance: Instance) -> dict[str, Any]:
        return self.render(node_of(instance), instance.host)

    def render(self, name: str, default_address: str = "") -> dict[str, Any]:
        """Render the named node. ``default_address`` is used if the node has no address."""
        key = name, default_address
        node = self._rendered.get(key)
        if node is None:
            entry = self._catalog.nodes.entries.get(name) or NodeEntry(name)
            node = self.render_entry(entry, default_address)
            if len(self._rendered) < _CACHED_MAX:
                self._rendered[key] = node
        return node

    def render_entry(self, entry: NodeEntry, default_address: str = "") -> dict[str, Any]:
        """Render a node from ``entry``, which may differ from the node's entry in the catalog."""
        name = entry.name
        address = entry.address or self.address(name, default_address)
        return {
            "ID": entry.id or str(uuid.uuid5(_NAMESPACE, name)),
            "Node": name,
            "Address": address,
            "Datacenter": self.datacenter,
            "TaggedAddresses": entry.tagged_addresses or _tagged_addresses(address),
            "Meta": entry.meta or (OWN_META if name in self.servers else {}),
            "CreateIndex": entry.revision or IMPLIED_REVISION,
            "ModifyIndex": entry.revision or IMPLIED_REVISION,
        }

    async def list_all(self) -> Iterable[tuple[str, str]]:
        """Return a sorted (name, default address) pair for every node.

        The address is "" for a server or a registered node. For any other node, it is the host of
        the instance with the lowest rank, which belongs to the service that arrived there first.
        """
        catalog = self._catalog
        addresses = dict.fromkeys((*self.servers, *catalog.nodes.entries), "")
        ranks = dict.fromkeys(addresses, FIRST_RANK)  # No instance may replace these addresses.

        records = chain.from_iterable(map(catalog.records, catalog.service_names()))
        async for record in cooperatively(records):
            name = node_of(record.instance)
            rank = rank_of(catalog, record)
            if name not in ranks or rank < ranks[name]:
                addresses[name] = record.instance.host
                ranks[name] = rank

        return await sorted_cooperatively(addresses.items())


def has_meta(catalog: CatalogReader, name: NodeName, wanted: Mapping[str, str]) -> bool:
    entry = catalog.nodes.entries.get(name)
    return has_pairs({} if entry is None else entry.meta, wanted)


def _tagged_addresses(address: str) -> dict[str, str]:
    kind = ip_family(address)
    addresses = {"lan": address, "wan": address}
    if kind:
        addresses |= {f"lan_{kind}": address, f"wan_{kind}": address}
    return dict(sorted(addresses.items()))


@name_cache(_CACHED_MAX)
def ip_family(address: str) -> str:
    """Return ``ipv4`` or ``ipv6`` for an IP address, or an empty string for a hostname."""
    try:
        return f"ipv{ipaddress.ip_address(address).version}"
    except ValueError:
        return ""
