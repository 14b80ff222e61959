"""The units, users and files of one application on this machine.

A new version is first a *trial*, which no target lists, so a boot does not start it. Each deploy
begins by removing the units that are not accepted, so an interrupted one needs no other repair.
"""

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from waypost._application import program_checks, variables
from waypost._application.files import DEFAULT_FILE
from waypost._deploy import systemd_host as host
from waypost._deploy import units
from waypost._deploy.messages import Accepted, Trial
from waypost._deploy.survey import Release, local_of, variables_of
from waypost._deploy.units import Mark, Replica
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

    record: Accepted
    replicas: dict[str, Replica]
    """The new units by name."""


class Installation:
    """Changes the programs of a release on this machine, whose files are below ``root``."""

    def __init__(self, release: Release, machine: str, root: Path) -> None:
        self._release, self._machine, self._root = release, machine, root
        self._units, self._source = root / "etc/systemd/system", release.source
        self._private = root / _PRIVATE / release.source
        self._trials, self._moving = dict[str, _Candidate](), set[str]()

    # Reading

    def accepted(self) -> dict[str, Accepted]:
        return {mark.program: mark.accepted for mark in self._marks().values() if mark.accepted}

    def histories(self) -> _NamesByProgram:
        accepted = {name: each.history for name, each in self.accepted().items()}
        return self.note("removed") | accepted

    def key(self) -> str:
        return self._read("key")

    def token(self, name: str) -> str:
        return self._read(f"{name}.token").removeprefix("WAYPOST=").strip()

    def note(self, topic: str) -> _NamesByProgram:
        """Return the names that ``store_note`` has saved for each program."""
        return msgspec.json.decode(self._read(f"{topic}.json") or "{}", type=_NamesByProgram)

    def check(self, leaves_data: Collection[str]) -> None:
        """Raise an error if a program would take a name or a port that is not its own."""
        marks = self._marks()
        own_ports = {port for mark in marks.values() for port in mark.ports}
        for name, program in self._release.programs.items():
            account = self._account(name)
            is_ours = host.comment_of(account) == self._comment(name)
            if not is_ours:
                self._require_unused(name, adopts_data=name in leaves_data)
            for key, port in program_checks.fixed_ports(program):
                if port not in own_ports:
                    program_checks.require_free(program, key, port)
            if schedule := program.times:
                is_plain = re.fullmatch(r"[\w *:,./~+-]+", schedule, re.ASCII)
                command = "systemd-analyze", "calendar", "--", schedule
                if not is_plain or host.run(*command, check=False).returncode:
                    fix = 'Write a time such as "03:00" or "Mon *:00", as in systemd.time(7).'
                    raise program.invalid("schedule", f"The schedule is invalid. {fix}")

    def trial(self, name: str) -> Trial:
        states = _states_of(self._trials[name].replicas)
        is_job = self._trials[name].record.kind == "job"
        for state in states.values():
            if state["ActiveState"] in ("failed", "inactive") and not state.get("Job"):
                return Trial("failed", _ending_of(state))
        found = {each["ActiveState"] for each in states.values()}
        if is_job:
            return Trial("done" if found == {"active"} else "running")
        return Trial("running" if found <= {"active"} else "waiting")

    def last_output(self, name: str) -> list[str]:
        """Return the log of a new replica, preferably of one that has ended."""
        states = _states_of(self._trials[name].replicas)
        unit = min(states, key=lambda unit: states[unit]["ActiveState"] == "active", default="")
        return host.journal_lines(unit, _LOG_LINES) if unit else []

    # Changing

    def begin(self, key: str) -> None:
        """Create the users, keep ``.env`` from them, and undo an interrupted deploy."""
        for each in self._private.parent, self._private:
            each.mkdir(0o700, exist_ok=True)
        if key:
            host.write_file(self._private / "key", key, 0o600)
        if (file := self._release.folder / variables.ENV_FILE).is_file():
            file.chmod(file.stat().st_mode & 0o700)
        for name in self._release.programs:
            account = self._account(name)
            host.ensure_user(account, self._comment(name), str(units.cache_folder(account)))
        # The team may have stopped a program that leaves this machine, to copy its data.
        with_data = {name for name, each in self.accepted().items() if each.has_data}
        self._moving = with_data.difference(self._release.programs)
        self._remove_leftovers(None)
        self._start_accepted(self._release.programs)

    def store_token(self, name: str, connection_string: str, *, is_new: bool) -> None:
        host.write_file(self._private / f"{name}.token", f"WAYPOST={connection_string}\n", 0o600)
        if is_new and (before := self.accepted().get(name)) and before.kind != "job":
            # systemd copies a credential only at the start.
            _systemctl("try-restart", units.booted_units(self._account(name), before))

    def store_note(self, topic: str, name: str, names: tuple[str, ...]) -> None:
        note = {key: each for key, each in (self.note(topic) | {name: names}).items() if each}
        host.write_file(self._private / f"{topic}.json", msgspec.json.encode(note).decode(), 0o600)

    def start(self, name: str, version: str) -> list[str]:
        """Start the trial of a version, and return the ids of all its instances."""
        program, account = self._release.programs[name], self._account(name)
        before = self.accepted().get(name)
        is_same = before is not None and before.version == version
        history = self.histories().get(name, ())
        record = Accepted(
            kind=program.kind,
            version=version,
            # Only this folder's code has been judged, and a rejected folder may soon be deleted.
            folder=before.folder if before and is_same else str(self._release.folder),
            replicas=program.replicas,
            has_data=program.table.data,
            is_scheduled=bool(program.schedule),
            prerequisites=self._release.wanted[name].prerequisites,
            history=tuple(dict.fromkeys((*history, version)))[-_HISTORY_MAX:],
        )
        if not is_same:
            self._save_files(name, version)
        running = units.booted_units(account, before) if before else []
        stops_first = local_of(self._release, name).stops_first or (before and before.has_data)
        rivals = running if stops_first and not is_same else []
        self._trials[name] = candidate = _Candidate(record, {})
        for number, unit in enumerate(units.replica_names(account, version, record.replicas), 1):
            if unit not in running:
                candidate.replicas[unit] = replica = self._replica(name, record, number)
                text = units.service_text(replica, is_trial=True, rivals=rivals)
                host.write_file(self._units / unit, text)
        host.run("systemctl", "daemon-reload")
        if not record.is_scheduled:
            _systemctl("start", candidate.replicas, "--no-block")
        return [self._instance_id(version, number + 1) for number in range(record.replicas)]

    def accept(self, name: str) -> None:
        """Make a trial permanent, and stop the program's other units."""
        (record, replicas), account = self._trials[name], self._account(name)
        for unit, replica in replicas.items():
            host.write_file(self._units / unit, units.service_text(replica, is_trial=False))
            if schedule := self._release.programs[name].times:
                mark = Mark(self._source, name, record.version)
                host.write_file(
                    (self._units / unit).with_suffix(".timer"), units.timer_text(mark, schedule)
                )
        # The team has just copied the folder, and the next boot depends on it.
        host.run("sync", "--file-system", record.folder)
        target = self._units / f"{account}.target"
        self._link_of(target.name).parent.mkdir(exist_ok=True)
        if not self._link_of(target.name).is_symlink():
            self._link_of(target.name).symlink_to(Path("/", target.relative_to(self._root)))
            host.run("sync", str(self._link_of(target.name).parent))
        host.write_file(target, units.target_text(self._source, name, record))
        del self._trials[name]
        self._remove_leftovers(name)
        self._start_accepted([name])

    def suspend(self, name: str) -> None:
        """Stop a program that moves to another machine."""
        _systemctl("stop", units.booted_units(self._account(name), self.accepted()[name]))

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
        target = f"{self._account(name)}.target"
        _systemctl("stop", [target])
        for each in self._units / target, self._link_of(target), self._private / f"{name}.token":
            each.unlink(missing_ok=True)
        self._remove_leftovers(name)

    def _start_accepted(self, names: Collection[str]) -> None:
        for name, accepted in self.accepted().items():
            if name in names:
                account = self._account(name)
                _systemctl("start", [f"{account}.target", *units.booted_units(account, accepted)])

    def _remove_leftovers(self, program: str | None) -> None:
        """Remove the units of a program, or of all, that are neither accepted nor on trial."""
        host.run("systemctl", "daemon-reload")
        marks = {k: v for k, v in self._marks().items() if program in (None, v.program)}
        accepted = self.accepted()
        needed = [unit for each in self._trials.values() for unit in each.replicas]
        for name, each in accepted.items():
            needed += units.booted_units(self._account(name), each)
        kept = {Path(unit).stem for unit in needed}  # A timer and its service share the stem.
        others = [k for k, mark in marks.items() if not mark.accepted and Path(k).stem not in kept]
        _systemctl("stop", [unit for unit in others if unit.endswith(".timer")])
        for unit, state in _states_of(unit for unit in others if marks[unit].runs_to_end).items():
            before = accepted.get(marks[unit].program)
            is_recorded = before is not None and marks[unit].version in before.history
            is_unrecorded = state["ActiveState"] == "active" and not (is_recorded or program)
            if state["ActiveState"] == "activating" or state.get("Job") or is_unrecorded:
                others.remove(unit)
        self._delete(others)
        in_use = {f"{mark.program}@{mark.version}" for mark in self._marks().values()}
        for file in self._private.glob("*@*"):
            if file.stem not in in_use:
                file.unlink()

    def _delete(self, names: list[str]) -> None:
        # Without its file, a unit would lose the settings that let it drain.
        _systemctl("stop", names)
        _systemctl("reset-failed", names, check=False)
        for unit in names:
            (self._units / unit).unlink()
            # After a rollback, an old stamp would make a timer catch up at once.
            (self._root / f"var/lib/systemd/timers/stamp-{unit}").unlink(missing_ok=True)
        if names:
            host.run("systemctl", "daemon-reload")

    def _save_files(self, name: str, version: str) -> None:
        """Keep the definition of a version, so that a later edit cannot change it unjudged."""
        values, account = self._release.programs[name].from_env_file, self._account(name)
        saved = self._private / f"{name}@{version}"
        host.write_file(Path(f"{saved}.toml"), self._release.text, 0o640, account)
        host.write_file(Path(f"{saved}.env"), variables.env_file_text(values), 0o640, account)

    def _replica(self, name: str, record: Accepted, number: int) -> Replica:
        program, folder = self._release.programs[name], Path(record.folder)
        options = ["--file", str(folder / DEFAULT_FILE), "--version", record.version]
        values = variables_of(folder, self._source, name, program)
        ports = [port for _, port in program_checks.fixed_ports(program)]
        if program.kind == "service":
            # Callers cannot learn another port while the registry is down, so the unit fixes it.
            ports.append(int(program.options.get("port") or self._free_port(ports)))
            values["PORT"] = str(ports[-1])
            options += "--id", self._instance_id(record.version, number)
            if str(program.options.get("mtls_port")) == "0":
                ports.append(self._free_port(ports))
                options += "--mtls-port", str(ports[-1])
        saved = self._private / f"{name}@{record.version}"
        saved_files = {str(folder / DEFAULT_FILE): f"{saved}.toml"}
        if (folder / variables.ENV_FILE).is_file():
            saved_files[str(folder / variables.ENV_FILE)] = f"{saved}.env"
        return Replica(
            mark=Mark(self._source, name, record.version, tuple(ports), program.kind == "job"),
            kind=program.kind,
            is_scheduled=record.is_scheduled,
            has_data=record.has_data,
            folder=record.folder,
            command=(sys.executable, "-P", "-m", "waypost", "run", *options, program.name),
            variables=values,
            token_file=str(self._private / f"{name}.token"),
            saved_files=saved_files,
            after=tuple(self._predecessors(name, record)),
            stop_s=program.stop_s,
        )

    def _predecessors(self, name: str, record: Accepted) -> Iterator[str]:
        if record.kind == "job":  # An earlier version's run may still be going on.
            for unit, mark in self._marks().items():
                if mark.program == name and mark.runs_to_end and mark.version != record.version:
                    yield unit
        # A database stops after its clients. Any further order could form a cycle across releases.
        for each in () if record.has_data else record.prerequisites:
            if self._release.wanted[each].has_data:
                yield f"{self._account(each)}.target"

    def _free_port(self, taken: Collection[int]) -> int:
        used = {port for _, mark in self._all_marks() for port in mark.ports}.union(taken)
        for port in _PORTS:
            if port not in used and not program_checks.is_in_use(port):
                return port
        raise Rejected(f"The ports {_PORTS[0]} to {_PORTS[-1]} are all in use. Stop some programs.")

    def _require_unused(self, name: str, *, adopts_data: bool) -> None:
        program, account = self._release.programs[name], self._account(name)
        target, data = f"{account}.target", units.data_folder(account)
        if (
            host.comment_of(account) is not None
            or account == Path(_PRIVATE).name
            or os.path.lexists(self._root / units.cache_folder(account).relative_to("/"))
            or _states_of([target])[target]["LoadState"] != "not-found"
        ):
            message = f"A user, a folder or a unit named {account} has another purpose."
            raise program.invalid("", f"{message} Rename the program or the source.")
        # systemd would give the folder to the program.
        if os.path.lexists(self._root / data.relative_to("/")) and not adopts_data:
            fix = f"If it has this program's data, add --leave-data {name}."
            raise program.invalid("", f"{data} exists. {fix} Otherwise, rename the program.")

    def _all_marks(self) -> Iterator[tuple[str, Mark]]:
        for path in sorted(self._units.iterdir()):
            is_unit = path.suffix in (".service", ".target", ".timer")
            if (
                is_unit
                and path.is_file()
                and (mark := units.mark_in(path.read_text(errors="replace")))
            ):
                yield path.name, mark

    def _marks(self) -> dict[str, Mark]:
        return {unit: mark for unit, mark in self._all_marks() if mark.source == self._source}

    def _read(self, name: str) -> str:
        return file.read_text() if (file := self._private / name).exists() else ""

    def _link_of(self, target: str) -> Path:
        return self._units / "multi-user.target.wants" / target

    def _account(self, name: str) -> str:
        return units.account_of(self._source, name)

    def _comment(self, name: str) -> str:
        return f"{name} of {self._source}"

    def _instance_id(self, version: str, number: int) -> str:
        return f"{self._machine}-{version}-{number}"


def _systemctl(action: str, names: Iterable[str], *options: str, check: bool = True) -> None:
    if names := list(names):
        host.run("systemctl", action, *options, "--", *names, check=check)


def _states_of(names: Iterable[str]) -> dict[str, dict[str, str]]:
    if not (names := list(names)):
        return {}
    keys = "LoadState,ActiveState,Job,Result,ExecMainCode,ExecMainStatus"
    blocks = host.run("systemctl", "show", f"--property={keys}", "--", *names).stdout.split("\n\n")
    return {
        name: dict(re.findall(r"^(\w+)=(.*)$", block, re.MULTILINE))
        for name, block in zip(names, blocks, strict=True)
    }


def _ending_of(state: dict[str, str]) -> str:
    assert sys.platform != "win32"
    if state["Result"] == "oom-kill":
        return "ran out of memory"
    if state["ExecMainCode"] == str(os.CLD_EXITED):
        return f"exited with code {state['ExecMainStatus']}"
    if state["ExecMainCode"] in (str(os.CLD_KILLED), str(os.CLD_DUMPED)):
        return f"was killed by signal {state['ExecMainStatus']}"
    return "has ended"
