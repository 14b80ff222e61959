"""The reference page for the files of ``waypost apply``."""

from collections.abc import Iterator

import msgspec
from msgspec import inspect as types

from docgen.reference.markdown import code, prose, table
from waypost._apps.file.entries import value_text
from waypost._apps.file.tables import (
    INNER_TABLES,
    RELEASE_KEYS,
    TABLES,
    WORKER_AND_JOB_TABLES,
    ConfigurationFile,
    ServiceTable,
)
from waypost._base.protocol.durations import DURATION_PATTERN
from waypost.model._limits import ENTRIES_MAX, REQUEST_BYTES_MAX

_NAMES = {
    types.BoolType: "boolean",
    types.DictType: "table",
    types.FloatType: "number",
    types.IntType: "integer",
    types.StrType: "string",
    types.StructType: "table",
}


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    yield "# Files for `waypost apply`"
    yield (
        "These TOML files [keep the configuration in Git](../how-to/gitops.md), and "
        "[start an application](../how-to/up.md). Any file may have "
        "any of the following tables. A key that is missing has its default, and an unknown key is "
        'an error. A duration is a string such as `"500ms"`, `"2m"` or `"1h30m"`. Put quotes '
        'around a name with a slash or a dot, as in `[services."staging/orders"]`.'
    )
    yield (
        'A line `source = "NAME"` above the first table names the '
        "[source](../how-to/gitops.md#name-the-source) of all files that are applied together. "
        'A line `namespace = "NAME"` there names their '
        "[namespace](../how-to/operate.md#call-another-application)."
    )
    yield (
        "The following keys also go above the first table. Only `waypost deploy --from` uses them. "
        "The paths in `include` are relative to the file, and have no wildcards and no `..`."
    )
    yield table(("Key", "Type", "Default", "Description"), map(_row, _release_fields()))
    yield (
        "Every value of a program, except `calls`, `keys`, `keys_read`, `after`, `only`, "
        "`data`, `extends`, `memory` and `singleton`, may be a string with "
        '[variables](../how-to/up.md#use-variables), such as `replicas = "${COUNT:-2}"`.'
    )
    yield (
        f"One command applies at most {ENTRIES_MAX:,} entries and {REQUEST_BYTES_MAX >> 20} MiB. "
        "Editors can check the files with the [JSON Schema](apply.schema.json)."
    )
    for kind, cls in TABLES.items():
        if kind in WORKER_AND_JOB_TABLES:
            continue  # These follow the services, with the keys of their programs.
        yield from _section(f"{kind}.NAME", cls)
        if cls is ServiceTable:
            for key, inner in INNER_TABLES.items():
                yield from _section(f"{kind}.NAME.{key}", inner)
            for section, program in WORKER_AND_JOB_TABLES.items():
                yield from _section(f"{section}.NAME", program)
            yield (
                "A worker or a job needs no `command` if it is only [declared](../how-to/monitor.md"
                "#watch-workers-and-jobs), as in an export. It then has no other key than "
                "`min_instances` and `singleton`. A name belongs to only one service, worker "
                "or job."
            )


def _release_fields() -> list[types.Field]:
    struct = types.type_info(ConfigurationFile)
    assert isinstance(struct, types.StructType)
    return [field for field in struct.fields if field.name in RELEASE_KEYS]


def _section(title: str, cls: type) -> Iterator[str]:
    struct = types.type_info(cls)
    assert isinstance(struct, types.StructType)
    fields = sorted(struct.fields, key=lambda field: not field.required)
    yield f"## `[{title}]`"
    yield prose(cls.__doc__ or "")
    yield table(("Key", "Type", "Default", "Description"), map(_row, fields))


def _row(field: types.Field) -> tuple[str, str, str, str]:
    assert isinstance(field.type, types.Metadata)
    default = "Required" if field.required else ""
    if field.default not in (msgspec.NODEFAULT, msgspec.UNSET):
        default = code(value_text(field.default))
    description = (field.type.extra_json_schema or {})["description"]
    return code(field.name), _type(field.type), default, prose(description)


def _type(kind: types.Type) -> str:
    match kind:
        case types.Metadata():
            pattern = (kind.extra_json_schema or {}).get("pattern", "")
            if pattern.startswith(DURATION_PATTERN):
                return "duration"
            # Any value of a program may be a string with a variable.
            return _type(kind.type).removesuffix(" or string" if pattern else "")
        case types.LiteralType():
            return " or ".join(code(value_text(value)) for value in kind.values)
        case types.UnionType():
            return " or ".join(map(_type, kind.types))
        case types.CollectionType():
            return f"list of {_type(kind.item_type)}s"
        case _:
            return _NAMES[type(kind)]


def schema_text() -> str:
    """Return the JSON Schema of a file, in draft 7, which all editors for TOML support."""
    _, definitions = msgspec.json.schema_components(
        [ConfigurationFile], ref_template="#/definitions/{name}"
    )
    # Without a command, the table of a worker or a job is only a declaration.
    for cls in WORKER_AND_JOB_TABLES.values():
        definitions[cls.__name__]["required"] = []
    root = definitions.pop(ConfigurationFile.__name__) | {"title": "Waypost configuration"}
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", **root}
    encoded = msgspec.json.encode(schema | {"definitions": definitions})
    return msgspec.json.format(encoded).decode() + "\n"
