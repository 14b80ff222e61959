"""Hashes the definition of a program, so that a deploy can tell whether it has changed.

The hash is part of the program's version, and a new version restarts the program. If this module
ever encoded a definition differently, every program would therefore restart at its next deploy.
A new key of a table must stay out of the hash until a user sets it. The tests compare the hashes
with those of every earlier release.
"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.programs import FileProgram, linked_volumes, variables_in

# The size above which a file in a command is data, rather than a script or a configuration.
_HASHED_BYTES_MAX: Final = 1 << 20

# The keys whose change needs no restart.
_NOT_HASHED: Final = "machines", "replicas", "after", "only", "min_instances"

_FORMAT_1_KEYS: Final = "command", "directory", "env", "upstreams", "calls", "data"

# The hashed keys of a service in format 1, whose order was part of the hash.
_FORMAT_1_SERVICE_KEYS: Final = (
    *_FORMAT_1_KEYS, "port", "allow_host", "upstream_ca", "access_log", "mtls", "mtls_port", "open",
    "linger", "stop_signal", "drain", "load_from", "no_patch", "host", "ready_port", "id", "weight",
    "tag", "meta", "zone", "version", "ttl", "check", "check_interval", "check_timeout",
)  # fmt: skip

# The hashed keys of a worker or a job in format 1, whose order was part of the hash.
_FORMAT_1_CALLER_KEYS: Final = (
    *_FORMAT_1_KEYS, "version", "zone", "allow_host", "upstream_ca", "access_log", "no_patch",
    "stop_signal", "drain", "schedule",
)  # fmt: skip

# The folders whose files differ between the machines, because each machine builds them.
_BUILD_FOLDERS: Final = frozenset({".venv", "node_modules"})


def digest_of(program: LocalProgram, folder: Path, all_programs: Mapping[str, FileProgram]) -> str:
    """Hash everything whose change makes a new version of a program in a release folder."""
    table = _hashed_table(program, all_programs)
    used = variables_in(table)
    secrets = {name: value for name, value in program.from_env_file.items() if name in used}
    return _digest(program, folder, table, secrets)


def hashed_variables(program: FileProgram) -> set[str]:
    """Return the variables whose change makes a new version of a program."""
    return variables_in(_hashed_table(program, {}))


def earlier_digests_of(program: LocalProgram, folder: Path) -> tuple[str, ...]:
    """Return the hashes that format 1 may have given to a definition, so that it keeps its name."""
    keys = _FORMAT_1_SERVICE_KEYS if program.kind == "service" else _FORMAT_1_CALLER_KEYS
    table = _hashed_table(program, {})
    has_later_key = not table.keys() <= set(keys)
    if has_later_key:
        return ()

    # Format 1 also accepted "mtls = true" in this table, which users have had to move.
    spellings = [table, table | {"mtls": True}] if "mtls" in program.options else [table]

    digests = list[str]()
    for spelling in spellings:
        ordered = {key: spelling[key] for key in keys if key in spelling}
        digests.append(_digest(program, folder, ordered, program.from_env_file))
    return tuple(digests)


def _digest(
    program: LocalProgram, folder: Path, table: dict[str, object], secrets: Mapping[str, str]
) -> str:
    definition = (
        program.options.get("version") or str(folder),
        table,
        "mtls" in program.options,
        sorted(secrets.items()),
        [hashlib.sha256(path.read_bytes()).hexdigest() for path in scripts_of(program, folder)],
    )
    return hashlib.sha256(msgspec.json.encode(definition)).hexdigest()


def _hashed_table(
    program: LocalProgram | FileProgram, all_programs: Mapping[str, FileProgram]
) -> dict[str, object]:
    """Return those keys of a program's table in services.toml that go into the hash."""
    table = dict[str, object]()
    # The keys are sorted, so that the order of their declaration cannot change a version.
    for key, value in sorted(msgspec.structs.asdict(program.table).items()):
        if key not in _NOT_HASHED and value is not msgspec.UNSET:
            table[key] = value

    # These keys came later than the hash, and have no default that marks them as unset.
    for key in "volumes", "temporary", "keys", "keys_read":
        if not table[key]:
            del table[key]

    if program.table.volumes:  # Volumes that programs share decide which user runs the program.
        tables = [other.table for other in all_programs.values()]
        table["linked_volumes"] = linked_volumes(program.table.volumes, tables)
    return table


def scripts_of(program: LocalProgram, folder: Path) -> Iterator[Path]:
    """Yield the release's scripts and configuration files in a command."""
    for word in program.command:
        with suppress(OSError, ValueError):  # Most words are no path.
            _, _, value = word.rpartition("=")  # As in --config=FILE.
            path = (program.directory / value).resolve()
            is_in_release = path.is_relative_to(folder) and _BUILD_FOLDERS.isdisjoint(path.parts)
            if not (is_in_release and path.is_file()):
                continue
            if path.stat().st_size > _HASHED_BYTES_MAX:
                continue

            if b"\0" not in path.read_bytes():  # A binary may differ between the machines.
                yield path
