"""Read configuration files. Every error names the file and the key."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from waypost._apps.file.entries import entry_of
from waypost._apps.file.inheritance import inherit
from waypost._apps.file.order import check_order
from waypost._apps.file.programs import (
    FileProgram,
    ProgramKind,
    check_constant_options,
    invalid_inherited,
    program_of,
)
from waypost._apps.file.release_keys import ReleaseKeys, pop_release_keys
from waypost._apps.file.table_errors import (
    invalid_key,
    invalid_table,
    key_of_error,
    unknown_section,
)
from waypost._apps.file.tables import TABLES, WORKER_AND_JOB_TABLES, RunTable, ServiceTable, Stage
from waypost._apps.file.toml_parser import parse_toml
from waypost._apps.file.variables import Environment
from waypost._base.protocol.access.identities import Grants, validate_grants
from waypost._base.protocol.native.configuration import validate_entry, validate_source
from waypost._base.protocol.native.declarations import (
    NAMED_KINDS,
    Entry,
    EntryKey,
    EntryKind,
    key_text,
)
from waypost._base.user_files import UnusableFile, read_user_file
from waypost.errors import Denied, Invalid, Rejected, did_you_mean, shortened
from waypost.model import qualified, validate_namespace

DEFAULT_FILE: Final = "services.toml"

_GENERATIONS_MAX: Final = 20  # Each `extends` in a chain takes some frames of Python's stack.


class Written(NamedTuple):
    """An entry, and its place in the files."""

    entry: Entry
    place: str  # The file, and the key as it is spelled there.


class Documents(NamedTuple):
    """The parsed files at a path. A pipe can be read only once, so a command keeps the result."""

    path: Path
    by_file: dict[Path, dict[str, Any]]

    def copies(self) -> dict[Path, dict[str, Any]]:
        """Return the documents in a form from which the caller may remove top-level keys."""
        return {file: dict(document) for file, document in self.by_file.items()}


class Configuration(NamedTuple):
    """The contents of a file, or of all files below a directory."""

    source: str
    entries: dict[EntryKey, Written]
    empty_files: list[Path]  # The files that have no table, not even an empty one.
    programs: dict[str, FileProgram]  # The programs by their full names.
    # The programs that `only` reserves for the other stage. They have no entries.
    excluded: dict[str, FileProgram]
    namespace: str = ""  # The namespace of the names that have none.
    release: ReleaseKeys = ReleaseKeys()


def read_configuration(
    path: Path, namespace: str, environment: Environment, stage: Stage = "production"
) -> Configuration:
    """Return the canonical entries of a file or a directory, or raise ``Invalid``.

    Args:
        namespace: The namespace of the names that have none, unless the files name one.
        environment: The variables, of which only the secret URLs of webhooks are used.
        stage: The programs that are only for another stage are excluded.
    """
    return configuration_of(read_documents(path), namespace, environment, stage)


def configuration_in(file: Path, text: str) -> Configuration:
    """Return the production configuration in a file's text, without the URLs of its webhooks."""
    try:
        document = parse_toml(text)
    except ValueError as error:
        raise Invalid(f"{file}: {error}") from None
    return configuration_of(Documents(file, {file: document}), "", {})


def read_documents(path: Path) -> Documents:
    """Parse a file or all files below a directory, or raise ``Invalid``."""
    files = list(_files_below(path)) if path.is_dir() else [path]
    if not files:
        raise Invalid(f"{path} has no .toml files. Check the path.")
    return Documents(path, {file: _parse(file) for file in files})


def configuration_of(
    parsed: Documents, namespace: str, environment: Environment, stage: Stage = "production"
) -> Configuration:
    """Return the configuration in parsed files. The rest is as in ``read_configuration``."""
    documents = parsed.copies()
    own_namespace = _pop_namespace(documents)
    namespace = own_namespace or namespace
    release = pop_release_keys(documents)

    source = ""
    entries = dict[EntryKey, Written]()
    empty_files = list[Path]()
    programs = dict[str, FileProgram]()
    for file, document in documents.items():
        if "source" in document:
            source = _source_of(file, document.pop("source"), earlier=source)
        if not document:
            empty_files.append(file)

        for key, written in _entries_of(file, document, namespace, environment):
            _add_once(entries, key, written)

        # Parents come first, so that a mistake in a list is reported where it is written.
        in_file = sorted(_programs_of(file, document), key=lambda program: program.generation)
        for written_program in in_file:
            # The program stores the namespace that the files declare, if they declare one. The
            # caller's default namespace is not stored, and is used only for ``full_name``.
            program = _in_namespace(written_program, own_namespace)
            program.require_reachable_upstreams(namespace)
            check_constant_options(program)
            full_name = qualified(program.name, namespace).lower()
            _add_once(programs, full_name, program)

    check_order(programs.values())
    _check_unique_names(entries)
    _check_dependencies(entries, programs.values(), namespace)

    excluded = _remove_other_stage(entries, programs, stage)
    _add_identities(entries, programs.values(), namespace)

    # The default source is the full path. If unrelated files shared a source, applying one of them
    # could prune the entries of the other.
    source = source or str(parsed.path.resolve())
    return Configuration(
        source=source,
        entries=entries,
        empty_files=empty_files,
        programs=programs,
        excluded=excluded,
        namespace=namespace,
        release=release,
    )


def namespace_in(parsed: Documents) -> str:
    """Return the namespace that the files name, or ""."""
    return _pop_namespace(parsed.copies())


def read_program(file: Path, name: str) -> FileProgram:
    """Return one program of a file, or raise ``Invalid``.

    Its options are not checked yet, because flags may replace or complete them. A mistake in
    another program's table does not keep this one from starting, unless this one extends it.
    """
    document = _parse(file)
    found = next(_programs_of(file, document, only=name), None)
    if found is not None:
        return _in_namespace(found, _pop_namespace({file: document}))

    programs = [program.name for program in _programs_of(file, document)]
    problem = f"{file} has no program {name!r}." if name else "--file needs a NAME."
    fix = f" Choose from {', '.join(programs)}." if programs else " Add [services.NAME.run]."
    raise Invalid(problem + (did_you_mean(name, programs) or fix))


def with_file(error: Denied | Invalid | Rejected, written: dict[EntryKey, Written]) -> Exception:
    """Replace the key at the start of a node's error with its place in the files."""
    for key, (_, place) in written.items():
        prefix = f"{key_text(key)}: "
        if error.message.startswith(prefix):
            problem = error.message.removeprefix(prefix)
            return type(error)(f"{place}: {problem}")
    return error


def without_options_of_apply(error: Rejected, command: str) -> Rejected:
    """Reword a node's refusal for a command that applies a file, but lacks the options of apply.

    ``command`` is the ``waypost apply`` command for the same file.
    """
    take_over = f"'{command} --take-over'"
    message = error.message.replace(", or pass --anyway.", ".")
    message = message.replace("pass --take-over", f"run {take_over}")
    return Rejected(message.replace("Pass --take-over", f"Run {take_over}"))


def _pop_namespace(documents: dict[Path, dict[str, Any]]) -> str:
    """Remove the key ``namespace`` from some files, which must agree, and return its value."""
    namespace = ""
    for file, document in documents.items():
        if "namespace" not in document:
            continue

        value = document.pop("namespace")
        if not isinstance(value, str):
            raise invalid_key(file, ("namespace",), 'The value is invalid. Write "NAME".')
        try:
            named = validate_namespace(value)
        except Invalid as error:
            raise invalid_key(file, ("namespace",), error.message) from None

        if namespace not in ("", named):
            message = f"Another file names the namespace {namespace!r}. Apply each separately."
            raise invalid_key(file, ("namespace",), message)
        namespace = named
    return namespace


def _in_namespace(program: FileProgram, namespace: str) -> FileProgram:
    placed = replace(program, namespace=namespace)
    placed.require_plain_name()
    placed.require_reachable_upstreams(namespace)
    return placed


def _files_below(top: Path) -> Iterator[Path]:
    """Yield the TOML files below a directory, or raise ``Invalid`` at a loop of links."""
    visited = set[Path]()  # Even without a loop, links can multiply the ways to a directory.

    def walk(directory: Path, outer: tuple[Path, ...]) -> Iterator[Path]:
        real = directory.resolve()
        if any(entered.is_relative_to(real) for entered in outer):
            raise Invalid(f"{directory} leads back to {real}, which makes a loop. Remove the link.")
        if real in visited:
            return
        visited.add(real)

        # A glob would silently skip an unreadable directory, and its entries would then be pruned.
        # ``listdir`` raises an error instead.
        for name in sorted(os.listdir(directory)):  # noqa: PTH208
            if name.startswith("."):
                continue

            path = directory / name
            if path.is_dir():
                yield from walk(path, (*outer, real))
            elif path.suffix == ".toml":
                yield path

    return walk(top, ())


def _parse(file: Path) -> dict[str, Any]:
    try:
        return parse_toml(read_user_file(file))
    except UnusableFile as error:
        raise Invalid(f"Cannot read {file} ({error.strerror}).") from None
    except ValueError as error:
        raise Invalid(f"{file}: {error}") from None


def _source_of(file: Path, value: object, earlier: str) -> str:
    """Validate a file's ``source``, which must match that of the earlier files, if any."""
    try:
        source = validate_source(value)
    except Invalid as error:
        raise invalid_key(file, ("source",), error.message) from None

    if earlier and earlier != source:
        message = f"Another file names the source {earlier!r}. Apply each source separately."
        raise invalid_key(file, ("source",), message)
    return source


def _entries_of(
    file: Path, document: dict[str, Any], namespace: str, environment: Environment
) -> Iterator[tuple[EntryKey, Written]]:
    """Yield the validated entries of a file, each with its section and full name."""
    for section in document:
        if section not in TABLES:
            raise unknown_section(file, section)

        for name, values in _tables_in(file, document, section).items():
            key = (section, name)
            table = _convert(file, key, _without_program(section, values), TABLES[section])
            full_name = qualified(name, namespace) if section in NAMED_KINDS else name

            try:
                entry = entry_of(full_name, table, environment)
                full_name, entry = validate_entry(full_name, entry)
            except Invalid as error:
                inner_key = key_of_error(error, table)
                raise invalid_key(file, (*key, *inner_key), error.message) from None

            yield (section, full_name), Written(entry, f"{file}: {key_text(key)}")


def _programs_of(
    file: Path, document: dict[str, Any], only: str | None = None, heirs: tuple[str, ...] = ()
) -> Iterator[FileProgram]:
    """Yield the programs of a file. If ``only`` is not None, read just the tables of that name.

    ``heirs`` is the chain of programs whose ``extends`` has led to that name.
    """
    for name, values in _tables_in(file, document, "services").items():
        if only in (None, name):
            service = _convert(file, ("services", name), values, ServiceTable)
            if service.run is not UNSET:
                key = "services", name, "run"
                yield _program_at(file, document, key, service.run, heirs, service)

    for section, table_type in WORKER_AND_JOB_TABLES.items():
        for name, values in _tables_in(file, document, section).items():
            # A table that has only the keys of an entry, such as min_instances, has no program.
            entry_values = _without_program(cast("EntryKind", section), values)
            has_program = values != entry_values
            if has_program and only in (None, name):
                table = _convert(file, (section, name), values, table_type)
                yield _program_at(file, document, (section, name), table, heirs)


def _program_at(
    file: Path,
    document: dict[str, Any],
    key: tuple[str, ...],
    table: RunTable,
    heirs: tuple[str, ...],
    service: ServiceTable | None = None,
) -> FileProgram:
    """Return the program in the table that has the given key, or raise ``Invalid``."""
    section, name = key[:2]
    kind = cast("ProgramKind", section.removesuffix("s"))
    place = f"{file}: {key_text(key)}"

    generation = 0
    origins = dict[str, str]()
    if table.extends is not UNSET:
        parent = _parent_of(file, document, key, table.extends, (*heirs, name))
        values = document[section][name]
        table, origins = inherit(table, values["run"] if service else values, parent)
        generation = parent.generation + 1

    try:
        program = program_of(file, name, place, table, kind, service)
    except Invalid as error:
        if error.field in origins:
            origin = origins[error.field]
            raise invalid_inherited(name, origin, error.field, error.message) from None
        inner_key = error.field.split(".", 1)
        raise invalid_key(file, (*key, *inner_key), error.message) from None
    return replace(program, generation=generation, origins=origins)


def _parent_of(
    file: Path, document: dict[str, Any], key: tuple[str, ...], name: str, heirs: tuple[str, ...]
) -> FileProgram:
    """Return the program that the table with the given key extends, or raise ``Invalid``."""
    if name in heirs:
        cycle = " extends ".join((*heirs[heirs.index(name) :], name))
        message = f"The key makes a cycle ({cycle}). Remove it, or name another program."
    elif len(heirs) > _GENERATIONS_MAX:
        message = f"The chain has over {_GENERATIONS_MAX} steps. Extend its first program instead."
    elif parent := next(_programs_of(file, document, only=name, heirs=heirs), None):
        return parent
    else:
        message = _describe_missing_parent(file, document, name, heir=heirs[-1])
    raise invalid_key(file, (*key, "extends"), message)


def _describe_missing_parent(file: Path, document: dict[str, Any], name: str, heir: str) -> str:
    if name in _tables_in(file, document, "services"):
        run_table = key_text(("services", name, "run"))
        return f"The service {name} has no program. Add [{run_table}], or name another program."

    names = [other for section in NAMED_KINDS for other in _tables_in(file, document, section)]
    if name in names:
        return f"{name} is only declared. Give it a command, or name another program."

    others = sorted(set(names) - {heir})
    fix = did_you_mean(name, others) or " Name one of its services, workers or jobs."
    return f"This file has no program {shortened(name, 80)!r}.{fix}"


def _tables_in(file: Path, document: dict[str, Any], section: str) -> dict[str, Any]:
    """Return the tables in a section such as ``[services]``, by name."""
    tables = document.get(section, {})
    if not isinstance(tables, dict):
        raise invalid_key(file, (section,), f"The value is not a table. Write [{section}.NAME].")
    return cast("dict[str, Any]", tables)


def _without_program(kind: EntryKind, values: Any) -> Any:
    """Return a table without the keys of a worker's or a job's program."""
    if kind not in WORKER_AND_JOB_TABLES or not isinstance(values, dict):
        return values

    table = cast("dict[str, Any]", values)
    entry_keys = TABLES[kind].__struct_fields__
    return {key: table[key] for key in entry_keys if key in table}


def _convert[T: msgspec.Struct](
    file: Path, key: tuple[str, ...], values: object, table_type: type[T]
) -> T:
    try:
        return msgspec.convert(values, table_type)
    except msgspec.ValidationError as error:
        raise invalid_table(file, key, table_type, error) from None


def _add_once[K, V: (Written, FileProgram)](declared: dict[K, V], key: K, value: V) -> None:
    """Add a value, or raise ``Invalid`` with both places if its key is already taken."""
    first = declared.setdefault(key, value)
    if first is not value:
        raise Invalid(f"{value.place}: The entry is already declared in {first.place}. Remove one.")


def _check_unique_names(entries: dict[EntryKey, Written]) -> None:
    """Raise ``Invalid`` if services, workers and jobs share a name."""
    by_name = dict[str, Written]()
    for (kind, name), written in entries.items():
        if kind in NAMED_KINDS:
            _add_once(by_name, name, written)


def _check_dependencies(
    entries: dict[EntryKey, Written], programs: Collection[FileProgram], namespace: str
) -> None:
    """Raise ``Invalid`` if a program calls a worker or a job."""
    for program in programs:
        for name, key in program.dependencies.items():
            full_name = qualified(name, namespace).lower()
            for kind in "worker", "job":
                if (f"{kind}s", full_name) in entries:
                    message = f"{name} is a {kind}, which cannot be called. Name a service."
                    raise program.invalid(key, message)


def _remove_other_stage(
    entries: dict[EntryKey, Written], programs: dict[str, FileProgram], stage: Stage
) -> dict[str, FileProgram]:
    """Remove and return the programs that are only for another stage. Remove their entries too."""
    excluded = dict[str, FileProgram]()
    for name, program in list(programs.items()):
        runs_in_stage = program.table.only in (UNSET, stage)
        if not runs_in_stage:
            excluded[name] = programs.pop(name)
            section = cast("EntryKind", f"{program.kind}s")
            entries.pop((section, name), None)
    return excluded


def _add_identities(
    entries: dict[EntryKey, Written], programs: Collection[FileProgram], namespace: str
) -> None:
    """Add an identity for each program. Raise ``Invalid`` if two programs would share one."""
    by_identity = dict[str, FileProgram]()
    for program in programs:
        try:
            identity = _add_identity(entries, program, namespace)
        except Invalid as error:
            raise Invalid(f"{program.place}: {error.message}") from None

        _add_once(by_identity, identity, program)


def _add_identity(entries: dict[EntryKey, Written], program: FileProgram, namespace: str) -> str:
    """Add a program's identity, or extend the one under ``[identities]``. Return its name."""
    name, needed = program.identity(namespace)
    declared, place = entries.get(("identities", name), Written(needed, program.place))
    assert isinstance(declared, Grants)

    if declared.namespace != namespace:
        raise Invalid(f"{place} has another namespace than its program. Use the same one.")
    if declared.admin:
        raise Invalid(f"The program would share the admin identity in {place}. Rename one.")
    if declared.deploy:
        raise Invalid(f"The program would share a machine's identity in {place}. Rename one.")

    combined = replace(
        declared,
        register=declared.register + needed.register,
        calls=declared.calls + needed.calls,
        keys=declared.keys + needed.keys,
        keys_read=declared.keys_read + needed.keys_read,
    )
    entries["identities", name] = Written(validate_grants(combined), place)
    return name
