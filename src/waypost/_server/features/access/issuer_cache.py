"""Keep the keys of the trust rules' issuers loaded.

Every node loads the keys in the background, so that it reports a broken issuer before a login
fails, and has recent keys when an outage of the issuer begins.

A rule's *key source* says where its keys come from. All rules with the same source share one
``Issuer``.
"""

import asyncio
from importlib import import_module
from typing import TYPE_CHECKING, Final

from waypost._protocol.access.trust_rules import TrustRule
from waypost._protocol.problems import NodeProblem, Severity
from waypost._server.registry.node import Node

if TYPE_CHECKING:
    from waypost._server.features.access.issuers import Issuer

_SECOND_NS: Final = 1_000_000_000


class IssuerCache:
    """The issuers of a node's trust rules, by key source."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._issuers: dict[tuple[str, ...], Issuer] = {}
        self._import: asyncio.Future[object] | None = None
        """The import of ``issuers`` and its libraries, or None until a rule needs them."""
        self._ticked_ns = node.clock()
        node.on_tick.append(self._tick)
        node.problems.add(self._problems, is_private=True)

    @property
    def is_empty(self) -> bool:
        return not self._issuers

    def find(self, rule: TrustRule) -> "Issuer | None":
        """Return a rule's issuer, or None if it has not been created yet."""
        return self._issuers.get(rule.key_source)

    def begin_import(self) -> "asyncio.Future[object]":
        """Import the libraries in a thread. They load slowly, and most nodes never need them."""
        if self._import is None:
            self._import = asyncio.get_running_loop().run_in_executor(
                None, import_module, "waypost._server.features.access.issuers"
            )
        return self._import

    def of_rule(self, rule: TrustRule) -> "Issuer":
        """Return a rule's issuer, creating it if necessary. Await ``begin_import`` first."""
        from waypost._server.features.access.issuers import Issuer

        source = rule.key_source
        if source not in self._issuers:
            self._issuers[source] = Issuer(rule, self._node.clock)
        return self._issuers[source]

    def _tick(self) -> None:
        """Once a second, drop the unused issuers, and refresh the keys that have waited longest."""
        now_ns = self._node.clock()
        if now_ns - self._ticked_ns < _SECOND_NS:
            return
        self._ticked_ns = now_ns

        rules = self._node.catalog.identities.rules.values()
        if rules and not self.begin_import().done():
            return

        self._issuers = {rule.key_source: self.of_rule(rule) for rule in rules}
        # Start only one fetch per second, because each takes CPU time to load the CAs.
        if due := [issuer for issuer in self._issuers.values() if issuer.is_due]:
            min(due, key=lambda issuer: issuer.attempted_ns).fetch()

    def _problems(self) -> list[NodeProblem]:
        if self._node.is_cut_off:
            return []

        problems: list[NodeProblem] = []
        for rule in self._node.catalog.identities.rules.values():
            issuer = self.find(rule)
            if issuer is not None and issuer.failure:
                effect = "use cached keys for now" if issuer.has_keys else "fail"
                message = (
                    f"Cannot load the keys of the trust rule {rule.name!r} ({issuer.failure}), so "
                    f"its logins {effect}. Repair the issuer or the rule's files on this node."
                )
                severity: Severity = "warning" if issuer.has_keys else "error"
                problems.append(
                    NodeProblem("LoginFailing", severity, message, rule.name, scope="clients")
                )
        return problems
