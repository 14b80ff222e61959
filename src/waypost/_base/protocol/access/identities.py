"""Identities, their grants and their tokens, with the validation and canonical form of grants.

The registry stores only the SHA-256 hash of a token. A token has at least 120 random bits, so it
cannot be recovered from its hash, and failed attempts need no rate limit.

Grants refer to services by their canonical catalog names. A pattern that ends in ``*`` matches the
names with that prefix. For an identity whose default namespace is ``shop``, an admin can write:

    pay*         the services "shop/pay..."
    bank/pay*    the services "bank/pay..."
    /pay*        the services "pay..." that have no namespace
    */pay*       the services "pay..." of every namespace

``validate_grants`` adds the default namespace before a pattern is stored, so the first one is
matched as ``shop/pay*``. A pattern for keys applies to the identity's own namespace, unless it
starts with ``*/``.
"""

import json
import re
from collections.abc import Callable, Collection
from functools import partial
from hashlib import sha256
from typing import Annotated, Final

import msgspec

from waypost._base.protocol.access.claims import Claims
from waypost._base.protocol.access.credentials import (
    DNS,
    TOKEN_PREFIX,
    WITHOUT_TOKEN,
    AuthMode,
    secret_text,
)
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import V2
from waypost.errors import Invalid, shortened
from waypost.model import (
    namespace_of,
    qualified,
    validate_namespace,
    validate_service,
)
from waypost.model._limits import PATTERN_CHARS_MAX, PATTERNS_MAX

# The maximum number of identities. Changing one identity requires a scan of all identities, so the
# limit keeps such changes fast. One trust rule can have 7,500, which is enough for the agents of
# 5,000 machines and their turnover.
IDENTITIES_MAX: Final = 16_000

# The maximum number of tokens per identity, apart from those that have a holder. An identity needs
# several tokens during a rotation, because the old tokens stay valid for a while.
CREDENTIALS_MAX: Final = 4

# The maximum number of holders per identity, which exceeds the machines that one deploy visits.
HOLDERS_MAX: Final = 100

# The identity of clients that have the cluster secret or connect through a node's Unix socket.
OPERATOR: Final = "operator"
ANY_NAMESPACE: Final = "*/"  # The prefix of a pattern that applies to every namespace.
EVERYTHING: Final = "*/*"  # The pattern for all services or keys of all namespaces.

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
# The grants that name services, machines or identities. The others name keys.
_NAMING_GRANTS: Final = "calls", "register", "resolve", "operate", "agent", "nomad", "deploy"


class Grants(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The permissions of an identity, as lists of names or prefix patterns."""

    # The services whose instances the identity may register, update and deregister.
    register: tuple[str, ...] = ()
    resolve: tuple[str, ...] = ()  # The services whose instances the identity may look up.
    # The services whose instances the identity may drain and remove, regardless of owner.
    operate: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()  # The keys that the identity may read, write and lock.
    keys_read: tuple[str, ...] = ()  # The keys that the identity may read.

    # Whether the identity has all permissions, including the right to manage identities.
    admin: bool = False

    agent: tuple[str, ...] = ()  # The machines for which the identity may run `waypost agent`.

    # Whether the identity may read everything except keys and backups, or only its namespace.
    viewer: bool = False

    # The machines on which the identity may remove the services of Nomad's jobs.
    nomad: tuple[str, ...] = ()

    # The default namespace, which also applies to the services and keys in these grants.
    namespace: str = ""

    # The services that the identity may call, and therefore also look up.
    calls: tuple[str, ...] = ()

    # The exact names of the identities whose tokens the identity may obtain, as their holder.
    deploy: tuple[str, ...] = ()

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

    latest_ms: int  # The cluster time at which the token would expire if downtime did not count.

    # The Unix time at which the token expires, by the clock before the latest downtime.
    until_wall_ms: int

    began_wall_ms: int  # The Unix time at which the token's first downtime began.
    ended_ms: int  # The cluster time at which the latest downtime ended.


class Credential(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The hash of a token that authenticates an identity."""

    sha256: bytes
    until_ms: int = 0  # The cluster time at which the token expires, or 0 if it never expires.

    # Whether the client has ended the token, which then does not count as expired.
    is_logged_out: bool = False

    downtime: Downtime | None = None
    # The claims that a trust rule has accepted. They are checked again if the rule changes.
    claims: Claims = {}

    # Whether several logins may have received the token, so that a logout must not end it.
    is_shared: bool = False

    holder: str = ""  # The machine for which the token was obtained, or "" for any other token.
    # Whether `holder` is an identity that has obtained the token with its grant `deploy`.
    is_delegated: bool = False

    @property
    def latest_ms(self) -> int:
        """The latest value that a correction of the wall clock can give to ``until_ms``."""
        return self.until_ms if self.downtime is None else self.downtime.latest_ms


class FormerHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A holder whose token a deploy has ended. Its certificates can outlive that token."""

    departed_ms: int  # The cluster time at which the token ended.
    ended_ms: int  # The cluster time at which a deploy last ended its certificates too, or 0.


class Identity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A named service, program or person, with its grants and credentials."""

    name: str
    grants: Grants
    generation: int  # A version number that changes whenever the grants or credentials change.
    credentials: tuple[Credential, ...] = ()
    # The tokens that have recently expired, oldest first. They authenticate nobody.
    expired: tuple[Credential, ...] = ()
    # Whether a workload has lost its trust rule, and exists only until its resources are gone.
    is_revoked: bool = False

    # The lifetime that an admin has set, or 0. A rotation applies it to the new token.
    lifetime_ms: int = 0

    # The value in the identity's certificates for mutual TLS. A new value ends all of them.
    stamp: str = ""
    # The holders whose tokens a deploy has ended, by `holder_key`.
    former_holders: Annotated[dict[str, FormerHolder], since(V2)] = {}


class Whoami(msgspec.Struct, frozen=True, gc=False):
    """The identity of a connection, as the node sees it."""

    # The name, or "" for a client without a token while authentication is not enforced.
    identity: str

    grants: Grants
    mode: AuthMode
    token_left_ms: int = 0  # The time until the token expires, or 0 if it never does.
    holder: str = ""  # The machine for which the token was obtained, or "".


class Quota(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The limits on the resources that one tenant may store in the registry."""

    instances: int
    checks: int
    bytes: int


# The default definitions of built-in identities. An admin overrides one by creating an identity
# with the same name.
IMPLIED: Final = {DNS: Identity(DNS, Grants(resolve=("*",)), generation=0)}


def covers(patterns: Collection[str], name: str) -> bool:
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


def validate_identity_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise Invalid(
            f"{shortened(name, 80)!r} is not a valid identity name. Use 1 to 64 letters, digits, "
            "'.', '_' or '-', starting with a letter or a digit.",
            field="name",
        )
    if name == OPERATOR:
        raise Invalid(
            f"The name {name!r} is reserved for holders of the cluster secret. Choose another "
            "name.",
            field="name",
        )


def validate_holder(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise Invalid(
            f"{shortened(name, 80)!r} is not a valid name for a machine. Use a host name of 1 to "
            "64 letters, digits, '.', '_' or '-'.",
            field="holder",
        )


def validate_identity(name: str, grants: Grants) -> Grants:
    """Validate an identity that an admin defines, and return its canonical grants."""
    validate_identity_name(name)
    refuse_lists(grants)
    if name in WITHOUT_TOKEN and grants.admin:
        raise Invalid("An identity without a token cannot be an admin.", field="admin")
    if name in WITHOUT_TOKEN and grants.deploy:
        raise Invalid(
            "An identity without a token cannot obtain tokens. Give each machine its own identity.",
            field="deploy",
        )
    return validate_grants(grants)


def find_list(grants: Grants) -> tuple[str, str] | None:
    """Return the first grant and name with a comma. The name "a,b" would grant neither a nor b."""
    for field in _NAMING_GRANTS:
        for name in getattr(grants, field):
            if "," in name:
                return field, name
    return None


def refuse_lists(grants: Grants) -> None:
    """Raise ``Invalid`` if new grants have several names in place of one."""
    if found := find_list(grants):
        field, text = found
        raise list_error(field, text)


def list_error(field: str, text: str) -> Invalid:
    """Return the error for an item of a list that has several names, separated by commas."""
    names = [name.strip() for name in shortened(text, 200).split(",") if name.strip()]
    return Invalid(
        f"{shortened(text, 80)!r} would be one name, because a comma does not separate names. "
        f"Write {field} = {json.dumps(names, ensure_ascii=False)}.",
        field=field,
    )


def validate_grants(grants: Grants) -> Grants:
    """Validate grants and return them with canonical, sorted names.

    The catalog calls this for stored trust rules, so a new restriction belongs in its callers.

    Raises:
        Invalid: There are too many patterns, or a pattern is malformed.
    """
    services = (*grants.register, *grants.lookups, *grants.operate)
    others = (*grants.keys, *grants.keys_read, *grants.agent, *grants.nomad, *grants.deploy)
    if len(services) + len(others) > PATTERNS_MAX:
        raise Invalid(
            f"The grants contain more than {PATTERNS_MAX} names. Give related services a common "
            "prefix, and grant that prefix followed by '*'.",
            field="grants",
        )
    if grants.nomad and not grants.resolve:
        raise Invalid(
            "Nomad removes only the services that it can see. Also grant --resolve '*'.",
            field="nomad",
        )

    namespace = validate_namespace(grants.namespace) if grants.namespace else ""
    service_pattern = partial(_service_pattern, namespace)
    return msgspec.structs.replace(
        grants,
        namespace=namespace,
        register=_canonical(grants.register, service_pattern),
        resolve=_canonical(grants.resolve, service_pattern),
        calls=_canonical(grants.calls, service_pattern),
        operate=_canonical(grants.operate, service_pattern),
        keys=_canonical(grants.keys, _key_pattern),
        keys_read=_canonical(grants.keys_read, _key_pattern),
        agent=_canonical(grants.agent),
        nomad=_canonical(grants.nomad),
        deploy=_canonical(grants.deploy, _deployable_identity),
    )


def _deployable_identity(name: str) -> str:
    """Return a name in the grant ``deploy`` unchanged, or raise ``Invalid``."""
    if not _NAME.fullmatch(name) or name in (OPERATOR, *WITHOUT_TOKEN):
        raise Invalid(
            f"The tokens of {shortened(name, 80)!r} cannot be granted. Use the exact name of a "
            "program's identity, without '*'.",
            field="deploy",
        )
    return name


def _service_pattern(namespace: str, pattern: str) -> str:
    """Return the canonical form of a service pattern, for an identity's default namespace."""
    full = qualified(pattern, namespace)
    full = full.lower() if full.endswith("*") else validate_service(full)
    # A leading slash, as in "/orders", means "in no namespace". Keep it if the identity has a
    # default namespace, because validating "orders" again would move the name into that namespace.
    return full if qualified(full, namespace) == full else f"/{full}"


def _key_pattern(pattern: str) -> str:
    """Expand a key pattern with a trailing slash, such as ``ci/``, to match all keys below it."""
    return pattern + "*" if pattern.endswith("/") else pattern


def _canonical(patterns: tuple[str, ...], convert: Callable[[str], str] = str) -> tuple[str, ...]:
    """Check the length of each pattern, convert it with ``convert``, sort, and drop duplicates."""
    return tuple(sorted({convert(_check_length(pattern)) for pattern in patterns}))


def _check_length(pattern: str) -> str:
    if len(pattern) > PATTERN_CHARS_MAX:
        raise Invalid(
            f"The grant {shortened(pattern, 40)!r} is longer than {PATTERN_CHARS_MAX} characters. "
            "Use a shorter name or a prefix followed by '*'.",
            field="grants",
        )
    return pattern
