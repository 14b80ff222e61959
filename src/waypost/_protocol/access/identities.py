"""Identities, their grants, and the tokens that authenticate them.

The registry stores only the SHA-256 hash of a token. A token has at least 120 random bits, so it
cannot be recovered from its hash, and failed attempts need no rate limit.

Grants refer to services by their canonical catalog names. A pattern that ends in ``*`` matches the
names with that prefix. For an identity whose default namespace is ``shop``, an admin can write:

    pay*         the services "shop/pay..."
    bank/pay*    the services "bank/pay..."
    /pay*        the services "pay..." that have no namespace
    */pay*       the services "pay..." of every namespace

``identity_validation`` adds the default namespace before a pattern is stored, so the first one is
matched as ``shop/pay*``. A pattern for keys applies to the identity's own namespace, unless it
starts with ``*/``.

A *workload* is an identity that a trust rule has created (see ``trust_rules``). A *holder* is a
machine that has its own token for a program's identity, so that one machine's token can be replaced
without affecting the others. *Cluster time* is the clock of the replicated log, which ignores
corrections of the wall clock.
"""

from collections.abc import Collection
from hashlib import sha256
from typing import Annotated, Final

import msgspec

from waypost._protocol.access.claims import Claims
from waypost._protocol.access.credentials import (
    DNS,
    TOKEN_PREFIX,
    AuthMode,
    secret_text,
)
from waypost._protocol.access.key_names import full_key
from waypost._protocol.versioned import since
from waypost._protocol.versions import V2
from waypost.model import (
    namespace_of,
)

IDENTITIES_MAX: Final = 16_000
"""The maximum number of identities.

Changing one identity requires a scan of all identities, so the limit keeps such changes fast.
One trust rule can have 7,500, which is enough for the agents of 5,000 machines and their turnover.
"""
CREDENTIALS_MAX: Final = 4
"""The maximum number of tokens per identity, apart from those that have a holder.

An identity needs several tokens during a rotation, because the old tokens stay valid for a while.
"""
HOLDERS_MAX: Final = 100
"""The maximum number of holders per identity, which exceeds the machines that one deploy visits."""
OPERATOR: Final = "operator"
"""The identity of clients that have the cluster secret or connect through a node's Unix socket."""
ANY_NAMESPACE: Final = "*/"
"""The prefix of a pattern that applies to every namespace."""
EVERYTHING: Final = "*/*"
"""The pattern for all services or keys of all namespaces."""


class Grants(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The permissions of an identity, as lists of names or prefix patterns."""

    register: tuple[str, ...] = ()
    """The services whose instances the identity may register, update and deregister."""
    resolve: tuple[str, ...] = ()
    """The services whose instances the identity may look up."""
    operate: tuple[str, ...] = ()
    """The services whose instances the identity may drain and remove, regardless of owner."""
    keys: tuple[str, ...] = ()
    """The keys that the identity may read, write and lock."""
    keys_read: tuple[str, ...] = ()
    """The keys that the identity may read."""
    admin: bool = False
    """Whether the identity has all permissions, including the right to manage identities."""
    agent: tuple[str, ...] = ()
    """The machines for which the identity may run ``waypost agent``."""
    viewer: bool = False
    """Whether the identity may read everything except keys and backups, or only its namespace."""
    nomad: tuple[str, ...] = ()
    """The machines on which the identity may remove the services of Nomad's jobs."""
    namespace: str = ""
    """The default namespace, which also applies to the services and keys in these grants."""
    calls: tuple[str, ...] = ()
    """The services that the identity may call, and therefore also look up."""
    deploy: tuple[str, ...] = ()
    """The exact names of the identities whose tokens the identity may obtain, as their holder."""

    @property
    def lookups(self) -> tuple[str, ...]:
        """The services that ``resolve`` or ``calls`` allows the identity to look up."""
        return self.resolve + self.calls


class Downtime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record of how the registry's downtime has brought a token's expiry forward.

    After all nodes were down, only the wall clock can tell how much time has passed, so a clock
    that is far ahead expires a token too early. If the clock is then set back, these times allow
    the token's deadline to be restored: the token lasts until the corrected clock shows
    ``until_wall_ms``, but not beyond ``latest_ms``.

    Nothing is restored if the clock is set back to well before ``began_wall_ms``, or if that
    happens long after ``ended_ms``.
    """

    latest_ms: int
    """The cluster time at which the token would expire if downtime did not count."""
    until_wall_ms: int
    """The Unix time at which the token expires, by the clock before the latest downtime."""
    began_wall_ms: int
    """The Unix time at which the token's first downtime began."""
    ended_ms: int
    """The cluster time at which the latest downtime ended."""


class Credential(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The hash of a token that authenticates an identity."""

    sha256: bytes
    until_ms: int = 0
    """The cluster time at which the token expires, or 0 if it never expires."""
    is_logged_out: bool = False
    """Whether the client has ended the token, which then does not count as expired."""
    downtime: Downtime | None = None
    claims: Claims = {}
    """The claims that a trust rule has accepted. They are checked again if the rule changes."""
    is_shared: bool = False
    """Whether several logins may have received the token, so that a logout must not end it."""
    holder: str = ""
    """The machine for which the token was obtained, or "" for any other token."""
    is_delegated: bool = False
    """Whether ``holder`` is an identity that has obtained the token with its grant ``deploy``."""

    @property
    def latest_ms(self) -> int:
        """The latest value that a correction of the wall clock can give to ``until_ms``."""
        return self.until_ms if self.downtime is None else self.downtime.latest_ms


class FormerHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A holder whose token a deploy has ended. Its certificates can outlive that token."""

    departed_ms: int
    """The cluster time at which the token ended."""
    ended_ms: int
    """The cluster time at which a deploy last ended its certificates too, or 0."""


class Identity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A named service, program or person, with its grants and credentials."""

    name: str
    grants: Grants
    generation: int
    """A version number that changes whenever the grants or credentials change."""
    credentials: tuple[Credential, ...] = ()
    expired: tuple[Credential, ...] = ()
    """The tokens that have recently expired, oldest first. They authenticate nobody."""
    is_revoked: bool = False
    """Whether a workload has lost its trust rule, and exists only until its resources are gone."""
    lifetime_ms: int = 0
    """The lifetime that an admin has set, or 0. A rotation applies it to the new token."""
    stamp: str = ""
    """The value in the identity's certificates for mutual TLS. A new value ends all of them."""
    former_holders: Annotated[dict[str, FormerHolder], since(V2)] = {}
    """The holders whose tokens a deploy has ended, by ``holder_key``."""


class Whoami(msgspec.Struct, frozen=True, gc=False):
    """The identity of a connection, as the node sees it."""

    identity: str
    """The name, or "" for a client without a token while authentication is not enforced."""
    grants: Grants
    mode: AuthMode
    token_left_ms: int = 0
    """The time until the token expires, or 0 if it never expires."""
    holder: str = ""
    """The machine for which the token was obtained, or ""."""


class Quota(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The limits on the resources that one tenant may store in the registry."""

    instances: int
    checks: int
    bytes: int


IMPLIED: Final = {DNS: Identity(DNS, Grants(resolve=("*",)), generation=0)}
"""The default definitions of built-in identities.

An admin can override a default by creating an identity with the same name.
"""


def covers(patterns: Collection[str], name: str) -> bool:
    """Return True if any of the patterns matches the name."""
    return name in patterns or covers_all(patterns, name)


def covers_service(patterns: Collection[str], name: str) -> bool:
    """Return True if any of the patterns matches a service.

    The empty name stands for the services of all namespaces.
    """
    if not name or not patterns:
        return EVERYTHING in patterns
    if name in patterns:
        return True

    namespace = namespace_of(name)
    for granted in patterns:
        # Convert the pattern to one for the name's namespace, or skip it if it is for another.
        if granted.startswith(ANY_NAMESPACE):
            pattern = granted.removeprefix(ANY_NAMESPACE)
            if namespace:
                pattern = f"{namespace}/{pattern}"
        else:
            pattern = granted.removeprefix("/")
            if namespace_of(pattern) != namespace:
                continue

        if pattern.endswith("*"):
            if name.startswith(pattern[:-1]):
                return True
        elif pattern == name:
            return True
    return False


def covers_namespace(patterns: Collection[str], namespace: str) -> bool:
    """Return True if one of the patterns matches every service of a namespace, which may be ""."""
    # The services without a namespace have two spellings, "/*" and "*".
    is_named = f"{namespace}/*" in patterns or (not namespace and "*" in patterns)
    return is_named or EVERYTHING in patterns


def key_patterns(patterns: Collection[str], own_namespace: str, key: str) -> list[str]:
    """Return those of an identity's key patterns that apply to the namespace of ``key``.

    ``key`` and the returned patterns are full keys, which include their namespace.
    """
    namespace = namespace_of(key)
    return [
        full_key(pattern.removeprefix(ANY_NAMESPACE), namespace)
        for pattern in patterns
        if namespace == own_namespace or pattern.startswith(ANY_NAMESPACE)
    ]


def may_register(grants: Grants, name: str) -> bool:
    """Return True if the grants allow registering under a name."""
    return covers_service(grants.register, name)


def covers_all(patterns: Collection[str], beginning: str) -> bool:
    """Return True if one of the patterns matches every name with the given prefix."""
    for pattern in patterns:  # noqa: SIM110 - this is a hot path, and any() is twice as slow
        if pattern.endswith("*") and beginning.startswith(pattern[:-1]):
            return True
    return False


def grants_text(grants: Grants) -> str:
    """Describe grants as a phrase that completes the sentence "The identity may ..."."""
    by_permission = {
        "register": grants.register,
        "call": grants.calls,
        "resolve": grants.resolve,
        "operate": grants.operate,
        "use the keys": grants.keys,
        "read the keys": grants.keys_read,
        "run the agent of": grants.agent,
        "remove Nomad's services on": grants.nomad,
        "obtain the tokens of": grants.deploy,
    }

    phrases: list[str] = []
    if grants.admin:
        phrases.append("do everything")
    if grants.viewer:
        scope = "its namespace" if grants.namespace else "everything"
        phrases.append(f"view {scope} except keys and backups")
    for permission, names in by_permission.items():
        if names:
            phrases.append(f"{permission} {' '.join(names)}")

    text = "; ".join(phrases) or "do nothing"
    return f"{text} (default namespace {grants.namespace})" if grants.namespace else text


# Tokens


def token_of(random: bytes) -> str:
    """Encode 256 random bits as a token."""
    return secret_text(TOKEN_PREFIX, random)


def sha256_of(token: str) -> bytes:
    """Return the hash under which the registry stores a token."""
    return sha256(token.encode()).digest()
