"""Finds the registry through the node on a deployed program's own machine.

A program learns of new members only while it runs. A monthly job may therefore start with the
addresses of nodes that are all gone. A deploy uses the registry of the machine's node, if it has
one, so that node can name the members.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from waypost._client.link.connection import ClientOrigin, open_connection
from waypost._client.link.node_search import parse_node_addresses
from waypost._client.link.remembered_members import remember_members
from waypost._client.settings.options import CONNECT_TIMEOUT_S
from waypost._protocol.access.addresses import ADDRESS_DEFAULT, Address, parse_addresses
from waypost._protocol.access.connection_string import ConnectionString, parse_connection_string
from waypost.errors import WaypostError

NODE_UNIT: Final = Path("/etc/systemd/system/waypost.service")
"""The unit that ``waypost serve --install`` writes."""


def own_node_addresses(registry: ConnectionString) -> list[Address]:
    """Return where this machine's node may listen, or nothing if it could not be verified."""
    if not registry.fingerprint or not NODE_UNIT.exists():
        return []

    (default,) = parse_addresses(ADDRESS_DEFAULT)
    ports = dict.fromkeys(address.port for address in (*registry.addresses, default))
    return [Address(default.host, port) for port in ports]


async def learn_from_own_node(server: str) -> None:
    """Remember the members that this machine's node advertises, if it responds."""
    try:
        registry = parse_connection_string(server)
    except WaypostError:
        return  # The program's clients report this.

    origin = ClientOrigin(registry)
    for address in own_node_addresses(registry):
        with suppress(WaypostError):
            connection = await open_connection(
                address, CONNECT_TIMEOUT_S, origin, is_remembered=True
            )
            connection.abort("request completed")
            remember_members(registry, parse_node_addresses(connection.welcome.members))
            return
