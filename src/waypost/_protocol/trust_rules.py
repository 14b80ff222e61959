"""Trust rules, which map the subject of a JSON Web Token (JWT) to an identity and its grants.

The identity of a workload is named ``NAME@RULE``. An admin cannot create a name that contains '@',
so a login never takes over an identity that has a permanent token.
"""

import re
from typing import Final
from urllib.parse import urlsplit

import msgspec

from waypost._protocol.identities import Grants, validate_grants
from waypost._protocol.ip import is_loopback
from waypost.errors import Invalid

RULES_MAX: Final = 64
"""The maximum number of trust rules. Each login compares its JWT with all of them."""
JWT_CHARS_MAX: Final = 4_000
"""The maximum length of a JWT, which must fit a first frame. Kubernetes needs about 1,000."""
LIFETIME_MS: Final = 900_000
"""The default for the longest time that a token outlives its login.

A client renews when five minutes or more are left, which outlasts a failover.
"""
RENEWAL_GRACE_MS: Final = 20_000
"""How long the connections of workloads outlive their tokens after a quorum has returned.

No token can be renewed without a quorum. Clients keep trying, at intervals of half this time or
less. A shorter time would make thousands of clients load a cluster that is already in trouble.
"""
_LIFETIMES_MS: Final = range(3_000, 365 * 86_400_000 + 1)
"""The allowed lifetimes. A shorter one leaves no time to renew. Nomad never renews its tokens."""
_PLACEHOLDER: Final = "{name}"
_SEGMENT: Final = "([a-z0-9][a-z0-9_-]{0,62})"
"""The text that ``{name}`` matches.

Service names ignore case, so uppercase letters would give two subjects the same service. Some APIs
read '.' as the separator of a namespace.
"""
_ANY: Final = "{any}"
_ANY_SEGMENT: Final = "[^:/]++"
"""The text that ``{any}`` matches. It never backtracks, because the subject is not yet verified."""
_RULE_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


class TrustRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The JWTs that may log in, and the grants that they receive."""

    name: str
    issuer: str
    audience: str
    subject: str
    """The required ``sub`` claim, which may contain ``{name}`` once, and ``{any}``."""
    grants: Grants
    """The grants, in which ``{name}`` stands for the matched part of the subject."""
    lifetime_ms: int = LIFETIME_MS
    jwks_file: str = ""
    """The file on each node that holds the issuer's keys, or "" to use OIDC discovery."""
    ca_file: str = ""
    """The file on each node that holds the CA for discovery, or "" for the system's CAs."""
    token_file: str = ""
    """The file on each node that holds a bearer token for discovery, or "" to send none."""
    serial: int = 0
    """A number that the catalog changes when tokens are revoked, so that none is issued again."""

    @property
    def as_added(self) -> "TrustRule":
        """The rule without the state that the catalog adds."""
        return msgspec.structs.replace(self, serial=0)


def match_subject(rule: TrustRule, subject: str) -> str | None:
    """Return the value of ``{name}``, or None if the subject does not match the rule.

    If the rule has no placeholder, the value is the rule's name.
    """
    pattern = re.escape(rule.subject).replace(re.escape(_PLACEHOLDER), _SEGMENT)
    match = re.fullmatch(pattern.replace(re.escape(_ANY), _ANY_SEGMENT), subject)
    return match and (match[1] if match.lastindex else rule.name)


def rule_name_of(identity: str) -> str:
    """Return the name of the rule that created an identity, or "" if an admin created it."""
    return identity.partition("@")[2]


def grants_for(rule: TrustRule, name: str) -> Grants:
    """Return the canonical grants of a rule for one value of ``{name}``, or raise ``Invalid``."""
    filled = {
        field: tuple(pattern.replace(_PLACEHOLDER, name) for pattern in patterns)
        for field, patterns in msgspec.structs.asdict(rule.grants).items()
        if not isinstance(patterns, bool)
    }
    return validate_grants(msgspec.structs.replace(rule.grants, **filled))


def is_safe_url(url: str) -> bool:
    """Return True if the network cannot alter the keys that are fetched from a URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    return bool(host) and (
        parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host))
    )


def validate_trust_rule(rule: TrustRule) -> None:
    """Raise ``Invalid`` if a rule is malformed or unsafe."""
    if not _RULE_NAME.fullmatch(rule.name):
        raise Invalid(
            "The rule name is invalid. Use 1 to 32 lowercase letters, digits, '_' or '-'.",
            field="name",
        )
    for field in ("issuer", "audience", "subject"):
        if not getattr(rule, field):
            raise Invalid(f"The {field} is empty. Copy it from a JWT's claims.", field=field)
    if not rule.jwks_file and not is_safe_url(rule.issuer):
        raise Invalid(
            "The issuer is not an https:// URL, so its keys cannot be fetched safely. Use such a "
            "URL, or pass --jwks-file.",
            field="issuer",
        )
    if re.search(r"[{}*]", rule.subject.replace(_PLACEHOLDER, "-", 1).replace(_ANY, "-")):
        raise Invalid(
            "The subject has an unsupported wildcard. Use '{name}' at most once, or '{any}'.",
            field="subject",
        )
    if re.search(r"\}[^:/]*\{|\{any\}[^:/]", rule.subject):
        raise Invalid(
            "The subject is ambiguous. Put ':' or '/' between placeholders, and after '{any}'.",
            field="subject",
        )
    if rule.grants.admin:
        raise Invalid("A trust rule cannot grant admin. Use 'waypost allow'.", field="admin")
    if _PLACEHOLDER not in rule.subject and _PLACEHOLDER in repr(rule.grants):
        raise Invalid(
            "The grants use '{name}', but the subject does not. Add it to the subject.",
            field="grants",
        )
    if rule.lifetime_ms not in _LIFETIMES_MS:
        raise Invalid("The lifetime is out of range. Use 3 s to 365 days.", field="lifetime_ms")
    if any(path[:1] not in ("", "/") for path in (rule.jwks_file, rule.ca_file, rule.token_file)):
        raise Invalid("A file name is relative. Use its absolute path on the nodes.", field="rule")
    grants_for(rule, "name")
