"""Refuses a deploy in which a working secret would change only because Waypost has changed.

Earlier builds read a user's ``.env`` with python-dotenv's grammar, which gives another value for
some lines with ``$`` or a backslash. Once a deploy has read a version's values with today's
grammar, it creates an empty file that says so.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.on_machine.survey import ReleaseFolder, variables_of
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.state import MachineState
from waypost._apps.file.env_file import Assignment, read_assignments
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.saved_variables import dotenv_values, read_saved
from waypost._apps.file.variables import Environment, env_file_name
from waypost._base.protocol.native.applications import environment_of
from waypost._base.protocol.native.declarations import DeclaredService
from waypost.errors import Rejected

_MARK_SUFFIX: Final = "grammar"


def mark(state: MachineState, name: str, version: str) -> None:
    """Note that the values of a program's version were read with today's grammar."""
    file = state.saved_file(name, version, _MARK_SUFFIX)
    if not file.exists():
        systemd_host.write_file(file, "", 0o600)


def check(release: ReleaseFolder, files: UnitFiles, state: MachineState) -> None:
    """Raise ``Rejected`` if the grammar would change a value that an accepted program has."""
    versions = {name: accepted.version for name, accepted in files.accepted().items()}

    are_marked = all(state.saved_file(*each, _MARK_SUFFIX).exists() for each in versions.items())
    if not (are_marked or release.is_shipped):
        _check_webhooks(release)

    for name, program in release.programs.items():
        # A new name may be that of a renamed program, so any accepted one may have its values.
        predecessors = {name: versions[name]} if name in versions else versions
        environment = variables_of(
            release.path, release.python_folder, files.account(name), program
        )
        changed = set(_changed_variables(program, environment, predecessors.items(), state))
        if changed:
            place = "--env-file" if program.shipped else program.env_file
            raise Rejected(
                f"{place}: {name} would get another value for "
                f"{', '.join(sorted(changed))} than the one in use, because an earlier Waypost "
                "read $ and \\ differently. Write the value in use in single quotes, and deploy. "
                f"You can change it afterward. The values in use are in {state.directory}/*.env, "
                "with an extra \\ before each \\ and '."
            )


def _check_webhooks(release: ReleaseFolder) -> None:
    """Raise ``Rejected`` if the grammars disagree on a URL that the registry keeps as a secret."""
    entries = (written.entry for written in release.configuration.entries.values())
    services = [entry for entry in entries if isinstance(entry, DeclaredService)]
    names = sorted({name for service in services for name in service.variables.values()})
    if not names:
        return

    file = release.path / env_file_name(environment_of(release.source))
    earlier = dotenv_values(read_assignments(file), file, {})
    if changed := [name for name in names if release.env_variables.get(name) != earlier.get(name)]:
        raise Rejected(
            f"{file}: A webhook would get another URL from {', '.join(changed)}, because an "
            "earlier Waypost read $ and \\ differently. Write the whole URL in single quotes, and "
            "deploy."
        )


def _changed_variables(
    program: LocalProgram,
    environment: Environment,
    predecessors: Iterable[tuple[str, str]],
    state: MachineState,
) -> Iterator[str]:
    """Yield the variables whose lines the grammars read differently, and whose values change."""
    earlier = _earlier_values(program, environment)
    ambiguous = {
        name: value for name, value in program.from_env_file.items() if value != earlier.get(name)
    }
    if not ambiguous:
        return

    for predecessor, version in predecessors:
        saved = state.saved_file(predecessor, version, "env")
        mark_file = state.saved_file(predecessor, version, _MARK_SUFFIX)
        is_marked = mark_file.exists()
        is_edited = is_marked and (
            bool(program.shipped) or program.env_file.stat().st_mtime >= mark_file.stat().st_mtime
        )
        if is_edited or not saved.exists():
            continue

        for name, in_use in read_saved(saved, environment).items():
            if ambiguous.get(name, in_use) == in_use:
                continue
            # After the mark, only a rollback brings back the line that gave the value in use.
            if not is_marked or earlier.get(name) == in_use:
                yield name


def _earlier_values(program: LocalProgram, environment: Environment) -> dict[str, str]:
    """Return the values that an earlier build would have given a program from its ``.env``."""
    # Only the values of --env-file reach a machine, so any of its lines may be ambiguous.
    if program.shipped or not program.from_env_file:
        return {}

    file = program.env_file
    values = dotenv_values(read_assignments(file), file, environment)

    # When the program started, those builds replaced the variables and line ends once more.
    saved = [
        Assignment(0, name, "", value.replace("\r\n", "\n").replace("\r", "\n"))
        for name, value in values.items()
        if name in program.from_env_file
    ]
    return dotenv_values(saved, file, environment)
