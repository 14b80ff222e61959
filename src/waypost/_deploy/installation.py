"""The units, users and files of one application on this machine.

Each replica of a program is a systemd unit. Each program also has a systemd *target*, which lists
the units that a boot starts. Every unit file contains a ``Mark``, which names its program, its
version and its *source*, which is the application's name in the registry.

A new version begins as a *trial*: it runs, but no target lists it. If the deploy finds it healthy,
the version is *accepted*, which means that the program's target now lists and describes it.

A unit that is neither accepted nor on trial is a *leftover*. Each deploy begins by removing the
leftovers, so an interrupted deploy needs no other repair.

A job without a schedule is a *one-time job* (``runs_once``). The deploy runs it to its end, and no
boot starts it, so it needs neither a unit nor its release folder after it has been accepted.
"""

import os
import sys
import threading
import time
from collections.abc import Collection, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._application import program_checks
from waypost._application.excerpts import SEARCHED_LINES, excerpt_of
from waypost._application.files import DEFAULT_FILE
from waypost._application.programs import INVALID_SCHEDULE
from waypost._application.variables import env_file_text
from waypost._deploy import env_files, restarts, units
from waypost._deploy import systemd_host as host
from waypost._deploy.locks import machine_lock
from waypost._deploy.messages import (
    BOOT_S,
    PROGRESS_S,
    STEADY_S,
    AcceptedVersion,
    Beginning,
    LocalSpec,
    OngoingRun,
    Trial,
)
from waypost._deploy.record import namespace_change
from waypost._deploy.state import STATE_NAME, MachineState
from waypost._deploy.survey import ReleaseFolder, local_spec_of, stops_first, variables_of
from waypost._deploy.systemctl import UnitState, reload_units, states_of, systemctl
from waypost._deploy.units import Mark, UnitSpec
from waypost._deploy.volumes import Volumes
from waypost._os.terminal import warn
from waypost._protocol.exact_version import exact_version
from waypost._protocol.native.applications import Confirmation, environment_of, instance_id_of
from waypost._protocol.native.programs import KILLED_AT_STOP
from waypost.errors import Rejected

_PORTS: Final = range(20_000, 30_000)
"""The ports for replicas, which are below those that Linux gives to outgoing connections."""


class _Candidate(NamedTuple):
    """A version that is on trial."""

    record: AcceptedVersion
    units: dict[str, UnitSpec]
    """The new units by name."""


class _Acceptance(NamedTuple):
    """The replicas of a program that this deploy has started and accepted."""

    units: list[str]
    time_s: float
    """The Unix time of the acceptance."""
    earlier_crash: str
    """The description of a crash just before the acceptance, or "" if there was none.

    ``accept`` starts a crashed replica again, after which systemd no longer shows the crash.
    """


class Installation:
    """Changes the programs of a release on this machine, whose files are below ``root``.

    A deploy calls ``begin`` once. For each program that changes, ``start`` adds an entry to
    ``_trials``, and ``accept`` replaces it with one in ``_acceptances``. The old units then drain
    in the background, and the deploy calls ``finish_stop`` until they have ended. After a failure,
    it calls ``end_trials`` and ``withdraw`` to return to the accepted versions.
    """

    def __init__(self, release: ReleaseFolder, machine: str, root: Path) -> None:
        self._release = release
        self._source = release.source
        self._namespace = release.namespace
        self._machine = machine

        self._root = root
        self._units = root / "etc/systemd/system"
        self.state = MachineState(root, release.source)
        self._volumes = Volumes(release, root)

        self._trials = dict[str, _Candidate]()
        self._acceptances = dict[str, _Acceptance]()
        self._moving = set[str]()
        """The programs with data that leave this machine."""
        self._displaced = set[str]()
        """The old units that must stop before a trial starts. ``withdraw`` starts them again."""
        self._stops = dict[str, set[str]]()
        """The units of each program whose stop has begun, until ``finish_stop`` sees its end."""
        self._killed = set[str]()
        """The versions whose kill has been reported."""
        self._deploy = 0
        """The number of this deploy, which ``begin`` sets."""
        self._revision = 0
        """The revision of the release folder, which ``begin`` sets."""

    # Reading

    def accepted(self) -> dict[str, AcceptedVersion]:
        """Return the accepted version of each program, as its target describes it."""
        return {mark.program: mark.accepted for mark in self._marks().values() if mark.accepted}

    def confirmed(self) -> dict[str, int]:
        """Return for each accepted program the latest deploy that wanted it to run here."""
        numbers = dict[str, int]()
        for name, accepted in self.accepted().items():
            if confirmation := self.state.confirmation(name, accepted.version):
                numbers[name] = confirmation.deploy
        return numbers

    def folders(self) -> list[str]:
        """Return the release folders that a boot needs."""
        versions = self.accepted().values()
        return sorted({accepted.folder for accepted in versions if not accepted.runs_once})

    def folders_of_others(self) -> list[str]:
        """Return the folders beside this release that others use, such as its staging copy."""
        folders = set[Path]()
        for _, mark in self._all_marks():
            is_foreign = mark.source != self._source
            if is_foreign and mark.accepted and not mark.accepted.runs_once:
                folders.add(Path(mark.accepted.folder))

        return [str(folder) for folder in folders if folder.parent == self._release.path.parent]

    def damaged(self) -> tuple[str, ...]:
        """Return the programs whose release folders have changed since they were accepted."""
        manifests = self.state.manifests

        names = list[str]()
        for name, accepted in self.accepted().items():
            if accepted.runs_once:
                continue
            if not manifests.holds_release(Path(accepted.folder), accepted.revision):
                names.append(name)
        return tuple(names)

    def unrecorded_runs(self) -> dict[str, dict[str, str]]:
        """Return the runs of one-time jobs that go on or have succeeded, but are not accepted.

        The result maps each program to its runs, as versions by job key.
        """
        marks = {unit: mark for unit, mark in self._leftovers(program=None).items() if mark.job_key}

        runs = dict[str, dict[str, str]]()
        for unit, state in states_of(marks).items():
            if not state.has_ended:
                mark = marks[unit]
                runs.setdefault(mark.program, {})[mark.job_key] = mark.version
        return runs

    def ongoing_runs(self, name: str) -> list[OngoingRun]:
        """Return the processes of all versions of a job, without those that wait for their turn."""
        marks = self._marks()
        jobs = [unit for unit, mark in marks.items() if mark.program == name and mark.runs_to_end]
        running = [unit for unit, state in states_of(jobs).items() if state.is_activating]
        return [OngoingRun(marks[unit].version, unit) for unit in running]

    def local_spec(self, name: str) -> LocalSpec:
        has_data_folder = self._exists(units.data_folder(self._account(name)))
        spec = local_spec_of(self._release, name, has_data_folder=has_data_folder)
        return replace(
            spec, has_user=self._has_user(name), missing_volumes=self._volumes.missing(name)
        )

    def check(self) -> None:
        """Raise an error if a program would take a name or a port that is not its own."""
        for mark in self._marks().values():
            if mark.namespace != self._namespace:
                raise namespace_change(self._source, mark.namespace, self._namespace)

        own_ports = set[int]()
        for mark in self._marks().values():
            own_ports.update(mark.ports)

        for name, program in self._release.programs.items():
            if not self._has_user(name):
                self._require_unused(name)

            for key, port in program_checks.fixed_ports(program):
                if port not in own_ports:
                    self._require_free(name, key, port)

            if program.times and not _is_calendar_event(program.times):
                raise program.invalid("schedule", INVALID_SCHEDULE)

        self._volumes.check()

    def trial(self, name: str) -> Trial:
        """Return the state of a program's new units, and warn about old ones that were killed."""
        self._report_kills(self._displaced & self._marks().keys())

        candidate = self._trials[name]
        states = states_of(candidate.units).values()
        for state in states:
            if state.has_ended:
                program = self._release.programs[name]
                ending = program.timeout_ending(state.exit_code, state.uptime_s) or state.ending
                return Trial("failed", ending)

        are_active = all(state.is_active for state in states)
        if candidate.record.kind == "job":  # A job's unit becomes active once it has succeeded.
            return Trial("done" if are_active else "running")
        return Trial("running" if are_active else "waiting")

    def fault(self, name: str) -> str:
        """Return what is wrong with an accepted version's units, such as "is starting", or ""."""
        accepted = self.accepted()[name]
        for state in states_of(self._booted_units(name, accepted)).values():
            if not state.is_active:
                return state.ending

            # A service is normally checked through its health in the registry, which does not show
            # repeated crashes. After a restart, it must therefore stay up as long as a worker.
            must_stay_up = accepted.kind == "worker" or state.restarts > 0
            if must_stay_up and state.uptime_s < STEADY_S:
                return "keeps restarting" if state.restarts else "is starting"
        return ""

    def is_starting(self, name: str) -> bool:
        """Return True if an accepted replica has only just started, and has not crashed since."""
        for state in states_of(self._booted_units(name, self.accepted()[name])).values():
            is_young = state.is_active and state.uptime_s < BOOT_S
            if (state.is_starting or is_young) and not state.restarts:
                return True
        return False

    def crash(self, name: str) -> str:
        """Describe a crash among the replicas that this deploy has started and accepted.

        The result is a phrase such as "exited with code 1", or "" if no replica has crashed.
        """
        acceptance = self._acceptances[name]
        for unit, state in states_of(acceptance.units).items():
            if not state.is_active:
                return state.ending
            if state.restarts:
                # systemd has restarted the replica, so only the journal still shows the cause. It
                # has no entry about an exit with code 0.
                return host.logged_ending(unit, acceptance.time_s) or "has exited"
        return acceptance.earlier_crash

    def last_output(self, name: str) -> list[str]:
        """Return the log of a new replica, preferably of one that has ended."""
        states = states_of(self._trials[name].units)
        if not states:
            return []

        inactive = [unit for unit, state in states.items() if not state.is_active]
        unit = inactive[0] if inactive else next(iter(states))
        return excerpt_of(host.journal_lines(unit, SEARCHED_LINES))

    # Changing

    def begin(self, beginning: Beginning, key: str) -> None:
        """Create the users, undo an interrupted deploy, and confirm the programs that stay."""
        self._deploy = beginning.deploy
        self._revision = beginning.revision

        self.state.create(key)
        self.state.manifests.store(self._release.path, beginning.revision)
        known_folders = *beginning.folders, *self.folders(), str(self._release.path)
        unique_folders = dict.fromkeys(Path(folder) for folder in known_folders)
        self.state.manifests.prune(list(unique_folders))

        env_files.make_private(self._release.path, environment_of(self._source))

        for name in self._release.programs:
            account = self._account(name)
            host.ensure_user(account, self._comment(name), str(units.cache_folder(account)))

        self._volumes.create()
        if hidden := self._volumes.hidden_files():
            _tell(
                f"{self._machine}: A volume hides the release's {hidden[0]}, because only a new "
                "volume gets the release's files. Copy it into the volume, or move it elsewhere."
            )

        # The user may have stopped a program that leaves this machine, in order to copy its data.
        # Remember these programs, so that ``withdraw`` does not start them.
        with_data = {name for name, accepted in self.accepted().items() if accepted.has_data}
        self._moving = with_data.difference(self._release.programs)

        self._remove_leftovers(program=None)

        accepted = self.accepted()
        for name in beginning.confirmed:
            self._confirm(name, accepted[name])

    def restart(self, name: str) -> bool:
        """Give a program its new token. Return False for a job, or if it has no intact version."""
        accepted = self._startable([name]).get(name)
        if accepted is None or accepted.kind == "job":
            return False

        # systemd copies a credential only at the start. The deploy later checks the result.
        systemctl("try-restart", self._booted_units(name, accepted), check=False)
        return True

    def start_stopped(self, names: Collection[str]) -> list[str]:
        """Run some accepted programs, and return those that had a unit that was not running."""
        started = list[str]()
        for name, accepted in self._startable(names).items():
            booted = self._booted_units(name, accepted)
            if any(state.has_ended for state in states_of(booted).values()):
                started.append(name)

            # A program that cannot start must not block its own fix.
            systemctl("start", [self._target(name), *booted], check=False)
        return started

    def start(self, name: str, version: str, job_key: str) -> None:
        """Start the trial of a version. ``job_key`` is "" unless the program is a one-time job.

        The old units normally keep running during the trial. If the version is already accepted,
        only the additional replicas start.
        """
        before = self.accepted().get(name)
        record = self._record_of(name, version, job_key, before)
        running = [] if before is None else self._booted_units(name, before)

        rivals = list[str]()
        if not _only_scales(before, version):
            self._save_files(name, version)
            if self._must_stop_first(name, before):
                rivals = running
                self._displaced.update(rivals)

        self._extend_stop(name, running)

        candidate = _Candidate(record, units={})
        self._trials[name] = candidate
        self._write_trial_units(name, candidate, running=running, rivals=rivals)

        reload_units()
        if not record.is_scheduled:
            systemctl("start", candidate.units, "--no-block")

    def _must_stop_first(self, name: str, before: AcceptedVersion | None) -> bool:
        """Return True if the old and the new version would share data or a port."""
        had_data = before is not None and before.has_data
        return had_data or stops_first(self._release.programs[name])

    def _write_trial_units(
        self, name: str, candidate: _Candidate, *, running: list[str], rivals: list[str]
    ) -> None:
        """Write the units of the replicas that are not ``running``, and add them to ``candidate``.

        ``rivals`` are the old units that systemd must stop before it starts the new ones.
        """
        record = candidate.record
        unit_names = units.replica_names(self._account(name), record.version, record.replicas)
        for unit in unit_names:
            self._volumes.prepare_replica(name, unit, Path(record.folder))

        # A port counts as taken once a unit file names it. The lock keeps other deploys from
        # choosing the same port before the file has been written.
        with machine_lock(self._root):
            for number, unit in enumerate(unit_names, 1):
                if unit in running:
                    continue

                spec = self._unit_spec(name, record, unit, number)
                candidate.units[unit] = spec
                text = units.service_text(spec, is_trial=True, rivals=rivals)
                self.state.store_owner(spec.mark)
                host.write_file(self._units / unit, text)

    def accept(self, name: str) -> AcceptedVersion:
        """Make a trial permanent, and begin to stop the program's other units."""
        candidate = self._trials[name]
        record = candidate.record
        schedule = self._release.programs[name].times

        for unit, spec in candidate.units.items():
            file = self._units / unit
            host.write_file(file, units.service_text(spec, is_trial=False))
            if record.runs_once:  # Its unit is removed, but 'waypost exec' needs the settings.
                copy = self.state.saved_file(name, record.version, "unit")
                host.write_file(copy, file.read_bytes(), 0o600)
            if schedule:
                mark = Mark(self._source, name, record.version, namespace=self._namespace)
                timer = units.timer_text(mark, schedule)
                host.write_file(file.with_suffix(".timer"), timer)

        # The user has just copied the folder here. The next boot needs it, so write it to disk.
        host.run("sync", "--file-system", record.folder)
        self._confirm(name, record)
        self._enable(self._target(name))
        target_text = units.target_text(self._source, name, record, self._namespace)
        host.write_file(self._units / self._target(name), target_text)

        # A replica may have crashed since the deploy last looked at the trial.
        earlier_crash = self.trial(name).why
        self._acceptances[name] = _Acceptance(list(candidate.units), time.time(), earlier_crash)
        del self._trials[name]

        self._begin_stop(self._prepare_removal(name))
        self._start_accepted([name])
        return record

    def suspend(self, name: str) -> None:
        """Begin to stop a program that moves to another machine."""
        self._begin_stop(self._booted_units(name, self.accepted()[name]))

    def end_trials(self) -> list[str]:
        """Begin to stop all trials, and return the programs that need ``finish_stop``."""
        self._trials.clear()

        # Leave the jobs to ``withdraw``, which keeps the runs that go on or are not yet recorded.
        leftovers = self._leftovers(program=None)
        jobs = {mark.program for mark in leftovers.values() if mark.runs_to_end}
        units_to_stop = [unit for unit, mark in leftovers.items() if mark.program not in jobs]
        self._begin_stop(units_to_stop)
        return sorted(name for name in self._stops if name not in jobs)

    def finish_stop(self, name: str) -> list[str]:
        """Return the versions of a program that are still stopping. If none is, clean up."""
        states = states_of(sorted(self._stops.get(name, ())))
        stopping = [unit for unit, state in states.items() if state.is_stopping]
        if stopping:
            marks = self._marks()
            return [marks[unit].version for unit in stopping]

        # Someone may have started a unit again, so each one is stopped once more. The removal below
        # does that for the leftovers, but not for the accepted units that ``suspend`` has stopped.
        leftovers = self._leftovers(name)
        suspended = sorted(unit for unit in states if unit not in leftovers)
        self._stop(suspended)

        self._stops.pop(name, None)
        self._remove_leftovers(name)
        return []

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions whose data is not in use elsewhere."""
        self._trials.clear()
        self._remove_leftovers(program=None)
        self._start_accepted(self._startable(self.accepted().keys() - self._moving))

        # A version that ran before this deploy runs again, even if its folder has changed.
        systemctl("start", sorted(self._displaced & self._marks().keys()), check=False)

    def resume(self, names: Collection[str]) -> None:
        """Confirm and run some accepted programs."""
        for name in names:
            self._confirm(name, self.accepted()[name])
        self._start_accepted(names)

    def remove(self, name: str) -> None:
        """Begin to remove a program, but neither its data nor the user that owns the data."""
        target = self._target(name)
        systemctl("stop", [target])  # This does not wait for its units.
        for file in self._units / target, self._link_of(target), self.state.token_file(name):
            file.unlink(missing_ok=True)
        self._begin_stop(self._prepare_removal(name))

    def remove_remains(self) -> None:
        """Delete the units and the tokens of the programs that no deploy has accepted."""
        self._delete(list(self._leftovers(program=None)))
        self.state.keep_only(())
        self.state.delete_tokens()

    def _confirm(self, name: str, accepted: AcceptedVersion) -> None:
        """Write a version's *confirmation*, and create its data folder.

        The confirmation is a file with the number of the latest deploy that wanted it to run here.
        """
        if accepted.has_data:  # A later deploy looks for the folder, even if a job has never run.
            folder = units.data_folder(self._account(name)).relative_to("/")
            (self._root / folder).mkdir(0o700, exist_ok=True)

        if not accepted.runs_once:
            confirmation = Confirmation(
                source=self._source,
                program=name,
                machine=self._machine,
                version=accepted.version,
                deploy=self._deploy,
            )
            self.state.store_confirmation(confirmation)

    def _startable(self, names: Collection[str]) -> dict[str, AcceptedVersion]:
        """Return those of some accepted programs whose release folders are unchanged."""
        intact = set(names).difference(self.damaged())
        return {name: accepted for name, accepted in self.accepted().items() if name in intact}

    def _enable(self, target: str) -> None:
        """Make a boot start a target."""
        link = self._link_of(target)
        link.parent.mkdir(exist_ok=True)
        if not link.is_symlink():
            link.symlink_to(Path("/", self._units.relative_to(self._root), target))
            host.run("sync", str(link.parent))

    def _start_accepted(self, names: Collection[str]) -> None:
        for name, accepted in self.accepted().items():
            if name in names:
                systemctl("start", [self._target(name), *self._booted_units(name, accepted)])

    # Stopping

    def _extend_stop(self, name: str, running: Collection[str]) -> None:
        """Give the old version the new one's time to stop, if that is longer."""
        for unit in running:
            file = self._units / unit
            text = file.read_text()
            extended = units.with_stop_timeout(text, self._release.programs[name].stop_s)
            if extended != text:
                host.write_file(file, extended)

    def _begin_stop(self, names: Collection[str]) -> None:
        """Let some units drain, while the deploy goes on watching its other programs."""
        marks = self._marks()
        for unit in names:
            self._stops.setdefault(marks[unit].program, set()).add(unit)
        systemctl("stop", names, "--no-block")

    def _stop(self, names: Collection[str]) -> None:
        """Stop some units. Say so if that takes long, or if a program has to be killed."""
        # The cleanup after an interruption is not a step, so the command shows no progress for it.
        subject = ", ".join(self._titles_of(names))
        with _reminders(f"{self._machine}: Waiting for {subject} to stop"):
            systemctl("stop", names)
        self._report_kills(names)

    def _titles_of(self, names: Collection[str]) -> list[str]:
        """Return the program and version of some units, as in "api 1.2", without duplicates."""
        marks = self._marks()
        return sorted({f"{marks[unit].program} {marks[unit].version}" for unit in names})

    def _report_kills(self, names: Collection[str]) -> None:
        """Warn once about each version that had to be killed because its stop timed out."""
        killed = [unit for unit, state in states_of(names).items() if state.has_timed_out]
        for title in self._titles_of(killed):
            if title in self._killed:
                continue

            self._killed.add(title)
            _tell(
                f"{self._machine}: {title} {KILLED_AT_STOP}. Its unfinished work may be lost. "
                "Raise drain in its table, or set the stop_signal that it obeys."
            )

    # Leftovers

    def _remove_leftovers(self, program: str | None) -> None:
        """Remove the units of a program, or of all, that are neither accepted nor on trial."""
        self._delete(self._prepare_removal(program))
        self.state.keep_only((mark.program, mark.version) for mark in self._marks().values())
        self._volumes.keep_temporary_of(self._marks())

    def _prepare_removal(self, program: str | None) -> list[str]:
        """Stop the timers among the leftovers, and return the leftovers that may be deleted.

        A job's run that still goes on is never among them. If ``program`` is None, the cleanup
        covers all programs, as at the start of a deploy or after its failure. It then also keeps
        each run that has succeeded without being accepted, because the unit is the only evidence
        of that success.
        """
        reload_units()
        leftovers = self._leftovers(program)
        systemctl("stop", [unit for unit in leftovers if unit.endswith(".timer")])

        is_full_cleanup = program is None
        jobs = [unit for unit, mark in leftovers.items() if mark.runs_to_end]
        for unit, state in states_of(jobs).items():
            is_unrecorded = self._is_unrecorded_success(leftovers[unit], state)
            if _is_ongoing_run(leftovers[unit], state) or (is_unrecorded and is_full_cleanup):
                del leftovers[unit]
        return list(leftovers)

    def _leftovers(self, program: str | None) -> dict[str, Mark]:
        """Return the units of a program, or of all, that are neither accepted nor on trial."""
        needed = list[str]()
        for candidate in self._trials.values():
            needed += candidate.units
        for name, accepted in self.accepted().items():
            needed += self._booted_units(name, accepted)
        needed_stems = {Path(unit).stem for unit in needed}  # A timer shares its service's stem.

        leftovers = dict[str, Mark]()
        for unit, mark in self._marks().items():
            is_needed = mark.accepted is not None or Path(unit).stem in needed_stems
            if not is_needed and program in (None, mark.program):
                leftovers[unit] = mark
        return leftovers

    def _is_unrecorded_success(self, mark: Mark, state: UnitState) -> bool:
        """Return True if a job's run has succeeded, but its version is not the accepted one."""
        has_succeeded = state.is_active  # A job's unit becomes active when its process succeeds.
        if not has_succeeded:
            return False

        accepted = self.accepted().get(mark.program)
        return accepted is None or mark.version != accepted.version

    def _delete(self, names: list[str]) -> None:
        if not names:
            return

        # Without its file, a unit would lose the settings that let it drain.
        self._stop(names)
        systemctl("reset-failed", names, check=False)

        for unit in names:
            (self._units / unit).unlink()
            # systemd keeps the time of a timer's last run in this file. If a rollback brought the
            # timer back, systemd would see missed runs and start the job at once.
            (self._root / f"var/lib/systemd/timers/stamp-{unit}").unlink(missing_ok=True)
        reload_units()

    # The settings of a new version

    def _record_of(
        self, name: str, version: str, job_key: str, before: AcceptedVersion | None
    ) -> AcceptedVersion:
        """Return the description that a version's target gets if the version is accepted."""
        replicas = self._release.programs[name].replicas
        spec = self._release.specs[name]
        if before is not None and _only_scales(before, version):
            # The version stays in its old folder, whose code has passed a trial. The new folder
            # may be deleted if this release is rejected.
            return replace(before, replicas=replicas, prerequisites=spec.prerequisites)

        if before is not None and restarts.is_restart(before.version, version):
            # A restart must run the accepted code, so it keeps the old folder too. If the program
            # sets its own version, this release may have other code under that same version.
            return replace(
                before,
                version=version,
                replicas=replicas,
                prerequisites=spec.prerequisites,
                build=exact_version(),
            )

        return AcceptedVersion(
            kind=spec.kind,
            version=version,
            folder=str(self._release.path),
            replicas=replicas,
            has_data=spec.has_data,
            is_scheduled=spec.is_scheduled,
            prerequisites=spec.prerequisites,
            revision=self._revision,
            build=exact_version(),
            job_key=job_key,
        )

    def _save_files(self, name: str, version: str) -> None:
        """Copy the definition of a version, so that no edit takes effect without a trial."""
        account = self._account(name)
        env_text = env_file_text(self._release.programs[name].from_env_file)
        host.write_file(
            self.state.saved_file(name, version, "toml"), self._release.text, 0o640, account
        )
        host.write_file(self.state.saved_file(name, version, "env"), env_text, 0o640, account)

    def _unit_spec(self, name: str, record: AcceptedVersion, unit: str, number: int) -> UnitSpec:
        """Return the settings of a replica's unit, choosing its ports. ``number`` counts from 1."""
        program = self._release.programs[name]
        folder = Path(record.folder)
        options = ["--file", str(folder / DEFAULT_FILE), "--version", record.version]
        volume_user = self._volumes.user_of(name)
        variables = variables_of(folder, self._account(name), program, volume_user)
        ports = [port for _, port in program_checks.fixed_ports(program)]

        if program.environment:
            options += "--namespace", program.environment

        if program.kind == "service":
            # Callers cannot learn another port while the registry is down, so the unit fixes it.
            port = program.options.get("port") or self._free_port(ports)
            ports.append(port)
            variables["PORT"] = str(port)
            options += "--id", instance_id_of(self._machine, record.version, number)

        if not record.runs_once:
            options += "--confirmation", str(self.state.confirmation_file(name, record.version))

        if program.options.get("mtls_port") == 0:  # 0 stands for any free port.
            mtls_port = self._free_port(ports)
            ports.append(mtls_port)
            options += "--mtls-port", str(mtls_port)

        saved_files = self._saved_files(name, record)
        mark = Mark(
            source=self._source,
            program=name,
            version=record.version,
            ports=tuple(ports),
            runs_to_end=program.kind == "job",
            job_key=record.job_key,
            namespace=self._namespace,
        )
        return UnitSpec(
            mark=mark,
            kind=program.kind,
            is_scheduled=record.is_scheduled,
            has_data=record.has_data,
            folder=record.folder,
            command=(sys.executable, "-P", "-m", "waypost", "run", *options, program.name),
            variables=variables,
            token_file=str(self.state.token_file(name)),
            saved_files=saved_files,
            after=tuple(self._predecessors(name, record)),
            stop_s=program.stop_s,
            volume_user=volume_user,
            writable_paths=self._volumes.mounts_of(name, unit, folder),
        )

    def _saved_files(self, name: str, record: AcceptedVersion) -> dict[str, str]:
        """Return the copy that a version sees in place of each file of its release."""
        folder = Path(record.folder)
        toml_copy = self.state.saved_file(name, record.version, "toml")
        env_copy = self.state.saved_file(name, record.version, "env")

        copies = {str(folder / DEFAULT_FILE): str(toml_copy)}
        for file in env_files.replaced_in(folder, self._release.programs[name].environment):
            copies[str(file)] = str(env_copy)
        return copies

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

    def _require_free(self, name: str, key: str, port: int) -> None:
        program = self._release.programs[name]
        owner = next((mark for _, mark in self._all_marks() if port in mark.ports), None)
        if owner is not None and program_checks.is_in_use(port):
            raise program.invalid(
                key,
                f"The port {port} belongs to {owner.program} of the application {owner.source}. "
                f"Give {name} other machines or another port. A variable lets either differ "
                "between environments.",
            )

        program_checks.require_free(program, key, port)

    def _require_unused(self, name: str) -> None:
        """Raise an error if the name for a program's new user already has another purpose."""
        program = self._release.programs[name]
        account = self._account(name)
        target = self._target(name)

        is_taken = (
            host.comment_of(account) is not None
            or account in (STATE_NAME, units.VOLUMES_NAME)
            or self._exists(units.cache_folder(account))
            or states_of([target])[target].exists
        )
        if is_taken:
            problem = f"A user, a folder or a unit named {account} has another purpose."
            raise program.invalid("", f"{problem} Rename the program or the source.")

    def _has_user(self, name: str) -> bool:
        return host.comment_of(self._account(name)) == self._comment(name)

    # Files and names

    def _all_marks(self) -> Iterator[tuple[str, Mark]]:
        """Yield the units of all applications, with their owners."""
        for path in sorted(self._units.iterdir()):
            if path.suffix not in (".service", ".target", ".timer") or not path.is_file():
                continue

            with suppress(FileNotFoundError):  # The deploy of another application may delete it.
                if mark := units.mark_in(path.read_text(errors="replace")):
                    yield path.name, mark

    def _marks(self) -> dict[str, Mark]:
        """Return the marks of this application's units, by the names of the units."""
        return {unit: mark for unit, mark in self._all_marks() if mark.source == self._source}

    def _exists(self, path: PurePosixPath) -> bool:
        return os.path.lexists(self._root / path.relative_to("/"))

    def _link_of(self, target: str) -> Path:
        return self._units / "multi-user.target.wants" / target

    def _account(self, name: str) -> str:
        """Return the name of a program's user, from which its units' names are derived."""
        return units.account_of(self._source, name)

    def _target(self, name: str) -> str:
        return f"{self._account(name)}.target"

    def _booted_units(self, name: str, accepted: AcceptedVersion) -> list[str]:
        return units.booted_units(self._account(name), accepted)

    def _comment(self, name: str) -> str:
        """Return the comment by which a deploy recognizes a user that it created for a program."""
        return f"{name} of {self._source}"


def _only_scales(before: AcceptedVersion | None, version: str) -> bool:
    """Return True if a version is already accepted, so that a deploy only changes its replicas."""
    return before is not None and before.version == version and not before.runs_once


def _is_ongoing_run(mark: Mark, state: UnitState) -> bool:
    """Return True if a job's process runs, or if a one-time job waits for its turn."""
    is_one_time = bool(mark.job_key)
    is_running = state.is_activating
    is_running_or_queued = state.is_starting
    return is_running_or_queued if is_one_time else is_running


def _tell(text: str) -> None:
    """Add a line to the command's output. The cleanup goes on if the command has ended."""
    with suppress(OSError):
        warn(text)


@contextmanager
def _reminders(text: str) -> Generator[None]:
    """Print a text with the elapsed time, at intervals during a block."""
    has_ended = threading.Event()

    def remind() -> None:
        elapsed_s = 0.0
        while not has_ended.wait(PROGRESS_S):
            elapsed_s += PROGRESS_S
            _tell(f"{text} ({elapsed_s:g} s).")

    threading.Thread(target=remind, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _is_calendar_event(schedule: str) -> bool:
    return host.run("systemd-analyze", "calendar", "--", schedule, check=False).returncode == 0
