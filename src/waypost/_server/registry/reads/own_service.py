"""Shows the registry's own nodes as instances of the service ``consul``."""

from collections.abc import Mapping
from typing import Final

from waypost.model import Instance, Record

OWN_SERVICE: Final = "consul"
OWN_META: Final[Mapping[str, str]] = {"consul-network-segment": ""}
"""The metadata that Consul's servers give their nodes: these are in no network segment."""


def own_records(nodes: Mapping[str, str]) -> dict[str, Record]:
    """Return the nodes, given by name with their native addresses, as instances of that service."""
    return {
        name: Record(
            Instance(OWN_SERVICE, name, host_of(address), port_of(address)),
            *("passing", 0, "", False, "", 0),
        )
        for name, address in nodes.items()
    }


def host_of(address: str) -> str:
    """The host in ``host:port``."""
    return address.rpartition(":")[0].strip("[]")


def port_of(address: str) -> int:
    """The port in ``host:port``."""
    return int(address.rpartition(":")[2] or 0)
