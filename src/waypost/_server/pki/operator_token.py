"""Operator tokens, which give admin access to holders of the cluster secret or a node's socket.

They make it possible to recover from a lost admin token. An operator token is a user id followed by
its HMAC. Every node can verify it with a key derived from the secret, so it is never stored in the
log or in backups.
"""

import hmac
import re
from collections.abc import Iterable
from typing import Final

NO_USER: Final = 0xFFFF_FFFF
"""The placeholder user id for a token that was created directly from the secret."""
_FORM: Final = re.compile(r"[0-9a-f]{72}")


def operator_token(key: bytes, uid: int = NO_USER) -> str:
    """Create an operator token for the given user id."""
    user = uid.to_bytes(4, "big")
    return (user + hmac.digest(key, user, "sha256")).hex()


def operator_of(token: str, keys: Iterable[bytes]) -> int | None:
    """Return the user id in an operator token, or None if none of the keys signed the token."""
    if not _FORM.fullmatch(token):
        return None
    uid = int(token[:8], 16)
    is_valid = any(hmac.compare_digest(token, operator_token(key, uid)) for key in keys)
    return uid if is_valid else None
