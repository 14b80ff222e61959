"""The rules for tokens that have a holder, which is a machine that runs a program.

For example, a deploy gives the machine "web1" its own token of the identity "billing". "web1" is
then that token's *holder*. There are two ways to obtain such a token:

- An admin obtains it for any holder name.
- A machine whose own identity has the grant ``deploy`` for "billing" obtains it for itself. Such a
  token is *delegated*.

A new token replaces only the one that the same holder obtained in the same way.

Invariants, which also cover the expired tokens, because a clock correction can restore those:

- The holder of a delegated token exists, and its grant ``deploy`` names the token's identity.
- An admin, and an identity with the grant ``deploy``, has no token with a holder.
"""

from collections.abc import Callable

from msgspec.structs import replace

from waypost._protocol.access.identities import Credential, Grants, Identity
from waypost._server.catalog.state import Catalog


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

    Args:
        catalog: The catalog after the change.
        before: The identity before the change.
        has_leaked: Whether the change has ended all earlier tokens of the identity at once.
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
    """End some tokens and all certificates of an identity.

    A new ``stamp`` invalidates the certificates. Clients that still have a token get new ones.
    """
    identity = without_tokens(catalog.identities.by_name[name], is_ended)
    generation = catalog.next_serial()
    catalog.identities.put(replace(identity, generation=generation, stamp=catalog.stamp()))
