"""Find the trust rule that accepts a JWT, and keep the keys of the rules' issuers loaded.

Every node loads the keys in the background, so that it reports a broken issuer before a login
fails, and has recent keys when an outage of the issuer begins.
"""

import asyncio
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from waypost._protocol.claims import select_claims
from waypost._protocol.problems import NodeProblem, Severity
from waypost._protocol.trust_rules import JWT_CHARS_MAX, Match, Mismatch, TrustRule, match_claims
from waypost._server.features.access.signature_checks import InTurn, SignatureChecks
from waypost._server.registry.auth.principals import not_admitted
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import pause
from waypost.errors import TokenExpired, Unauthenticated, Unavailable

if TYPE_CHECKING:
    from waypost._server.features.access.issuers import Issuer

_SECOND_NS: Final = 1_000_000_000

_Source = tuple[str, ...]


def _source_of(rule: TrustRule) -> _Source:
    """Return the fields that select a rule's keys. Rules with the same source share an issuer."""
    return rule.issuer, rule.jwks_file, rule.jwks_url, rule.ca_file, rule.token_file


def _has_audience(claims: dict[str, Any], audience: str) -> bool:
    claimed = claims.get("aud")
    return audience in claimed if isinstance(claimed, list) else audience == claimed


class TrustedIssuers:
    """The issuers of a node's trust rules."""

    def __init__(self, node: Node) -> None:
        self.on_expired_jwt: list[Callable[[str], None]] = []
        """Callbacks that receive the identity of each JWT whose only fault is its age."""
        self._node = node
        self._issuers: dict[_Source, Issuer] = {}
        self._import: asyncio.Future[object] | None = None
        self._checks = SignatureChecks()
        self._ticked_ns = node.clock()
        node.on_tick.append(self._tick)
        node.problems.add(self._problems, is_private=True)

    async def verify(self, text: str, sender: str) -> tuple[TrustRule, Match]:
        """Return the first rule, by name, that accepts a JWT, and the matched claims.

        Raises:
            Unauthenticated: No rule accepts the JWT.
            Unavailable: The issuer's keys cannot be loaded.
            Overloaded: The account ``sender`` has too many logins in progress.
        """
        with self._checks.login(sender) as in_turn:
            return await self._verify(text, in_turn)

    async def _verify(self, text: str, in_turn: InTurn) -> tuple[TrustRule, Match]:
        rules = sorted(self._node.catalog.identities.rules.items())
        refusal: Unauthenticated | Unavailable = not_admitted(
            self._node,
            "No trust rule matches the issuer and the subject of the JWT. Ask an admin to check "
            "'waypost trust list'.",
        )
        if not rules or len(text) > JWT_CHARS_MAX:
            raise refusal
        await asyncio.shield(self._begin_import())
        from waypost._server.features.access.issuers import unverified_claims

        await pause()
        claims = unverified_claims(text)
        subject = claims.get("sub")
        for _, rule in rules:
            if claims.get("iss") != rule.issuer or not isinstance(subject, str):
                continue
            match = match_claims(rule, select_claims(claims, ["sub", *dict(rule.globs)]))
            if isinstance(match, Mismatch):
                continue
            name = match.name
            try:
                await self._issuer_of(rule).verify(text, rule.audience, in_turn)
            except (Unauthenticated, Unavailable) as error:
                # Two clusters can use the same issuer name with different keys.
                refusal = refusal if isinstance(refusal, TokenExpired) else error
                if isinstance(error, TokenExpired) and _has_audience(claims, rule.audience):
                    for callback in self.on_expired_jwt:
                        callback(f"{name}@{rule.name}")
            else:
                return rule, match
        raise refusal

    async def load(self, rule: TrustRule) -> str:
        """Load a rule's keys now. Return the reason for a failure, or "" if they were loaded."""
        await asyncio.shield(self._begin_import())
        from waypost._server.features.access.issuers import STUCK_S

        issuer = self._issuer_of(rule)
        await asyncio.wait([issuer.fetch()], timeout=STUCK_S + 1)
        return issuer.failure

    def _begin_import(self) -> "asyncio.Future[object]":
        """Import the libraries in a thread. They load slowly, and most nodes never need them."""
        if self._import is None:
            self._import = asyncio.get_running_loop().run_in_executor(
                None, import_module, "waypost._server.features.access.issuers"
            )
        return self._import

    def _issuer_of(self, rule: TrustRule) -> "Issuer":
        from waypost._server.features.access.issuers import Issuer

        if (source := _source_of(rule)) not in self._issuers:
            self._issuers[source] = Issuer(rule, self._node.clock)
        return self._issuers[source]

    def _tick(self) -> None:
        if (now_ns := self._node.clock()) - self._ticked_ns < _SECOND_NS:
            return
        self._ticked_ns = now_ns
        rules = self._node.catalog.identities.rules.values()
        if rules and not self._begin_import().done():
            return
        self._issuers = {_source_of(rule): self._issuer_of(rule) for rule in rules}
        # Start only one fetch per second, because each takes CPU time to load the CAs.
        if due := [issuer for issuer in self._issuers.values() if issuer.is_due]:
            min(due, key=lambda issuer: issuer.attempted_ns).fetch()

    def _problems(self) -> list[NodeProblem]:
        problems: list[NodeProblem] = []
        for rule in () if self._node.is_cut_off else self._node.catalog.identities.rules.values():
            issuer = self._issuers.get(_source_of(rule))
            if issuer is not None and issuer.failure:
                effect = "use cached keys for now" if issuer.has_keys else "fail"
                message = (
                    f"Cannot load the keys of the trust rule {rule.name!r} ({issuer.failure}), so "
                    f"its logins {effect}. Repair the issuer or the rule's files on this node."
                )
                severity: Severity = "warning" if issuer.has_keys else "error"
                problems.append(NodeProblem("LoginFailing", severity, message, rule.name))
        return problems
