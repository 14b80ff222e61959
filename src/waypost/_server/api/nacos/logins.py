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
"""The advertised lifetime of a login token. It is short because URLs end up in logs."""
_CLOCK_SKEW_S: Final = 60
"""Extra validity beyond the advertised lifetime, to allow for clock skew between nodes."""
_FORM: Final = re.compile(r"((.{1,256})\.([0-9]{1,12}))\.([0-9a-f]{32})")
UNKNOWN_TOKEN_HASH: Final = b"?"
"""A token hash that matches no identity."""


def login_token(node: Node, identity: str, token_hash: bytes) -> str:
    """Create a login token that is only valid while the identity has this token hash."""
    claim = f"{quote(identity[:256])}.{node.wall_ms() // 1000 + LOGIN_S + _CLOCK_SKEW_S}"
    return f"{claim}.{_signature(_keys(node)[0], token_hash, claim)}"


def is_login_token(token: str) -> bool:
    """Return True if the token has the format of a login token."""
    return _FORM.fullmatch(token) is not None


def token_hash_of(node: Node, token: str) -> tuple[bytes, int]:
    """Verify a login token, and return its access token's hash and its expiry in Unix ms.

    Return ``UNKNOWN_TOKEN_HASH`` if the login token is invalid or has expired.
    """
    if found := _FORM.fullmatch(token):
        claim, name, ends_s, signature = found.groups()
        identity = node.catalog.identities.by_name.get(unquote(name))
        if identity is not None and (ends_ms := int(ends_s) * 1000) > node.wall_ms():
            for key, credential in itertools.product(_keys(node), identity.credentials):
                if hmac.compare_digest(signature, _signature(key, credential.sha256, claim)):
                    return credential.sha256, ends_ms
    return UNKNOWN_TOKEN_HASH, 0


def _keys(node: Node) -> list[bytes]:
    """Return the keys that can verify a login token. The first key also signs new tokens.

    The key derived from the previous cluster secret is included so that tokens survive a secret
    rotation, because most clients do not log in again when their token is rejected. A node without
    a secret uses a random key. Signing with the token hash alone would be unsafe, because backups
    contain that hash.
    """
    previous = node.keys.previous
    return node.operator_keys + ([] if previous is None else [previous.operator_key])


def _signature(key: bytes, token_hash: bytes, claim: str) -> str:
    return hmac.digest(key + token_hash, f"nacos login {claim}".encode(), "sha256")[:16].hex()
