"""The errors for a table with an unknown key, a missing key or a value of the wrong type.

msgspec describes these problems only in the text of its errors, so this module parses that text.
"""

import re
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._apps.file.memory import MEMORY_FIX
from waypost._apps.file.options import OPTIONS, with_keys
from waypost._apps.file.tables import (
    DURATIONS,
    INNER_TABLES,
    INVALID_MACHINES,
    KEY_GRANTS,
    NO_VARIABLES,
    RELEASE_KEYS,
    TABLES,
    WORKER_AND_JOB_TABLES,
    RolloutTable,
    RunTable,
    ServiceTable,
    Table,
    TrustTable,
    WorkerTable,
    values_of,
)
from waypost._base.protocol.access.identities import Grants, validate_grants
from waypost._base.protocol.native.declarations import key_text
from waypost.errors import Invalid, did_you_mean

# The words for the types that msgspec names in its errors.
_TYPE_NAMES: Final = {
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "bool": "a boolean",
    "array": "a list",
    "object": "a table",
}

_REFERENCE: Final = "See docs/reference/apply.md."


def invalid_key(file: Path, key: tuple[str, ...], message: str) -> Invalid:
    """Return an error that names the file and the key."""
    message = with_keys(message, TrustTable.__struct_fields__)
    return Invalid(f"{file}: {key_text(key)}: {message}", field=key_text(key))


def unknown_section(file: Path, section: str) -> Invalid:
    """Return the error for an unknown key at the top level of a file."""
    known = [*TABLES, "source", "namespace", *RELEASE_KEYS]
    fix = did_you_mean(section, known) or f" Use {', '.join(TABLES)}."
    return invalid_key(file, (section,), f"The table is unknown.{fix}")


def invalid_table(
    file: Path,
    table_key: tuple[str, ...],
    table_type: type[msgspec.Struct],
    error: msgspec.ValidationError,
) -> Invalid:
    """Return the error for a table that msgspec could not convert to ``table_type``."""
    problem, _, path = str(error).partition(" - at `$")
    inner_key = tuple(re.findall(r"\.(\w+)", path))
    key = (*table_key, *inner_key)

    unknown = re.fullmatch(r"Object contains unknown field `(.*)`", problem, re.DOTALL)
    if unknown:
        if inner_key:
            table_type = INNER_TABLES[inner_key[0]]
        fix = _fix_for_unknown_key(unknown[1], key, table_type)
        return invalid_key(file, (*key, unknown[1]), f"The key is unknown.{fix}")

    missing = re.fullmatch(r"Object missing required field `(.*)`", problem)
    if missing:
        return invalid_key(file, (*key, missing[1]), "The key is missing. Add it.")

    if len(key) == 2 and key[1] in RELEASE_KEYS:  # The key is below a line such as [services].
        return invalid_key(file, key, "The value is not a table. Move it above the first table.")
    return invalid_key(file, key, _describe_invalid_value(inner_key, problem))


def _describe_invalid_value(inner_key: tuple[str, ...], problem: str) -> str:
    """Return the message for a value that msgspec has rejected with ``problem``."""
    name = inner_key[-1] if inner_key else ""
    if name == "machines":
        return INVALID_MACHINES
    if inner_key == ("mtls",):
        return 'The value is invalid. Write "enforced" or "optional".'
    if name == "only" and "$" in problem:  # msgspec quotes the value, which has a variable.
        return NO_VARIABLES
    if name == "only":
        return 'The value is invalid. Write "up" or "production".'

    problem = re.sub(r"`(\w+)`", _type_name, problem)
    if name == "memory":
        return f"{problem}. {MEMORY_FIX}"
    if name == "extends":
        return f'{problem}. Name one program of this file, as in extends = "web".'
    if name == "singleton":
        return f"{problem}. Write true or false, without quotes."
    if name in KEY_GRANTS:
        return f'{problem}. Write a list of prefixes, such as {name} = ["shop/"].'
    if name in DURATIONS:
        return f'{problem}. Write a duration with its unit, such as "30s".'
    return f"{problem}. {_REFERENCE}"


def _type_name(quoted_type: re.Match[str]) -> str:
    return _TYPE_NAMES.get(quoted_type[1], quoted_type[0])


def _fix_for_unknown_key(
    unknown: str, table_key: tuple[str, ...], table_type: type[msgspec.Struct]
) -> str:
    """Return the advice for an unknown key in a table, with a leading space.

    Most unknown keys belong in another table. A service's program is in an inner table, but that of
    a worker or a job is not::

        [services.web]          # mtls, min_instances, ...
        [services.web.run]      # command, port, ...
        [workers.mail]          # command, ...
    """
    section, name = table_key[:2]
    outer_table = key_text(table_key[:-1])

    if unknown == "source" or unknown in RELEASE_KEYS:
        return " Move it above the first table."
    if unknown == "depends_on":
        return " Name services in upstreams or calls, and jobs in after."
    if unknown == "mem_limit":
        return ' Write memory = "500M" beside the command.'
    if section == "services" and unknown == "singleton":
        return (
            " Only a worker or a job with a schedule can be a singleton. To run a service once, "
            "name one machine in machines."
        )

    if section in WORKER_AND_JOB_TABLES and unknown == "run":
        return f" Move its keys to [{key_text(table_key)}]."
    if table_type in (RunTable, WorkerTable) and unknown == "timeout":
        return " Only a job has a timeout. Remove the key."
    if section in WORKER_AND_JOB_TABLES and unknown in OPTIONS:
        kind = section.removesuffix("s")
        run_table = key_text(("services", name, "run"))
        return f" A {kind} serves nothing, so move the program to [{run_table}]."

    if section == "services":
        headings = _inner_tables_with(unknown, name)
        if headings:
            return f" Move it to {' or '.join(headings)}."

    is_inner_table = table_type in INNER_TABLES.values()
    if is_inner_table and unknown in ServiceTable.__struct_fields__:
        return f" Move it to [{outer_table}]."

    if section == "identities" and re.search("token|secret|password", unknown):
        return " A file never has secrets. Create the token with 'waypost rotate'."

    return did_you_mean(unknown, table_type.__struct_fields__) or f" {_REFERENCE}"


def _inner_tables_with(key: str, service: str) -> list[str]:
    """Return the headings of a service's inner tables that accept a key."""
    headings = list[str]()
    for name, table_type in INNER_TABLES.items():
        if key in table_type.__struct_fields__:
            table_key = key_text(("services", service, name))
            headings.append(f"[{table_key}]")
    return headings


def key_of_error(error: Invalid, table: Table) -> tuple[str, ...]:
    """Return the key of a table that has caused an error, or () if no single key has.

    A table is converted to the registry's struct before it is validated, so ``error.field`` names a
    field of that struct. For example, the field "hold_ms" belongs to the key ("rollout", "hold").
    """
    field = error.field.removesuffix("_ms")
    parts = tuple(field.split("."))
    if parts[0] in table.__struct_fields__:
        return parts

    if f"issuer_{field}" in table.__struct_fields__:
        return (f"issuer_{field}",)

    if isinstance(table, ServiceTable):
        is_rollout_key = field in RolloutTable.__struct_fields__
        return ("rollout", field) if is_rollout_key else ()

    # An error with one of these fields is about some grant, but does not say which. Find the grant
    # by validating each one alone.
    if field in ("grants", "service"):
        for key, value in values_of(table).items():
            if key in Grants.__struct_fields__ and not _is_valid_grant(key, value):
                return (key,)
    return ()


def _is_valid_grant(key: str, value: object) -> bool:
    """Return whether a grant is valid regardless of the other grants in its table."""
    # The grant "nomad" is valid only together with "resolve", so always provide that grant.
    grants: dict[str, Any] = {"resolve": ("*",), key: value}
    try:
        validate_grants(Grants(**grants))
    except Invalid:
        return False
    return True
