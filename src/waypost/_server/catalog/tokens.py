"""Apply the commands that give an existing identity a new token.

An identity has two kinds of tokens. A *holder's* token was obtained for one machine that runs the
identity's program (see ``holders``). All other tokens are *ordinary*, and a *rotation* replaces
them. Both commands have the outcome 0 on success.

Every change gives the identity a new ``generation``, which is its version number. A new ``stamp``
also invalidates its certificates for mutual TLS.
"""

from msgspec.structs import replace

from waypost._protocol.access.credentials import WITHOUT_TOKEN
from waypost._protocol.access.identities import CREDENTIALS_MAX, HOLDERS_MAX, OPERATOR, Credential
from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import AddCredential, ObtainToken, Outcome, Refused
from waypost._server.catalog.holders import may_have_holders, review_holders, without_tokens
from waypost._server.catalog.identities import (
    access_changed,
    end_of_lifetime,
    ending_by,
    refusal_of_duplicate,
    unknown_identity,
)
from waypost._server.catalog.permissions import may
from waypost._server.catalog.state import Catalog
from waypost.errors import Denied, Rejected


def add_credential(catalog: Catalog, command: AddCredential) -> Outcome:
    """Rotate an identity's token. Earlier ordinary tokens last ``others_live_ms`` at most."""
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
    # The new token goes first, because ``credentials[-1]`` must remain the latest ordinary token.
    # The stamp stays, because a holder must not be able to end the certificates of the others.
    credentials = (token, *others.credentials)
    table.put(replace(others, generation=catalog.next_serial(), credentials=credentials))
    access_changed(catalog)
    return 0
