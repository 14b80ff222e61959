"""Reads the files that a deploy of format 1 has left on this machine. This module writes nothing.

The files of a deploy have had these formats:

1. The registry had no record. Each program's target listed all versions that the machine had
   accepted, and three further files had the removed programs, the placements and the rejections.
   A one-time job was done if its version was in that list, and versions had another hash.
2. The record replaced those lists.
3. The file ``format`` has the number. The other files only gained fields with defaults, so format 2
   needs no migration.

``read_inheritance`` is the migration from format 1. The planner's half of it is ``adoption``.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from waypost._apps.deploy import units
from waypost._apps.deploy.messages import (
    AcceptedVersion,
    Inheritance,
    job_key_of,
    label_in,
    label_of,
)
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.systemctl import states_of
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.saved_variables import read_saved
from waypost._apps.file.toml_parser import parse_toml
from waypost._apps.file.variables import expanded
from waypost._base.protocol.native.applications import identity_of
from waypost._client.lifecycle.sockets import listening_process
from waypost.errors import Rejected

_NamesByProgram = dict[str, tuple[str, ...]]


class _Accepted(msgspec.Struct, frozen=True):
    history: tuple[str, ...] = ()


class _TargetMark(msgspec.Struct, frozen=True):
    """The part of a target's mark that only format 1 has."""

    accepted: _Accepted


def read_inheritance(files: UnitFiles, state: MachineState) -> Inheritance:
    """Return what the files of format 1 say, which is nothing if the machine has none.

    Raises:
        Rejected: An interrupted deploy has left a job running, so its result is not known yet.
    """
    versions = _read_note(state, "removed")
    accepted = dict[str, AcceptedVersion]()
    ended_ns = 0
    for name, version in files.accepted().items():
        target = files.directory / files.target(name)
        mark = msgspec.json.decode(units.mark_text_in(target.read_text()), type=_TargetMark)
        if mark.accepted.history:
            versions[name] = mark.accepted.history
            accepted[name] = version
            ended_ns = max(ended_ns, target.stat().st_mtime_ns)

    # Only format 1 wrote the placements, and only the later ones write .owner files.
    machines = _read_note(state, "placement")
    later_ns = [file.stat().st_mtime_ns for file in state.directory.glob("*.owner")]
    overwritten = list[str]()
    if machines and later_ns:
        ended_ns = max(ended_ns, min(later_ns))
        for name, version in files.accepted().items():
            if version.runs_once and name not in accepted:
                overwritten.append(name)

    rejections = _read_note(state, "rejected")
    job_keys = {
        name: _job_keys(state, name, version, versions[name])
        for name, version in accepted.items()
        if version.runs_once
    }
    for name, run in _unrecorded_successes(files):
        versions[name] = (*versions.get(name, ()), run)

    # A job's history also has the releases that were rejected after it had run.
    lasting = {
        name: version
        for name, version in accepted.items()
        if not version.runs_once and _is_named_after_folder(version)
    }
    return Inheritance(
        versions=versions,
        job_keys=job_keys,
        overwritten=tuple(overwritten),
        releases=_releases(lasting, versions, rejections),
        running=tuple(sorted({version.folder for version in lasting.values()})),
        machines=machines,
        rejections=rejections,
        ended_ns=ended_ns,
    )


def predates(folder: Path, inheritance: Inheritance) -> bool:
    """Return True if a release folder may have been deployed in format 1, judging by its age."""
    if not (inheritance.versions or inheritance.overwritten):
        return False

    # No tool can copy a change time, so a folder that was filled later has only later ones.
    paths = folder, *folder.iterdir()
    oldest_ns = min(path.lstat().st_ctime_ns for path in paths)
    return not inheritance.ended_ns or oldest_ns <= inheritance.ended_ns


def check_ports(programs: Mapping[str, LocalProgram], files: UnitFiles) -> None:
    """Raise ``Invalid`` if a running service of format 1 would not be found at its next start."""
    marks = files.marks()
    for name, accepted in files.accepted().items():
        if accepted.build or name not in programs:
            continue

        for unit, state in states_of(files.booted_units(name, accepted)).items():
            if state.is_active and unit in marks and _ignores_its_port(programs[name], marks[unit]):
                raise programs[name].invalid(
                    "",
                    "The service does not listen on $PORT. Add its port to its table, as in "
                    f"port = 5432. Then run 'systemctl stop {files.target(name)}', and deploy.",
                )


def _ignores_its_port(program: LocalProgram, mark: units.Mark) -> bool:
    if program.kind != "service" or "port" in program.options or "PORT" in program.variable_names:
        return False

    # The program may read $PORT by itself. That port is the last one before a free mtls_port.
    has_free_mtls_port = program.options.get("mtls_port") == 0
    ports = [port for port in mark.ports if port not in mark.proxy_ports]
    return listening_process(ports[-2 if has_free_mtls_port else -1]) is None


def _read_note(state: MachineState, topic: str) -> _NamesByProgram:
    file = state.directory / f"{topic}.json"
    return msgspec.json.decode(file.read_bytes(), type=_NamesByProgram) if file.exists() else {}


def _job_keys(
    state: MachineState, name: str, latest: AcceptedVersion, history: Iterable[str]
) -> tuple[str, ...]:
    """Return the keys for which a one-time job has certainly succeeded."""
    document = parse_toml(state.saved_file(name, latest.version, "toml").read_text("utf-8"))
    tables = {identity_of(written): table for written, table in document["jobs"].items()}
    variables = read_saved(state.saved_file(name, latest.version, "env"), {})

    if pinned := expanded(tables[name].get("version", ""), variables):
        return (job_key_of(pinned, latest.folder),)
    return tuple(dict.fromkeys((*_folders_beside(latest, history), latest.folder)))


def _unrecorded_successes(files: UnitFiles) -> list[tuple[str, str]]:
    """Return the job and the version of each successful run that an interrupted deploy has left."""
    marks = dict[str, units.Mark]()
    for unit, mark in files.marks().items():
        is_scheduled = (files.directory / unit).with_suffix(".timer").exists()
        if mark.runs_to_end and not mark.job_key and not is_scheduled:
            marks[unit] = mark

    successes = list[tuple[str, str]]()
    for unit, state in states_of(marks).items():
        stays_active = "\nRemainAfterExit=yes\n" in (files.directory / unit).read_text()
        if state.is_starting and stays_active:
            raise Rejected(
                f"An earlier deploy has left {marks[unit].program} running. Deploy again when "
                f"{unit} has ended."
            )
        if state.is_active:
            successes.append((marks[unit].program, marks[unit].version))
    return successes


def _releases(
    lasting: dict[str, AcceptedVersion], versions: _NamesByProgram, rejections: _NamesByProgram
) -> tuple[str, ...]:
    """Return the accepted folders, in the order of their first acceptance."""
    rejected = set[str]()
    for names in rejections.values():
        rejected.update(map(label_in, names))

    # A program that was added later has only the end of the others' history.
    folders = list[str]()
    for name in sorted(lasting, key=lambda name: len(versions[name]), reverse=True):
        history = [version for version in versions[name] if label_in(version) not in rejected]
        folders += _folders_beside(lasting[name], history)
    return tuple(dict.fromkeys(folders))


def _is_named_after_folder(accepted: AcceptedVersion) -> bool:
    return label_in(accepted.version) == label_of(Path(accepted.folder).name)


def _folders_beside(accepted: AcceptedVersion, history: Iterable[str]) -> list[str]:
    """Return the folders of some versions. Format 1 stored only the path of the accepted one."""
    folders = list[str]()
    for label in map(label_in, history):
        is_own = label == label_in(accepted.version)
        folders.append(accepted.folder if is_own else str(Path(accepted.folder).parent / label))
    return folders
