"""Shows the registry's own nodes as instances of the service ``consul``."""

from collections.abc import Mapping
from typing import Final

from waypost._protocol.host_port import split_host_port
from waypost.model import Instance, Record

OWN_SERVICE: Final = "consul"
OWN_META: Final[Mapping[str, str]] = {"consul-network-segment": ""}
"""The metadata that Consul's servers give their nodes: these are in no network segment."""


def own_records(nodes: Mapping[str, str]) -> dict[str, Record]:
    """Return the nodes, given by name with their native addresses, as instances of that service."""
    return {
        name: Record(
            Instance(OWN_SERVICE, name, *split_host_port(address)),
            *("passing", 0, "", False, "", 0),
        )
        for name, address in nodes.items()
    }
