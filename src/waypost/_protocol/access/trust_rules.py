"""Trust rules, which let a workload log in with a JSON Web Token (JWT) from a trusted issuer.

A rule lists the claims that a JWT must have, each with a *glob* that the claim's value must match.
One glob may contain the placeholder ``{name}``, whose text names the workload's identity and can be
used in its grants. For example, if the rule ``ci`` requires ``sub`` to match ``repo:acme/{name}``,
a JWT with the subject ``repo:acme/orders`` logs in as ``orders@ci``.

All subjects that a rule maps to one name share that identity. An admin cannot create a name that
contains '@', so a login never takes over an identity that has a permanent token.

Each rule fetches the issuer's public keys from its own source. If several rules match a JWT, the
oldest one whose keys verify the signature gets the login. That alone would be unsafe, because the
owner of an older rule's source could take over a newer rule's logins by publishing its keys too.

A *precedent* prevents this. Suppose that the rules A and B match a JWT, that A is older, and that
only B has the signing key. B gets the login, and records a precedent over A for this key. Later
JWTs with this key still go to B, even if A has obtained the key by then. The server's module
``rule_choice`` creates and applies the precedents.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.access.claims import (
    NAME,
    Claims,
    are_disjoint,
    compile_glob,
)
from waypost._protocol.access.identities import Grants
from waypost._protocol.access.identity_validation import validate_grants
from waypost.model._limits import NODE_CHARS_MAX

RULES_MAX: Final = 64
"""The maximum number of trust rules. Each login compares its JWT with all of them."""
PRECEDENTS_MAX: Final = 2 * RULES_MAX
"""The number of precedents that a rule retains, which is enough for two keys per older rule."""
LIFETIME_MS: Final = 900_000
"""The default for the maximum lifetime of a token that a login returns.

A client renews such a token while five minutes or more are left, which outlasts a failover.
"""
LEEWAY_MS: Final = 60_000
"""The default for the tolerated difference between clocks. It covers a machine without NTP."""
_SERVICE_NAME: Final = "[a-z0-9][a-z0-9_-]{0,62}"
"""The text that ``{name}`` matches if it becomes a part of a service name.

Service names ignore case, so uppercase letters would give two subjects the same service. With dots,
a name could select a namespace or a site.
"""
_NAMESPACE: Final = "[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
"""The text that ``{name}`` matches if it becomes a part of a namespace, which is a DNS label."""
_HOST_NAME: Final = f"[a-z0-9][a-z0-9._-]{{0,{NODE_CHARS_MAX - 1}}}"
"""The text that ``{name}`` matches otherwise, which includes the names of machines."""
_TRUST_DOMAIN: Final = re.compile(r"spiffe://[^/]+")


class TrustRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The JWTs that may log in, and the grants that they receive."""

    name: str
    issuer: str
    audience: str
    claims: str | tuple[tuple[str, str], ...]
    """The name and the glob of each required claim, or only the glob of the subject."""
    grants: Grants
    """The grants, in which ``{name}`` stands for the matched part of a claim."""
    lifetime_ms: int = LIFETIME_MS
    jwks_file: str = ""
    """The file on each node that holds the issuer's keys, or "" to use OIDC discovery."""
    ca_file: str = ""
    """The file on each node that holds the CA for discovery, or "" for the system's CAs."""
    token_file: str = ""
    """The file on each node that holds a bearer token for discovery, or "" to send none."""
    lowercases_name: bool = False
    """Whether ``{name}`` also matches uppercase letters, and converts them to lowercase."""
    jwks_url: str = ""
    """The URL of the issuer's keys, or "" to use the file or OIDC discovery."""
    leeway_ms: int = LEEWAY_MS
    """How long a JWT is accepted before and after its period of validity."""

    # The catalog, which stores the rule, maintains the remaining fields.
    serial: int = 0
    """The rule's version. It changes on an edit or a revocation, so that logins get new tokens."""
    since: int = 0
    """The ``serial`` at which the rule was added or last widened. A lower one is an older rule."""
    precedents: tuple[str, ...] = ()
    """One hash for each pair of an older rule and a key for which this rule has a precedent."""

    @property
    def globs(self) -> tuple[tuple[str, str], ...]:
        """The name and the glob of each required claim. One glob may contain ``{name}``."""
        return (("sub", self.claims),) if isinstance(self.claims, str) else self.claims

    @property
    def key_source(self) -> tuple[str, ...]:
        """The fields that select the rule's keys."""
        return self.issuer, self.jwks_file, self.jwks_url, self.ca_file, self.token_file

    @property
    def without_precedents(self) -> "TrustRule":
        """The rule without its precedents, which logins change and tokens must not depend on."""
        return msgspec.structs.replace(self, precedents=())

    @property
    def without_catalog_state(self) -> "TrustRule":
        """The rule as an admin has defined it, with its claims as pairs."""
        return msgspec.structs.replace(self, claims=self.globs, serial=0, since=0, precedents=())


class Match(NamedTuple):
    """The result of ``match_claims`` for claims that a rule accepts."""

    name: str
    """The value of ``{name}``, or the rule's name if no glob contains the placeholder."""
    claims: Claims
    """The subject, and the claims and list items that have matched."""


class Mismatch(NamedTuple):
    """The result of ``match_claims`` for claims that a rule refuses."""

    unmet: list[tuple[str, str]]
    """The name and the glob of each required claim that does not match."""


def claimed_issuer(payload: Mapping[str, object]) -> object:
    """Return the claim 'iss' of a JWT, or else the trust domain of its SPIFFE ID, if it has one.

    SPIFFE does not require the claim, because the subject's trust domain selects the keys.
    """
    domain = _TRUST_DOMAIN.match(str(payload.get("sub")))
    return payload.get("iss", domain[0] if domain else None)


def match_claims(rule: TrustRule, claims: Claims) -> Match | Mismatch:
    """Compare the claims of a JWT with the globs of a rule.

    A claim whose value is a list matches if one of its items does. If several items match and give
    different values for ``{name}``, the claim does not match, because the name would be ambiguous.
    """
    name = rule.name
    matched = {"sub": claims.get("sub", "")}
    name_pattern = _name_pattern(rule)
    unmet = list[tuple[str, str]]()

    for claim, glob in rule.globs:
        value = claims.get(claim, ())
        texts = (value,) if isinstance(value, str) else sorted(value)
        pattern = compile_glob(glob, name_pattern)
        matches = [match for match in map(pattern.fullmatch, texts) if match is not None]
        if not matches:
            unmet.append((claim, glob))
            continue

        if NAME in glob:
            names = {match.group(1).lower() for match in matches}
            if len(names) > 1:
                unmet.append((claim, glob))
                continue
            name = names.pop()

        if isinstance(value, str):
            matched[claim] = value
        else:
            # Keep one matching item for each glob, because several globs can name the same list.
            earlier_items = matched.get(claim, ())
            matched[claim] = (*earlier_items, matches[0].group())

    return Mismatch(unmet) if unmet else Match(name, matched)


def can_have_name(rule: TrustRule, name: str) -> bool:
    """Return True if a login through the rule could be given this name."""
    if any(NAME in glob for _, glob in rule.globs):
        return bool(re.fullmatch(_name_pattern(rule), name))
    return name == rule.name


def oldest_first(rules: Iterable[TrustRule]) -> list[TrustRule]:
    """Sort rules by age, which is their priority if several of them accept a JWT."""
    return sorted(rules, key=lambda rule: rule.since)


def may_widen(before: TrustRule, rule: TrustRule) -> bool:
    """Return True if a changed rule may match a JWT that it did not match before."""
    has_dropped_glob = not set(before.globs).issubset(rule.globs)
    return (
        has_dropped_glob
        or before.key_source != rule.key_source
        or before.audience != rule.audience
        or _name_pattern(before) != _name_pattern(rule)
    )


def can_take_logins(rule: TrustRule, other: TrustRule) -> bool:
    """Return True if two rules can match the same JWT, but fetch their keys from different URLs.

    The owner of one URL could then take over the logins of the other rule, just by publishing that
    rule's public keys.
    """
    accepts_same_jwts = rule.issuer == other.issuer and rule.audience == other.audience
    has_other_keys = rule.jwks_url != other.jwks_url
    return accepts_same_jwts and has_other_keys and not _have_disjoint_claim(rule, other)


def _have_disjoint_claim(rule: TrustRule, other: TrustRule) -> bool:
    """Return True if both rules require one claim, with globs that no text matches together."""
    for claim, glob in rule.globs:
        for other_claim, other_glob in other.globs:
            if claim == other_claim and are_disjoint(glob, other_glob):
                return True
    return False


def _name_pattern(rule: TrustRule) -> str:
    """Return the regular expression for ``{name}``, which depends on where the grants use it."""
    grants = rule.grants
    services = (*grants.register, *grants.lookups, *grants.operate)
    if NAME in grants.namespace:
        pattern = _NAMESPACE
    elif NAME in "".join(services):
        pattern = _SERVICE_NAME
    else:
        pattern = _HOST_NAME

    return pattern.replace("a-z", "A-Za-z") if rule.lowercases_name else pattern


def rule_name_of(identity: str) -> str:
    """Return the name of the rule that created an identity, or "" if an admin created it."""
    return identity.partition("@")[2]


def grants_for(rule: TrustRule, name: str) -> Grants:
    """Return the canonical grants of a rule for one value of ``{name}``, or raise ``Invalid``."""
    filled: dict[str, tuple[str, ...]] = {}
    for field, patterns in msgspec.structs.asdict(rule.grants).items():
        if not isinstance(patterns, bool | str):  # Skip the flags and the namespace.
            filled[field] = tuple(pattern.replace(NAME, name) for pattern in patterns)

    namespace = rule.grants.namespace.replace(NAME, name)
    return validate_grants(msgspec.structs.replace(rule.grants, namespace=namespace, **filled))
