"""Apply the commands that create, change and revoke identities and their tokens.

A rotation replaces only the tokens without a holder. A holder's token is for one machine, such as
the token of "billing" that a deploy gives to "web1". There are two ways to obtain one, and a new
token replaces only the one that its holder obtained in the same way:

- An admin obtains it for any holder name.
- A machine whose own identity has the grant ``deploy`` for "billing" obtains it for itself. Such a
  token is *delegated*.

Invariants:

- No two identities share a credential.
- ``by_token_hash`` contains exactly the valid credentials, and ``by_expired_hash`` the others.
- An enforced registry without a cluster secret always has an admin with a non-expiring token.
- The holder of a delegated token exists, and its grant ``deploy`` names the token's identity.
- An admin, and an identity with the grant ``deploy``, has no token with a holder.

The last two also cover the expired tokens, because a clock correction can restore those.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.access.credentials import WITHOUT_TOKEN
from waypost._base.protocol.access.identities import (
    CREDENTIALS_MAX,
    HOLDERS_MAX,
    IDENTITIES_MAX,
    OPERATOR,
    Credential,
    Grants,
    Identity,
)
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.commands import (
    ActFor,
    AddCredential,
    CloseLockSession,
    Detach,
    LogOut,
    ObtainToken,
    Outcome,
    PutIdentity,
    Refused,
    RevokeIdentity,
    SetAccess,
)
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.catalog.instances import overrides
from waypost._server.catalog.instances.registrations import remove
from waypost._server.catalog.instances.sessions import detach
from waypost._server.catalog.keys.lock_sessions import close_lock_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.identities import IdentityTable, is_lasting_admin
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION, Resource
from waypost.errors import Denied, Invalid, Rejected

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
        if refused := refusal_of_duplicate(catalog, command.sha256, expired_of=name):
            return refused
        credentials = (Credential(command.sha256, end_of_lifetime(catalog, command.lifetime_ms)),)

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
    """Change an identity's grants, and either its token or the lifetime of its tokens.

    With a new token, a lifetime of 0 in the command means that the token never expires. Without a
    new token, it means that the lifetime stays as it is.
    """
    name = command.name
    known_hashes = [token.sha256 for token in before.credentials]
    has_new_token = bool(command.sha256) and command.sha256 not in known_hashes
    has_new_lifetime = command.lifetime_ms not in (0, before.lifetime_ms)

    if before.grants == command.grants and not has_new_token and not has_new_lifetime:
        return 0
    if refused := _refusal_of_change(command, before, has_new_token=has_new_token):
        return refused

    changed: Identity | Refused = before
    if has_new_token:
        changed = _with_new_token(catalog, command, before)
    elif has_new_lifetime:
        changed = _with_new_lifetime(catalog, command, before)
    if isinstance(changed, Refused):
        return changed

    generation = catalog.next_serial()
    identity = Identity(
        name,
        command.grants,
        generation,
        changed.credentials,
        changed.expired,
        lifetime_ms=changed.lifetime_ms,
        stamp=catalog.stamp() if has_new_token else before.stamp,
        former_holders=before.former_holders,
    )
    if last_admin(catalog.identities, {name}, [identity]):
        return only_admin(name)

    catalog.identities.put(identity)
    # Replacing all tokens at once is the remedy for a leak. In that case, also end the tokens of
    # other identities that were obtained with the old ones.
    review_holders(catalog, before, has_leaked=has_new_token)
    access_changed(catalog)
    return 1


def _with_new_token(catalog: Catalog, command: PutIdentity, before: Identity) -> Identity | Refused:
    if refused := refusal_of_duplicate(catalog, command.sha256, expired_of=command.name):
        return refused
    token = Credential(command.sha256, end_of_lifetime(catalog, command.lifetime_ms))
    return replace(before, credentials=(token,), expired=(), lifetime_ms=command.lifetime_ms)


def _with_new_lifetime(
    catalog: Catalog, command: PutIdentity, before: Identity
) -> Identity | Refused:
    """Give the command's lifetime to the token in the command, or else to the latest token."""
    name = command.name
    if not before.credentials:
        return Refused(
            Rejected.code,
            f"The identity {name!r} has no valid token whose expiry could be set. Run "
            f"'waypost rotate {name}' first.",
        )

    chosen = command.sha256 or before.credentials[-1].sha256
    until_ms = end_of_lifetime(catalog, command.lifetime_ms)
    return replace(
        before,
        credentials=tuple(_with_new_end(token, chosen, until_ms) for token in before.credentials),
        expired=tuple(ending_by(token, until_ms) for token in before.expired),
        lifetime_ms=command.lifetime_ms,
    )


def _refusal_of_change(
    command: PutIdentity, before: Identity, *, has_new_token: bool
) -> Refused | None:
    """Return a refusal if a command would change an identity without meaning to."""
    name = command.name
    if command.previous is not None and command.previous != before.grants:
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


def end_of_lifetime(catalog: Catalog, lifetime_ms: int) -> int:
    """Return the time at which a new token expires, or 0 if it has no lifetime."""
    return catalog.now_ms + lifetime_ms if lifetime_ms else 0


def ending_by(credential: Credential, end_ms: int) -> Credential:
    """Return a credential that expires at ``end_ms`` at the latest."""
    # If a wrong clock has overstated a downtime of the cluster, ``token_expiry`` may later
    # extend the token up to ``latest_ms``. Limit that time too.
    downtime = credential.downtime
    if downtime is not None:
        downtime = replace(downtime, latest_ms=min(downtime.latest_ms, end_ms))
    until_ms = min(credential.until_ms, end_ms) if credential.until_ms else end_ms
    return replace(credential, until_ms=until_ms, downtime=downtime)


def add_credential(catalog: Catalog, command: AddCredential) -> Outcome:
    """Rotate an identity's token. Others without a holder last ``others_live_ms`` at most."""
    table = catalog.identities
    before = table.by_name.get(command.name)
    if before is None or command.name in WITHOUT_TOKEN:
        return unknown_identity(command.name)

    latest = before.credentials[-1] if before.credentials else None
    if latest is not None and latest.sha256 == command.sha256 and not latest.holder:
        return 0  # The token has already been added.
    # The new token must be unknown, or be one of this identity's own expired tokens.
    if refused := refusal_of_duplicate(catalog, command.sha256, expired_of=command.name):
        return refused

    # Expired tokens are still recognized for a while, so the rotation applies to them too.
    older = _after_rotation(catalog, command, before.credentials)
    expired = _after_rotation(catalog, command, before.expired)

    until_ms = end_of_lifetime(catalog, before.lifetime_ms)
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
    # A rotation that ends the earlier tokens at once is taken as a sign that they have leaked. That
    # also ends the tokens that this identity has obtained for other identities.
    review_holders(catalog, before, has_leaked=not command.others_live_ms)
    access_changed(catalog)
    return 0


def _after_rotation(
    catalog: Catalog, command: AddCredential, tokens: tuple[Credential, ...]
) -> tuple[Credential, ...]:
    """Return the earlier tokens that remain after a rotation.

    If ``others_live_ms`` is 0, none remains. Otherwise, the tokens without a holder expire after
    that time at the latest, and the tokens of holders are unchanged.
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
    # A delegated token is one that a machine obtains for itself, with its grant ``deploy``.
    is_delegated = not is_admin and writer is not None and may(writer, command)
    needs_no_grant = catalog.mode == "open" and not table.has_admin
    if not (is_admin or is_delegated or needs_no_grant):
        return Refused(
            Denied.code,
            f"Obtaining a token of {name!r} needs a grant. Ask an admin for '--deploy {name}'.",
        )

    before = table.by_name.get(name)
    if before is None or name in WITHOUT_TOKEN or rule_name_of(name):
        return unknown_identity(name)
    if not may_have_holders(before.grants):
        return Refused(
            Rejected.code,
            f"The identity {name!r} is an admin or has the grant 'deploy', so no machine may "
            "obtain its tokens. Give the program its own identity.",
        )

    def is_replaced(token: Credential) -> bool:
        return (token.holder, token.is_delegated) == (command.holder, is_delegated)

    replaced_hashes = [stored.sha256 for stored in before.credentials if is_replaced(stored)]
    if command.sha256 in replaced_hashes:
        return 0  # The token has already been added.
    if refused := refusal_of_duplicate(catalog, command.sha256):
        return refused

    others = without_tokens(before, is_replaced)
    of_holders = [stored for stored in others.credentials if stored.holder]
    if len(of_holders) >= HOLDERS_MAX:
        return Refused(
            Rejected.code,
            f"{HOLDERS_MAX} machines already hold a token of {name!r}. Revoke unused machines, or "
            f"end all tokens with 'waypost rotate {name} --old 0s' and deploy again.",
        )

    until_ms = end_of_lifetime(catalog, before.lifetime_ms)
    token = Credential(command.sha256, until_ms, holder=command.holder, is_delegated=is_delegated)
    # The new token goes first, because ``credentials[-1]`` must remain the latest token without a
    # holder. The stamp stays, because a holder must not be able to end the certificates of the
    # others.
    credentials = (token, *others.credentials)
    table.put(replace(others, generation=catalog.next_serial(), credentials=credentials))
    access_changed(catalog)
    return 0


def revoke_identity(catalog: Catalog, command: RevokeIdentity) -> Outcome:
    """Delete an identity. The outcome is the number of instances that were removed with it."""
    table = catalog.identities
    name = command.name
    if name not in table.by_name:
        return unknown_identity(name)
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

    # If a trust rule has created the identity for a login, give the rule a new serial number. Later
    # logins then get new tokens, and not the revoked ones again.
    rule = table.rules.get(rule_name_of(name))
    if rule is not None:
        table.rules[rule.name] = replace(rule, serial=catalog.next_serial())

    catalog.origins.drop_outcomes({name})  # Free the responses that are saved for its retries.

    before = catalog.services.instance_count
    end_resources(catalog, name, catalog.owners.resources_of(name))
    return before - catalog.services.instance_count


def end_resources(catalog: Catalog, name: str, resources: list[Resource]) -> None:
    """End a revoked identity's instances, locks and sessions, and disown its other resources."""
    for resource in resources:
        catalog.owners.release(resource)

    for resource in resources:
        kind, resource_id = resource
        if kind == LOCK_SESSION:
            close_lock_session(catalog, CloseLockSession(resource_id))
        else:
            _remove_if_instance(catalog, resource)

    for kind, resource_id in resources:
        # End only the identity's own client sessions. A lease is a session too, but it belongs to
        # its instance, which another identity may have taken over.
        if kind == SESSION and resource_id.startswith(session_of(name, "")):
            detach(catalog, Detach(resource_id))

    overrides.drop_unused(catalog, resources)
    overrides.drop_host_drains(catalog, resources)


def _remove_if_instance(catalog: Catalog, resource: Resource) -> None:
    """Remove a resource if it is an instance, which is named by (service name, instance id)."""
    service_name, instance_id = resource
    service = catalog.services.by_name.get(service_name)
    if service:
        remove(catalog, service, service[instance_id], "its identity was revoked")


def log_out(catalog: Catalog, command: LogOut) -> Outcome:
    catalog.identities.log_out(command.name, (command.ends_ms, command.nonce), catalog.wall_ms)
    return 0


def set_access(catalog: Catalog, command: SetAccess) -> Outcome:
    """Start or end the enforcement of grants."""
    table = catalog.identities
    if command.is_first:
        # A node sends this command when it creates a registry that is secured from the start. No
        # client is using that registry yet, so nobody can be locked out.
        was_access_ever_changed = table.revision != 0
        if was_access_ever_changed:
            return 0
    elif command.is_enforced:
        refused = _refusal_of_enforcement(catalog, command)
        if refused:
            return refused

    if table.is_enforced != command.is_enforced:
        table.is_enforced = command.is_enforced
        access_changed(catalog)
    return 0


def _refusal_of_enforcement(catalog: Catalog, command: SetAccess) -> Refused | None:
    """Return a refusal if a registry that is in use must not start to enforce grants."""
    if catalog.trust.is_reopened:  # An operator has switched the secured registry back to open.
        return Refused(
            Rejected.code, "The registry was switched to open mode in the meantime. Try again."
        )

    # ``has_operators`` means that the cluster secret gives admin access.
    if not (catalog.identities.has_admin or command.has_operators):
        return Refused(
            Rejected.code,
            "Enforcing grants without an admin would lock everyone out. Create an admin with "
            "'waypost allow NAME --admin', then use its token.",
        )
    return None


def access_changed(catalog: Catalog) -> None:
    """Record that the current log entry has changed identities, tokens or trust rules."""
    catalog.identities.revision = catalog.revision
    catalog.identities.recount()
    catalog.applied.has_new_access = True


def refusal_of_duplicate(
    catalog: Catalog, sha256: bytes, *, expired_of: str = ""
) -> Refused | None:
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
    """Return the name of an admin that a change must not remove, or "" if the change is safe.

    The change removes the identities named in ``old``, and adds those in ``new``. An enforced
    registry must keep a lasting admin, which is one with a token that never expires.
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


def unknown_identity(name: str) -> Refused:
    return Refused(
        Rejected.code,
        f"The identity {name!r} does not exist. Run 'waypost list identities' to see the names.",
    )


def may_have_holders(grants: Grants) -> bool:
    """Return False if a token with these grants could be used to obtain further tokens."""
    return not (grants.admin or grants.deploy)


def without_tokens(identity: Identity, is_ended: Callable[[Credential], bool]) -> Identity:
    """Return an identity without the selected valid and expired tokens."""
    return replace(
        identity,
        credentials=tuple(token for token in identity.credentials if not is_ended(token)),
        expired=tuple(token for token in identity.expired if not is_ended(token)),
    )


def review_holders(catalog: Catalog, before: Identity, *, has_leaked: bool = False) -> None:
    """End the holders' tokens that the change or removal of an identity has invalidated.

    The change is already stored. ``has_leaked`` means that it has ended all earlier tokens at once.
    """
    table = catalog.identities
    after = table.by_name.get(before.name)

    # If the identity is a machine, end its delegated tokens of the programs that it has lost.
    still_granted = () if after is None or has_leaked else after.grants.deploy
    for name in before.grants.deploy:
        # Call ``_end`` even if no token is left, because a certificate can outlive its token.
        if name not in still_granted and name in table.by_name:
            _end(catalog, name, lambda token: token.is_delegated and token.holder == before.name)

    # If the identity has become an admin or may now deploy, end the tokens that others hold of it.
    if after is None or may_have_holders(after.grants):
        return
    if any(token.holder for token in after.credentials + after.expired):
        _end(catalog, after.name, lambda token: bool(token.holder))


def _end(catalog: Catalog, name: str, is_ended: Callable[[Credential], bool]) -> None:
    """End some tokens and all certificates of an identity. Clients with a token get new ones."""
    identity = without_tokens(catalog.identities.by_name[name], is_ended)
    generation = catalog.next_serial()
    catalog.identities.put(replace(identity, generation=generation, stamp=catalog.stamp()))
