"""Identities: who may ask the registry for what, and what proves that somebody is one of them.

The registry knows of a token only its SHA-256.  A token has 120 random bits at least, so nobody can
find it from its hash, and wrong tokens need no limit.

Services are named in grants as the catalog names them.  A name that ends in ``*`` stands for all
names that begin like it.
"""

import re
from collections.abc import Callable, Collection
from hashlib import sha256
from typing import Final, Literal

import msgspec

from waypost._protocol.credentials import HEX_DIGITS_MIN, is_complete, is_random, secret_text
from waypost.errors import Invalid, Unauthenticated
from waypost.model import validate_service

IDENTITIES_MAX: Final = 10_000
CREDENTIALS_MAX: Final = 4
PATTERNS_MAX: Final = 256
_PATTERN_CHARS_MAX: Final = 512
ANYONE: Final = "anyone"
"""The identity of everybody who shows no token."""
LOCAL: Final = "local"
"""In place of ``anyone``, if there is one: whoever comes from the machine of the node."""
DNS: Final = "dns"
"""Whoever asks by DNS, which has no place for a token."""
WITHOUT_TOKEN: Final = (ANYONE, LOCAL, DNS)
"""Identities that nothing proves: clients are known by how they come."""
OPERATOR: Final = "operator"
"""Whoever has the cluster's secret, or comes by the socket of a node."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

TOKEN_PREFIX: Final = "wpt_"
INVITE_PREFIX: Final = "wpn_"
WARN_OF_END_MS: Final = 7 * 86_400_000
"""So long before a token ends, its client and the registry say so."""

AuthMode = Literal["open", "mixed", "enforced"]
"""How far a registry is secured.  While it is mixed, nodes prove who they are, and clients may."""


class Grants(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an identity may do, by names or by the beginnings of names."""

    register: tuple[str, ...] = ()
    """Services whose instances it may register, change and remove."""
    resolve: tuple[str, ...] = ()
    """Services whose instances it may see."""
    operate: tuple[str, ...] = ()
    """Services of others whose instances it may drain and remove."""
    keys: tuple[str, ...] = ()
    """Keys that it may read, write and lock."""
    keys_read: tuple[str, ...] = ()
    """Keys that it may read."""
    admin: bool = False
    """Whether it may do everything, and decides what others may."""


class Credential(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What proves an identity: the hash of a token."""

    sha256: bytes
    until_ms: int = 0
    """Cluster time at which it ends; 0 means never."""


class Identity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A service, a program or a person, and what it may do."""

    name: str
    grants: Grants
    generation: int
    """Another number after each change of the grants or the proofs."""
    credentials: tuple[Credential, ...] = ()


class Quota(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How much one identity may keep in the registry."""

    instances: int
    checks: int
    bytes: int


IMPLIED: Final = {DNS: Identity(DNS, Grants(resolve=("*",)), 0)}
"""Identities that there are until somebody gives them other grants."""


def covers(patterns: Collection[str], name: str) -> bool:
    """Whether one of the patterns stands for this name."""
    return name in patterns or covers_all(patterns, name)


def covers_all(patterns: Collection[str], beginning: str) -> bool:
    """Whether one of the patterns stands for every name that begins like this."""
    for pattern in patterns:  # noqa: SIM110 - every request asks, and any() takes twice as long
        if pattern.endswith("*") and beginning.startswith(pattern[:-1]):
            return True
    return False


def grants_text(grants: Grants) -> str:
    """Complete the sentence "it may ..." for people."""
    by_permission = {
        "register": grants.register,
        "resolve": grants.resolve,
        "operate": grants.operate,
        "use the keys": grants.keys,
        "read the keys": grants.keys_read,
    }
    phrases = ["do everything"] if grants.admin else []
    phrases += [
        f"{permission} {' '.join(names)}" for permission, names in by_permission.items() if names
    ]
    return "; ".join(phrases) or "do nothing"


def validate_identity_name(name: str) -> None:
    """Raise ``Invalid`` unless an identity may have this name."""
    if not _NAME.fullmatch(name):
        raise Invalid(
            f"name: {name[:80]!r} is no name of an identity: use 1 to 64 of letters, digits, '.', "
            "'_' and '-', starting with a letter or a digit",
            field="name",
        )
    if name == OPERATOR:
        raise Invalid(
            f"name: {name!r} is reserved for the holder of the cluster's secret: take another name",
            field="name",
        )


def validate_grants(grants: Grants) -> Grants:
    """Return the grants with the names as the catalog has them, or raise ``Invalid``."""
    if sum(map(len, msgspec.structs.astuple(grants)[:-1])) > PATTERNS_MAX:
        raise Invalid(
            f"grants: more than {PATTERNS_MAX} names: give services that belong together a common "
            "beginning, and name that with a '*'",
            field="grants",
        )
    return msgspec.structs.replace(
        grants,
        register=_canonical(grants.register),
        resolve=_canonical(grants.resolve),
        operate=_canonical(grants.operate),
        keys=_canonical(grants.keys, _of_key),
        keys_read=_canonical(grants.keys_read, _of_key),
    )


def _of_service(pattern: str) -> str:
    return pattern.lower() if pattern.endswith("*") else validate_service(pattern)


def _of_key(pattern: str) -> str:
    """``ci/`` stands for all keys below it."""
    return pattern + "*" if pattern.endswith("/") else pattern


def _canonical(
    patterns: tuple[str, ...], canonical: Callable[[str], str] = _of_service
) -> tuple[str, ...]:
    return tuple(sorted({canonical(_checked(pattern)) for pattern in patterns}))


def _checked(pattern: str) -> str:
    if len(pattern) > _PATTERN_CHARS_MAX:
        raise Invalid(
            f"grants: {pattern[:40]!r}... is longer than {_PATTERN_CHARS_MAX} characters",
            field="grants",
        )
    return pattern


# Tokens


def token_of(random: bytes) -> str:
    """Write 256 random bits as a token."""
    return secret_text(TOKEN_PREFIX, random)


def sha256_of(token: str) -> bytes:
    """The hash by which the registry knows a token."""
    return sha256(token.encode()).digest()


def sha256_of_name(name: str) -> bytes:
    """The hash by which the registry knows a name in a certificate.

    The name is no secret.  No token has the same hash, because UTF-8 has no byte 0xFF.
    """
    return sha256(b"\xff" + name.encode()).digest()


def validate_token(token: str) -> None:
    """Raise an error for a token that was cut or mistyped, or that somebody might guess."""
    if token.startswith((TOKEN_PREFIX, INVITE_PREFIX)):
        if not is_complete(token[: len(TOKEN_PREFIX)], token):
            raise Unauthenticated("token: it is not complete, or has a wrong letter: copy it again")
    elif not is_random(token):
        raise Invalid(
            "token: somebody might guess it: a token of your own has at least "
            f"{HEX_DIGITS_MIN} random hexadecimal digits, as 'openssl rand -hex 32' prints them",
            field="token",
        )
