"""Convert the tables of a configuration file to the registry's entries, and back to TOML.

A table has durations as text, as in ``hold = "2m"``, and an entry has them as ``hold_ms``.
"""

from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from waypost._apps.file.tables import (
    CALL_DURATIONS,
    GRANT_KEYS,
    PLAN_DURATIONS,
    CallsTable,
    DeclaredJobTable,
    DeclaredWorkerTable,
    IdentityTable,
    RolloutTable,
    ServiceTable,
    Table,
    TrustTable,
    duration_text,
    values_of,
)
from waypost._apps.file.variables import Environment
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.durations import parse_duration
from waypost._base.protocol.native.declarations import (
    WEBHOOKS,
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    Entry,
    EntryKey,
    key_text,
    quoted,
)
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost.errors import Invalid

# The field of `TrustRule` for each key whose value needs no conversion.
_RULE_FIELDS: Final = {
    "issuer": "issuer",
    "audience": "audience",
    "jwks_url": "jwks_url",
    "jwks_file": "jwks_file",
    "issuer_ca_file": "ca_file",
    "issuer_token_file": "token_file",
    "lowercase_name": "lowercases_name",
}


def entry_of(name: str, table: Table, environment: Environment) -> Entry:
    """Convert a table to an entry, or raise ``Invalid``. Secret URLs come from the environment."""
    match table:
        case ServiceTable():
            return _service_of(table, environment)
        case DeclaredWorkerTable():
            return _worker_of(table)
        case DeclaredJobTable():
            return DeclaredJob(singleton=bool(table.singleton))
        case IdentityTable():
            return Grants(**asdict(table))
        case TrustTable():
            return _rule_of(name, table)


def _worker_of(table: DeclaredWorkerTable) -> DeclaredWorker:
    if table.singleton and table.min_instances > 1:
        message = "At most one replica of a singleton is active. Remove the key."
        raise Invalid(message, field="min_instances")
    return DeclaredWorker(min_instances=table.min_instances, singleton=bool(table.singleton))


def _service_of(table: ServiceTable, environment: Environment) -> DeclaredService:
    calls = None if table.calls is UNSET else _calls_of(table.calls)
    mtls = None if table.mtls is UNSET else table.mtls
    service = DeclaredService(min_instances=table.min_instances, calls=calls, mtls=mtls)
    if table.rollout is UNSET:
        return service

    return replace(
        service,
        rollout=_plan_of(table.rollout, environment),
        automatic=bool(table.rollout.automatic),
        variables=_webhook_variables(table.rollout),
    )


def _plan_of(table: RolloutTable, environment: Environment) -> RolloutPlan:
    # Copy the keys that have the same name in the plan. The durations and the keys that end in _env
    # are converted below, and ``automatic`` belongs to the service.
    plan_fields = RolloutPlan.__struct_fields__
    values = {key: value for key, value in asdict(table).items() if key in plan_fields}

    for key in PLAN_DURATIONS:
        if getattr(table, key) is not UNSET:
            values[f"{key}_ms"] = _duration_ms(table, key)

    for field, variable in _webhook_variables(table).items():
        if values[field]:
            raise Invalid(f"The table also has {field}_env. Remove one of them.", field=field)
        values[field] = environment.get(variable, "").strip()

    return RolloutPlan(**values)


def _webhook_variables(table: RolloutTable) -> dict[str, str]:
    """Return the name of the variable for each webhook whose URL is in the environment."""
    variables = {field: getattr(table, f"{field}_env") for field in WEBHOOKS}
    return {field: name for field, name in variables.items() if name is not UNSET}


def _calls_of(table: CallsTable) -> CallSettings:
    values = values_of(table)
    for key in CALL_DURATIONS:
        if key in values:
            del values[key]
            values[f"{key}_ms"] = _duration_ms(table, key, field_prefix="calls.")
    return CallSettings(**values)


def _rule_of(name: str, table: TrustTable) -> TrustRule:
    claims = list[tuple[str, str]]()
    for claim, written in table.claims.items():
        globs = (written,) if isinstance(written, str) else written
        claims += [(claim, glob) for glob in globs]

    grants = {key: getattr(table, key) for key in GRANT_KEYS}
    unconverted = {field: getattr(table, key) for key, field in _RULE_FIELDS.items()}
    return TrustRule(
        name,
        claims=tuple(claims),
        grants=Grants(**grants),
        lifetime_ms=_duration_ms(table, "lifetime"),
        leeway_ms=_duration_ms(table, "leeway"),
        **unconverted,
    )


def _duration_ms(table: msgspec.Struct, key: str, field_prefix: str = "") -> int:
    """Parse the duration under a key of a table, or raise ``Invalid``."""
    try:
        duration_s = parse_duration(getattr(table, key))
        return round(duration_s * 1000)
    except ValueError as error:
        raise Invalid(str(error), field=field_prefix + key) from None


def table_of(entry: Entry) -> Table:
    """Convert an entry to its table, which has no secret URLs."""
    match entry:
        case DeclaredService():
            return ServiceTable(
                min_instances=entry.min_instances,
                mtls=entry.mtls or UNSET,
                rollout=_rollout_table(entry.without_secrets),
                calls=UNSET if entry.calls is None else _calls_table(entry.calls),
            )
        case DeclaredWorker():
            singleton = entry.singleton or UNSET
            return DeclaredWorkerTable(min_instances=entry.min_instances, singleton=singleton)
        case DeclaredJob():
            return DeclaredJobTable(singleton=entry.singleton or UNSET)
        case Grants():
            return IdentityTable(**asdict(entry))
        case TrustRule():
            return _trust_table(entry)


def _rollout_table(service: DeclaredService) -> RolloutTable | UnsetType:
    if service.rollout is None:
        return RolloutTable(automatic=True) if service.automatic else UNSET

    values = asdict(service.rollout)
    for key in PLAN_DURATIONS:
        duration_ms = values.pop(f"{key}_ms")
        if duration_ms is not None:
            values[key] = duration_text(duration_ms)

    for field, variable in service.variables.items():
        values[f"{field}_env"] = variable

    return RolloutTable(automatic=service.automatic or UNSET, **values)


def _calls_table(calls: CallSettings) -> CallsTable:
    values = values_of(calls)
    for key in CALL_DURATIONS:
        duration_ms = values.pop(f"{key}_ms", None)
        if duration_ms is not None:
            values[key] = duration_text(duration_ms)
    return CallsTable(**values)


def _trust_table(rule: TrustRule) -> TrustTable:
    # ``rule.claims`` may be a single glob for the subject. ``rule.globs`` always has it as pairs.
    globs_by_claim = dict[str, list[str]]()
    for claim, glob in rule.globs:
        globs_by_claim.setdefault(claim, []).append(glob)

    claims = dict[str, str | tuple[str, ...]]()
    for claim, globs in globs_by_claim.items():
        claims[claim] = globs[0] if len(globs) == 1 else tuple(globs)

    grants = {key: getattr(rule.grants, key) for key in GRANT_KEYS}
    unconverted = {key: getattr(rule, field) for key, field in _RULE_FIELDS.items()}
    return TrustTable(
        claims=claims,
        lifetime=duration_text(rule.lifetime_ms),
        leeway=duration_text(rule.leeway_ms),
        **unconverted,
        **grants,
    )


def entry_text(key: EntryKey, entry: Entry) -> str:
    values = values_of(table_of(entry))
    heading = f"[{key_text(key)}]"
    return "\n".join([heading, *_lines_of(values)])


def calls_text(calls: CallSettings) -> str:
    """Format call settings on one line, as a file spells them."""
    values = dict[str, Any]()
    if calls.mtls:
        values["mtls"] = "enforced"

    table = _calls_table(replace(calls, mtls=None))
    values |= values_of(table)
    return ", ".join(_lines_of(values)) or "defaults"


def line_text(key: tuple[str, ...], value: object) -> str:
    return f"{key_text(key)} = {value_text(value)}"


def value_text(value: Any) -> str:
    """Format a value of TOML on one line."""
    if isinstance(value, str):
        return quoted(value)

    if isinstance(value, bool):
        return "true" if value else "false"

    if isinstance(value, int | float):
        return repr(value).removesuffix(".0")

    if hasattr(value, "items"):
        pairs = ", ".join(_lines_of(value))
        return f"{{ {pairs} }}" if pairs else "{}"

    items = ", ".join(value_text(item) for item in value)
    return f"[{items}]"


def _lines_of(values: dict[str, Any]) -> list[str]:
    return [line_text((key,), value) for key, value in values.items()]
