"""Reads a release folder as root, and finds the faults that would stop its programs here.

``read_release`` checks the folder by itself. ``check_programs`` then makes sure that the programs
would take no user, name or port that is not their own. Neither changes anything.

A program has two names: the full name under which it is declared in the registry, and the name
without a namespace that the application's record uses.

Root runs nothing from the folder, and a link in it cannot make root read a file elsewhere for a
program. Variables come only from ``.env``, because a unit does not have those of root's shell.
"""

import re
import stat
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.messages import (
    TEXT_CHARS_MAX,
    LocalSpec,
    ProgramSpec,
    label_of,
    namespace_change,
)
from waypost._apps.deploy.on_machine import env_files, neighbors
from waypost._apps.deploy.on_machine.digests import digest_of, earlier_digests_of, scripts_of
from waypost._apps.deploy.on_machine.entry_order import in_saved_order
from waypost._apps.deploy.on_machine.search_paths import python_folder_of, search_path_of
from waypost._apps.deploy.on_machine.tool_settings import tool_variables
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.state import STATE_NAME
from waypost._apps.deploy.systemctl import states_of
from waypost._apps.file import order, program_checks
from waypost._apps.file.env_file import read_env_file
from waypost._apps.file.environments import in_environment, refuse_production_upstreams
from waypost._apps.file.files import DEFAULT_FILE, Configuration, read_configuration
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.programs import FileProgram, Shipped
from waypost._apps.file.schedules import INVALID_SCHEDULE
from waypost._apps.file.variables import Environment, env_file_name, expanded
from waypost._apps.proxy.outbound.upstreams import services_in
from waypost._base.protocol.native.applications import environment_of, identity_of, short_name
from waypost._base.user_files import read_user_file
from waypost.errors import Invalid, Rejected
from waypost.model import qualified

_PRIVATE_FOLDERS: Final = Path("/tmp"), Path("/var/tmp")
# Matches a path that means the same in every setting of a unit.
_PLAIN_PATH: Final = re.compile(r"[\w/.+,=@~-]+", re.ASCII)
# Matches a user name that both useradd and systemd accept.
_ACCOUNT: Final = re.compile(r"[a-z][a-z0-9_.-]{0,30}")


class ReleaseFolder(NamedTuple):
    """A release on this machine. Programs are named as in the record."""

    path: Path
    text: str  # The contents of the file.
    configuration: Configuration
    specs: dict[str, ProgramSpec]
    full_names: dict[str, str]  # Each program's name with its namespace.
    programs: dict[str, LocalProgram]  # The programs that the file places on this machine.
    # All variables in `.env` or in the file of the environment, or else the shipped ones.
    env_variables: Environment
    python_folder: Path  # The last folder of the programs' PATH.

    # The names of all variables in the file, including those that this machine has not received.
    variable_names: tuple[str, ...] = ()

    # Whether the deploy has `--from`, so that no variable comes from the folder.
    is_shipped: bool = False

    @property
    def source(self) -> str:
        return self.configuration.source

    @property
    def namespace(self) -> str:
        return self.configuration.namespace

    @property
    def identities(self) -> dict[str, str]:
        return {name: identity_of(full_name) for name, full_name in self.full_names.items()}

    @property
    def unused_variables(self) -> tuple[str, ...]:
        used = self.configuration.release.variable_names
        for program in self.configuration.programs.values():
            used |= program.variable_names
        return tuple(name for name in self.variable_names if name not in used)


def read_release(
    path: str,
    machine: str,
    environment: str = "",
    *,
    is_removal: bool = False,
    shipped: Shipped | None = None,
    root: Path = Path("/"),
    placements: Mapping[str, tuple[str, ...]] | None = None,
) -> ReleaseFolder:
    """Read and check a release folder for an environment, or raise ``Invalid`` or ``Rejected``.

    A removal is the deploy of a release without any programs or entries. ``placements`` replaces
    the ``machines`` of some programs.
    """
    folder = _resolved(Path(path))
    env_path = folder / env_file_name(environment)
    if units.is_shipped(str(folder)) and not shipped:
        raise Invalid(
            f"{folder} is a release of 'waypost deploy --from', and has no variables. Name your "
            "project's folder with --from. To go back to the previous release, add --rollback."
        )
    _check_folder(folder, env_path)
    if environment and not shipped:
        env_files.require_own(folder, environment)

    file = folder / DEFAULT_FILE
    text = read_user_file(file)
    env_variables = shipped.variables if shipped else read_env_file(env_path, {})
    configuration = read_configuration(file, "", env_variables)
    require_application(file, configuration, needs_programs=not is_removal)
    if is_removal:
        configuration = configuration._replace(entries={}, programs={})
    configuration = in_environment(configuration, environment)

    names = _names_in_record(configuration)
    prerequisites = order.prerequisites(configuration.programs, {})

    python_folder = python_folder_of(root, configuration.source)

    specs = dict[str, ProgramSpec]()
    programs = dict[str, LocalProgram]()
    port_claims = dict[int, str]()
    for full_name, in_file in configuration.programs.items():
        written = replace(in_file, shipped=shipped)
        name = names[full_name]
        account = units.account_of(configuration.source, name)
        _check_table(written, account)
        earlier = [names[other] for other in prerequisites[full_name]]
        followed = order.followed_services(configuration.programs, full_name)
        spec = _spec_of(written, full_name, earlier, env_variables)
        if placements and name in placements:
            spec = replace(spec, machines=placements[name])
        specs[name] = replace(spec, follows=tuple(sorted(names[other] for other in followed)))

        if specs[name].is_placed_on(machine):
            variables = variables_of(folder, python_folder, account, written)
            programs[name] = _checked(written, configuration, variables, port_claims)

    full_names = {name: full_name for full_name, name in names.items()}
    return ReleaseFolder(
        path=folder,
        text=text,
        configuration=configuration,
        specs=specs,
        full_names=full_names,
        programs=programs,
        env_variables=env_variables,
        python_folder=python_folder,
        variable_names=shipped.names if shipped else tuple(env_variables),
        is_shipped=shipped is not None,
    )


def require_application(file: Path, configuration: Configuration, *, needs_programs: bool) -> None:
    """Raise ``Invalid`` unless services.toml names its application, and has a program to deploy."""
    if configuration.source == str(file.resolve()):  # The path is the default source.
        raise Invalid(f'{file} does not name the application. Begin it with source = "shop".')
    if environment_of(configuration.source):
        raise Invalid(f"{file}: The source has a dot, which marks an environment. Use a hyphen.")

    if needs_programs and not configuration.programs:
        raise Invalid(f"{file} has no program for production. Add [services.NAME.run].")


def _names_in_record(configuration: Configuration) -> dict[str, str]:
    """Return the name that the record has for each program, by its full name."""
    names = dict[str, str]()
    for full_name, program in configuration.programs.items():
        name, _ = program.identity(namespace="")
        names[full_name] = name
    return names


def variables_of(
    folder: Path, python_folder: Path, account: str, program: FileProgram, volume_user: str = ""
) -> dict[str, str]:
    """Return the variables of a program's unit, apart from its port and its token."""
    cache = str(units.cache_folder(units.cache_name(account, volume_user)))
    variables = {
        "PATH": search_path_of(folder, python_folder),
        "USER": volume_user or account,
        "HOME": cache,
        "CACHE_DIRECTORY": cache,
    }

    if program.table.data:
        variables["STATE_DIRECTORY"] = str(units.data_folder(account))
        variables["HOME"] = variables["STATE_DIRECTORY"]
    return variables | tool_variables("program", folder, cache)


def local_spec_of(
    release: ReleaseFolder, name: str, *, has_data_folder: bool, saved_file: Path | None = None
) -> LocalSpec:
    """Describe a program on this machine. ``saved_file`` defines its accepted version, if any."""
    program = release.programs[name]
    reordered = program if saved_file is None else in_saved_order(program, saved_file)

    all_programs = release.configuration.programs
    digest = digest_of(program, release.path, all_programs)
    reordered_digest = digest_of(reordered, release.path, all_programs)

    label = program.options.get("version") or release.path.name
    changes_ns = [path.stat().st_ctime_ns for path in scripts_of(program, release.path)]

    return LocalSpec(
        label=label_of(label),
        is_pinned="version" in program.options,
        digest=digest,
        reordered_digest="" if reordered_digest == digest else reordered_digest,
        earlier_digests=earlier_digests_of(reordered, release.path),
        scripts_changed_ns=max(changes_ns, default=0),
        replicas=program.replicas,
        stop_s=program.stop_s,
        stops_first=stops_first(program),
        is_canary=program.is_canary and not program.table.data,
        has_mtls="mtls" in program.options,
        has_host="host" in program.options,
        has_data_folder=has_data_folder,
        exposed=_exposed_services(program, release.full_names[name]),
    )


def _exposed_services(program: LocalProgram, full_name: str) -> tuple[str, ...]:
    """Return the services behind a program's private ports, unless the machine can close those."""
    services = {full_name} if program.mtls == "enforced" else set[str]()
    for key, defaults in program.upstream_services.items():
        if key not in program.outside:
            names = services_in(program.upstreams.get(key, "")) or defaults
            services.update(qualified(name, program.namespace) for name in names)

    is_exposed = services and program.replicas and not neighbors.has_nftables()
    return tuple(sorted(services)) if is_exposed else ()


def stops_first(program: LocalProgram) -> bool:
    """Return True if two versions of a program cannot run together on one machine."""
    return program.table.data or any(program_checks.fixed_ports(program))


def _spec_of(
    program: FileProgram, service: str, prerequisites: Collection[str], env_variables: Environment
) -> ProgramSpec:
    """Describe a program with the facts that do not depend on the machine."""
    try:
        version = expanded(getattr(program.table, "version", "") or "", env_variables)
    except Invalid:
        version = None

    return ProgramSpec(
        kind=program.kind,
        service=service,
        version=version,
        machines=_machines_of(program, env_variables),
        has_data=program.table.data,
        is_scheduled=bool(program.schedule),
        prerequisites=tuple(sorted(prerequisites)),
        volumes=program.table.volumes,
        is_singleton=program.is_singleton,
    )


def is_placed_on(program: FileProgram, env_variables: Environment, machine: str) -> bool:
    """Return True if a program runs on a machine, or raise ``Invalid`` if that cannot be known."""
    machines = _machines_of(program, env_variables)
    return not isinstance(machines, tuple) or machine in machines


def _machines_of(
    program: FileProgram, env_variables: Environment
) -> tuple[str, ...] | Literal["all"] | None:
    """Return the machines of a program, or None if its table names none.

    The value of a variable may name several machines, separated by commas or spaces.
    """
    written = program.table.machines
    if written is msgspec.UNSET:
        return None

    texts = [written] if isinstance(written, str) else written
    try:
        value = ",".join(expanded(text, env_variables, program.env_name) for text in texts)
    except Invalid as error:
        raise program.invalid("machines", error.message) from None

    names = value.replace(",", " ").split()
    if not names:
        raise program.invalid("machines", f"The value is empty. Set it in {program.env_name}.")
    # machines = "all" means every machine, but machines = ["all"] names a host called "all".
    if names == ["all"] and written != ("all",):
        return "all"
    return tuple(sorted(set(map(short_name, names))))


def _resolved(path: Path) -> Path:
    """Follow the links in a path, or raise ``Invalid`` if they form a loop."""
    real = path.resolve()
    if real.is_symlink():
        raise Invalid(f"{path} is a loop of links. Replace the link with a copy.")
    return real


def _check_folder(folder: Path, env_path: Path) -> None:
    """Raise an error unless units can use the folder, and root can trust the files in it."""
    file = folder / DEFAULT_FILE
    if not file.is_file():
        raise Invalid(f"{file} does not exist. Copy the release to this machine first.")

    if len(str(folder)) > TEXT_CHARS_MAX:
        raise Invalid(f"{folder} has more than {TEXT_CHARS_MAX} characters. Use a shorter path.")

    for path in folder, Path(sys.executable):
        if not _PLAIN_PATH.fullmatch(str(path)):
            raise Invalid(f"{path} has a space or a special character. Use a plain path.")

    _require_readable(folder)
    for path in host.installed_files():
        _require_readable(path, is_installed=True)

    for path in file, env_path:
        is_plain = path.is_file() or path.is_dir() or not path.exists()
        if not (is_plain and _resolved(path).is_relative_to(folder)):
            raise Invalid(f"{path} is not a file below {folder}. Replace the link with a copy.")

    for path in *folder.parents, folder, file, env_path:
        mode = path.stat().st_mode if path.exists() else 0
        is_sticky_parent = bool(mode & stat.S_ISVTX) and path in folder.parents
        if mode & stat.S_IWOTH and not is_sticky_parent:
            raise Rejected(f"Every user can change {path}. Run 'chmod o-w {path}'.")


def _require_readable(path: Path, *, is_installed: bool = False) -> None:
    """Raise ``Rejected`` unless a program, which has its own user and /tmp, can read a path."""
    private = [folder for folder in _PRIVATE_FOLDERS if path.resolve().is_relative_to(folder)]
    part = private[0] if private else host.unreachable_part(path, has_group_of=units.RELEASES)
    if part is None:
        return

    if is_installed:
        raise host.private_installation(path, part)
    if private:
        raise Rejected(f"Each program has its own /tmp, so it cannot see {path}. Use /srv or /opt.")

    if part.is_relative_to("/root"):  # Opening it would show root's files to every program.
        fix = f"Keep {path}, and whatever it links to, below /srv or /opt"
    else:
        fix = f"Run 'chmod o+rX {part}', or keep {path} below /srv or /opt"
    raise Rejected(f"The programs have their own users, which cannot read {part}. {fix}.")


def _check_table(program: FileProgram, account: str) -> None:
    """Raise ``Invalid`` if a program's table cannot be deployed on any machine."""
    if not _ACCOUNT.fullmatch(account):
        raise program.invalid(
            "",
            f"The source and the name give the user {account!r}. Use up to 31 lowercase letters, "
            "digits and hyphens in all, and begin the source with a letter.",
        )

    # The restart of a worker or a job loses no requests.
    is_service_with_data = program.kind == "service" and program.table.data
    if is_service_with_data and not getattr(program.table, "version", ""):
        raise program.invalid(
            "data",
            'Each release would restart the program. Give it a version, such as version = "1".',
        )

    if getattr(program.table, "id", ""):
        raise program.invalid("id", "The deploy gives each replica its own id. Remove the key.")


def _checked(
    written: FileProgram,
    configuration: Configuration,
    variables: Environment,
    port_claims: dict[int, str],
) -> LocalProgram:
    """Return a program with this machine's variables, or raise an error if it cannot run here."""
    for service, key in order.callees_of(written, variables).items():
        if service in configuration.excluded and key != "calls":
            raise written.invalid(
                key,
                f'The address leads to {service}, which has only = "up". Let a variable in '
                f"{written.env_name} replace it with the address for production.",
            )

    program = program_checks.checked_program(written, variables, port_claims)
    if program.environment:
        refuse_production_upstreams(program)

    if program.is_built:
        _require_readable(program.directory)
    if executable := program_checks.find_executable(program, variables):
        _require_readable(executable)
    return program


def check_programs(release: ReleaseFolder, files: UnitFiles) -> None:
    """Raise an error if a program's namespace, user, port or schedule cannot be used here."""
    own_ports = set[int]()
    for mark in files.marks().values():
        if mark.namespace != release.namespace:
            raise namespace_change(release.source, mark.namespace, release.namespace)
        own_ports.update(mark.ports)

    for name, program in release.programs.items():
        if not has_user(release.source, name):
            _require_unused_account(release, files, name)

        for key, port in program_checks.fixed_ports(program):
            if port not in own_ports:
                _require_free_port(release, files, name, key, port)

        if program.times and not _is_calendar_event(program.times):
            raise program.invalid("schedule", INVALID_SCHEDULE)


def user_comment(source: str, name: str) -> str:
    """Return the comment by which a deploy recognizes a user that it created for a program."""
    return f"{name} of {source}"


def has_user(source: str, name: str) -> bool:
    """Return True if a deploy has created a program's user on this machine."""
    return host.comment_of(units.account_of(source, name)) == user_comment(source, name)


def _require_free_port(
    release: ReleaseFolder, files: UnitFiles, name: str, key: str, port: int
) -> None:
    """Raise an error if the port that a program's setting ``key`` names is in use."""
    program = release.programs[name]
    other = next((mark for _, mark in files.all_marks() if port in mark.ports), None)
    if other is not None and program_checks.is_in_use(port):
        # The port of an upstream is a key, which cannot be a variable.
        keys = [own for own, _ in program_checks.fixed_ports(program)]
        fix = f"Give {name} other machines or another port. A variable lets either differ"
        if any(own.startswith("upstreams.") for own in keys):
            fix = f"Give {name} other machines. A variable lets them differ"
        raise program.invalid(
            key,
            f"The port {port} belongs to {other.program} of the application {other.source}. "
            f"{fix} between environments.",
        )

    program_checks.require_free(program, key, port)


def _require_unused_account(release: ReleaseFolder, files: UnitFiles, name: str) -> None:
    """Raise an error if the name for a program's new user already has another purpose."""
    program = release.programs[name]
    account = files.account(name)
    target = files.target(name)

    is_taken = (
        host.comment_of(account) is not None
        or account in (STATE_NAME, units.VOLUMES_NAME)
        or files.exists(units.cache_folder(account))
        or states_of([target])[target].exists
    )
    if is_taken:
        problem = f"A user, a folder or a unit named {account} has another purpose."
        raise program.invalid("", f"{problem} Rename the program or the source.")


def _is_calendar_event(schedule: str) -> bool:
    return host.run("systemd-analyze", "calendar", "--", schedule, check=False).returncode == 0
