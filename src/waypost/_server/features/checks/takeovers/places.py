"""Decide whether two instances have the same address."""

from waypost._net.ip import is_loopback, read_address
from waypost._protocol.health_checks import BY_AGENT
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.node import Node
from waypost._server.transport.allowed_addresses import ANYWHERE, AllowedAddresses
from waypost.model import NO_PORT, Record

Place = tuple[str, str, int]
"""A site, a host in its canonical spelling, and a port."""
_LOCALHOST = "127.0.0.1"


def canonical_host(host: str) -> str:
    """Return the same text for all spellings of a host. Names are not resolved."""
    name = str(read_address(host) or host.lower().rstrip("."))
    return _LOCALHOST if name == "localhost" else name


def place_of(record: Record) -> Place:
    """Return the place to which an instance's calls go."""
    return record.site, canonical_host(record.instance.host), record.instance.port


def places_of(record: Record) -> set[Place]:
    """Return the places of an instance's main port and named ports."""
    site, host, port = place_of(record)
    return {(site, host, each) for each in {port, *record.instance.ports.values()} - {NO_PORT}}


def is_at(other: Record, record: Record) -> bool:
    """Return True if ``other`` has the address of ``record``, as far as the two records show."""
    nodes = record.instance.node, other.instance.node
    is_elsewhere = is_loopback(record.instance.host) and all(nodes) and nodes[0] != nodes[1]
    return not is_elsewhere and place_of(record) in places_of(other)


class Machines:
    """Finds the machine that a loopback address belongs to, if an instance names no node."""

    def __init__(self, node: Node, allowed: AllowedAddresses) -> None:
        self._node = node
        self._allowed = allowed

    def is_same(self, record: Record, taker: Record, taker_sender: str) -> bool:
        """Return True if the equal addresses of two instances are known to be on one machine.

        ``taker_sender`` is the address that has registered ``taker``, or "" if it is unknown.
        """
        if not is_loopback(record.instance.host):
            return True
        if record.instance.node and taker.instance.node:
            return record.instance.node == taker.instance.node

        own_host = self._allowed.registered_from(_LOCALHOST)
        if is_loopback(own_host):  # Only this machine can reach the registry.
            return True
        # A check whose machine is unknown probes the registry's own loopback.
        names = self._names_of(record, "") or {own_host}
        return not names.isdisjoint(self._names_of(taker, taker_sender))

    def _names_of(self, record: Record, sender: str) -> set[str]:
        """Return the known names and addresses of an instance's machine."""
        catalog = self._node.catalog
        if node := record.instance.node:
            entry = catalog.nodes.entries.get(node)
            names = {node, entry.address if entry else ""}
        else:
            owned = self._node.owned(record.session) if record.session else None
            names = {state.check.registered_from for state in catalog.checks.own(key_of(record))}
            names |= {sender, owned.origin if owned else ""}
        known = (name for name in names - {"", ANYWHERE} if not name.startswith(BY_AGENT))
        return set(map(self._allowed.registered_from, known))
