"""Tell a refused client which grants it lacks, and how an admin can add them.

The rules in ``permissions`` and ``grants`` return the missing grants, and ``denied`` words them.
The text never depends on which services or keys exist.
"""

import json
import re
import shlex
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from waypost._base.protocol.access.credentials import ANYONE, LOCAL, WITHOUT_TOKEN
from waypost._base.protocol.access.identities import Identity
from waypost._base.protocol.access.key_names import short_key
from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost.errors import Denied
from waypost.model import namespace_of

# A field of ``Grants``. "owner" is none: only the owner of a session or a login may use it.
type Field = Literal[
    "register",
    "resolve",
    "operate",
    "keys",
    "keys_read",
    "agent",
    "nomad",
    "deploy",
    "viewer",
    "admin",
    "owner",
]

HOW_TO_SEND_TOKEN: Final = (
    "For Waypost clients, set $WAYPOST to the entire connection string that it prints. Over HTTP, "
    "send the header 'Authorization: Bearer TOKEN'."
)

_SERVICE_FIELDS: Final = "register", "resolve", "operate"
_KEY_FIELDS: Final = "keys", "keys_read"

# The keys that a program's table has in a file, by the grant that they give.
_PROGRAM_KEYS: Final = {"resolve": "calls", "keys": "keys", "keys_read": "keys_read"}

# A client chooses the names. Any other name could be a wildcard, a list, an option or shell code.
_PLAIN: Final = re.compile(r"\w[\w./:@=+-]{0,199}")

# A key may also have spaces and the punctuation that stays inert in every shell, even if the
# quotation marks around the command are copied with it.
_PLAIN_KEY: Final = re.compile(r"(?!.* -)[\w.][\w./:@=+,#~()\[\]{} -]{0,199}")

_SHOWN_MAX: Final = 64  # The number of grants in one message, which suffices for a transaction.


class Grant(NamedTuple):
    """A grant that an identity lacks."""

    field: Field

    # The full name of a service or a key, or the name of a machine or an identity. An empty name
    # stands for any name. For "viewer", "*" means all namespaces.
    name: str = ""

    is_prefix: bool = False  # Whether the grant must cover all names that start with ``name``.
    or_operate: bool = False  # Whether "operate" would do instead of "register".


type Missing = tuple[Grant, ...]

ADMIN: Final = Grant("admin")
VIEWER: Final = Grant("viewer")
VIEWER_OF_ALL: Final = Grant("viewer", "*")
OWNER: Final = Grant("owner")


class OperationDenied(Denied):
    """A permission error that records the denied operation for the access log."""

    def __init__(self, operation: str, message: str) -> None:
        super().__init__(message)
        self.operation = operation


def operation_suffix(error: Exception) -> str:
    """Return the end of a request's entry in the access log, such as ": register 'a'", or "".

    Some clients hide the text of the error, so an admin can find the operation only there.
    """
    return f": {error.operation}" if isinstance(error, OperationDenied) else ""


def service_grant(field: Field, service: str) -> Grant:
    """Return the grant for a service, or for all services if the name is empty."""
    return Grant(field, service) if service else Grant(field, "*/", is_prefix=True)


def denied(
    identity: Identity, what: str, missing: Iterable[Grant], source: str = ""
) -> OperationDenied:
    """Build the error for a forbidden operation.

    Args:
        identity: The identity that was refused.
        what: A verb phrase, such as "drain 'a'".
        missing: The grants that would permit the operation.
        source: The configuration that declares the identity or its trust rule, or "".
    """
    if identity.name in WITHOUT_TOKEN:
        problem = f"The registry requires a token to {what}."
    else:
        problem = f"The identity {identity.name!r} lacks permission to {what}."

    grants = _distinct(missing)
    fix = _fix(identity, grants, source)
    sentences = [problem, fix]
    if re.search(r"--keys(-read)? PREFIX[ '\"]", fix):
        sentences.append("Replace PREFIX with a folder of the client's keys, such as shop/.")

    named = [g for g in grants if (short_key(g.name) if g.field in _KEY_FIELDS else g.name)]
    if any(not grant.is_prefix and grant.field != "viewer" for grant in named):
        sentences.append("Check the spelling first, because a mistyped name is refused too.")
    elif any(grant.field in _KEY_FIELDS for grant in named):
        sentences.append("Check the spelling first, because a mistyped prefix is refused too.")
    return OperationDenied(what, " ".join(sentences))


def _distinct(missing: Iterable[Grant]) -> list[Grant]:
    """Drop the duplicates, and the grants that another one includes."""
    grants = dict.fromkeys(missing)
    for grant in list(grants):
        if grant.field == "register":
            grants.pop(grant._replace(field="resolve", or_operate=False), None)
            if not grant.or_operate:
                grants.pop(grant._replace(or_operate=True), None)
        elif grant.field == "keys":
            grants.pop(grant._replace(field="keys_read"), None)
            if short_key(grant.name) or grant.is_prefix:
                grants.pop(Grant("keys", f"{namespace_of(grant.name)}/"), None)
    return list(grants)[:_SHOWN_MAX]


def _fix(identity: Identity, grants: list[Grant], source: str) -> str:
    if OWNER in grants:
        return "It belongs to another identity, so use that identity's token."
    if ADMIN in grants:
        # A program that has become an admin is rarely what anyone wants, so --add is not advised.
        return (
            "Only an admin may do that. Use the token of an identity that has --admin, or pass "
            "--data-dir DIR on a node's machine."
        )

    own = identity.grants.namespace
    namespace = _namespace_for(grants, own)
    grants = [g for g in grants if g.field not in _KEY_FIELDS or namespace_of(g.name) == namespace]
    options = _options(grants, namespace)
    creation = f"waypost allow NAME {options}"
    if namespace:
        creation += f" --namespace {namespace if _PLAIN.fullmatch(namespace) else 'NAMESPACE'}"
    addition = _quoted(f"waypost allow {identity.name} --add {options}")
    may_add = namespace == own and _may_have(identity, grants)

    if identity.name in WITHOUT_TOKEN:
        fix = f"An admin can create one with {_quoted(creation)}. {HOW_TO_SEND_TOKEN}"
        is_stored = identity.name in (ANYONE, LOCAL) and identity.generation > 0
        # Anybody can provoke this advice, so following it must not open much to everybody.
        is_modest = all(g.field in ("resolve", "keys_read") and not g.is_prefix for g in grants)
        if may_add and is_stored and is_modest:
            clients = "local clients" if identity.name == LOCAL else "clients"
            fix += f" To permit it for all {clients} without a token instead, run {addition}."
            fix += _lasting_fix(identity, grants, source)
        return fix

    if not may_add:
        why = "cannot have that grant" if namespace == own else "is for another namespace"
        return f"This identity {why}. An admin can create a suitable one with {_quoted(creation)}."

    if rule := rule_name_of(identity.name):
        fix = (
            f"An admin can grant it to all workloads of the trust rule {rule!r}, by repeating its "
            f"'waypost trust add' command with {_quoted(f'--replace {options}')}."
        )
    else:
        fix = f"An admin can grant it with {addition}."
    return fix + _alternative(grants, own) + _lasting_fix(identity, grants, source)


def _namespace_for(grants: list[Grant], own: str) -> str:
    """Return the namespace that an identity needs for the grants to apply."""
    if VIEWER_OF_ALL in grants:
        return ""
    # A pattern for the keys of another namespace would cover those of all namespaces.
    of_keys = (namespace_of(grant.name) for grant in grants if grant.field in _KEY_FIELDS)
    return next(of_keys, own)


def _may_have(identity: Identity, grants: list[Grant]) -> bool:
    """Return False if an admin cannot add the grants, or would end tokens by adding them."""
    fields = {grant.field for grant in grants}
    if rule_name_of(identity.name):
        return fields.isdisjoint(("deploy", "viewer"))
    has_holders = any(token.holder for token in identity.credentials)
    return "deploy" not in fields or not has_holders


def _alternative(grants: list[Grant], namespace: str) -> str:
    """Return a sentence about the other grant that would do, or ""."""
    if all(grant.field == "resolve" for grant in grants):
        calls = _options(grants, namespace).replace("--resolve ", "--calls ")
        return f" That permits only lookups. If the program makes calls, use {calls} instead."
    if all(grant.or_operate for grant in grants):
        operate = _options([grant._replace(field="operate") for grant in grants], namespace)
        return f" For an operator who does not run the service, use {operate} instead."
    return ""


def _lasting_fix(identity: Identity, grants: list[Grant], source: str) -> str:
    """Return the sentences about the file that declares the identity, or "" if none does."""
    if not source:
        return ""

    namespace = identity.grants.namespace
    rule = rule_name_of(identity.name)
    suits_program = not rule and all(grant.field in _PROGRAM_KEYS for grant in grants)
    by_key: dict[str, list[str]] = {}
    for grant in grants:
        pattern = _pattern(grant, namespace)
        if namespace and grant.field in _SERVICE_FIELDS:
            pattern = pattern.removeprefix(f"{namespace}/")  # The file may have other environments.
        key = _PROGRAM_KEYS[grant.field] if suits_program else grant.field
        by_key.setdefault(key, []).append(pattern)

    lines = " and ".join(
        f"{key} = {'true' if key == 'viewer' else json.dumps(patterns, ensure_ascii=False)}"
        for key, patterns in by_key.items()
    )
    if suits_program:
        place = "the table of the program or the identity"
    elif rule:
        place = "the rule's table"
    else:
        place = "its table under [identities]. A program's table cannot have this grant"
    return (
        f" The next deploy or apply of {source!r} would undo that, so also add {lines} in that "
        f"file, to {place}."
    )


def _options(grants: list[Grant], namespace: str) -> str:
    """Return the options of 'waypost allow' for an identity with a default namespace."""
    options = (
        "--viewer"
        if grant.field == "viewer"
        else f"--{grant.field.replace('_', '-')} {shlex.quote(_pattern(grant, namespace))}"
        for grant in grants
    )
    return " ".join(dict.fromkeys(options))


def _pattern(grant: Grant, namespace: str) -> str:
    """Return the narrowest pattern for a grant, or a placeholder if its name is not plain."""
    name = grant.name
    if grant.field in _KEY_FIELDS:
        name = short_key(name)
        if not (_PLAIN_KEY.fullmatch(name) or (grant.is_prefix and not name)):
            return "PREFIX"
        if name.endswith("/") and not grant.is_prefix:  # As a pattern, it would cover a folder.
            return "PREFIX"
        return f"{name}*" if grant.is_prefix and not name.endswith("/") else name

    if grant.field not in _SERVICE_FIELDS:
        return name if _PLAIN.fullmatch(name) else "NAME"
    if not (_PLAIN.fullmatch(name) or (grant.is_prefix and name in ("", "*/"))):
        return "SERVICE"

    # An identity in a namespace needs a leading slash to name a service without a namespace.
    slash = "/" if namespace and "/" not in name else ""
    return f"{slash}{name}{'*' if grant.is_prefix else ''}"


def _quoted(command: str) -> str:
    return f'"{command}"' if "'" in command else f"'{command}'"
