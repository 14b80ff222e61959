"""Validate the names and the grants of identities, and bring grants into their canonical form.

A grant is a list of names, or of patterns that end in ``*`` (see ``identities``). A *holder* is a
machine that has its own token for a program's identity.
"""

import json
import re
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from waypost._protocol.access.credentials import (
    WITHOUT_TOKEN,
)
from waypost._protocol.access.identities import OPERATOR, Grants
from waypost.errors import Invalid, shortened
from waypost.model import (
    qualified,
    validate_namespace,
    validate_service,
)
from waypost.model._limits import PATTERN_CHARS_MAX, PATTERNS_MAX

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_NAMING_GRANTS: Final = "calls", "register", "resolve", "operate", "agent", "nomad", "deploy"
"""The grants that name services, machines or identities. The others name keys."""


def validate_identity_name(name: str) -> None:
    """Raise ``Invalid`` unless the text is a valid identity name."""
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
    """Raise ``Invalid`` unless the text can name the holder of a token."""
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
