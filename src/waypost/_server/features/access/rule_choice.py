"""Choose among the trust rules that match the claims of one JWT.

Several rules can match, because two clusters may use the same issuer name with different keys. The
signing key normally shows which rule is meant. However, keys are public, so the key set of one rule
may contain a copy of another rule's key. The choice therefore follows two principles:

1. The oldest rule that has the signing key gets the login. A newer rule gets it only if all older
   rules are known to lack that key.
2. Once a newer rule has won in this way, it stays ahead of those older rules for that key. The log
   records this as a *precedent* of the newer rule.

For example, rule A is older than rule B, and only B has the key K. The first login with K must wait
for A's current keys, to confirm that A lacks K. Later logins with K go to B directly, even if A's
issuer is down or has copied K.

A rule's ``since`` is the serial number at which it was added or last widened. A lower number means
an older rule. No two rules have the same number, so a precedent also uses it to identify a rule.
"""

import hashlib
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from waypost._protocol.access.trust_rules import Match, TrustRule


class Candidate(NamedTuple):
    """A rule that matches the claims of a JWT whose signature has not been checked yet."""

    rule: TrustRule
    match: Match


class Choice(NamedTuple):
    """The rule that gets a login."""

    rule: TrustRule
    match: Match
    precedents: tuple[str, ...]
    """The precedents that the login adds to the rule."""


def choose(
    candidates: Sequence[Candidate], signers: Mapping[str, str], lacking: Container[str]
) -> Choice | None:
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
            return Choice(rule, match, tuple(_precedent(loser, key) for loser in older))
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
