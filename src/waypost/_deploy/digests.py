"""Hashes the definition of a program, so that a deploy can tell whether it has changed.

The hash is part of the program's version, and a new version restarts the program. If this module
ever encoded a definition differently, every program would therefore restart at its next deploy.
"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from waypost._application.local_programs import LocalProgram
from waypost._application.programs import FileProgram, variables_in
from waypost._application.writable_paths import linked_volumes

_HASHED_BYTES_MAX: Final = 1 << 20
"""The size above which a file in a command is data, rather than a script or a configuration."""
_NOT_HASHED: Final = "machines", "replicas", "after", "only", "min_instances"
"""The keys whose change needs no restart."""
_BUILD_FOLDERS: Final = frozenset({".venv", "node_modules"})
"""The folders whose files differ between the machines, because each machine builds them."""


def digest_of(program: LocalProgram, folder: Path, all_programs: Mapping[str, FileProgram]) -> str:
    """Hash everything whose change makes a new version of a program in a release folder."""
    table = _hashed_table(program, all_programs)
    used = variables_in(table)
    secrets = {name: value for name, value in program.from_env_file.items() if name in used}

    definition = (
        program.options.get("version") or str(folder),
        table,
        "mtls" in program.options,
        sorted(secrets.items()),
        [hashlib.sha256(script).hexdigest() for script in _scripts_of(program, folder)],
    )
    return hashlib.sha256(msgspec.json.encode(definition)).hexdigest()


def _hashed_table(
    program: LocalProgram, all_programs: Mapping[str, FileProgram]
) -> dict[str, object]:
    """Return those keys of a program's table in services.toml that go into the hash."""
    table = dict[str, object]()
    # The keys are sorted, so that the order of their declaration cannot change a version.
    for key, value in sorted(msgspec.structs.asdict(program.table).items()):
        if key not in _NOT_HASHED and value is not msgspec.UNSET:
            table[key] = value

    # Earlier builds of Waypost lacked these keys, and their versions must keep the same hash.
    for key in "volumes", "temporary":
        if not table[key]:
            del table[key]

    if program.table.volumes:  # Volumes that programs share decide which user runs the program.
        tables = [other.table for other in all_programs.values()]
        table["linked_volumes"] = linked_volumes(program.table.volumes, tables)
    return table


def _scripts_of(program: LocalProgram, folder: Path) -> Iterator[bytes]:
    """Yield the contents of the release's scripts and configuration files in a command."""
    for word in program.command:
        with suppress(OSError, ValueError, RuntimeError):  # Most words are no path.
            _, _, value = word.rpartition("=")  # As in --config=FILE.
            path = (program.directory / value).resolve()
            is_in_release = path.is_relative_to(folder) and _BUILD_FOLDERS.isdisjoint(path.parts)
            if not (is_in_release and path.is_file()):
                continue
            if path.stat().st_size > _HASHED_BYTES_MAX:
                continue

            contents = path.read_bytes()
            if b"\0" not in contents:  # A binary may differ between the machines.
                yield contents
