"""Reject trust rules that are malformed, or that would let strangers log in.

A trust rule lets a workload log in with a JSON Web Token (JWT) whose claims match the rule's globs.
``NAME`` is the placeholder ``{name}``, which a glob captures and the grants can use.
"""

import re
from typing import Final
from urllib.parse import urlsplit

from waypost._net.ip import is_loopback
from waypost._protocol.access.claims import NAME, fixes_first_part, validate_claim
from waypost._protocol.access.identity_validation import refuse_lists
from waypost._protocol.access.trust_rules import TrustRule, grants_for
from waypost.errors import Invalid

CLAIMS_MAX: Final = 8
"""The maximum number of claims that a rule requires, which bounds the work for a login."""
_LEEWAYS_MS: Final = range(3_600_000 + 1)
"""The allowed leeways. A longer one would outlast most JWTs."""
_LIFETIMES_MS: Final = range(3_000, 365 * 86_400_000 + 1)
"""The allowed lifetimes. A shorter one leaves no time to renew.

Long ones are allowed because Nomad never renews its tokens.
"""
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
"""The public issuers, each with the claims whose value starts with a repository's owner."""
_RULE_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")


def is_safe_url(url: str) -> bool:
    """Return True if the network cannot alter the keys that are fetched from a URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    if not host:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host))


def validate_trust_rule(rule: TrustRule) -> None:
    """Raise ``Invalid`` if a rule is malformed or unsafe."""
    if not _RULE_NAME.fullmatch(rule.name):
        raise Invalid(
            "The rule name is invalid. Use 1 to 32 lowercase letters, digits, '_' or '-'.",
            field="name",
        )
    for field in ("issuer", "audience"):
        if not getattr(rule, field):
            raise Invalid(f"The {field} is empty. Copy it from a JWT's claims.", field=field)

    _validate_key_source(rule)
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


def _validate_key_source(rule: TrustRule) -> None:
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
