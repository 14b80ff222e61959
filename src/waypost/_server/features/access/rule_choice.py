"""Choose among the trust rules that match the claims of one JWT.

Two clusters can use the same issuer name with different keys. But keys are public, so one rule's
source may also contain the keys of another. A login therefore goes to the oldest rule that has its
key, and a newer rule gets it only if the older ones are known to lack that key.

The log records such a result as a *precedent* of the newer rule. From then on, the newer rule comes
first for that key, so the older one can neither copy the key nor block its logins by failing.
"""

import hashlib
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from waypost._protocol.access.trust_rules import Match, TrustRule

Candidate = tuple[TrustRule, Match]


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

    Args:
        candidates: The rules that match the JWT's issuer, audience and claims.
        signers: The fingerprint of the signing key, by the name of each rule that accepts the JWT.
        lacking: The names of the rules whose current keys have not signed the JWT.
    """
    for rule, match in candidates:
        if (key := signers.get(rule.name)) is None:
            continue
        ahead = [other for other, _ in candidates if _comes_before(other, rule, key)]
        if all(other.name in lacking for other in ahead):
            new = tuple(_precedent(other, key) for other in ahead if other.since < rule.since)
            return Choice(rule, match, new)
    return None


def _comes_before(rule: TrustRule, other: TrustRule, key: str) -> bool:
    if _precedent(rule, key) in other.precedents:
        return False
    return rule.since < other.since or _precedent(other, key) in rule.precedents


def _precedent(older: TrustRule, key: str) -> str:
    return hashlib.sha256(f"{older.since} {key}".encode()).hexdigest()[:16]
