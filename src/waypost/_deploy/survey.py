"""Reads a release folder as root, and finds the faults that would stop its programs here.

Root runs nothing from the folder, and a link in it cannot make root read a file elsewhere for a
program. Variables come only from ``.env``, because a unit does not have those of root's shell.
"""

import hashlib
import re
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from waypost._application import order, program_checks, variables
from waypost._application.files import DEFAULT_FILE, Configuration, read_configuration
from waypost._application.local_programs import LocalProgram
from waypost._application.programs import FileProgram
from waypost._deploy import systemd_host, units
from waypost._deploy.messages import Local, Wanted
from waypost.errors import Invalid, Rejected

_SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PLAIN_PATH: Final = re.compile(r"[\w/.+,=@~-]+", re.ASCII)
"""Matches a path that means the same in every setting of a unit."""
_ACCOUNT: Final = re.compile(r"[a-z][a-z0-9_.-]{0,30}")
"""Matches a user name that both useradd and systemd accept."""
_LABEL_CHARS_MAX: Final = 48
"""Fits a full hash of Git, and keeps the names of units and instances below their limits."""
_HASHED_BYTES_MAX: Final = 1 << 20
"""The size above which a file in a command is data, rather than a script or a configuration."""
_NOT_HASHED: Final = "machines", "replicas", "after", "only", "min_instances"
"""The keys whose change needs no restart."""


class Release(NamedTuple):
    """A release folder on this machine. Programs have the names of their identities."""

    folder: Path
    text: str
    """The contents of the file."""
    configuration: Configuration
    wanted: dict[str, Wanted]
    services: dict[str, str]
    """The name under which each program is declared."""
    programs: dict[str, LocalProgram]
    """The programs that the file places on this machine."""
    env_file: dict[str, str]
    """All variables in ``.env``."""

    @property
    def source(self) -> str:
        return self.configuration.source

    @property
    def unused_variables(self) -> tuple[str, ...]:
        programs = self.configuration.programs.values()
        return tuple(
            name for name in self.env_file if not any(name in e.variable_names for e in programs)
        )


def short_name(host: str) -> str:
    return host.partition(".")[0].lower()


def read_release(path: str, machine: str) -> Release:
    """Read and check a release folder, or raise ``Invalid`` or ``Rejected``."""
    file = (folder := Path(path).resolve()) / DEFAULT_FILE
    _check_folder(folder)
    text = file.read_text("utf-8-sig", "replace")
    configuration = read_configuration(file, "", {})
    if configuration.source == str(file.resolve()):
        raise Invalid(f'{file} does not name the application. Begin it with source = "shop".')
    names = {full: each.identity("")[0] for full, each in configuration.programs.items()}
    if not names:
        raise Invalid(f"{file} has no program for production. Add [services.NAME.run].")
    env_file = variables.read_env_file(folder / variables.ENV_FILE, {})
    before = order.prerequisites(configuration.programs, {})
    wanted, programs, ports = dict[str, Wanted](), dict[str, LocalProgram](), dict[int, str]()
    for full, written in configuration.programs.items():
        name, table = names[full], written.table
        _check_table(written, units.account_of(configuration.source, name))
        machines = table.machines or None
        wanted[name] = Wanted(
            kind=written.kind,
            machines=tuple(map(short_name, machines)) if isinstance(machines, tuple) else machines,
            has_data=table.data,
            is_scheduled=bool(written.schedule),
            prerequisites=tuple(sorted(names[each] for each in before[full])),
        )
        if not isinstance(placed := wanted[name].machines, tuple) or machine in placed:
            environment = variables_of(folder, configuration.source, name, written)
            programs[name] = _checked(written, configuration, environment, ports)
    services = {name: full for full, name in names.items()}
    return Release(folder, text, configuration, wanted, services, programs, env_file)


def variables_of(folder: Path, source: str, name: str, program: FileProgram) -> dict[str, str]:
    """Return the variables of a program's unit, apart from its port and its token."""
    account = units.account_of(source, name)
    cache, data = str(units.cache_folder(account)), str(units.data_folder(account))
    return {
        "PATH": f"{folder}/.venv/bin:{_SYSTEM_PATH}:{Path(sys.executable).parent}",
        "USER": account,
        "HOME": data if program.table.data else cache,
        "CACHE_DIRECTORY": cache,
        **({"STATE_DIRECTORY": data} if program.table.data else {}),
        "PYTHONUNBUFFERED": "1",
    }


def local_of(release: Release, name: str) -> Local:
    program = release.programs[name]
    pinned = str(program.options.get("version", ""))
    table = msgspec.structs.asdict(program.table)
    definition = (
        pinned or str(release.folder),
        {k: v for k, v in sorted(table.items()) if k not in _NOT_HASHED and v is not msgspec.UNSET},
        bool(program.options.get("mtls")),
        sorted(program.from_env_file.items()),
        [hashlib.sha256(each).hexdigest() for each in _named_files(program, release.folder)],
    )
    return Local(
        label=re.sub(r"[^\w.-]", "_", pinned or release.folder.name, flags=re.ASCII)[
            :_LABEL_CHARS_MAX
        ],
        digest=hashlib.sha256(msgspec.json.encode(definition)).hexdigest(),
        replicas=program.replicas,
        stops_first=program.table.data or any(program_checks.fixed_ports(program)),
        is_canary=program.kind == "service" and program.is_canary and not program.table.data,
        has_mtls=bool(program.options.get("mtls")),
        has_host="host" in program.options,
    )


def _check_folder(folder: Path) -> None:
    file = folder / DEFAULT_FILE
    if not file.is_file():
        raise Invalid(f"{file} does not exist. Copy the release to this machine first.")
    for each in folder, Path(sys.executable):
        if not _PLAIN_PATH.fullmatch(str(each)):
            raise Invalid(f"{each} has a space or a special character. Use a plain path.")
    for each in folder, Path(sys.executable), Path(__file__):
        _require_readable(each)
    for each in file, folder / variables.ENV_FILE:
        is_plain = each.is_file() or each.is_dir() or not each.exists()
        if not (is_plain and each.resolve().is_relative_to(folder)):
            raise Invalid(f"{each} is not a file below {folder}. Replace the link with a copy.")
    for each in *folder.parents, folder, file, folder / variables.ENV_FILE:
        mode = each.stat().st_mode if each.exists() else 0
        if mode & stat.S_IWOTH and not (mode & stat.S_ISVTX and each in folder.parents):
            raise Rejected(f"Every user can change {each}. Run 'chmod o-w {each}'.")


def _require_readable(path: Path) -> None:
    if any(path.resolve().is_relative_to(each) for each in ("/tmp", "/var/tmp")):
        raise Rejected(f"Each program has its own /tmp, so it cannot see {path}. Use /srv or /opt.")
    if part := systemd_host.unreachable_part(path):
        raise Rejected(
            f"The programs have their own users, which cannot read {part}. Run "
            f"'chmod o+rX {part}', or keep {path} below /srv or /opt."
        )


def _check_table(program: FileProgram, account: str) -> None:
    if not _ACCOUNT.fullmatch(account):
        raise program.invalid(
            "",
            f"The source and the name give the user {account!r}. Use up to 31 lowercase letters, "
            "digits and hyphens in both together, and begin the source with a letter.",
        )
    if program.table.data and not getattr(program.table, "version", ""):
        raise program.invalid(
            "data",
            'Each release would restart the program. Give it a version, such as version = "1".',
        )
    if getattr(program.table, "id", ""):
        raise program.invalid("id", "The deploy gives each replica its own id. Remove the key.")


def _checked(
    written: FileProgram,
    configuration: Configuration,
    environment: variables.Environment,
    ports: dict[int, str],
) -> LocalProgram:
    for service, key in order.called_by(written, environment).items():
        if service in configuration.excluded and key != "calls":
            raise written.invalid(
                key,
                f'The address leads to {service}, which has only = "up". Let a variable in '
                f"{variables.ENV_FILE} replace it with the address for production.",
            )
    program = program_checks.checked_program(written, environment, ports)
    _require_readable(program.directory)
    if executable := program_checks.find_executable(program, environment):
        _require_readable(executable)
    return program


def _named_files(program: LocalProgram, folder: Path) -> Iterator[bytes]:
    """Yield the scripts and configuration files in a command. Builds would differ by machine."""
    for word in program.command:
        try:
            path = (program.directory / word.rpartition("=")[2]).resolve()
            is_built = not {".venv", "node_modules"}.isdisjoint(path.parts)
            if is_built or not (path.is_relative_to(folder) and path.is_file()):
                continue
            if path.stat().st_size <= _HASHED_BYTES_MAX and b"\0" not in (
                data := path.read_bytes()
            ):
                yield data
        except (OSError, ValueError, RuntimeError):  # Most words are no path.
            continue
