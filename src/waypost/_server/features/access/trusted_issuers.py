"""Find the trust rule that accepts a JWT, and keep the keys of the rules' issuers loaded.

Every node loads the keys in the background, so that it reports a broken issuer before a login
fails, and has recent keys when an outage of the issuer begins.

A *candidate* is a rule whose issuer and claims match a JWT, before the signature is checked. A
rule's *key source* says where its keys come from, and several rules may share one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from waypost._protocol.access.claims import select_claims
from waypost._protocol.access.credentials import validate_jwt_size
from waypost._protocol.access.trust_rules import (
    Match,
    TrustRule,
    claimed_issuer,
    match_claims,
    oldest_first,
)
from waypost._protocol.problems import NodeProblem, Severity
from waypost._server.features.access.refusal_reasons import (
    InvalidClaim,
    NearMiss,
    RefusalLog,
    quoted,
)
from waypost._server.features.access.rule_choice import Candidate, Choice, choose
from waypost._server.features.access.signature_checks import InTurn, SignatureChecks
from waypost._server.registry.auth.principals import not_admitted
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import TokenExpired, Unauthenticated, Unavailable, WaypostError

if TYPE_CHECKING:
    from waypost._server.features.access.issuers import Issuer

_SECOND_NS: Final = 1_000_000_000


def _has_audience(claims: dict[str, Any], audience: str) -> bool:
    claimed = claims.get("aud")
    return audience in claimed if isinstance(claimed, list) else audience == claimed


def _one_per_source(claims: dict[str, Any], candidates: list[Candidate]) -> list[Candidate]:
    """Keep the first candidate for each source of keys, preferring those with a JWT's audience."""

    def lacks_audience(candidate: Candidate) -> bool:
        rule, _ = candidate
        return not _has_audience(claims, rule.audience)

    first: dict[tuple[str, ...], Candidate] = {}
    for rule, match in sorted(candidates, key=lacks_audience):
        first.setdefault(rule.key_source, (rule, match))
    return list(first.values())


class _Login(NamedTuple):
    """A login that has failed the first check. ``payload`` has the unverified claims."""

    text: str
    payload: dict[str, Any]
    sender: str
    in_turn: InTurn


class _Refusal(NamedTuple):
    rule: TrustRule
    match: Match
    error: WaypostError


def _weight(login: _Login, refusal: _Refusal) -> tuple[bool, ...]:
    """Return a key that is largest for the refusal of the rule that the client probably meant."""
    return (
        _has_audience(login.payload, refusal.rule.audience),
        isinstance(refusal.error, TokenExpired),
        isinstance(refusal.error, InvalidClaim),
        isinstance(refusal.error, Unavailable),
    )


class TrustedIssuers:
    """The issuers of a node's trust rules."""

    def __init__(self, node: Node) -> None:
        self.on_expired_jwt: list[Callable[[str], None]] = []
        """Callbacks that receive the identity of each JWT whose only fault is its age."""
        self._node = node
        self._issuers: dict[tuple[str, ...], Issuer] = {}
        """The issuer of each key source, which all rules with that source share."""
        self._import: asyncio.Future[object] | None = None
        """The import of ``issuers`` and its libraries, or None until a rule needs them."""
        self._checks = SignatureChecks()
        self._log = RefusalLog(node.clock)
        self._ticked_ns = node.clock()
        node.on_tick.append(self._tick)
        node.problems.add(self._problems, is_private=True)

    async def verify(self, text: str, sender: str) -> Choice:
        """Return the rule that gets a JWT's login (see ``rule_choice``), and the matched claims.

        Raises:
            Unauthenticated: No rule accepts the JWT.
            Unavailable: The issuer's keys cannot be loaded, or those of a rule that may own them.
            Overloaded: The account ``sender`` has too many logins in progress, and no cached key
                has signed the JWT.
        """
        if accepted := await self._accepted_at_once(text):
            return accepted

        with self._checks.login(sender) as in_turn:
            login = _Login(text, await self._payload_of(text, sender), sender, in_turn)
            candidates = list[Candidate]()
            misses = list[NearMiss]()
            for rule in oldest_first(self._node.catalog.identities.rules.values()):
                if claimed_issuer(login.payload) != rule.issuer:
                    continue
                await pause()
                claims = select_claims(login.payload, ["sub", *dict(rule.globs)])
                match = match_claims(rule, claims)
                if isinstance(match, Match):
                    candidates.append((rule, match))
                else:
                    misses.append(NearMiss(rule, claims, match.unmet))

            if not candidates:
                closest = min(misses, key=NearMiss.distance, default=None)
                raise await self._no_rule(login, closest)
            return await self._choose(login, _one_per_source(login.payload, candidates))

    async def identity_of(self, text: str) -> str:
        """Return the identity that a JWT would log in as, or "" if no cached key accepts it."""
        accepted = await self._accepted_at_once(text)
        return f"{accepted.match.name}@{accepted.rule.name}" if accepted else ""

    async def _accepted_at_once(self, text: str) -> Choice | None:
        """Verify a JWT without the queue, with at most one check for each source of keys.

        A forger could otherwise delay or block the logins at its address by filling the queue. The
        time counts toward the sender's turn in the scheduler, like that of any other request.
        """
        if not self._issuers:  # The libraries may not be imported yet.
            return None
        from waypost._server.features.access.issuers import unverified_claims

        with suppress(Unauthenticated):
            validate_jwt_size(text)
            payload = unverified_claims(text)

            candidates = list[Candidate]()
            for rule in oldest_first(self._node.catalog.identities.rules.values()):
                if claimed_issuer(payload) != rule.issuer:
                    continue
                if not _has_audience(payload, rule.audience):
                    continue
                await pause(Priority.INPUT)
                match = match_claims(rule, select_claims(payload, ["sub", *dict(rule.globs)]))
                if isinstance(match, Match):
                    candidates.append((rule, match))

            candidates = _one_per_source(payload, candidates)
            for rule, _ in candidates:
                issuer = self._issuers.get(rule.key_source)
                key = issuer.accepting_key(text, rule) if issuer else ""
                # Cached keys may be old, so they cannot show that another rule lacks this key.
                if key and (choice := choose(candidates, {rule.name: key}, lacking=())):
                    return choice
        return None

    async def _payload_of(self, text: str, sender: str) -> dict[str, Any]:
        """Return the unverified claims of a JWT, or raise ``Unauthenticated``."""
        try:
            if not self._node.catalog.identities.rules:
                raise not_admitted(
                    self._node, "No trust rule matches, because none exists. Add one."
                )
            validate_jwt_size(text)
            await asyncio.shield(self._begin_import())
            from waypost._server.features.access.issuers import unverified_claims

            await pause()
            return unverified_claims(text)
        except Unauthenticated as error:
            self._log.write(sender, error.message)
            raise

    async def _no_rule(self, login: _Login, miss: NearMiss | None) -> Unauthenticated:
        """Log why the claims of a JWT match no rule, and return the error for its client."""
        issuer = quoted(claimed_issuer(login.payload))
        subject = quoted(login.payload["sub"])
        message = (
            f"No trust rule matches the JWT of the issuer {issuer} for the subject {subject}. Ask "
            "an admin to check the node's log."
        )

        if miss is None:
            self._log.write(login.sender, f"Its issuer is {issuer}, which no trust rule has.")
        # Only a client whose JWT is genuine learns which of its claims does not match.
        elif await login.in_turn(partial(self._issuer_of(miss.rule).knows, login.text, miss.rule)):
            self._log.write(login.sender, miss.for_log(), miss.rule.name)
            message = miss.for_client()
        else:
            self._log.write(login.sender, f"{miss.for_log()} Its signature is not verified.")
        return not_admitted(self._node, message)

    async def _choose(self, login: _Login, candidates: list[Candidate]) -> Choice:
        """Try all sources of keys at once, and wait only for those that can change the choice."""
        # Only these rules can get the login. The others are tried to explain a refusal.
        rivals = [
            (rule, match)
            for rule, match in candidates
            if _has_audience(login.payload, rule.audience)
        ]
        signers = dict[str, str]()  # The fingerprint of the signing key, by accepting rule.
        lacking = set[str]()  # The rules whose current keys have not signed the JWT.
        refusals = list[_Refusal]()

        async def attempt(rule: TrustRule, match: Match) -> None:
            issuer = self._issuer_of(rule)
            try:
                signers[rule.name] = await issuer.verify(login.text, rule, login.in_turn)
            except (Unauthenticated, Unavailable) as error:
                refusals.append(_Refusal(rule, match, error))
                if issuer.is_current and not isinstance(error, TokenExpired | InvalidClaim):
                    lacking.add(rule.name)

        attempts = {asyncio.create_task(attempt(rule, match)) for rule, match in candidates}
        try:
            while attempts:
                done, attempts = await asyncio.wait(attempts, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()  # Raise any unexpected error.
                if choice := choose(rivals, signers, lacking):
                    return choice
        finally:
            for task in attempts:
                task.cancel()

        has_expired = any(isinstance(refusal.error, TokenExpired) for refusal in refusals)
        if signers and not has_expired:
            # A rule accepts the JWT, but one that comes before it is not known to lack the key.
            names = ", ".join(repr(rule.name) for rule, _ in rivals if rule.name not in lacking)
            reason = f"Its key may belong to any of the trust rules {names}."
            fix = "Repair their keys, or give each rule its own audience."
            self._log.write(login.sender, f"{reason} {fix}", min(signers))
            raise Unavailable(
                "Another trust rule may own the JWT's key. Ask an admin to check the node's log."
            )

        likeliest = max(refusals, key=partial(_weight, login))
        self._report(login, likeliest.rule, likeliest.match, likeliest.error)
        raise likeliest.error

    def _report(self, login: _Login, rule: TrustRule, match: Match, error: WaypostError) -> None:
        """Log why a rule has refused a JWT, and notify ``on_expired_jwt`` if it has expired."""
        reason = f"Its subject {quoted(match.claims['sub'])} matches the trust rule {rule.name!r}"
        if not _has_audience(login.payload, rule.audience):
            reason += f", which requires the audience {rule.audience!r}"
        elif isinstance(error, TokenExpired):
            for callback in self.on_expired_jwt:
                callback(f"{match.name}@{rule.name}")

        signed_for = rule.name if isinstance(error, TokenExpired | InvalidClaim) else ""
        self._log.write(login.sender, f"{reason}. {error.message}", signed_for)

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

        if (source := rule.key_source) not in self._issuers:
            self._issuers[source] = Issuer(rule, self._node.clock)
        return self._issuers[source]

    def _tick(self) -> None:
        """Once a second, drop the unused issuers, and refresh the keys that have waited longest."""
        if (now_ns := self._node.clock()) - self._ticked_ns < _SECOND_NS:
            return
        self._ticked_ns = now_ns
        rules = self._node.catalog.identities.rules.values()
        if rules and not self._begin_import().done():
            return

        self._issuers = {rule.key_source: self._issuer_of(rule) for rule in rules}
        # Start only one fetch per second, because each takes CPU time to load the CAs.
        if due := [issuer for issuer in self._issuers.values() if issuer.is_due]:
            min(due, key=lambda issuer: issuer.attempted_ns).fetch()

    def _problems(self) -> list[NodeProblem]:
        if self._node.is_cut_off:
            return []

        problems: list[NodeProblem] = []
        for rule in self._node.catalog.identities.rules.values():
            issuer = self._issuers.get(rule.key_source)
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
