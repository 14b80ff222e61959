"""Apply the logins of workloads, and limit their identities and tokens.

Several logins of one workload may share a token. Any other token belongs to a single login.

All rules together have a limited number of identities and tokens. A rule may take another one only
while it holds fewer than remain free (see ``fair_room``). For example, one rule can take 500 of
1,000 identities, and a second rule can then take 250.
"""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.identities import (
    CREDENTIALS_MAX,
    IDENTITIES_MAX,
    Credential,
    Identity,
)
from waypost._base.protocol.access.trust_rules import PRECEDENTS_MAX, TrustRule, rule_name_of
from waypost._base.protocol.native.commands import ActFor, EndLogin, LogIn, Outcome, Refused
from waypost._server.catalog.access.identities import ending_by, refusal_of_duplicate
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.tenants import fair_room
from waypost.errors import Rejected, Unavailable

# The number of identities that logins leave free, so that admins can still create some.
_RESERVED_IDENTITIES: Final = 1_000

# The maximum number of tokens per workload. It applies separately to shared and unshared tokens.
# Each Nomad task and service has its own token, so the limit covers a job with many allocations.
WORKLOAD_TOKENS_MAX: Final = 256

# The limit on the tokens of all rules. It applies separately to valid and expired tokens.
_TOKENS_MAX: Final = 50_000

# The delay of a logout. An immediate one would cancel its own request before the response.
_LOGOUT_MS: Final = 1_000


def log_in(catalog: Catalog, command: LogIn) -> Outcome:
    """Add a login's token to its workload, and create the workload if it is new."""
    table = catalog.identities
    name = command.name
    rule = table.rules.get(command.rule.name)
    # The precedents are the part of the rule that logins themselves change.
    if rule is None or rule.without_precedents != command.rule:
        return Refused(Unavailable.code, "The trust rule changed during the login. Try again.")
    if name in table.revoked:
        return Refused(Unavailable.code, "The identity is still being revoked. Try again.")
    if table.by_token_hash.get(command.sha256) == name:  # This login has already been applied.
        return 0
    if table.by_expired_hash.get(command.sha256) == name:
        return Refused(Unavailable.code, "The login took longer than its token lasts. Try again.")
    if refused := refusal_of_duplicate(catalog, command.sha256):
        return refused

    token = Credential(
        command.sha256, command.until_ms, claims=command.claims, is_shared=command.is_shared
    )
    if why := login_shortage(table, name, token):
        return Refused(Rejected.code, why)

    if command.precedents:
        table.rules[rule.name] = _with_precedents(rule, command.precedents)

    if name in table.by_name:
        workload = _renewed_workload(catalog, command, token)
    else:
        workload = _new_workload(catalog, command, token)
    table.put(workload)
    table.revision = catalog.revision
    # ``next_end_ms`` is the earliest expiry of any token, or 0 if no token expires.
    table.next_end_ms = min(table.next_end_ms or command.until_ms, command.until_ms)

    # Attribute the login, with its outcome 0, to the identity that it has created or renewed.
    author = ActFor(name, workload.generation, catalog.services.author.protocol, command.address)
    catalog.applied.attributed.append((author, [command], [0]))
    return 0


def _with_precedents(rule: TrustRule, added: tuple[str, ...]) -> TrustRule:
    """Return the rule with more precedents, dropping the oldest ones beyond the limit.

    ``_base.protocol.access.trust_rules`` explains precedents.
    """
    distinct = tuple(dict.fromkeys(rule.precedents + added))
    return replace(rule, precedents=distinct[-PRECEDENTS_MAX:])


def _new_workload(catalog: Catalog, command: LogIn, token: Credential) -> Identity:
    generation = catalog.next_serial()
    return Identity(command.name, command.grants, generation, (token,), stamp=catalog.stamp())


def _renewed_workload(catalog: Catalog, command: LogIn, token: Credential) -> Identity:
    before = catalog.identities.by_name[command.name]
    # A new generation makes the identity's writes in progress fail. Avoid that while other tokens
    # are valid.
    generation = before.generation if before.credentials else catalog.next_serial()
    credentials = (*before.credentials, token)
    return Identity(
        command.name, command.grants, generation, credentials, before.expired, stamp=before.stamp
    )


def login_shortage(table: IdentityTable, name: str, token: Credential) -> str:
    """Return the reason why a workload's identity cannot have a token, or "" if it can."""
    identity = table.by_name.get(name)
    rule = rule_name_of(name)
    if identity is None:
        return identity_shortage(table, rule)

    # Shared and unshared tokens have separate limits. Unshared tokens that clients have abandoned
    # therefore cannot prevent a shared one.
    same_kind = [stored for stored in identity.credentials if stored.is_shared == token.is_shared]
    if len(same_kind) >= WORKLOAD_TOKENS_MAX:
        return (
            f"The identity {name!r} already has {WORKLOAD_TOKENS_MAX} tokens. Ask an admin to "
            "revoke the identity."
        )

    if token.is_shared and _may_always_renew(same_kind, token):
        return ""
    return token_shortage(table, rule)


def _may_always_renew(shared_tokens: list[Credential], token: Credential) -> bool:
    """Return True if a workload gets a shared token even when its rule's share is used up.

    Each workload is guaranteed ``CREDENTIALS_MAX`` shared tokens, so that the rule's other
    workloads cannot lock it out.

    A token normally stores the claims of its JWT. If a workload has too many logins, they fall back
    to a token without claims. Such tokens have their own guarantee, so that the fallback works.
    """
    has_claims = bool(token.claims)
    count = sum(1 for stored in shared_tokens if bool(stored.claims) == has_claims)
    return count < CREDENTIALS_MAX


def identity_shortage(table: IdentityTable, rule: str) -> str:
    """Return the reason why a trust rule cannot have another identity, or "" if it can."""
    count = table.identities_by_rule[rule]
    if fair_room(_free_count(table), count):
        return ""
    return (
        f"The trust rule {rule!r} has {count} identities, which is its share of the registry's "
        "limit. Revoke unused identities."
    )


def token_shortage(table: IdentityTable, rule: str) -> str:
    """Return the reason why a trust rule cannot have another token, or "" if it can."""
    count = table.tokens_by_rule[rule]
    # Renewals can take a rule beyond its share. Count each rule with at most half of the limit,
    # which is the largest possible share, so that the excess does not reduce the other shares.
    used = sum(min(tokens, _TOKENS_MAX // 2) for tokens in table.tokens_by_rule.values())
    if fair_room(_TOKENS_MAX - used, count):
        return ""
    return (
        f"The trust rule {rule!r} has {count} tokens, which is its share of the registry's limit. "
        "Revoke unused identities, or shorten the rule's lifetime."
    )


def has_room_for_expired(table: IdentityTable, rule: str) -> bool:
    """Return True if a trust rule has fewer expired tokens than its share."""
    count = table.expired_by_rule[rule]
    return fair_room(_TOKENS_MAX - len(table.by_expired_hash), count) > 0


def end_login(catalog: Catalog, command: EndLogin) -> Outcome:
    """Log a workload's token out, so that it expires after ``_LOGOUT_MS``."""
    table = catalog.identities
    identity = table.by_name.get(command.name)
    if identity is None:
        return 0

    end_ms = catalog.now_ms + _LOGOUT_MS
    credentials = list(identity.credentials)
    for position, token in enumerate(credentials):
        if token.sha256 == command.sha256:
            credentials[position] = replace(ending_by(token, end_ms), is_logged_out=True)
    table.put(replace(identity, credentials=tuple(credentials)))

    # Update the earliest expiry, where 0 means "never". Any client can log out at a high rate, so
    # do not scan all identities as ``table.recount`` does.
    ends_ms = [table.next_end_ms, *(token.until_ms for token in credentials)]
    table.next_end_ms = min(filter(None, ends_ms), default=0)
    return 0


def drop_idle(catalog: Catalog) -> bool:
    """Delete the workloads that have no token left and own nothing. Return True if there were any.

    A workload that still has an expired token is kept, but only while there is spare room: more
    than twice as many identities are free as its rule has. Finished jobs thus cannot lock out new
    ones.
    """
    table = catalog.identities
    before = len(table.by_name)
    for name, identity in list(table.by_name.items()):
        if identity.credentials:
            continue
        rule = rule_name_of(name)
        if not rule:
            continue
        has_spare_room = 2 * table.identities_by_rule[rule] < _free_count(table)
        is_retained = identity.expired and has_spare_room
        if not (is_retained or catalog.owners.owns_any(name)):
            table.drop(name)
    return len(table.by_name) < before


def _free_count(table: IdentityTable) -> int:
    """Return the number of identities that logins may still create."""
    return IDENTITIES_MAX - _RESERVED_IDENTITIES - len(table.by_name)
