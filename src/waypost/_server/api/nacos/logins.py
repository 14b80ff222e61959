"""Login tokens: what a client gets for its access token, and then sends with each request.

HTTP clients send it in the URL, so it lasts only minutes and no other door takes it.  It names an
identity and its end, and is signed with the cluster's secret and the hash of the access token.  So
every node can check it without keeping anything, and it ends when that access token does.
"""

import hmac
import itertools
import re
from typing import Final
from urllib.parse import quote, unquote

from waypost._server.registry.node import Node

LOGIN_S: Final = 600
_CLOCKS_DIFFER_S: Final = 60
"""A token lasts this much longer than its client is told."""
_FORM: Final = re.compile(r"((.{1,256})\.([0-9]{1,12}))\.([0-9a-f]{32})")
UNKNOWN_TOKEN_HASH: Final = b"?"
"""No identity has it."""


def login_token(node: Node, identity: str, token_hash: bytes) -> str:
    """It is worth something only while the identity has this proof."""
    claim = f"{quote(identity[:256])}.{node.wall_ms() // 1000 + LOGIN_S + _CLOCKS_DIFFER_S}"
    return f"{claim}.{_signature(_keys(node)[0], token_hash, claim)}"


def is_login_token(token: str) -> bool:
    """Whether it has the form of one."""
    return _FORM.fullmatch(token) is not None


def token_hash_of(node: Node, token: str) -> tuple[bytes, int]:
    """The hash of the access token that a login token stands for, and its end in Unix ms."""
    if found := _FORM.fullmatch(token):
        claim, name, ends_s, signature = found.groups()
        identity = node.catalog.identities.by_name.get(unquote(name))
        if identity is not None and (ends_ms := int(ends_s) * 1000) > node.wall_ms():
            for key, credential in itertools.product(_keys(node), identity.credentials):
                if hmac.compare_digest(signature, _signature(key, credential.sha256, claim)):
                    return credential.sha256, ends_ms
    return UNKNOWN_TOKEN_HASH, 0


def _keys(node: Node) -> list[bytes]:
    """Most clients do not log in again when refused, so the previous secret counts, too.

    A node without a secret has a random key: the hashes alone would not do, as backups have them.
    """
    previous = node.keys.previous
    return node.operator_keys + ([] if previous is None else [previous.operator_key])


def _signature(key: bytes, token_hash: bytes, claim: str) -> str:
    return hmac.digest(key + token_hash, f"nacos login {claim}".encode(), "sha256")[:16].hex()
