"""Find the trust rule that accepts a JWT.

The rules whose issuer and claims match a JWT are its candidates. The signature is then verified in
up to two stages:

1. A quick check tries the cached keys. Most valid JWTs are accepted here.
2. Any other JWT waits in the rate-limited queue of ``signature_checks``. This stage may fetch new
   keys, and finds the reason for a refusal.

There can be several candidates, because two clusters may use the same issuer name with different
keys. The signing key normally shows which rule is meant. However, keys are public, so the key set
of one rule may contain a copy of another rule's key. The choice therefore follows two principles:

1. The oldest rule that has the signing key gets the login. A newer rule gets it only if up-to-date
   keys show that all older rules lack that key.
2. Once a newer rule has won in this way, it stays ahead of those older rules for that key. The log
   stores this as a precedent of the newer rule.

For example, rule A is older than rule B, and only B has the key K. The first login with K must wait
for A's current keys, to confirm that A lacks K. Later logins with K go to B directly, even if A's
issuer is down or has copied K.

A rule's ``since`` is the serial number at which it was added or last widened. A lower number means
an older rule. No two rules have the same number, so a precedent also uses it to identify a rule.

Every node loads the keys in the background, so that it reports a broken issuer before a login
fails, and has recent keys when an outage of the issuer begins. ``issuer_keys`` is imported late,
because it needs the JWT libraries, which load slowly and which most nodes never use.
"""

import asyncio
import hashlib
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from waypost._base.protocol.access.claims import select_claims
from waypost._base.protocol.access.credentials import validate_jwt_size
from waypost._base.protocol.access.trust_rules import (
    Match,
    TrustRule,
    claimed_issuer,
    match_claims,
    oldest_first,
)
from waypost._base.protocol.problems import NodeProblem, Severity
from waypost._server.features.access.issuer_keys import (
    STUCK_S,
    Issuer,
    import_libraries,
    unverified_claims,
)
from waypost._server.features.access.refusal_reasons import (
    InvalidClaim,
    NearMiss,
    RefusalLog,
    quoted,
)
from waypost._server.features.access.signature_checks import InTurn, SignatureChecks
from waypost._server.registry.auth.principals import not_admitted
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import pause
from waypost._server.runtime.scheduler import Priority
from waypost.errors import TokenExpired, Unauthenticated, Unavailable, WaypostError


class _Candidate(NamedTuple):
    rule: TrustRule
    match: Match


class _Choice(NamedTuple):
    """The rule that gets a login."""

    rule: TrustRule
    match: Match
    precedents: tuple[str, ...]  # The precedents that the login adds to the rule.


def choose(
    candidates: Sequence[_Candidate], signers: Mapping[str, str], lacking: Container[str]
) -> _Choice | None:
    """Return the rule that gets a login, or None if the results so far do not justify any.

    A rule that is in neither ``signers`` nor ``lacking`` may still turn out to have the key. Until
    that is known, it blocks all rules that come after it.

    Args:
        candidates: The rules that match the JWT's issuer, audience and claims.
        signers: The fingerprint of the signing key, by the name of each rule that accepts the JWT.
        lacking: The names of the rules whose current keys have not signed the JWT.
    """
    for rule, match in candidates:
        key = signers.get(rule.name)
        if key is None:
            continue

        ahead = [other for other, _ in candidates if _comes_before(other, rule, key)]
        if all(other.name in lacking for other in ahead):
            # ``ahead`` can include newer rules that have a precedent. Only a win over an older rule
            # is recorded.
            older = [other for other in ahead if other.since < rule.since]
            return _Choice(rule, match, tuple(_precedent(loser, key) for loser in older))
    return None


def _comes_before(first: TrustRule, second: TrustRule, key: str) -> bool:
    """Return True if ``first`` has priority over ``second`` for a key, by precedent or by age."""
    if _has_won_over(winner=second, loser=first, key=key):
        return False
    return first.since < second.since or _has_won_over(winner=first, loser=second, key=key)


def _has_won_over(*, winner: TrustRule, loser: TrustRule, key: str) -> bool:
    """Return True if ``winner`` got an earlier login with a key because ``loser`` lacked it."""
    return _precedent(loser, key) in winner.precedents


def _precedent(loser: TrustRule, key: str) -> str:
    """Return the digest with which a winning rule records that ``loser`` did not have a key."""
    return hashlib.sha256(f"{loser.since} {key}".encode()).hexdigest()[:16]


def _has_audience(claims: dict[str, Any], audience: str) -> bool:
    claimed = claims.get("aud")
    return audience in claimed if isinstance(claimed, list) else audience == claimed


def _match(rule: TrustRule, payload: dict[str, Any]) -> _Candidate | NearMiss:
    claims = select_claims(payload, ["sub", *dict(rule.globs)])
    match = match_claims(rule, claims)
    if isinstance(match, Match):
        return _Candidate(rule, match)
    return NearMiss(rule, claims, match.unmet)


def _one_per_key_location(claims: dict[str, Any], candidates: list[_Candidate]) -> list[_Candidate]:
    """Keep one candidate per key location: the first with the JWT's audience, or else the first.

    Rules with one location have the same keys, so the others would only repeat its signature check.
    """

    def lacks_audience(candidate: _Candidate) -> bool:
        return not _has_audience(claims, candidate.rule.audience)

    first: dict[tuple[str, ...], _Candidate] = {}
    for candidate in sorted(candidates, key=lacks_audience):
        first.setdefault(candidate.rule.key_location, candidate)
    return list(first.values())


class _Login(NamedTuple):
    """A login that has failed the quick check. ``payload`` has the unverified claims."""

    text: str
    payload: dict[str, Any]
    sender: str
    in_turn: InTurn


class _Refusal(NamedTuple):
    """The error with which a candidate has refused a JWT."""

    rule: TrustRule
    match: Match
    error: WaypostError


@dataclass
class _Results:
    """The results of the signature checks that have ended for one login."""

    # The fingerprint of the signing key, by the name of each rule that accepts the JWT.
    signers: dict[str, str] = field(default_factory=dict[str, str])
    # The names of the rules whose keys are up to date, and have not signed the JWT.
    lacking: set[str] = field(default_factory=set[str])
    refusals: list[_Refusal] = field(default_factory=list[_Refusal])


def _likelihood(login: _Login, refusal: _Refusal) -> tuple[bool, ...]:
    """Return a key that is largest for the refusal of the rule that the client probably meant.

    The criteria are in order of importance.
    """
    return (
        _has_audience(login.payload, refusal.rule.audience),
        isinstance(refusal.error, TokenExpired),
        isinstance(refusal.error, InvalidClaim),
        isinstance(refusal.error, Unavailable),
    )


class TrustedIssuers:
    """The issuers of a node's trust rules, with one ``Issuer`` for each key location."""

    def __init__(self, node: Node) -> None:
        # Called with the identity of each JWT whose only fault is its age.
        self.on_expired_jwt: list[Callable[[str], None]] = []
        self._node = node
        self._issuers: dict[tuple[str, ...], Issuer] = {}
        # The import of the libraries of `issuer_keys`, or None until a rule needs them.
        self._import: asyncio.Future[None] | None = None
        self._checks = SignatureChecks()
        self._log = RefusalLog(node.clock)

    def attach(self) -> None:
        """Keep the keys loaded in the background, and report the issuers that fail."""
        self._node.on_second.append(self._tick)
        self._node.problems.add(self._problems, is_private=True)

    async def verify(self, text: str, sender: str) -> _Choice:
        """Return the rule that gets a JWT's login, and the matched claims.

        Raises:
            Unauthenticated: No rule accepts the JWT.
            Unavailable: The issuer's keys cannot be loaded. Or a rule accepts the JWT, but it is
                unknown whether a rule with higher priority has the signing key too.
            Overloaded: The account ``sender`` has too many logins in progress, and no cached key
                has signed the JWT.
        """
        if accepted := await self._accepted_at_once(text):
            return accepted

        with self._checks.login(sender) as in_turn:
            login = _Login(text, await self._payload_of(text, sender), sender, in_turn)
            candidates, misses = await self._match_rules(login.payload)
            if not candidates:
                closest = min(misses, key=NearMiss.distance, default=None)
                raise await self._no_rule(login, closest)
            return await self._choose(login, _one_per_key_location(login.payload, candidates))

    async def _match_rules(
        self, payload: dict[str, Any]
    ) -> tuple[list[_Candidate], list[NearMiss]]:
        """Split the rules of a JWT's issuer into those that match its claims and the others."""
        candidates = list[_Candidate]()
        misses = list[NearMiss]()
        for rule in self._rules_of_issuer(payload):
            await pause()  # Let other requests run.
            result = _match(rule, payload)
            if isinstance(result, _Candidate):
                candidates.append(result)
            else:
                misses.append(result)
        return candidates, misses

    def _rules_of_issuer(self, payload: dict[str, Any]) -> list[TrustRule]:
        """Return the rules of the issuer that a JWT names, oldest first."""
        rules = oldest_first(self._node.catalog.identities.rules.values())
        return [rule for rule in rules if claimed_issuer(payload) == rule.issuer]

    async def identity_of(self, text: str) -> str:
        """Return the identity that a JWT would log in as, or "" if no cached key accepts it."""
        accepted = await self._accepted_at_once(text)
        return f"{accepted.match.name}@{accepted.rule.name}" if accepted else ""

    async def _accepted_at_once(self, text: str) -> _Choice | None:
        """Run the quick check, with at most one signature check for each key location.

        This check bypasses the queue, because a forger could otherwise delay or block the valid
        logins from its address by filling the queue. Its time counts toward the sender's turn in
        the scheduler, like that of any other request.
        """
        if not self._issuers:  # The libraries may not be imported yet.
            return None
        with suppress(Unauthenticated):
            validate_jwt_size(text)
            payload = unverified_claims(text)
            candidates = _one_per_key_location(
                payload, await self._candidates_with_audience(payload)
            )

            for rule, _ in candidates:
                issuer = self._issuers.get(rule.key_location)
                key = issuer.accepting_key(text, rule) if issuer else ""
                if not key:
                    continue
                # The cached keys of the other rules may be old, so none of them counts as lacking
                # the key. This rule thus wins only if no other candidate has priority over it.
                if choice := choose(candidates, signers={rule.name: key}, lacking=()):
                    return choice
        return None

    async def _candidates_with_audience(self, payload: dict[str, Any]) -> list[_Candidate]:
        """Return the candidates for the quick check, which ignores rules for other audiences."""
        candidates = list[_Candidate]()
        for rule in self._rules_of_issuer(payload):
            if _has_audience(payload, rule.audience):
                await pause(Priority.INPUT)  # Let other requests run.
                result = _match(rule, payload)
                if isinstance(result, _Candidate):
                    candidates.append(result)
        return candidates

    async def _payload_of(self, text: str, sender: str) -> dict[str, Any]:
        """Return the unverified claims of a JWT, or raise ``Unauthenticated``."""
        try:
            if not self._node.catalog.identities.rules:
                raise not_admitted(
                    self._node, "No trust rule matches, because none exists. Add one."
                )
            validate_jwt_size(text)
            # All logins share the import, so canceling this one must not cancel it.
            await asyncio.shield(self._begin_import())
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
            return not_admitted(self._node, message)

        # Only a client whose JWT is genuine learns which of its claims does not match.
        is_genuine = partial(self._issuer_of(miss.rule).has_signed, login.text, miss.rule)
        if await login.in_turn(is_genuine):
            self._log.write(login.sender, miss.for_log(), miss.rule.name)
            message = miss.for_client()
        else:
            self._log.write(login.sender, f"{miss.for_log()} Its signature is not verified.")
        return not_admitted(self._node, message)

    async def _choose(self, login: _Login, candidates: list[_Candidate]) -> _Choice:
        """Try all key locations at once, and wait only for those that can change the choice."""
        # Only the rules with the JWT's audience can get the login. The others are tried only to
        # explain a refusal.
        eligible = [
            candidate
            for candidate in candidates
            if _has_audience(login.payload, candidate.rule.audience)
        ]

        results = _Results()
        checks = {
            asyncio.create_task(self._check(login, candidate, results)) for candidate in candidates
        }
        try:
            while checks:
                done, checks = await asyncio.wait(checks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()  # Raise any unexpected error.
                if choice := choose(eligible, results.signers, results.lacking):
                    return choice
        finally:
            for task in checks:
                task.cancel()
        raise self._no_choice(login, eligible, results)

    async def _check(self, login: _Login, candidate: _Candidate, results: _Results) -> None:
        """Verify a JWT with the keys of one candidate, and add the result to ``results``."""
        rule, match = candidate
        issuer = self._issuer_of(rule)
        try:
            results.signers[rule.name] = await issuer.verify(login.text, rule, login.in_turn)
        except (Unauthenticated, Unavailable) as error:
            results.refusals.append(_Refusal(rule, match, error))
            has_valid_signature = isinstance(error, TokenExpired | InvalidClaim)
            if issuer.is_current and not has_valid_signature:
                results.lacking.add(rule.name)

    def _no_choice(
        self, login: _Login, eligible: list[_Candidate], results: _Results
    ) -> WaypostError:
        """Log why no candidate gets a login, and return the error for its client."""
        # Rules can differ in their leeway, so a JWT that one rule accepts may have expired for
        # another. The expiry is then reported, because the client can fix it.
        has_expired = any(isinstance(refusal.error, TokenExpired) for refusal in results.refusals)
        if results.signers and not has_expired:
            # A rule accepts the JWT, but a rule with higher priority may have the same key.
            undecided = [rule.name for rule, _ in eligible if rule.name not in results.lacking]
            names = ", ".join(map(repr, undecided))
            reason = f"Its key may belong to any of the trust rules {names}."
            fix = "Repair their keys, or give each rule its own audience."
            # The line counts toward the log limit of one accepting rule, and always the same one.
            self._log.write(login.sender, f"{reason} {fix}", signed_for=min(results.signers))
            return Unavailable(
                "Another trust rule may own the JWT's key. Ask an admin to check the node's log."
            )

        likeliest = max(results.refusals, key=partial(_likelihood, login))
        self._report(login, likeliest)
        return likeliest.error

    def _report(self, login: _Login, refusal: _Refusal) -> None:
        """Log why a rule has refused a JWT, and notify ``on_expired_jwt`` if it has expired."""
        rule, match, error = refusal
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
        issuer = self._issuer_of(rule)
        await asyncio.wait([issuer.fetch()], timeout=STUCK_S + 1)
        return issuer.failure

    def _begin_import(self) -> asyncio.Future[None]:
        """Import the libraries in a thread. They load slowly, and most nodes never need them."""
        if self._import is None:
            self._import = asyncio.get_running_loop().run_in_executor(None, import_libraries)
        return self._import

    def _issuer_of(self, rule: TrustRule) -> Issuer:
        """Return a rule's issuer, creating it if necessary. Await ``_begin_import`` first."""
        key_location = rule.key_location
        if key_location not in self._issuers:
            self._issuers[key_location] = Issuer(rule, self._node.clock)
        return self._issuers[key_location]

    def _tick(self) -> None:
        """Drop the unused issuers, and refresh the keys that have waited longest, once a second."""
        rules = self._node.catalog.identities.rules.values()
        if rules and not self._begin_import().done():
            return

        self._issuers = {rule.key_location: self._issuer_of(rule) for rule in rules}
        # Start only one fetch per second, because each takes CPU time to load the CAs.
        if due := [issuer for issuer in self._issuers.values() if issuer.is_due]:
            min(due, key=lambda issuer: issuer.attempted_ns).fetch()

    def _problems(self) -> list[NodeProblem]:
        if self._node.is_cut_off:
            return []

        problems: list[NodeProblem] = []
        for rule in self._node.catalog.identities.rules.values():
            issuer = self._issuers.get(rule.key_location)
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
