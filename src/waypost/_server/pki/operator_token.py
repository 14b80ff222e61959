"""Tokens of operators: whoever has a cluster's secret, or reaches a node's socket, is an admin.

So a lost admin token is no disaster.  No log and no backup has such a token: it is a user id and an
HMAC of it, which every node can check by a key that follows from the secret.
"""

import hmac
import re
from collections.abc import Iterable
from typing import Final

NO_USER: Final = 0xFFFF_FFFF
"""In place of the user id, for somebody who has made the token from the secret."""
_FORM: Final = re.compile(r"[0-9a-f]{72}")


def operator_token(key: bytes, uid: int = NO_USER) -> str:
    """The token of the operator with this user id."""
    user = uid.to_bytes(4, "big")
    return (user + hmac.digest(key, user, "sha256")).hex()


def operator_of(token: str, keys: Iterable[bytes]) -> int | None:
    """The user id in a token that was made with one of these keys; None for any other token."""
    if not _FORM.fullmatch(token):
        return None
    uid = int(token[:8], 16)
    is_valid = any(hmac.compare_digest(token, operator_token(key, uid)) for key in keys)
    return uid if is_valid else None
