"""Find the principal for a client's credentials, and decide whether the client may use plaintext.

A *principal* is the identity that a client acts as. The security mode is "open" until the registry
is secured, then "mixed" while tokens are optional, and "enforced" once they are required.
"""

from collections.abc import Sequence
from typing import Final

from waypost._protocol.access.trust_rules import rule_name_of
from waypost._server.registry.auth.access_warnings import AccessWarnings
from waypost._server.registry.auth.principals import IdentityExpired, Principal, principal_of
from waypost._server.registry.auth.token_expiry import has_passed
from waypost._server.registry.node import Node
from waypost.errors import Denied

_USE_FINGERPRINT: Final = (
    "Use the full connection string printed by 'waypost allow', including the part after '#'."
)
"""The advice for a protocol without a TLS port of its own. The part after '#' turns TLS on."""


def find_principal(
    node: Node, token: str, token_hashes: Sequence[bytes], *, is_local: bool
) -> Principal | None:
    """Return the principal for some credentials, or None for an anonymous client.

    Args:
        node: The node whose identities are searched.
        token: The client's token, or an empty string. It takes precedence over ``token_hashes``.
        token_hashes: The hashes of the tokens that the client's certificate or login stands for.
        is_local: Whether the request comes from this machine and not through a proxy.

    Raises:
        Unauthenticated: The token is unknown or has expired, or a required token is missing.
    """
    if token_hashes and not token:
        principal: Principal | None = Principal(node.writes, _best_hash(node, token_hashes))
    else:
        principal = principal_of(node, token, is_local=is_local)

    # An identity with a rule name belongs to a workload that logged in by a trust rule. After an
    # outage, the catalog keeps its expired token for a moment, but only for open connections.
    if principal is not None and rule_name_of(principal.identity.name):
        has_expired = has_passed(node, principal.until_ms)
        if has_expired and not node.is_cut_off:  # Without a quorum, it could get no new token.
            raise IdentityExpired(principal.identity.name)
    return principal


def _best_hash(node: Node, token_hashes: Sequence[bytes]) -> bytes:
    """Prefer a valid hash, then an expired one, which gives a better error than an unknown one."""
    identities = node.catalog.identities
    for table in identities.by_token_hash, identities.by_expired_hash:
        for token_hash in token_hashes:
            if token_hash in table:
                return token_hash
    return token_hashes[0]


def check_plaintext(
    node: Node,
    principal: Principal | None,
    address: str,
    way_to_tls: str | None,
    warnings: AccessWarnings,
) -> None:
    """Raise ``Denied`` unless a client on another machine may connect without TLS.

    Args:
        node: The node that the client has connected to.
        principal: The client's principal, or None if the client is anonymous.
        address: The client's address.
        way_to_tls: How to reach the TLS port of the client's protocol, or None if it has none.
        warnings: The warnings that record a token which was sent in plaintext.
    """
    mode = node.catalog.mode
    if mode == "open":
        return
    if way_to_tls is None and not node.keys.fingerprint:
        return  # A node without a certificate cannot offer TLS.

    has_sent_token = principal is not None and principal.has_token
    if mode == "mixed" and not has_sent_token:
        return

    if principal is not None and has_sent_token:
        warnings.exposed(principal, address)
    # Don't redirect to TLS. The client would follow the redirect but keep sending its token in
    # plaintext first.
    raise Denied(
        "This registry requires a token and accepts tokens from other machines only over "
        f"TLS. {way_to_tls or _USE_FINGERPRINT}"
    )
