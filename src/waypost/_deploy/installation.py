"""The units, users and files of one application on this machine.

A new version is first a *trial*, which no target lists, so a boot does not start it. Each deploy
begins by removing the units that are not accepted, so an interrupted one needs no other repair.
"""

import os
import sys
from collections.abc import Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

import msgspec

from waypost._application import program_checks
from waypost._application.files import DEFAULT_FILE
from waypost._application.programs import INVALID_SCHEDULE
from waypost._application.variables import ENV_FILE, env_file_text
from waypost._deploy import systemd_host as host
from waypost._deploy import units
from waypost._deploy.messages import AcceptedVersion, Trial
from waypost._deploy.survey import ReleaseFolder, local_spec_of, variables_of
from waypost._deploy.systemctl import reload_units, states_of, systemctl
from waypost._deploy.units import Mark, UnitSpec
from waypost.errors import Rejected

_PORTS: Final = range(20_000, 30_000)
"""The ports for replicas, which are below those that Linux gives to outgoing connections."""
_HISTORY_MAX: Final = 100
"""The number of versions to which a rollback is recognized. Teams keep far fewer folders."""
_LOG_LINES: Final = 15
"""The number of lines that are shown after a failure, which fits the end of a traceback."""
_PRIVATE: Final = "var/lib/waypost-deploy"
_NamesByProgram = dict[str, tuple[str, ...]]


class _Candidate(NamedTuple):
    """A version that is on trial."""

    record: AcceptedVersion
    units: dict[str, UnitSpec]
    """The new units by name."""


class Installation:
    """Changes the programs of a release on this machine, whose files are below ``root``."""

    def __init__(self, release: ReleaseFolder, machine: str, root: Path) -> None:
        self._release = release
        self._source = release.source
        self._machine = machine

        self._root = root
        self._units = root / "etc/systemd/system"
        self._private = root / _PRIVATE / release.source

        self._trials = dict[str, _Candidate]()
        self._moving = set[str]()
        """The programs with data that leave this machine."""

    # Reading

    def accepted(self) -> dict[str, AcceptedVersion]:
        return {mark.program: mark.accepted for mark in self._marks().values() if mark.accepted}

    def histories(self) -> _NamesByProgram:
        current = {name: accepted.history for name, accepted in self.accepted().items()}
        return self.note("removed") | current

    def key(self) -> str:
        return self._read("key")

    def token(self, name: str) -> str:
        return self._read(f"{name}.token").removeprefix("WAYPOST=").strip()

    def note(self, topic: str) -> _NamesByProgram:
        """Return the names that ``store_note`` has saved for each program."""
        return msgspec.json.decode(self._read(f"{topic}.json") or "{}", type=_NamesByProgram)

    def check(self, leaves_data: Collection[str]) -> None:
        """Raise an error if a program would take a name or a port that is not its own."""
        own_ports = {port for mark in self._marks().values() for port in mark.ports}

        for name, program in self._release.programs.items():
            has_user = host.comment_of(self._account(name)) == self._comment(name)
            if not has_user:
                self._require_unused(name, adopts_data=name in leaves_data)

            for key, port in program_checks.fixed_ports(program):
                if port not in own_ports:
                    program_checks.require_free(program, key, port)

            if program.times and not _is_calendar_event(program.times):
                raise program.invalid("schedule", INVALID_SCHEDULE)

    def trial(self, name: str) -> Trial:
        candidate = self._trials[name]
        states = states_of(candidate.units).values()
        for state in states:
            if state.has_ended:
                return Trial("failed", state.ending)

        are_active = all(state.is_active for state in states)
        if candidate.record.kind == "job":
            return Trial("done" if are_active else "running")
        return Trial("running" if are_active else "waiting")

    def last_output(self, name: str) -> list[str]:
        """Return the log of a new replica, preferably of one that has ended."""
        states = states_of(self._trials[name].units)
        if not states:
            return []

        unit = min(states, key=lambda unit: states[unit].is_active)
        return host.journal_lines(unit, _LOG_LINES)

    # Changing

    def begin(self, key: str) -> None:
        """Create the users, keep ``.env`` from them, and undo an interrupted deploy."""
        for folder in self._private.parent, self._private:
            folder.mkdir(0o700, exist_ok=True)
        if key:
            host.write_file(self._private / "key", key, 0o600)

        env_file = self._release.path / ENV_FILE
        if env_file.is_file():
            env_file.chmod(env_file.stat().st_mode & 0o700)

        for name in self._release.programs:
            account = self._account(name)
            host.ensure_user(account, self._comment(name), str(units.cache_folder(account)))

        # The team may have stopped a program that leaves this machine, to copy its data.
        with_data = {name for name, accepted in self.accepted().items() if accepted.has_data}
        self._moving = with_data.difference(self._release.programs)

        self._remove_leftovers(None)
        self._start_accepted(self._release.programs)

    def store_token(self, name: str, connection_string: str, *, is_new: bool) -> None:
        host.write_file(self._token_file(name), f"WAYPOST={connection_string}\n", 0o600)

        accepted = self.accepted().get(name)
        if is_new and accepted is not None and accepted.kind != "job":
            # systemd copies a credential only at the start.
            systemctl("try-restart", self._booted_units(name, accepted))

    def store_note(self, topic: str, program: str, names: tuple[str, ...]) -> None:
        note = self.note(topic)
        if names:
            note[program] = names
        else:
            note.pop(program, None)

        host.write_file(self._private / f"{topic}.json", msgspec.json.encode(note).decode(), 0o600)

    def start(self, name: str, version: str) -> list[str]:
        """Start the trial of a version, and return the ids of all its instances."""
        before = self.accepted().get(name)
        record = self._record_of(name, version, before)
        running = [] if before is None else self._booted_units(name, before)

        rivals = list[str]()
        if before is None or before.version != version:
            self._save_files(name, version)
            had_data = before is not None and before.has_data
            if had_data or local_spec_of(self._release, name).stops_first:
                rivals = running

        candidate = _Candidate(record, {})
        self._trials[name] = candidate
        unit_names = units.replica_names(self._account(name), version, record.replicas)
        for number, unit in enumerate(unit_names, 1):
            if unit not in running:
                candidate.units[unit] = self._unit_spec(name, record, number)
                text = units.service_text(candidate.units[unit], is_trial=True, rivals=rivals)
                host.write_file(self._units / unit, text)

        reload_units()
        if not record.is_scheduled:
            systemctl("start", candidate.units, "--no-block")
        return [self._instance_id(version, number) for number in range(1, record.replicas + 1)]

    def accept(self, name: str) -> None:
        """Make a trial permanent, and stop the program's other units."""
        candidate = self._trials[name]
        record = candidate.record
        schedule = self._release.programs[name].times

        for unit, spec in candidate.units.items():
            file = self._units / unit
            host.write_file(file, units.service_text(spec, is_trial=False))
            if schedule:
                timer = units.timer_text(Mark(self._source, name, record.version), schedule)
                host.write_file(file.with_suffix(".timer"), timer)

        # The team has just copied the folder, and the next boot depends on it.
        host.run("sync", "--file-system", record.folder)
        self._enable(self._target(name))
        target_text = units.target_text(self._source, name, record)
        host.write_file(self._units / self._target(name), target_text)

        del self._trials[name]
        self._remove_leftovers(name)
        self._start_accepted([name])

    def suspend(self, name: str) -> None:
        """Stop a program that moves to another machine."""
        systemctl("stop", self._booted_units(name, self.accepted()[name]))

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions whose data is not in use elsewhere."""
        self._trials.clear()
        self._remove_leftovers(None)
        self._start_accepted(self.accepted().keys() - self._moving)

    def resume(self) -> None:
        self._start_accepted(self._moving)

    def remove(self, name: str) -> None:
        """Remove a program, but neither its data nor the user that owns the data."""
        # A rollback must not repeat a job that a later release has dropped.
        self.store_note("removed", name, self.histories()[name])

        target = self._target(name)
        systemctl("stop", [target])
        for file in self._units / target, self._link_of(target), self._token_file(name):
            file.unlink(missing_ok=True)
        self._remove_leftovers(name)

    def _enable(self, target: str) -> None:
        link = self._link_of(target)
        link.parent.mkdir(exist_ok=True)
        if not link.is_symlink():
            link.symlink_to(Path("/", self._units.relative_to(self._root), target))
            host.run("sync", str(link.parent))

    def _start_accepted(self, names: Collection[str]) -> None:
        for name, accepted in self.accepted().items():
            if name in names:
                systemctl("start", [self._target(name), *self._booted_units(name, accepted)])

    # Leftovers

    def _remove_leftovers(self, program: str | None) -> None:
        """Remove the units of a program, or of all, that are neither accepted nor on trial."""
        reload_units()
        leftovers = self._leftovers(program)
        systemctl("stop", [unit for unit in leftovers if unit.endswith(".timer")])

        jobs = [unit for unit, mark in leftovers.items() if mark.runs_to_end]
        for unit, state in states_of(jobs).items():
            # Only the unit knows of a success that an interrupted deploy has not recorded.
            is_unrecorded = state.is_active and not self._is_recorded(leftovers[unit])
            if state.is_starting or (is_unrecorded and program is None):
                del leftovers[unit]

        self._delete(list(leftovers))
        self._delete_unused_copies()

    def _leftovers(self, program: str | None) -> dict[str, Mark]:
        needed = [unit for candidate in self._trials.values() for unit in candidate.units]
        for name, accepted in self.accepted().items():
            needed += self._booted_units(name, accepted)
        needed_stems = {Path(unit).stem for unit in needed}  # A timer shares its service's stem.

        leftovers = dict[str, Mark]()
        for unit, mark in self._marks().items():
            is_needed = mark.accepted is not None or Path(unit).stem in needed_stems
            if not is_needed and program in (None, mark.program):
                leftovers[unit] = mark
        return leftovers

    def _is_recorded(self, mark: Mark) -> bool:
        accepted = self.accepted().get(mark.program)
        return accepted is not None and mark.version in accepted.history

    def _delete(self, names: list[str]) -> None:
        if not names:
            return

        # Without its file, a unit would lose the settings that let it drain.
        systemctl("stop", names)
        systemctl("reset-failed", names, check=False)

        for unit in names:
            (self._units / unit).unlink()
            # After a rollback, an old stamp would make a timer catch up at once.
            (self._root / f"var/lib/systemd/timers/stamp-{unit}").unlink(missing_ok=True)
        reload_units()

    def _delete_unused_copies(self) -> None:
        in_use = {f"{mark.program}@{mark.version}" for mark in self._marks().values()}
        for file in self._private.glob("*@*"):
            if file.stem not in in_use:
                file.unlink()

    # The settings of a new version

    def _record_of(
        self, name: str, version: str, before: AcceptedVersion | None
    ) -> AcceptedVersion:
        folder = str(self._release.path)
        if before is not None and before.version == version:
            # Only that folder's code has been judged, and a rejected folder may soon be deleted.
            folder = before.folder

        history = self.histories().get(name, ())
        if version not in history:
            history += (version,)

        spec = self._release.specs[name]
        return AcceptedVersion(
            kind=spec.kind,
            version=version,
            folder=folder,
            replicas=self._release.programs[name].replicas,
            has_data=spec.has_data,
            is_scheduled=spec.is_scheduled,
            prerequisites=spec.prerequisites,
            history=history[-_HISTORY_MAX:],
        )

    def _save_files(self, name: str, version: str) -> None:
        """Keep the definition of a version, so that a later edit cannot change it unjudged."""
        account = self._account(name)
        env_text = env_file_text(self._release.programs[name].from_env_file)
        host.write_file(self._copy(name, version, "toml"), self._release.text, 0o640, account)
        host.write_file(self._copy(name, version, "env"), env_text, 0o640, account)

    def _unit_spec(self, name: str, record: AcceptedVersion, number: int) -> UnitSpec:
        program = self._release.programs[name]
        folder = Path(record.folder)
        options = ["--file", str(folder / DEFAULT_FILE), "--version", record.version]
        variables = variables_of(folder, self._account(name), program)
        ports = [port for _, port in program_checks.fixed_ports(program)]

        if program.kind == "service":
            # Callers cannot learn another port while the registry is down, so the unit fixes it.
            port = program.options.get("port") or self._free_port(ports)
            ports.append(port)
            variables["PORT"] = str(port)
            options += "--id", self._instance_id(record.version, number)

        if program.options.get("mtls_port") == 0:
            mtls_port = self._free_port(ports)
            ports.append(mtls_port)
            options += "--mtls-port", str(mtls_port)

        saved_files = {str(folder / DEFAULT_FILE): str(self._copy(name, record.version, "toml"))}
        if (folder / ENV_FILE).is_file():
            saved_files[str(folder / ENV_FILE)] = str(self._copy(name, record.version, "env"))

        return UnitSpec(
            mark=Mark(self._source, name, record.version, tuple(ports), program.kind == "job"),
            kind=program.kind,
            is_scheduled=record.is_scheduled,
            has_data=record.has_data,
            folder=record.folder,
            command=(sys.executable, "-P", "-m", "waypost", "run", *options, program.name),
            variables=variables,
            token_file=str(self._token_file(name)),
            saved_files=saved_files,
            after=tuple(self._predecessors(name, record)),
            stop_s=program.stop_s,
        )

    def _predecessors(self, name: str, record: AcceptedVersion) -> Iterator[str]:
        """Yield the units that start before a version, and stop after it."""
        for unit, mark in self._marks().items():
            # A run of a job's earlier version may still be going on.
            if mark.program == name and mark.runs_to_end and mark.version != record.version:
                yield unit

        # A database stops after its clients. Any further order could form a cycle across releases.
        if not record.has_data:
            for prerequisite in record.prerequisites:
                if self._release.specs[prerequisite].has_data:
                    yield self._target(prerequisite)

    def _free_port(self, taken: Collection[int]) -> int:
        used = set(taken)
        for _, mark in self._all_marks():
            used.update(mark.ports)

        for port in _PORTS:
            if port not in used and not program_checks.is_in_use(port):
                return port
        raise Rejected(f"The ports {_PORTS[0]} to {_PORTS[-1]} are all in use. Stop some programs.")

    def _require_unused(self, name: str, *, adopts_data: bool) -> None:
        program = self._release.programs[name]
        account = self._account(name)
        target = self._target(name)

        is_taken = (
            host.comment_of(account) is not None
            or account == Path(_PRIVATE).name
            or self._exists(units.cache_folder(account))
            or states_of([target])[target].exists
        )
        if is_taken:
            problem = f"A user, a folder or a unit named {account} has another purpose."
            raise program.invalid("", f"{problem} Rename the program or the source.")

        # systemd would give the folder to the program.
        data = units.data_folder(account)
        if self._exists(data) and not adopts_data:
            fix = f"If it has this program's data, add --leave-data {name}."
            raise program.invalid("", f"{data} exists. {fix} Otherwise, rename the program.")

    # Files and names

    def _all_marks(self) -> Iterator[tuple[str, Mark]]:
        """Yield the units of all applications, with their owners."""
        for path in sorted(self._units.iterdir()):
            if path.suffix in (".service", ".target", ".timer") and path.is_file():
                mark = units.mark_in(path.read_text(errors="replace"))
                if mark is not None:
                    yield path.name, mark

    def _marks(self) -> dict[str, Mark]:
        return {unit: mark for unit, mark in self._all_marks() if mark.source == self._source}

    def _exists(self, path: PurePosixPath) -> bool:
        return os.path.lexists(self._root / path.relative_to("/"))

    def _read(self, name: str) -> str:
        file = self._private / name
        return file.read_text() if file.exists() else ""

    def _copy(self, name: str, version: str, suffix: str) -> Path:
        return self._private / f"{name}@{version}.{suffix}"

    def _token_file(self, name: str) -> Path:
        return self._private / f"{name}.token"

    def _link_of(self, target: str) -> Path:
        return self._units / "multi-user.target.wants" / target

    def _account(self, name: str) -> str:
        return units.account_of(self._source, name)

    def _target(self, name: str) -> str:
        return f"{self._account(name)}.target"

    def _booted_units(self, name: str, accepted: AcceptedVersion) -> list[str]:
        return units.booted_units(self._account(name), accepted)

    def _comment(self, name: str) -> str:
        return f"{name} of {self._source}"

    def _instance_id(self, version: str, number: int) -> str:
        return f"{self._machine}-{version}-{number}"


def _is_calendar_event(schedule: str) -> bool:
    return host.run("systemd-analyze", "calendar", "--", schedule, check=False).returncode == 0
