"""Chooses the programs that ``waypost up`` starts, and finds their mistakes before any starts."""

import os
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

from waypost._apps.file import order, program_checks
from waypost._apps.file.files import Configuration
from waypost._apps.file.local_programs import LocalProgram, outside_addresses
from waypost._apps.file.order import callees_of, followed_services
from waypost._apps.file.programs import FileProgram
from waypost._base.os.terminal import warn
from waypost._client.settings import variables
from waypost.errors import Invalid, did_you_mean
from waypost.model import qualified

# The name of the admin identity that the user gets for a second terminal. The command of `waypost
# up -- CMD` uses this identity too, and runs as a job of the same name.
DEVELOPER: Final = "waypost-up"

# The variables of the user's shell that must not apply to this application.
_IGNORED_VARIABLES: Final = (
    "WAYPOST",
    "WAYPOST_SERVICE",
    "NOTIFY_SOCKET",
    "STATE_DIRECTORY",
    variables.HOST_VARIABLE,
    variables.NAMESPACE_VARIABLE,
    variables.READY_PORT_VARIABLE,
    variables.REGISTER_VARIABLE,
    variables.VERSION_VARIABLE,
)


class Selection(NamedTuple):
    """A part of an application. All names are full names."""

    started: dict[str, FileProgram]
    left_out: dict[str, FileProgram]
    prerequisites: dict[str, set[str]]


def prepare_environment(file: Path) -> None:
    """Turn this process's variables into those that the programs of a file inherit."""
    for name in _IGNORED_VARIABLES:
        os.environ.pop(name, None)

    commands = file.absolute().parent / ".venv" / ("Scripts" if sys.platform == "win32" else "bin")
    if commands.is_dir():  # As in a deploy.
        os.environ["PATH"] = os.pathsep.join([str(commands), *os.get_exec_path()])


def select(
    file: Path, configuration: Configuration, names: Collection[str], without: Collection[str]
) -> Selection:
    """Return the named programs with their dependencies, or else all without a schedule."""
    programs = configuration.programs
    if not programs:
        raise Invalid(f"{file} has no program. Add a table [services.NAME.run] with a command.")

    left_out = {_full_name(file, configuration, name) for name in without}
    chosen = {_full_name(file, configuration, name) for name in names}
    chosen = chosen or {name for name, program in programs.items() if not program.schedule}

    # The user runs the left-out programs in a second terminal, so their dependencies must start.
    needed = order.with_dependencies(programs, chosen | left_out, os.environ)
    started = needed - left_out

    return Selection(
        {name: program for name, program in programs.items() if name in started},
        {name: program for name, program in programs.items() if name in left_out},
        order.prerequisites(programs, os.environ),
    )


def _full_name(file: Path, configuration: Configuration, name: str) -> str:
    full = qualified(name, configuration.namespace).lower()
    if program := configuration.excluded.get(full):
        raise program.invalid(
            "only", f"'waypost up' never starts {name}. Remove the name or the key."
        )

    known = configuration.programs
    if full not in known:
        fix = did_you_mean(name, known) or f" Choose from {', '.join(known)}."
        raise Invalid(f"{file} has no program {name!r}.{fix}")
    return full


def check(configuration: Configuration, selection: Selection) -> dict[str, LocalProgram]:
    """Return the programs to start, or raise ``Invalid`` unless they can run together here."""
    for file_program in (selection.started | selection.left_out).values():
        _check_dependencies(file_program, configuration)

    # checked_program() adds each program's fixed ports to this dict, to detect a port used twice.
    taken_ports = dict[int, str]()

    programs = dict[str, LocalProgram]()
    for name, file_program in selection.started.items():
        programs[name] = program_checks.checked_program(file_program, os.environ, taken_ports)
        if error := program_checks.ambiguous_word(programs[name], os.environ):
            raise Invalid(error)

    paused = {name for name, program in programs.items() if not program.replicas}
    started = dict[str, LocalProgram]()
    for name, program in programs.items():
        if name in paused:
            warn(f"{program.name} is paused, because it has replicas = 0.")
        elif services := followed_services(configuration.programs, name) & paused:
            warn(f"{program.name} does not run, because {min(services)} is paused.")
        else:
            started[name] = program
            for key, port in program_checks.fixed_ports(program, is_local=True):
                program_checks.require_free(program, key, port)
    return started


def _check_dependencies(program: FileProgram, configuration: Configuration) -> None:
    declared = [name for kind, name in configuration.entries if kind == "services"]
    for service in callees_of(program, os.environ):
        if service in configuration.excluded:
            warn(f"{program.name} calls {service}, which runs only in production.")
        elif "*" not in service and service not in declared:
            warn(
                f"{program.name} calls {service}, which this file does not start, so those calls "
                f"fail until you start it.{did_you_mean(service, declared)}"
            )


def refuse_outside(program: FileProgram) -> None:
    """Raise ``Invalid`` if a variable gives the program an outside address."""
    addresses = outside_addresses(program, os.environ)
    if not addresses:
        return

    first_key = next(iter(addresses))
    variable, origin, host = addresses[first_key]
    raise program.invalid(
        f"upstreams.{first_key}",
        f"${variable} from {origin} leads to {host}, outside Waypost. To use that address, add "
        f"--allow-outside. To use the default, remove the variable, or set it to nothing.",
    )
