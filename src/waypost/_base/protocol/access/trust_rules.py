"""Trust rules, which let a workload log in with a JWT from a trusted issuer.

A rule lists the claims that a JWT must have, each with a glob (see ``claims``) that the claim's
value must match. One glob may contain the placeholder ``{name}``, whose text names the workload's
identity and can be used in its grants. For example, if the rule ``ci`` requires ``sub`` to match
``repo:acme/{name}``, a JWT with the subject ``repo:acme/orders`` logs in as ``orders@ci``.

All subjects that a rule maps to one name share that identity. An admin cannot create a name that
contains '@', so a login never takes over an identity that has a permanent token.

Each rule fetches the issuer's public keys from its own URL or file. If several rules match a JWT,
the oldest one whose keys verify the signature gets the login. That alone would be unsafe, because
whoever controls an older rule's URL could take over a newer rule's logins by publishing its keys.

A *precedent* prevents this. Suppose that the rules A and B match a JWT, that A is older, and that
only B has the signing key. B gets the login, and records a precedent over A for this key. Later
JWTs with this key still go to B, even if A has obtained the key by then. The server creates and
applies the precedents.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple
lazy from urllib.parse import urlsplit

import msgspec

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.claims import (
    NAME,
    Claims,
    are_disjoint,
    compile_glob,
    fixes_first_part,
    validate_claim,
)
from waypost._base.protocol.access.identities import Grants, refuse_lists, validate_grants
from waypost.errors import Invalid
from waypost.model._limits import NODE_CHARS_MAX

# The maximum number of trust rules. Each login compares its JWT with all of them.
RULES_MAX: Final = 64

# The number of precedents that a rule retains, which is enough for two keys per older rule.
PRECEDENTS_MAX: Final = 2 * RULES_MAX

# The default for the maximum lifetime of a token that a login returns. A client renews such a token
# while five minutes or more are left, which outlasts a failover.
LIFETIME_MS: Final = 900_000

# The default for the tolerated difference between clocks. It covers a machine without NTP.
LEEWAY_MS: Final = 60_000

# The text that `{name}` matches if it becomes a part of a service name. Service names ignore case,
# so uppercase letters would give two subjects the same service. With dots, a name could select a
# namespace or a site.
_SERVICE_NAME: Final = "[a-z0-9][a-z0-9_-]{0,62}"

# The text that `{name}` matches if it becomes a part of a namespace, which is a DNS label.
_NAMESPACE: Final = "[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"

# The text that `{name}` matches outside service names and namespaces, as in the name of a machine.
_HOST_NAME: Final = f"[a-z0-9][a-z0-9._-]{{0,{NODE_CHARS_MAX - 1}}}"

_TRUST_DOMAIN: Final = re.compile(r"spiffe://[^/]+")

# The maximum number of claims that a rule requires, which bounds the work for a login.
CLAIMS_MAX: Final = 8

# The allowed leeways. A longer one would outlast most JWTs.
_LEEWAYS_MS: Final = range(3_600_000 + 1)

# The allowed lifetimes. A shorter one leaves no time to renew. Long ones are allowed because Nomad
# never renews its tokens.
_LIFETIMES_MS: Final = range(3_000, 365 * 86_400_000 + 1)

# The public issuers, each with the claims whose value starts with a repository's owner.
_OWNER_CLAIMS: Final = {
    "https://token.actions.githubusercontent.com": (
        "repository_owner",
        "repository_owner_id",
        "repository",
        "repository_id",
        "enterprise",
        "enterprise_id",
        "sub",
    ),
    "https://gitlab.com": ("namespace_path", "namespace_id", "project_path", "project_id", "sub"),
}

_RULE_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


class TrustRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The JWTs that may log in, and the grants that they receive."""

    name: str
    issuer: str
    audience: str
    # The name and the glob of each required claim, or only the glob of the subject.
    claims: str | tuple[tuple[str, str], ...]
    grants: Grants  # The grants, in which `{name}` stands for the matched part of a claim.
    lifetime_ms: int = LIFETIME_MS
    jwks_file: str = ""  # The file on each node with the issuer's keys, or "" for OIDC discovery.

    # The file on each node that holds the CA for discovery, or "" for the system's CAs.
    ca_file: str = ""

    token_file: str = ""  # The file on each node with a bearer token for discovery, or "" for none.
    # Whether `{name}` also matches uppercase letters, and converts them to lowercase.
    lowercases_name: bool = False
    jwks_url: str = ""  # The URL of the issuer's keys, or "" to use the file or OIDC discovery.
    # How long a JWT is accepted before and after its period of validity.
    leeway_ms: int = LEEWAY_MS

    # The catalog, which stores the rule, maintains the remaining fields.

    # The rule's version. It changes on an edit or a revocation, so that logins get new tokens.
    serial: int = 0
    # The `serial` at which the rule was added or last widened. A lower one is an older rule.
    since: int = 0
    # One hash for each pair of an older rule and a key for which this rule has a precedent.
    precedents: tuple[str, ...] = ()

    @property
    def globs(self) -> tuple[tuple[str, str], ...]:
        """The name and the glob of each required claim. One glob may contain ``{name}``."""
        return (("sub", self.claims),) if isinstance(self.claims, str) else self.claims

    @property
    def key_location(self) -> tuple[str, ...]:
        """The fields that select the rule's keys."""
        return self.issuer, self.jwks_file, self.jwks_url, self.ca_file, self.token_file

    @property
    def without_precedents(self) -> TrustRule:
        """The rule without its precedents, which logins change and tokens must not depend on."""
        return msgspec.structs.replace(self, precedents=())

    @property
    def without_catalog_state(self) -> TrustRule:
        """The rule as an admin has defined it, with its claims as pairs."""
        return msgspec.structs.replace(self, claims=self.globs, serial=0, since=0, precedents=())


class Match(NamedTuple):
    """The result of ``match_claims`` for claims that a rule accepts."""

    name: str  # The value of `{name}`, or the rule's name if no glob contains the placeholder.
    claims: Claims  # The subject, and the claims and list items that have matched.


class Mismatch(NamedTuple):
    """The result of ``match_claims`` for claims that a rule refuses."""

    unmet: list[tuple[str, str]]  # The name and glob of each required claim that does not match.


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
        or before.key_location != rule.key_location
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


def is_safe_url(url: str) -> bool:
    """Return True if the network cannot alter the keys that are fetched from a URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    if not parts.hostname:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))


def validate_trust_rule(rule: TrustRule) -> None:
    """Raise ``Invalid`` if a rule is malformed, or would let strangers log in."""
    if not _RULE_NAME.fullmatch(rule.name):
        raise Invalid(
            "The rule name is invalid. Use 1 to 32 lowercase letters, digits, '_' or '-'.",
            field="name",
        )
    for field in ("issuer", "audience"):
        if not getattr(rule, field):
            raise Invalid(f"The {field} is empty. Copy it from a JWT's claims.", field=field)

    _validate_key_location(rule)
    _validate_claims(rule)
    if rule.grants.admin:
        raise Invalid("A trust rule cannot grant admin. Use 'waypost allow'.", field="admin")
    if rule.grants.deploy:
        raise Invalid("A trust rule cannot grant deploy. Use 'waypost allow'.", field="deploy")

    if rule.lifetime_ms not in _LIFETIMES_MS:
        raise Invalid("The lifetime is out of range. Use 3 s to 365 days.", field="lifetime_ms")
    if rule.leeway_ms not in _LEEWAYS_MS:
        raise Invalid("The leeway is out of range. Use 0 s to 1 hour.", field="leeway_ms")

    for field in "jwks_file", "ca_file", "token_file":
        path = getattr(rule, field)
        if path and not path.startswith("/"):
            message = "A file name is relative. Use its absolute path on the nodes."
            raise Invalid(message, field=field)

    refuse_lists(rule.grants)
    grants_for(rule, "name")  # This validates the grants, with an example for the placeholder.


def _validate_key_location(rule: TrustRule) -> None:
    """Require that the issuer's public keys come from either a file or a safe URL."""
    if rule.jwks_file and (rule.jwks_url or rule.ca_file or rule.token_file):
        raise Invalid(
            "A rule with --jwks-file sends no request to its issuer. Omit --jwks-url, "
            "--issuer-ca-file and --issuer-token-file.",
            field="jwks_file",
        )
    if not rule.jwks_file and not is_safe_url(rule.jwks_url or rule.issuer):
        raise Invalid(
            "The keys cannot be fetched safely. Use an https:// URL for --jwks-url or else for "
            "--issuer, or set --jwks-file.",
            field="jwks_url" if rule.jwks_url else "issuer",
        )


def _validate_claims(rule: TrustRule) -> None:
    if not 0 < len(rule.globs) <= CLAIMS_MAX:
        raise Invalid(
            f"A rule must require 1 to {CLAIMS_MAX} claims. To accept every user of the "
            "issuer, require the claim sub with the glob '*'.",
            field="claims",
        )
    for claim, glob in rule.globs:
        validate_claim(claim, glob)

    placeholder_count = sum(glob.count(NAME) for _, glob in rule.globs)
    if placeholder_count > 1:
        raise Invalid("The claims use '{name}' more than once. Use '{any}'.", field="claims")
    needs_placeholder = rule.lowercases_name or NAME in repr(rule.grants)
    if needs_placeholder and not placeholder_count:
        raise Invalid(
            "The grants or --lowercase-name need '{name}', but no claim has it. Add it to a glob.",
            field="claims",
        )

    # Everyone can get a JWT from a public issuer, so a glob must spell out the repository's owner.
    owner_claims = _OWNER_CLAIMS.get(rule.issuer, ())
    owner_globs = [glob for claim, glob in rule.globs if claim in owner_claims]
    if owner_claims and not any(fixes_first_part(glob) for glob in owner_globs):
        raise Invalid(
            f"Anyone can obtain a JWT from {rule.issuer} that this rule accepts. Name your "
            f"organization in the claim {owner_claims[0]}.",
            field="claims",
        )
