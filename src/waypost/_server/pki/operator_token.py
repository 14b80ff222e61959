"""Create and verify operator tokens.

An operator token grants admin access. It is available to any user with the cluster secret or access
to a node's Unix socket, so it can be used to recover from a lost admin token.

The token consists of a user id and an HMAC of that id. Every node can verify the HMAC with a key
derived from the secret, so the token never needs to be stored in the log or in backups.
"""

import hmac
from collections.abc import Iterable
from typing import Final

from waypost._base.protocol.access.credentials import OPERATOR_TOKEN

# The user id in a token that was created from the cluster secret rather than for an OS user.
NO_USER: Final = 0xFFFF_FFFF


def operator_token(key: bytes, uid: int = NO_USER) -> str:
    user = uid.to_bytes(4, "big")
    return (user + hmac.digest(key, user, "sha256")).hex()


def operator_of(token: str, keys: Iterable[bytes]) -> int | None:
    """Return the user id in an operator token, or None if none of the keys signed the token."""
    if not OPERATOR_TOKEN.fullmatch(token):
        return None
    uid = int(token[:8], 16)
    is_valid = any(hmac.compare_digest(token, operator_token(key, uid)) for key in keys)
    return uid if is_valid else None
