"""Present the registry's own nodes as instances of the ``consul`` service."""

from collections.abc import Mapping
from typing import Final

from waypost._base.net.host_port import split_host_port
from waypost.model import Instance, Record

OWN_SERVICE: Final = "consul"

# The node metadata of a Consul server that belongs to no network segment.
OWN_META: Final[Mapping[str, str]] = {"consul-network-segment": ""}


def own_records(nodes: Mapping[str, str]) -> dict[str, Record]:
    """Convert a mapping of node names to native addresses into ``consul`` service records."""
    records: dict[str, Record] = {}
    for name, address in nodes.items():
        host, port = split_host_port(address)
        instance = Instance(OWN_SERVICE, name, host, port)
        records[name] = Record(
            instance, health="passing", since_ms=0, why="", suspect=False, session="", revision=0
        )
    return records
