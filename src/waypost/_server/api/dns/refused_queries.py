"""Report the queries for registered services that a node's DNS ports have refused.

Anyone can send such a query. The replies therefore never differ, only operators see the problem,
and all refusals share one problem, which the log mentions only when it begins and ends.
"""

from typing import Final, NamedTuple

from waypost._protocol.access.credentials import DNS
from waypost._protocol.problems import NodeProblem
from waypost._protocol.versions import V2
from waypost._server.api.dns.catalog_view import CatalogView
from waypost._server.api.dns.message import Question, read_query
from waypost._server.api.dns.zone import Zone
from waypost._server.registry.auth.dns_needs import is_dns_local_only
from waypost._server.registry.namespaces import scope_of_node
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import NAMES_MAX
from waypost.model._names import command_argument

REPORTED_NS: Final = 600 * 1_000_000_000
"""How long a refusal is reported, unless a grant resolves it earlier."""


class _Refusal(NamedTuple):
    address: str
    is_remote: bool
    at_ns: int


class RefusedQueries:
    """The latest refusal for each of the last few services."""

    def __init__(self, node: Node, zone: Zone, view: CatalogView) -> None:
        self._node = node
        self._zone = zone
        self._view = view
        self._refusals: dict[str, _Refusal] = {}
        """The refusals by service, oldest first."""

    def note(self, query: bytes, address: str, *, is_remote: bool) -> None:
        """Record a refused query, if it is about a registered service."""
        catalog = self._node.catalog
        if catalog.version < V2 or not catalog.identities.is_enforced:
            return
        question = read_query(query)
        scope = scope_of_node(catalog.identities)
        if not isinstance(question, Question) or scope is None:
            return

        name = next(filter(catalog.service, self._zone.services_of(question, scope)), None)
        if name is None:
            return
        self._refusals.pop(name, None)
        self._refusals[name] = _Refusal(address, is_remote, self._node.clock())
        if len(self._refusals) > NAMES_MAX:
            del self._refusals[next(iter(self._refusals))]

    def problems(self) -> list[NodeProblem]:
        """Describe the recent refusals that would happen again."""
        catalog = self._node.catalog
        if not self._refusals or not catalog.identities.is_enforced:
            return []

        scope = scope_of_node(catalog.identities)
        is_local_only = is_dns_local_only(catalog)
        since_ns = self._node.clock() - REPORTED_NS
        refusals = {
            name: refusal
            for name, refusal in sorted(self._refusals.items())
            if refusal.at_ns > since_ns
            and ((refusal.is_remote and is_local_only) or self._view.hides(name, scope))
        }
        if not refusals:
            return []

        command = f"waypost allow {DNS}"
        if hidden := [name for name in refusals if self._view.hides(name, scope)]:
            command += " --add" + "".join(f" --resolve {command_argument(name)}" for name in hidden)
        exposed = "these services" if DNS in catalog.identities.by_name else "your services"
        queries = ", ".join(f"{name} from {each.address}" for name, each in refusals.items())
        message = (
            f"This node has refused DNS queries for {queries}. If everyone who can reach its DNS "
            f"port may look up {exposed}, allow that with '{command}'."
        )
        return [NodeProblem("DnsRefused", "warning", message, command=command, scope="clients")]
