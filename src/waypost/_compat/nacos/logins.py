"""Issue and verify the login tokens that Nacos clients send with each request.

A client exchanges its access token for a login token. HTTP clients put the login token in the URL,
so it expires after a few minutes and no other API accepts it. It contains an identity name and an
expiry time, and is signed with the cluster secret and the hash of the access token. Any node can
therefore verify it without storing state, and revoking the access token also invalidates it.
"""

import hmac
import itertools
import re
from typing import Final
from urllib.parse import quote, unquote

from waypost._server.registry.node import Node

LOGIN_S: Final = 600
"""The lifetime of a login token, as reported to the client.

Clients put the token in URLs, which often end up in logs, so the lifetime is short.
"""
_CLOCK_SKEW_S: Final = 60
"""The time for which a login token stays valid after its reported lifetime.

The margin allows for clock skew between nodes.
"""
_LOGIN_TOKEN: Final = re.compile(r"((.{1,256})\.([0-9]{1,12}))\.([0-9a-f]{32})")
"""The format ``NAME.EXPIRY.SIGNATURE``. The first group, ``NAME.EXPIRY``, is the signed payload."""
UNKNOWN_TOKEN_HASH: Final = b"?"
"""A token hash that matches no identity."""


def login_token(node: Node, identity: str, token_hash: bytes) -> str:
    """Create a login token for an identity.

    The login token becomes invalid when the access token with hash ``token_hash`` is revoked.
    """
    ends_s = node.wall_ms() // 1000 + LOGIN_S + _CLOCK_SKEW_S
    payload = f"{quote(identity[:256])}.{ends_s}"
    signing_key = _keys(node)[0]
    return f"{payload}.{_signature(signing_key, token_hash, payload)}"


def is_login_token(token: str) -> bool:
    return _LOGIN_TOKEN.fullmatch(token) is not None


def token_hash_of(node: Node, token: str) -> tuple[bytes, int]:
    """Verify a login token and return the hash of the access token that it was issued for.

    Also return the login token's expiry time in Unix milliseconds. If the login token is invalid or
    has expired, return ``(UNKNOWN_TOKEN_HASH, 0)``.

    If the access token itself has expired, its hash is returned even for an expired login token.
    The client then learns that it needs a new access token, and not only a new login.
    """
    match = _LOGIN_TOKEN.fullmatch(token)
    if match is None:
        return UNKNOWN_TOKEN_HASH, 0
    payload, name, ends_s, signature = match.groups()

    identity = node.catalog.identities.by_name.get(unquote(name))
    if identity is None:
        return UNKNOWN_TOKEN_HASH, 0

    ends_ms = int(ends_s) * 1000
    current = identity.credentials if ends_ms > node.wall_ms() else ()
    for key, credential in itertools.product(_keys(node), current + identity.expired):
        if hmac.compare_digest(signature, _signature(key, credential.sha256, payload)):
            return credential.sha256, ends_ms
    return UNKNOWN_TOKEN_HASH, 0


def _keys(node: Node) -> list[bytes]:
    """Return the keys that can verify a login token. The first key also signs new tokens.

    Most clients do not log in again when their token is rejected, so tokens must survive a rotation
    of the cluster secret. The list therefore includes the key derived from the previous secret.
    On a node without a secret, ``operator_keys`` supplies a random key.

    Signing with only the token hash would be unsafe, because backups contain that hash.
    """
    previous = node.keys.previous
    return node.operator_keys + ([] if previous is None else [previous.operator_key])


def _signature(key: bytes, token_hash: bytes, payload: str) -> str:
    return hmac.digest(key + token_hash, f"nacos login {payload}".encode(), "sha256")[:16].hex()
