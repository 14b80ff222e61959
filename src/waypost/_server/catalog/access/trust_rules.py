"""Apply the commands that add, change and remove trust rules.

A rule can have thousands of identities, which own too much to remove in one log entry. A command
therefore ends all of their tokens at once, marks them as revoked, and leaves most of their
resources to ``PurgeRevoked``.

Invariant: every valid token of such an identity has claims that its current rule accepts.
"""

from itertools import chain, islice
from typing import Final, Literal

from msgspec.structs import replace

from waypost._base.protocol.access.claims import Claims
from waypost._base.protocol.access.identities import Credential, Grants, Identity
from waypost._base.protocol.access.trust_rules import (
    RULES_MAX,
    Match,
    Mismatch,
    TrustRule,
    can_have_name,
    can_take_logins,
    grants_for,
    match_claims,
    may_widen,
    rule_name_of,
)
from waypost._base.protocol.native.commands import (
    DropTrustRule,
    Outcome,
    PurgeRevoked,
    PutTrustRule,
    Refused,
)
from waypost._server.catalog.access.identities import access_changed, end_resources, ending_by
from waypost._server.catalog.access.token_expiry import with_expiry
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION, Resource
from waypost.errors import Invalid, Rejected

# The number of resources and identities that one command removes, in about 10 ms.
PURGE_MAX: Final = 500

_Verdict = Literal["accepted", "refused", "unknown"]


def put_trust_rule(catalog: Catalog, command: PutTrustRule) -> Outcome:
    """Add or replace a trust rule. The outcome is 1, or 0 if the same rule already exists."""
    rules = catalog.identities.rules
    rule = command.trust_rule
    before = rules.get(rule.name)
    if before is not None and before.without_catalog_state == rule.without_catalog_state:
        return 0
    if before is not None and not command.replaces:
        return Refused(
            Rejected.code,
            f"A different trust rule named {rule.name!r} already exists. To change it, pass "
            "--replace and list all of its options.",
        )
    if refused := refusal_of_rule(rule, rules | {rule.name: rule}):
        return refused

    store_rule(catalog, rule)
    if before is not None:
        purge_revoked(catalog, PurgeRevoked())
    access_changed(catalog)
    return 1


def refusal_of_rule(rule: TrustRule, rules: dict[str, TrustRule]) -> Refused | None:
    """Return a refusal if a rule cannot be one of ``rules``, which includes it."""
    if len(rules) > RULES_MAX:
        return Refused(
            Invalid.code, f"The limit of {RULES_MAX} trust rules has been reached. Remove one."
        )
    for name, other in sorted(rules.items()):
        if name != rule.name and can_take_logins(rule, other):
            return Refused(
                Rejected.code,
                f"The trust rule {name!r} accepts the same JWTs with another --jwks-url, so the "
                "owner of one URL could take over the other's logins. Give each rule its own "
                "--audience, or require claims that tell them apart.",
            )
    return None


def store_rule(catalog: Catalog, rule: TrustRule) -> None:
    """Add or replace a rule, and revoke the identities that it no longer accepts."""
    rules = catalog.identities.rules
    serial = catalog.next_serial()
    before = rules.get(rule.name)
    # If several rules match a login, the one with the lowest ``since`` gets it. A rule that may
    # match more JWTs than before counts as new, so that it cannot take logins from other rules.
    since = serial if before is None or may_widen(before, rule) else before.since
    # The precedents record which older rules this one has won logins from. The command does not
    # contain them, so keep the stored ones.
    precedents = before.precedents if before else ()
    rules[rule.name] = replace(rule, serial=serial, since=since, precedents=precedents)
    if before is not None:
        for identity in _identities_of(catalog, rule.name):
            catalog.identities.put(_under_new_rule(catalog, identity, before, rule))


def drop_trust_rule(catalog: Catalog, command: DropTrustRule) -> Outcome:
    if command.name not in catalog.identities.rules:
        return Refused(
            Rejected.code,
            f"The trust rule {command.name!r} does not exist. Run 'waypost list trust-rules'.",
        )

    catalog.declarations.sources.pop(("trust", command.name), None)
    remove_rule(catalog, command.name)
    purge_revoked(catalog, PurgeRevoked())
    access_changed(catalog)
    return 0


def remove_rule(catalog: Catalog, rule_name: str) -> None:
    """Delete a rule, and revoke its identities."""
    del catalog.identities.rules[rule_name]
    for identity in _identities_of(catalog, rule_name):
        catalog.identities.put(_revoked(catalog, identity))


def purge_revoked(catalog: Catalog, _: PurgeRevoked) -> Outcome:
    """Remove up to ``PURGE_MAX`` revoked identities and resources of such identities."""
    table = catalog.identities
    room = PURGE_MAX
    purged = set[str]()
    for name in sorted(table.revoked):
        owned = catalog.owners.resources_of(name)
        # Sessions come last, because ending one would remove all of its instances at once.
        others = (resource for resource in owned if not _is_session(resource))
        ordered = chain(others, filter(_is_session, owned))
        resources = list(islice(ordered, room))
        end_resources(catalog, name, resources)

        if len(resources) == len(owned):
            table.drop(name)
            purged.add(name)
        room -= len(resources) + 1  # The identity itself counts too.
        if room <= 0:
            break

    catalog.origins.drop_outcomes(purged)
    # A change of access makes each node scan all of its connections, so announce it only after the
    # last revoked identity has been removed.
    if purged and not table.revoked:
        access_changed(catalog)
    return 0


def _is_session(resource: Resource) -> bool:
    kind, _ = resource
    return kind == SESSION


def _identities_of(catalog: Catalog, rule_name: str) -> list[Identity]:
    identities = catalog.identities.by_name.values()
    return [
        identity
        for identity in identities
        if rule_name_of(identity.name) == rule_name and not identity.is_revoked
    ]


def _revoked(catalog: Catalog, identity: Identity) -> Identity:
    return Identity(identity.name, identity.grants, catalog.next_serial(), is_revoked=True)


def _under_new_rule(
    catalog: Catalog, identity: Identity, before: TrustRule, rule: TrustRule
) -> Identity:
    """Return an identity as it is after its rule has changed from ``before`` to ``rule``."""
    grants = _new_grants(identity, before, rule)
    if grants is None:
        return _revoked(catalog, identity)

    valid = identity.credentials
    expired = identity.expired
    if (valid or expired) and _conditions(before) != _conditions(rule):
        review = _TokenReview(before, rule, _subject_of(identity), catalog.now_ms)
        valid = review.surviving(valid)
        expired = review.surviving(expired)
        if not (valid or expired):  # The rule refuses all tokens.
            return _revoked(catalog, identity)

    generation = catalog.next_serial()
    # A certificate can outlive the token with which it was obtained, so the review of the tokens
    # does not show whether the rule still accepts the certificate's holder.
    stamp = catalog.stamp() if _may_narrow(before, rule) else identity.stamp
    changed = Identity(identity.name, grants, generation, valid, expired, stamp=stamp)
    return _with_overdue_tokens_expired(catalog, changed)


def _subject_of(identity: Identity) -> str:
    subject, _, _ = identity.name.partition("@")
    return subject


def _new_grants(identity: Identity, before: TrustRule, rule: TrustRule) -> Grants | None:
    """Return an identity's grants under its changed rule, or None if it can no longer exist."""
    subject = _subject_of(identity)
    if rule.issuer != before.issuer or not can_have_name(rule, subject):
        return None
    if rule.grants == before.grants:
        return identity.grants
    try:
        return grants_for(rule, subject)
    except Invalid:  # The subject makes a grant too long.
        return None


def _conditions(rule: TrustRule) -> object:
    """Return the fields, other than the issuer, that decide whether claims match a rule."""
    return rule.audience, rule.globs, rule.lowercases_name


def _may_narrow(old: TrustRule, new: TrustRule) -> bool:
    """Return True if the new rule may refuse a JWT that the old one accepts."""
    return may_widen(new, old)  # A change narrows a rule if undoing it would widen the rule.


def _with_overdue_tokens_expired(catalog: Catalog, identity: Identity) -> Identity:
    has_overdue_token = any(token.until_ms <= catalog.now_ms for token in identity.credentials)
    return with_expiry(catalog, identity) if has_overdue_token else identity


class _TokenReview:
    """Checks the tokens of one subject against a trust rule that has changed.

    A token stores only those claims of its JWT that the old rule has matched, and of a list only
    the matched items. If that is too little to decide, the verdict is "unknown". The token then
    expires, so that its holder logs in again and keeps its instances.
    """

    def __init__(self, before: TrustRule, rule: TrustRule, subject: str, now_ms: int) -> None:
        self._rule = rule
        self._subject = subject
        self._now_ms = now_ms
        self._has_same_audience = rule.audience == before.audience

        # The cached verdicts by claims, because the tokens of one subject usually have equal
        # claims.
        self._verdicts: dict[object, _Verdict] = {}

    def surviving(self, tokens: tuple[Credential, ...]) -> tuple[Credential, ...]:
        """Keep the accepted tokens, make the unknown ones expire now, and drop the refused ones."""
        remaining = list[Credential]()
        for token in tokens:
            verdict = self._cached_verdict(token.claims)
            if verdict == "accepted":
                remaining.append(token)
            elif verdict == "unknown":
                remaining.append(ending_by(token, self._now_ms))
        return tuple(remaining)

    def _cached_verdict(self, claims: Claims) -> _Verdict:
        key = tuple(claims.items())
        if key not in self._verdicts:
            self._verdicts[key] = self._verdict(claims)
        return self._verdicts[key]

    def _verdict(self, claims: Claims) -> _Verdict:
        match match_claims(self._rule, claims):
            case Match(subject):
                if subject != self._subject:
                    return "refused"
                # The token does not show whether its JWT was also meant for another audience.
                return "accepted" if self._has_same_audience else "unknown"
            case Mismatch(unmet):
                # Only a claim that is stored as a string is known in full. For example, a JWT with
                # the groups ["dev", "ops"] may be stored with just ["dev"], but would still pass a
                # rule that now requires "ops".
                is_certain = any(isinstance(claims.get(claim), str) for claim, _ in unmet)
                return "refused" if is_certain else "unknown"
