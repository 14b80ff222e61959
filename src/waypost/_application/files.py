"""Read and write configuration files. Every error names the file and the key."""

import os
import re
import tomllib
from collections.abc import Collection, Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar, cast

import msgspec

from waypost._application.options import OPTIONS
from waypost._application.programs import FileProgram, ProgramKind, program_of
from waypost._application.tables import (
    CALLER_TABLES,
    DURATIONS,
    INNER_TABLES,
    NO_VARIABLES,
    TABLES,
    RolloutTable,
    RunTable,
    ServiceTable,
    Stage,
    Table,
    calls_table,
    entry_of,
    table_of,
    values_of,
)
from waypost._application.variables import Environment
from waypost._protocol.access.identities import Grants, validate_grants
from waypost._protocol.calls.call_settings import CallSettings
from waypost._protocol.native.configuration import validate_entry, validate_source
from waypost._protocol.native.declarations import (
    NAMED_KINDS,
    Entry,
    EntryKey,
    EntryKind,
    key_text,
    quoted,
)
from waypost.errors import Denied, Invalid, Rejected, did_you_mean
from waypost.model import qualified
from waypost.model._limits import REQUEST_BYTES_MAX

DEFAULT_FILE: Final = "services.toml"
_TYPES: Final = {
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "bool": "a boolean",
    "array": "a list",
    "object": "a table",
}
"""The words for the types that msgspec names in its errors."""
_REFERENCE: Final = "See docs/reference/apply.md."


class Written(NamedTuple):
    """An entry, and its place in the files."""

    entry: Entry
    place: str
    """The file and the key as it is spelled there."""


_K = TypeVar("_K")
_T = TypeVar("_T", bound=msgspec.Struct)
_V = TypeVar("_V", Written, FileProgram)


class Configuration(NamedTuple):
    """The contents of a file, or of all files below a directory."""

    source: str
    entries: dict[EntryKey, Written]
    empty_files: list[Path]
    """The files that have no table, not even an empty one."""
    programs: dict[str, FileProgram]
    """The programs by their full names."""
    excluded: dict[str, FileProgram]
    """The further programs, which ``only`` reserves for the other stage. They have no entries."""


def read_configuration(
    path: Path, namespace: str, environment: Environment, stage: Stage = "production"
) -> Configuration:
    """Return the source and the canonical entries at a path.

    Args:
        path: A file, or a directory with files.
        namespace: The namespace of the names that have none, or "".
        environment: The variables, of which only the secret URLs of webhooks are used.
        stage: The programs that are only for another stage are excluded.

    Raises:
        Invalid: A file is invalid.
    """
    files = list(_files_below(path)) if path.is_dir() else [path]
    if not files:
        raise Invalid(f"{path} has no .toml files. Check the path.")
    source, entries, empty_files = "", dict[EntryKey, Written](), list[Path]()
    programs = dict[str, FileProgram]()
    for file in files:
        document = _parse(file)
        if "source" in document:
            source = _source_of(file, document.pop("source"), source)
        if not document:
            empty_files.append(file)
        for key, written in _entries_of(file, document, namespace, environment):
            _add_once(entries, key, written)
        for program in _programs_of(file, document):
            _add_once(programs, qualified(program.name, namespace).lower(), program)
    _check_order(programs.values())
    _check_names(entries, programs.values(), namespace)
    excluded = {
        name: each
        for name, each in programs.items()
        if each.table.only not in (msgspec.UNSET, stage)
    }
    for name, program in excluded.items():
        del programs[name]
        entries.pop((cast("EntryKind", f"{program.kind}s"), name), None)
    owners = dict[str, FileProgram]()
    for program in programs.values():
        _add_once(owners, _add_identity(entries, program, namespace), program)
    # With a fixed default or a base name, unrelated files would prune each other's entries.
    return Configuration(source or str(path.resolve()), entries, empty_files, programs, excluded)


def read_program(file: Path, name: str) -> FileProgram:
    """Return one program of a file, or raise ``Invalid``."""
    programs = {each.name: each for each in _programs_of(file, _parse(file))}
    if name not in programs:
        problem = f"{file} has no program {name!r}." if name else "--file needs a NAME."
        fix = f" Choose from {', '.join(programs)}." if programs else " Add [services.NAME.run]."
        raise Invalid(problem + (did_you_mean(name, programs) or fix))
    return programs[name]


def with_file(error: Denied | Invalid | Rejected, written: dict[EntryKey, Written]) -> Exception:
    """Replace the key at the start of a node's error with its place in the files."""
    for key, (_, place) in written.items():
        if error.message.startswith(prefix := f"{key_text(key)}: "):
            return type(error)(f"{place}: {error.message.removeprefix(prefix)}")
    return error


def _add_once(found: dict[_K, _V], key: _K, value: _V) -> None:
    if (first := found.setdefault(key, value)) is not value:
        raise Invalid(f"{value.place}: The entry is already declared in {first.place}. Remove one.")


def _programs_of(file: Path, document: dict[str, Any]) -> Iterator[FileProgram]:
    def program(
        key: tuple[str, ...], table: RunTable, service: ServiceTable | None = None
    ) -> FileProgram:
        try:
            place, kind = f"{file}: {key_text(key)}", cast("ProgramKind", key[0].removesuffix("s"))
            return program_of(file, key[1], place, table, kind, service)
        except Invalid as error:
            raise _invalid(file, (*key, *error.field.split(".", 1)), error.message) from None

    for name, values in _tables_in(file, "services", document.get("services", {})).items():
        service = _convert(file, ("services", name), values, ServiceTable)
        if service.run is not msgspec.UNSET:
            yield program(("services", name, "run"), service.run, service)
    for section, table in CALLER_TABLES.items():
        for name, values in _tables_in(file, section, document.get(section, {})).items():
            if values != _declaration_in(cast("EntryKind", section), values):
                yield program((section, name), _convert(file, (section, name), values, table))


def _declaration_in(kind: EntryKind, values: Any) -> Any:
    """Return a table without the keys of a worker's or a job's program."""
    if kind not in CALLER_TABLES or not isinstance(values, dict):
        return values
    table = cast("dict[str, Any]", values)
    return {key: table[key] for key in TABLES[kind].__struct_fields__ if key in table}


def _check_names(
    entries: dict[EntryKey, Written], programs: Collection[FileProgram], namespace: str
) -> None:
    """Raise ``Invalid`` if the name of a worker or a job is also used for a service."""
    named = dict[str, Written]()
    for (kind, name), written in entries.items():
        if kind in NAMED_KINDS:
            _add_once(named, name, written)
    for program in programs:
        for name, key in program.dependencies.items():
            for kind in "workers", "jobs":
                if (kind, qualified(name, namespace).lower()) in entries:
                    message = f"{name} is a {kind[:-1]}, which cannot be called. Name a service."
                    raise program.invalid(key, message)


def _check_order(programs: Collection[FileProgram]) -> None:
    """Raise ``Invalid`` unless every ``after`` names jobs, and the jobs can run in some order."""
    by_name = {each.name: each for each in programs}
    jobs = [each.name for each in programs if each.kind == "job"]
    for program in programs:
        for name in program.table.after:
            if name not in by_name:
                fix = did_you_mean(name, jobs) or f" Add [{key_text(('jobs', name))}]."
                raise program.invalid("after", f"There is no job {name!r}.{fix}")
            if (kind := by_name[name].kind) != "job":
                fix = "Name it in upstreams or calls" if kind == "service" else "Remove it"
                raise program.invalid("after", f"{name} is a {kind}, which never ends. {fix}.")
            if by_name[name].schedule:
                raise program.invalid("after", f"{name} has a schedule. Remove one of the keys.")
    try:
        TopologicalSorter({name: by_name[name].table.after for name in jobs}).prepare()
    except CycleError as error:
        cycle: list[str] = error.args[1][::-1]
        message = f"The jobs wait for each other ({' after '.join(cycle)}). Remove one name."
        raise by_name[cycle[0]].invalid("after", message) from None


def _add_identity(entries: dict[EntryKey, Written], program: FileProgram, namespace: str) -> str:
    """Add a program's identity, or extend the one under ``[identities]``. Return its name."""
    try:
        name, grants = program.identity(namespace)
        written, place = entries.get(("identities", name), (grants, program.place))
        assert isinstance(written, Grants)
        if written.namespace != namespace:
            raise Invalid(f"{place} has another namespace than its program. Use the same one.")
        if written.admin:
            raise Invalid(f"The program would share the admin identity in {place}. Rename one.")
        if written.deploy:
            raise Invalid(f"The program would share a machine's identity in {place}. Rename one.")
        both = {key: getattr(written, key) + getattr(grants, key) for key in ("register", "calls")}
        grants = validate_grants(msgspec.structs.replace(written, **both))
    except Invalid as error:
        raise Invalid(f"{program.place}: {error.message}") from None
    entries["identities", name] = Written(grants, place)
    return name


def _tables_in(file: Path, kind: str, tables: Any) -> dict[str, Any]:
    if not isinstance(tables, dict):
        raise _invalid(file, (kind,), f"The value is not a table. Write [{kind}.NAME].")
    return cast("dict[str, Any]", tables)


def _source_of(file: Path, value: object, earlier: str) -> str:
    try:
        source = validate_source(value)
    except Invalid as error:
        raise _invalid(file, ("source",), error.message) from None
    if earlier not in ("", source):
        message = f"Another file names the source {earlier!r}. Apply each source separately."
        raise _invalid(file, ("source",), message)
    return source


def _files_below(directory: Path) -> Iterator[Path]:
    # Unlike a glob, this fails on an unreadable directory, whose entries would be pruned.
    for name in sorted(os.listdir(directory)):  # noqa: PTH208
        if not name.startswith("."):
            if (path := directory / name).is_dir():
                yield from _files_below(path)
            elif path.suffix == ".toml":
                yield path


def _parse(file: Path) -> dict[str, Any]:
    with file.open("rb") as stream:
        data = stream.read(REQUEST_BYTES_MAX + 1)
    if len(data) > REQUEST_BYTES_MAX:
        raise Invalid(f"{file} is larger than {REQUEST_BYTES_MAX >> 20} MiB. Divide it.")
    try:
        return tomllib.loads(data.decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        raise Invalid(f"{file}: The file is not valid TOML. {error}.") from None


def _entries_of(
    file: Path, document: dict[str, Any], namespace: str, environment: Environment
) -> Iterator[tuple[EntryKey, Written]]:
    for written_kind, tables in document.items():
        kind: EntryKind | None = next((each for each in TABLES if each == written_kind), None)
        if kind is None:
            hint = did_you_mean(written_kind, [*TABLES, "source"]) or f" Use {', '.join(TABLES)}."
            raise _invalid(file, (written_kind,), f"The table is unknown.{hint}")
        for name, values in _tables_in(file, kind, tables).items():
            table = _convert(file, (kind, name), _declaration_in(kind, values), TABLES[kind])
            full = qualified(name, namespace) if kind in NAMED_KINDS else name
            try:
                full, entry = validate_entry(full, entry_of(full, table, environment))
            except Invalid as error:
                raise _invalid(file, (kind, name, *_key_of(error, table)), error.message) from None
            yield (kind, full), Written(entry, f"{file}: {key_text((kind, name))}")


def _invalid(file: Path, key: tuple[str, ...], message: str) -> Invalid:
    return Invalid(f"{file}: {key_text(key)}: {message}", field=key_text(key))


def _convert(file: Path, key: tuple[str, ...], values: object, kind: type[_T]) -> _T:
    try:
        return msgspec.convert(values, kind)
    except msgspec.ValidationError as error:
        problem, _, path = str(error).partition(" - at `$")
    inner = tuple(re.findall(r"\.(\w+)", path))
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", problem, re.DOTALL):
        hint = _fix_for(unknown[1], (*key, *inner), INNER_TABLES[inner[0]] if inner else kind)
        raise _invalid(file, (*key, *inner, unknown[1]), f"The key is unknown.{hint}")
    if missing := re.fullmatch(r"Object missing required field `(.*)`", problem):
        raise _invalid(file, (*key, *inner, missing[1]), "The key is missing. Add it.")
    if inner[-1:] == ("machines",):
        raise _invalid(file, (*key, *inner), 'The value is invalid. Write ["HOST"] or "all".')
    if inner == ("mtls",):
        raise _invalid(
            file, (*key, *inner), 'The value is invalid. Write "enforced" or "optional".'
        )
    if inner[-1:] == ("only",):
        fix = 'The value is invalid. Write "up" or "production".'
        raise _invalid(file, (*key, *inner), NO_VARIABLES if "$" in problem else fix)
    problem = re.sub(r"`(\w+)`", lambda word: _TYPES.get(word[1], word[0]), problem)
    is_duration = bool(inner) and inner[-1] in DURATIONS
    fix = 'Write a duration with its unit, such as "30s".' if is_duration else _REFERENCE
    raise _invalid(file, (*key, *inner), f"{problem}. {fix}")


def _fix_for(unknown: str, key: tuple[str, ...], kind: type[msgspec.Struct]) -> str:
    """Return the advice for an unknown key in the table that has the given key and type."""
    known = kind.__struct_fields__
    if unknown == "source":
        return " Move it above the first table."
    if unknown == "depends_on":
        return " Name services in upstreams or calls, and jobs in after."
    if key[0] in CALLER_TABLES and unknown == "run":
        return f" Move its keys to [{key_text(key)}]."
    if key[0] in CALLER_TABLES and unknown in OPTIONS:
        table = key_text(("services", key[1], "run"))
        return f" A {key[0].removesuffix('s')} serves nothing, so move the program to [{table}]."
    if kind is RunTable and unknown == "mtls":
        return f' Write mtls = "enforced" or "optional" in [{key_text(key[:-1])}].'
    homes = [
        f"[{key_text((*key[:2], name))}]"
        for name, inner in INNER_TABLES.items()
        if key[0] == "services" and unknown in inner.__struct_fields__
    ]
    if homes:
        return f" Move it to {' or '.join(homes)}."
    if kind in INNER_TABLES.values() and unknown in TABLES["services"].__struct_fields__:
        return f" Move it to [{key_text(key[:-1])}]."
    if re.search("token|secret|password", unknown) and key[0] == "identities":
        return " A file never has secrets. Create the token with 'waypost rotate'."
    return did_you_mean(unknown, known) or f" {_REFERENCE}"


def _key_of(error: Invalid, table: Table) -> tuple[str, ...]:
    """Return the key inside a table that an error refers to, if there is a single one."""
    field = error.field.removesuffix("_ms")
    if field.partition(".")[0] in table.__struct_fields__:
        return tuple(field.split("."))
    if hasattr(table, "rollout"):
        return ("rollout", field) if field in RolloutTable.__struct_fields__ else ()
    for key, value in values_of(table).items():
        if key in Grants.__struct_fields__ and field in ("grants", "service"):
            alone: dict[str, Any] = {"resolve": ("*",), key: value}
            try:
                validate_grants(Grants(**alone))
            except Invalid:
                return (key,)
    return ()


def entry_text(key: EntryKey, entry: Entry) -> str:
    """Format an entry as a table of TOML."""
    lines = (line_text((name,), value) for name, value in values_of(table_of(entry)).items())
    return "\n".join((f"[{key_text(key)}]", *lines))


def calls_text(calls: CallSettings) -> str:
    """Format call settings on one line, as a file spells them."""
    values = {"mtls": "enforced"} if calls.mtls else {}
    values |= values_of(calls_table(msgspec.structs.replace(calls, mtls=None)))
    return ", ".join(line_text((key,), value) for key, value in values.items()) or "defaults"


def line_text(key: tuple[str, ...], value: object) -> str:
    """Format a key and its value as a line of TOML."""
    return f"{key_text(key)} = {value_text(value)}"


def value_text(value: Any) -> str:
    """Format a value of TOML on one line."""
    if isinstance(value, str):
        return quoted(value)
    if isinstance(value, bool | int | float):
        return repr(value).lower().removesuffix(".0")
    if hasattr(value, "items"):
        pairs = ", ".join(line_text((key,), each) for key, each in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    return f"[{', '.join(map(value_text, value))}]"
