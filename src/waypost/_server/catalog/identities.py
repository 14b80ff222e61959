"""Apply the commands that manage identities, credentials and the enforcement of grants.

Permissions are checked by the API before a write enters the log. Each write therefore records its
identity and that identity's generation, and is refused at apply time if the identity has changed or
was revoked. A write that follows a revocation in the log never takes effect.

An expired token authenticates nobody, but is retained for a while, so that nodes can distinguish
an expiry from a revocation. A revocation also deletes the expired tokens.

A *workload* is an identity that a login under a trust rule has created. The numbers of identities
and tokens are limited, and ``tenants.fair_room`` divides them among the rules. A *holder* is a
machine that has obtained its own token of an identity. Other tokens are called *ordinary*.

An identity's *generation* is the version number that writes record. Its *stamp* is a value in its
certificates for mutual TLS, so a new stamp ends all of those certificates.

Most commands have the outcome 0 on success. The docstrings name the exceptions.

Invariants:

- No two identities share a credential.
- ``by_token_hash`` contains exactly the valid credentials, and ``by_expired_hash`` the others.
- An enforced registry without a cluster secret always has an admin with a non-expiring token.
"""

from collections.abc import Collection, Iterable
from typing import Final

from msgspec.structs import replace

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import (
    CREDENTIALS_MAX,
    HOLDERS_MAX,
    IDENTITIES_MAX,
    OPERATOR,
    Credential,
    Identity,
)
from waypost._protocol.access.trust_rules import PRECEDENTS_MAX, rule_name_of
from waypost._protocol.native.commands import (
    ActFor,
    AddCredential,
    CloseLockSession,
    Detach,
    EndLogin,
    ExpireCredentials,
    LogIn,
    LogOut,
    ObtainToken,
    Outcome,
    PutIdentity,
    Refused,
    RevokeIdentity,
    SetAccess,
)
from waypost._server.catalog import host_drains, overrides
from waypost._server.catalog.holders import may_have_holders, review_holders, without_tokens
from waypost._server.catalog.instances import remove
from waypost._server.catalog.leases import detach
from waypost._server.catalog.lock_sessions import close_lock_session
from waypost._server.catalog.permissions import may, session_of
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import IdentityTable, is_lasting_admin, retained_ms
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION, Resource
from waypost._server.tenants import fair_room
from waypost.errors import Denied, Invalid, Rejected, Unavailable

_RESERVED_IDENTITIES: Final = 1_000
"""The number of identities that logins leave free, so that admins can still create some."""
WORKLOAD_TOKENS_MAX: Final = 256
"""The maximum number of tokens per workload identity, for shared and for unshared tokens each.

Each Nomad task and service has its own token, so the limit covers a job with many allocations.
"""
_TOKENS_MAX: Final = 50_000
"""The number of tokens that the trust rules share, for valid and for expired tokens each."""
EXPIRY_TOKENS_MAX: Final = 15_000
"""The number of workloads' tokens that one expiry reviews, in about 15 ms.

The tokens of a rule expire together. The rest follow in the next seconds, and until then a node
already refuses them on new connections.
"""
_IDENTITY_TOKENS: Final = 10
"""The fixed cost of reviewing an identity, as a number of tokens."""
EXPIRED_MAX: Final = 8
"""The number of expired tokens that an identity retains while it has a valid one.

With the default lifetime, they cover the last 40 minutes.
"""
_LOGOUT_MS: Final = 1_000
"""The delay of a logout. An immediate one would cancel its own request before the response."""
TOO_MANY: Final = Refused(
    Invalid.code,
    f"The limit of {IDENTITIES_MAX} identities has been reached. Revoke unused identities.",
)


def act_for(_: Catalog, command: ActFor) -> Outcome:
    """Refuse a misplaced ``ActFor``. ``apply`` consumes the one at the start of a write."""
    return Refused(
        Invalid.code, f"ActFor is allowed only as the first command of a write: {command}."
    )


def put_identity(catalog: Catalog, command: PutIdentity) -> Outcome:
    """Create or change an identity. The outcome is 1, or 0 if nothing had to change."""
    before = catalog.identities.by_name.get(command.name)
    if before is None:
        return _create_identity(catalog, command)
    return _change_identity(catalog, command, before)


def _create_identity(catalog: Catalog, command: PutIdentity) -> Outcome:
    name = command.name
    if len(catalog.identities.by_name) >= IDENTITIES_MAX:
        return TOO_MANY
    if not command.sha256 and name not in WITHOUT_TOKEN:
        return Refused(Invalid.code, f"The new identity {name!r} requires a token.")

    credentials: tuple[Credential, ...] = ()
    if command.sha256:
        if refused := _duplicate_token(catalog, command.sha256, expired_of=name):
            return refused
        credentials = (Credential(command.sha256, _end_of(catalog, command.lifetime_ms)),)

    generation = catalog.next_serial()
    identity = Identity(
        name,
        command.grants,
        generation,
        credentials,
        lifetime_ms=command.lifetime_ms,
        stamp=catalog.stamp(),
    )
    catalog.identities.put(identity)
    access_changed(catalog)
    return 1


def _change_identity(catalog: Catalog, command: PutIdentity, before: Identity) -> Outcome:
    name = command.name
    credentials = before.credentials
    expired = before.expired
    known_hashes = [token.sha256 for token in credentials]
    has_new_token = bool(command.sha256) and command.sha256 not in known_hashes
    lifetime_ms = command.lifetime_ms
    if not lifetime_ms and not has_new_token:
        lifetime_ms = before.lifetime_ms
    has_new_lifetime = lifetime_ms != before.lifetime_ms

    if before.grants == command.grants and not has_new_token and not has_new_lifetime:
        return 0
    if refused := _refusal_of_change(command, before, has_new_token=has_new_token):
        return refused

    until_ms = _end_of(catalog, command.lifetime_ms)
    if has_new_token:
        if refused := _duplicate_token(catalog, command.sha256, expired_of=name):
            return refused
        credentials = (Credential(command.sha256, until_ms),)
        expired = ()
    elif has_new_lifetime:
        if not credentials:
            return Refused(
                Rejected.code,
                f"The identity {name!r} has no valid token whose expiry could be set. Run "
                f"'waypost rotate {name}' first.",
            )
        chosen = command.sha256 or credentials[-1].sha256
        credentials = tuple(_with_new_end(token, chosen, until_ms) for token in credentials)
        expired = tuple(ending_by(token, until_ms) for token in expired)

    generation = catalog.next_serial()
    stamp = catalog.stamp() if has_new_token else before.stamp
    identity = Identity(
        name, command.grants, generation, credentials, expired, lifetime_ms=lifetime_ms, stamp=stamp
    )
    if last_admin(catalog.identities, {name}, [identity]):
        return only_admin(name)

    catalog.identities.put(identity)
    review_holders(catalog, before, has_leaked=has_new_token)
    access_changed(catalog)
    return 1


def _refusal_of_change(
    command: PutIdentity, before: Identity, *, has_new_token: bool
) -> Refused | None:
    """Return a refusal if a command would change an identity without meaning to."""
    name = command.name
    if command.previous not in (None, before.grants):
        return Refused(
            Rejected.code, f"The grants of {name!r} have changed in the meantime. Try again."
        )
    if command.replaces:
        return None

    if before.grants != command.grants:
        what = "different grants"
    elif has_new_token:
        what = "a different token"
    else:
        what = "a different expiry"
    return Refused(
        Rejected.code,
        f"The identity {name!r} already exists with {what}. To change it, pass --replace and "
        "list all of its grants. To only add grants, pass --add.",
    )


def _with_new_end(token: Credential, chosen: bytes, until_ms: int) -> Credential:
    """Set the expiry of the token with the hash ``chosen``. Any other can only end earlier."""
    if token.sha256 != chosen:
        return ending_by(token, until_ms)
    return Credential(chosen, until_ms, holder=token.holder, is_delegated=token.is_delegated)


def _end_of(catalog: Catalog, lifetime_ms: int) -> int:
    """Return the time at which a new token expires, or 0 if it has no lifetime."""
    return catalog.now_ms + lifetime_ms if lifetime_ms else 0


def add_credential(catalog: Catalog, command: AddCredential) -> Outcome:
    """Rotate an identity's token. Earlier ordinary tokens last ``others_live_ms`` at most."""
    table = catalog.identities
    before = table.by_name.get(command.name)
    if before is None or command.name in WITHOUT_TOKEN:
        return _unknown(command.name)

    latest = before.credentials[-1] if before.credentials else None
    if latest is not None and latest.sha256 == command.sha256 and not latest.holder:
        return 0  # The token has already been added.
    if refused := _duplicate_token(catalog, command.sha256, expired_of=command.name):
        return refused

    older = _after_rotation(catalog, command, before.credentials)
    expired = _after_rotation(catalog, command, before.expired)

    until_ms = _end_of(catalog, before.lifetime_ms)
    of_holders = [token for token in older if token.holder]
    ordinary = [token for token in older if not token.holder]
    ordinary.append(Credential(command.sha256, until_ms))
    credentials = (*of_holders, *ordinary[-CREDENTIALS_MAX:])

    generation = catalog.next_serial()
    # If no earlier token remains, a new stamp also ends the certificates that were issued so far.
    stamp = before.stamp if older else catalog.stamp()
    table.put(
        replace(
            before, generation=generation, credentials=credentials, expired=expired, stamp=stamp
        )
    )
    review_holders(catalog, before, has_leaked=not command.others_live_ms)
    access_changed(catalog)
    return 0


def _after_rotation(
    catalog: Catalog, command: AddCredential, tokens: tuple[Credential, ...]
) -> tuple[Credential, ...]:
    """Return the earlier tokens that remain after a rotation.

    If ``others_live_ms`` is 0, none remains. Otherwise, the ordinary tokens expire after that time
    at the latest, and the tokens of holders are unchanged.
    """
    if not command.others_live_ms:
        return ()

    end_ms = catalog.now_ms + command.others_live_ms
    others = [token for token in tokens if token.sha256 != command.sha256]
    return tuple(token if token.holder else ending_by(token, end_ms) for token in others)


def obtain_token(catalog: Catalog, command: ObtainToken) -> Outcome:
    """Add a holder's token to an identity, replacing the token that it obtained before."""
    table = catalog.identities
    name = command.name
    author = catalog.services.author.name
    writer = table.by_name.get(author)
    is_admin = author == OPERATOR or (writer is not None and writer.grants.admin)
    is_delegated = not is_admin and writer is not None and may(writer, command)
    needs_no_grant = catalog.mode == "open" and not table.has_admin
    if not (is_admin or is_delegated or needs_no_grant):
        return Refused(
            Denied.code,
            f"Obtaining a token of {name!r} needs a grant. Ask an admin for '--deploy {name}'.",
        )

    before = table.by_name.get(name)
    if before is None or name in WITHOUT_TOKEN or rule_name_of(name):
        return _unknown(name)
    if not may_have_holders(before.grants):
        return Refused(
            Rejected.code,
            f"The identity {name!r} is an admin or has the grant 'deploy', so no machine may "
            "obtain its tokens. Give the program its own identity.",
        )

    def is_replaced(token: Credential) -> bool:
        return (token.holder, token.is_delegated) == (command.holder, is_delegated)

    if any(
        is_replaced(stored) and stored.sha256 == command.sha256 for stored in before.credentials
    ):
        return 0
    if refused := _duplicate_token(catalog, command.sha256):
        return refused

    others = without_tokens(before, is_replaced)
    of_holders = [stored for stored in others.credentials if stored.holder]
    if len(of_holders) >= HOLDERS_MAX:
        return Refused(
            Rejected.code,
            f"{HOLDERS_MAX} machines already hold a token of {name!r}. Revoke unused machines, or "
            f"end all tokens with 'waypost rotate {name} --old 0s' and deploy again.",
        )

    until_ms = _end_of(catalog, before.lifetime_ms)
    token = Credential(command.sha256, until_ms, holder=command.holder, is_delegated=is_delegated)
    # The new token goes first, because ``credentials[-1]`` must remain the latest ordinary token.
    # The stamp stays, because a holder must not be able to end the certificates of the others.
    credentials = (token, *others.credentials)
    table.put(replace(others, generation=catalog.next_serial(), credentials=credentials))
    access_changed(catalog)
    return 0


def ending_by(credential: Credential, end_ms: int) -> Credential:
    """Return a credential that expires at ``end_ms`` at the latest."""
    downtime = credential.downtime
    if downtime is not None:
        downtime = replace(downtime, latest_ms=min(downtime.latest_ms, end_ms))
    until_ms = min(credential.until_ms, end_ms) if credential.until_ms else end_ms
    return replace(credential, until_ms=until_ms, downtime=downtime)


def revoke_identity(catalog: Catalog, command: RevokeIdentity) -> Outcome:
    """Delete an identity. The outcome is the number of instances that were removed with it."""
    table = catalog.identities
    name = command.name
    if name not in table.by_name:
        return _unknown(name)
    if not command.has_operators and last_admin(table, {name}):
        return only_admin(name)

    catalog.declarations.sources.pop(("identities", name), None)
    count = remove_identity(catalog, name)
    access_changed(catalog)
    return count


def remove_identity(catalog: Catalog, name: str) -> int:
    """Delete an identity with its resources, and return the number of removed instances."""
    table = catalog.identities
    identity = table.by_name.get(name)
    table.drop(name)
    if identity is not None:
        review_holders(catalog, identity)
    if (rule := table.rules.get(rule_name_of(name))) is not None:
        table.rules[rule.name] = replace(rule, serial=catalog.next_serial())

    catalog.origins.drop_outcomes({name})
    before = catalog.services.instance_count
    end_resources(catalog, name, catalog.owners.resources_of(name))
    return before - catalog.services.instance_count


def end_resources(catalog: Catalog, name: str, resources: list[Resource]) -> None:
    """End a revoked identity's instances, locks and sessions, and disown its other resources."""
    for resource in resources:
        catalog.owners.release(resource)

    for kind, resource_id in resources:
        if kind == LOCK_SESSION:
            close_lock_session(catalog, CloseLockSession(resource_id))
        elif service := catalog.services.by_name.get(kind):
            remove(catalog, service, service[resource_id], "its identity was revoked")

    for kind, resource_id in resources:
        # A lease belongs to its instance, which another identity may have taken over.
        if kind == SESSION and resource_id.startswith(session_of(name, "")):
            detach(catalog, Detach(resource_id))

    overrides.drop_unused(catalog, resources)
    host_drains.drop_owned(catalog, resources)


def expire_credentials(catalog: Catalog, _: ExpireCredentials) -> Outcome:
    """Expire the overdue tokens. The outcome is their number."""
    table = catalog.identities
    count = 0
    room = EXPIRY_TOKENS_MAX
    due = table.due(catalog.now_ms)
    for name in due:
        before = table.by_name[name]
        if rule_name_of(name):
            if room <= 0:  # A later expiry handles this workload.
                continue
            room -= _IDENTITY_TOKENS + len(before.credentials) + len(before.expired)
        after = with_expiry(catalog, before)
        table.put(after)
        count += len(before.credentials) - len(after.credentials)

    if _drop_idle_workloads(catalog) or due:
        access_changed(catalog)
    return count


def with_expiry(catalog: Catalog, identity: Identity) -> Identity:
    """Return an identity whose overdue tokens have expired, and whose old ones are forgotten."""
    table = catalog.identities
    now_ms = catalog.now_ms
    of_rule = table.expired_by_rule[rule_name_of(identity.name)]
    is_crowded = not fair_room(_TOKENS_MAX - len(table.by_expired_hash), of_rule)

    # A token whose ``until_ms`` is 0 never expires.
    valid = tuple(token for token in identity.credentials if not 0 < token.until_ms <= now_ms)
    due = [token for token in identity.credentials if 0 < token.until_ms <= now_ms]

    # Decide how many expired tokens to retain. Keep only one if the rule has used up its share.
    if is_crowded:
        limit = 1
    elif valid:
        limit = EXPIRED_MAX
    else:
        limit = WORKLOAD_TOKENS_MAX
    expired = _retained(identity.name, [*identity.expired, *due], limit, now_ms)

    generation = catalog.next_serial() if due else identity.generation
    return replace(identity, generation=generation, credentials=valid, expired=expired)


def _retained(
    name: str, expired: list[Credential], limit: int, now_ms: int
) -> tuple[Credential, ...]:
    """Return the expired tokens to retain, which are the ``limit`` latest of the recent ones.

    An older token is also retained if a correction of the wall clock could make it valid again (see
    ``Credential.latest_ms``).
    """
    since_ms = now_ms - retained_ms(name)
    recent = [token for token in expired if not token.is_logged_out and since_ms < token.latest_ms]
    restorable = [token for token in recent[:-limit] if token.latest_ms > now_ms]
    return (*restorable, *recent[-limit:])


def log_in(catalog: Catalog, command: LogIn) -> Outcome:
    table = catalog.identities
    name = command.name
    rule = table.rules.get(command.rule.name)
    if rule is None or rule.as_issued != command.rule:
        return Refused(Unavailable.code, "The trust rule changed during the login. Try again.")
    if name in table.revoked:
        return Refused(Unavailable.code, "The identity is still being revoked. Try again.")
    if table.by_token_hash.get(command.sha256) == name:  # This login has already been applied.
        return 0
    if table.by_expired_hash.get(command.sha256) == name:
        return Refused(Unavailable.code, "The login took longer than its token lasts. Try again.")
    if refused := _duplicate_token(catalog, command.sha256):
        return refused

    token = Credential(
        command.sha256, command.until_ms, claims=command.claims, is_shared=command.is_shared
    )
    if why := login_shortage(table, name, token):
        return Refused(Rejected.code, why)

    if command.precedents:
        precedents = tuple(dict.fromkeys(rule.precedents + command.precedents))
        table.rules[rule.name] = replace(rule, precedents=precedents[-PRECEDENTS_MAX:])

    before = table.by_name.get(name)
    older = () if before is None else before.credentials
    expired = () if before is None else before.expired
    # A renewal keeps the generation, so that it does not disturb the identity's other writes.
    generation = before.generation if before and older else catalog.next_serial()
    credentials = (*older, token)
    stamp = before.stamp if before else catalog.stamp()
    table.put(Identity(name, command.grants, generation, credentials, expired, stamp=stamp))
    table.revision = catalog.revision
    table.next_end_ms = min(table.next_end_ms or command.until_ms, command.until_ms)

    # Attribute the login, with its outcome 0, to the identity that it has created or renewed.
    author = ActFor(name, generation, catalog.services.author.protocol, command.address)
    catalog.applied.attributed.append((author, [command], [0]))
    return 0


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

    # An identity with few shared tokens may renew even if its rule has used up its share of tokens.
    # Otherwise, the rule's other identities could lock it out.
    alike = [stored for stored in same_kind if bool(stored.claims) == bool(token.claims)]
    if token.is_shared and len(alike) < CREDENTIALS_MAX:
        return ""
    return token_shortage(table, rule)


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


def end_login(catalog: Catalog, command: EndLogin) -> Outcome:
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

    # Any tenant can log out at a high rate, so do not scan all identities as ``recount`` does.
    ends_ms = [table.next_end_ms, *(token.until_ms for token in credentials)]
    table.next_end_ms = min(filter(None, ends_ms), default=0)
    return 0


def _drop_idle_workloads(catalog: Catalog) -> bool:
    """Delete the workloads that have no token left and own nothing. Return True if there were any.

    An expired token keeps its identity only while the rule uses less than half of its share, so
    that finished jobs cannot lock out new ones.
    """
    table = catalog.identities
    before = len(table.by_name)
    for name, identity in list(table.by_name.items()):
        if identity.credentials:
            continue
        rule = rule_name_of(name)
        if not rule:
            continue
        is_retained = identity.expired and 2 * table.identities_by_rule[rule] < _free_count(table)
        if not (is_retained or catalog.owners.owns_any(name)):
            table.drop(name)
    return len(table.by_name) < before


def _free_count(table: IdentityTable) -> int:
    """Return the number of identities that logins may still create."""
    return IDENTITIES_MAX - _RESERVED_IDENTITIES - len(table.by_name)


def log_out(catalog: Catalog, command: LogOut) -> Outcome:
    catalog.identities.log_out(command.name, (command.ends_ms, command.nonce), catalog.wall_ms)
    return 0


def set_access(catalog: Catalog, command: SetAccess) -> Outcome:
    table = catalog.identities
    if command.is_first:
        if table.revision:  # The command applies only if access has never been changed.
            return 0
    elif command.is_enforced and catalog.trust.is_reopened:
        return Refused(
            Rejected.code, "The registry was switched to open mode in the meantime. Try again."
        )
    elif command.is_enforced and not (table.has_admin or command.has_operators):
        return Refused(
            Rejected.code,
            "Enforcing grants without an admin would lock everyone out. Create an admin with "
            "'waypost allow NAME --admin', then use its token.",
        )

    if table.is_enforced != command.is_enforced:
        table.is_enforced = command.is_enforced
        access_changed(catalog)
    return 0


def access_changed(catalog: Catalog) -> None:
    """Record that the current log entry has changed identities, tokens or trust rules."""
    catalog.identities.revision = catalog.revision
    catalog.identities.recount()
    catalog.applied.has_new_access = True


def _duplicate_token(catalog: Catalog, sha256: bytes, *, expired_of: str = "") -> Refused | None:
    """Return a refusal if a token exists, unless it is an expired token of ``expired_of``."""
    table = catalog.identities
    owner = table.owner_of(sha256)
    if owner is None or table.by_expired_hash.get(sha256) == expired_of:
        return None
    return Refused(
        Rejected.code,
        f"The token already belongs to the identity {owner!r}. Give each identity its own token.",
    )


def last_admin(table: IdentityTable, old: Collection[str], new: Iterable[Identity] = ()) -> str:
    """Check whether a change would leave an enforced registry without a lasting admin.

    The change removes the identities named in ``old``, and adds those in ``new``. Return the name
    of an admin that it would remove in that case, or "" if the change is safe.
    """
    if not table.is_enforced or any(map(is_lasting_admin, new)):
        return ""
    admins = [identity.name for identity in table.by_name.values() if is_lasting_admin(identity)]
    loses_all = all(name in old for name in admins)
    return min(admins, default="") if loses_all else ""


def only_admin(name: str) -> Refused:
    return Refused(
        Rejected.code, f"The identity {name!r} is the only admin. Create another admin first."
    )


def _unknown(name: str) -> Refused:
    return Refused(
        Rejected.code,
        f"The identity {name!r} does not exist. Run 'waypost list identities' to see the names.",
    )
