"""Present the registry's own nodes as instances of the ``consul`` service."""

from collections.abc import Mapping
from typing import Final

from waypost._net.host_port import split_host_port
from waypost.model import Instance, Record

OWN_SERVICE: Final = "consul"
OWN_META: Final[Mapping[str, str]] = {"consul-network-segment": ""}
"""The node metadata of a Consul server that belongs to no network segment."""


def own_records(nodes: Mapping[str, str]) -> dict[str, Record]:
    """Convert a mapping of node names to native addresses into ``consul`` service records."""
    return {
        name: Record(
            Instance(OWN_SERVICE, name, *split_host_port(address)),
            *("passing", 0, "", False, "", 0),
        )
        for name, address in nodes.items()
    }
