"""Changes which versions of one application's programs are installed on this machine.

A unit begins on trial, may be accepted, and ends as a leftover. Each deploy begins by removing the
leftovers, so an interrupted deploy needs no other repair. A target is never a leftover.

The old units normally keep running during a trial. If both versions would use the same data or the
same port, systemd stops the old units first.

Only the units of a one-time job have a ``job_key``. Such a unit stores its success on disk
(``successes``), and a trial that finds its success there is done without a run.
"""

import os
import threading
import time
from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from waypost._apps.deploy import restarts, units
from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy.messages import (
    PROGRESS_S,
    AcceptedVersion,
    Beginning,
    Inheritance,
    LocalSpec,
    Trial,
    is_key_of_version,
)
from waypost._apps.deploy.on_machine import (
    env_files,
    memory_limits,
    migration,
    neighbors,
    reread_values,
    survey,
    timers,
)
from waypost._apps.deploy.on_machine.accepted_programs import AcceptedPrograms
from waypost._apps.deploy.on_machine.locks import machine_lock
from waypost._apps.deploy.on_machine.replica_settings import ReplicaSettings
from waypost._apps.deploy.on_machine.survey import ReleaseFolder, local_spec_of, stops_first
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.on_machine.volumes import Volumes
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.systemctl import UnitState, reload_units, states_of, systemctl
from waypost._apps.deploy.units import Mark, UnitSpec
from waypost._apps.file.excerpts import SEARCHED_LINES, excerpt_of
from waypost._apps.file.local_programs import LocalProgram
from waypost._base.os.machine_id import machine_id
from waypost._base.os.terminal import warn
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native.applications import Confirmation, environment_of
from waypost._base.protocol.native.programs import KILLED_AT_STOP, LOST_LOCK, LOST_LOCK_CODE

_NAMED_FILES_MAX: Final = 10
_REFUSAL_CODES: Final = 4, 64, 74, 126, 127  # How 'waypost run' exits after an error of its own


class _Candidate(NamedTuple):
    """A version that is on trial."""

    # The description that the machine stores if the version is accepted.
    described: AcceptedVersion

    units: dict[str, UnitSpec]


class _Acceptance(NamedTuple):
    """The replicas of a program that this deploy has started and accepted."""

    units: list[str]
    time_s: float  # The Unix time of the acceptance.
    # The description of a crash just before the acceptance, or "" if there was none. The acceptance
    # starts a crashed replica again, after which systemd no longer shows the crash.
    earlier_crash: str


class Installation:
    """Moves the units of a release between their states. The machine's files are below ``root``.

    A deploy calls ``begin`` once. For each program that changes, it calls ``prepare_trial`` and
    ``start_trials``, polls ``trial_status``, and then calls ``accept``. The old units stop in the
    background, and the deploy polls ``finish_stop`` until they have ended. After a failure, it
    calls ``end_trials`` and ``withdraw`` to return to the accepted versions.
    """

    def __init__(self, release: ReleaseFolder, machine: str, root: Path) -> None:
        self._release = release
        self._source = release.source
        self._machine = machine
        self._root = root

        self.machine_id = machine_id(root)
        self.state = MachineState(root, release.source)
        self._files = UnitFiles(root, release.source)
        self._volumes = Volumes(release, root)
        self._settings = ReplicaSettings(
            release, machine, root, self._files, self.state, self._volumes
        )
        self.accepted = AcceptedPrograms(
            release, machine, root, self._files, self.state, self._settings
        )

        # ``begin`` sets these four.
        self._deploy = 0  # The number of this deploy.
        self._record_id = ""
        self._revision = 0
        # The accepted programs with data that the release no longer places on this machine.
        self._leaving_with_data = set[str]()

        self._trials = dict[str, _Candidate]()  # The trials that are going on, by program.
        self._prepared = list[str]()  # The programs whose units are written, but not started.

        # Whether a prepared trial has changed a file that systemd may have read.
        self._needs_reload = False

        self._rivals = set[str]()  # The old units that systemd stops for the trials.

        # The trials that have ended with an acceptance, by program.
        self._acceptances = dict[str, _Acceptance]()

        # The units that stop in the background, by program. `finish_stop` removes them.
        self._draining = dict[str, set[str]]()

        # The versions whose kill has been reported, as in "api 1.2".
        self._reported_kills = set[str]()

        self._has_warned_of_ports = False

    # Before the first change

    def check(self) -> None:
        """Raise an error if a program would take another's name or port, or lose a secret."""
        survey.check_programs(self._release, self._files)
        migration.check_ports(self._release.programs, self._files)
        self._volumes.check()
        reread_values.check(self._release, self._files, self.state)

    def inheritance(self) -> Inheritance:
        """Return what this machine remembers of the deploys that wrote no record."""
        return self.state.inheritance() or migration.read_inheritance(self._files, self.state)

    def unused_volumes(self) -> tuple[str, ...]:
        return self._volumes.unused()

    def unrecorded_runs(self) -> dict[str, dict[str, str]]:
        """Return the runs of one-time jobs that go on or have succeeded, but are not accepted.

        The result maps each program to its runs, as versions by job key.
        """
        runs = dict[str, dict[str, str]]()
        for mark, _ in self._unrecorded_marks():
            runs.setdefault(mark.program, {})[mark.job_key] = mark.version
        return runs

    def unrecorded_successes(self) -> dict[str, set[str]]:
        """Return the job keys of the unrecorded runs that have succeeded, by program."""
        keys = dict[str, set[str]]()
        for mark, has_succeeded in self._unrecorded_marks():
            if has_succeeded:
                keys.setdefault(mark.program, set()).add(mark.job_key)
        return keys

    def _unrecorded_marks(self) -> list[tuple[Mark, bool]]:
        """Return the mark of each unrecorded run, and whether it has succeeded."""
        jobs = {unit: mark for unit, mark in self._leftovers(program=None).items() if mark.job_key}
        states = states_of(jobs).items()
        runs = [(jobs[unit], state.is_active) for unit, state in states if not state.has_ended]
        return runs + [(mark, True) for mark in self.state.successes.marks().values()]

    def local_spec(self, name: str) -> LocalSpec:
        """Return a program's settings, with the state of its user and its folders here."""
        has_data_folder = self._files.exists(units.data_folder(self._files.account(name)))
        accepted = self._files.accepted().get(name)
        saved = self.state.saved_file(name, accepted.version, "toml") if accepted else None
        spec = local_spec_of(self._release, name, has_data_folder=has_data_folder, saved_file=saved)
        program = self._release.programs[name]
        needs_common_zone = program.is_singleton and timers.is_in_local_time(program.times)
        return replace(
            spec,
            has_user=survey.has_user(self._source, name),
            missing_volumes=self._volumes.missing(name),
            missed_values=self.accepted.missed_values(name),
            changed_file=self._changed_file(name) if spec.is_pinned else "",
            time_zone=timers.time_zone(self._root) if needs_common_zone else "",
        )

    def _changed_file(self, name: str) -> str:
        """Return a file in a program's directory that has changed since its acceptance, or ""."""
        accepted = self._files.accepted().get(name)
        folder = self._release.path
        directory = os.path.relpath(self._release.programs[name].directory, folder)

        # Every release changes something in its top folder, which says nothing about a database.
        if accepted is None or Path(accepted.folder) == folder or directory == os.curdir:
            return ""
        return self.state.manifests.changed_below(Path(accepted.folder), folder, directory)

    # The beginning of a deploy

    def begin(self, beginning: Beginning) -> None:
        """Prepare the machine, undo an interrupted deploy, and confirm the programs that stay."""
        self._deploy = beginning.deploy
        self._record_id = beginning.record_id
        self._revision = beginning.revision

        self.state.create(beginning.version_key, self.inheritance())
        if beginning.is_copy:
            self._disown()
        self._update_manifests(beginning)
        env_files.make_private(self._release.path, environment_of(self._source))
        self._create_users()
        self._create_volumes()
        for warning in memory_limits.warnings(self._release, self._files, self._root):
            warn(f"{self._machine}: {warning}")

        with_data = {name for name, version in self.accepted.versions().items() if version.has_data}
        self._leaving_with_data = with_data.difference(self._release.programs)

        for name in beginning.kept:
            self.accepted.rewrite_units(name)
        self._remove_leftovers(program=None)  # This also makes systemd read the rewritten units.
        self._protect_ports()
        self._delete_unused_tokens()

        versions = self.accepted.versions()
        for name in beginning.staying:
            self._confirm_accepted(name, versions[name])

    def _disown(self) -> None:
        """Turn the units of the machine that this one is a copy of into leftovers."""
        # A confirmation shows the next deploy that this is a copy, so its target goes last.
        self.state.delete_tokens()
        for unit in self.state.successes.marks():
            self.state.successes.forget(unit)

        confirmed = self.accepted.confirmations()
        for name in sorted(self.accepted.versions(), key=confirmed.__contains__):
            self._delete_target(name)

    def _update_manifests(self, beginning: Beginning) -> None:
        """Store the hashes of the release's files, and delete those that no deploy can need."""
        self.state.manifests.store(self._release.path, beginning.revision)

        known_folders = *beginning.folders, *self.accepted.folders(), str(self._release.path)
        unique_folders = dict.fromkeys(Path(folder) for folder in known_folders)
        self.state.manifests.prune(list(unique_folders))

    def _create_users(self) -> None:
        for name, program in self._release.programs.items():
            account = self._files.account(name)
            home = units.data_folder if program.table.data else units.cache_folder
            comment = survey.user_comment(self._source, name)
            host.ensure_user(account, comment, str(home(account)))

    def _create_volumes(self) -> None:
        self._volumes.create()
        if unreadable := self._volumes.unreadable_files():
            more = len(unreadable) - _NAMED_FILES_MAX
            names = ", ".join(unreadable[:_NAMED_FILES_MAX]) + (f" and {more} more" * (more > 0))
            warn(
                f"{self._machine}: The volumes and temporary paths do not get {names}, which their "
                "programs cannot read in the release. If a program needs such a file, copy it "
                "into the volume, or make it readable for a temporary path."
            )
        if hidden := self._volumes.hidden_files():
            warn(
                f"{self._machine}: A volume hides the release's {hidden[0]}, because only a new "
                "volume gets the release's files. Copy it into the volume, or move it elsewhere."
            )

    def _protect_ports(self) -> None:
        with machine_lock(self._root):
            neighbors.protect(self._root)
        self._warn_of_open_ports()

    def _warn_of_open_ports(self) -> None:
        if not self._has_warned_of_ports and (fault := neighbors.fault(self._root)):
            self._has_warned_of_ports = True
            warn(
                f"{self._machine}: The programs here can reach each other's proxies and bypass "
                f"mutual TLS, because Waypost's firewall rules are missing. {fault}"
            )

    def _delete_unused_tokens(self) -> None:
        """Make the programs without a unit obtain new tokens.

        A failed deploy may have left one under the machine's former name. No accepted version
        links that name to this machine, so the token would end with the name's placement.
        """
        installed = {mark.program for mark in self._files.marks().values()}
        for name in self._release.programs.keys() - installed:
            self.state.token_file(name).unlink(missing_ok=True)

    def _confirm_accepted(self, name: str, accepted: AcceptedVersion) -> None:
        if accepted.has_data:
            self.accepted.create_data_folder(name)
        if not accepted.runs_once:
            self._confirm(name, accepted.version)

    def _confirm(self, name: str, version: str) -> None:
        confirmation = Confirmation(
            source=self._source,
            program=name,
            machine=self._machine,
            version=version,
            deploy=self._deploy,
            machine_id=self.machine_id,
            record_id=self._record_id,
        )
        self.state.store_confirmation(confirmation)

    # Starting a trial

    def prepare_trial(self, name: str, version: str, job_key: str) -> None:
        """Add a new version. ``job_key`` is "" unless the program is a job without a schedule."""
        if not job_key:  # If this process is killed, a later deploy must be able to stop the trial.
            self._confirm(name, version)
        self._add_trial(name, version, job_key)

    def start_trials(self) -> None:
        """Protect the ports of the prepared trials, and start them with one request to systemd."""
        if self._prepared:
            self._protect_ports()
            self._start_prepared()

    def _add_trial(self, name: str, version: str, job_key: str) -> None:
        """Write the units of a version. If it is already accepted, write only the added ones."""
        before = self._files.accepted().get(name)
        described = self._describe_version(name, version, before, job_key)
        old_units = [] if before is None else self._files.booted_units(name, before)

        rivals = list[str]()
        if not _only_scales(before, version):
            self._settings.save_files(name, version)
            if self._must_stop_first(name, before):
                rivals = old_units
                self._rivals.update(rivals)

        self._extend_stop_timeout(name, old_units)

        candidate = _Candidate(described, units={})
        self._trials[name] = candidate
        self._write_trial_units(name, candidate, old_units=old_units, rivals=rivals)
        self._prepared.append(name)

    def _describe_version(
        self, name: str, version: str, before: AcceptedVersion | None, job_key: str
    ) -> AcceptedVersion:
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
                machine=self._machine,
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
            machine=self._machine,
            is_singleton=spec.is_singleton or UNSET,
        )

    def _must_stop_first(self, name: str, before: AcceptedVersion | None) -> bool:
        """Return True if the old and the new version share data or a port, or must be single."""
        program = self._release.programs[name]
        had_data = before is not None and before.has_data
        was_singleton = before is not None and bool(before.is_singleton)
        is_single = program.kind == "worker" and (was_singleton or program.is_singleton)
        return had_data or is_single or stops_first(program)

    def _extend_stop_timeout(self, name: str, old_units: Collection[str]) -> None:
        """Give the old version the new one's time to stop, if that is longer."""
        for unit in old_units:
            file = self._files.directory / unit
            text = file.read_text()
            extended = units.with_stop_timeout(text, self._release.programs[name].stop_s)
            if extended != text:
                host.write_file(file, extended)
                self._needs_reload = True

    def _write_trial_units(
        self, name: str, candidate: _Candidate, *, old_units: list[str], rivals: list[str]
    ) -> None:
        """Write the units that are not among ``old_units``, and add them to ``candidate``."""
        described = candidate.described
        unit_names = units.replica_names(
            self._files.account(name), described.version, described.replicas
        )
        for unit in unit_names:
            self._volumes.prepare_replica(name, unit, Path(described.folder))

        # A port counts as taken once a unit file names it. The lock keeps other deploys from
        # choosing the same port before the file has been written.
        with machine_lock(self._root):
            for number, unit in enumerate(unit_names, 1):
                if unit in old_units:
                    continue

                spec = self._settings.unit_spec(name, described, unit, number)
                candidate.units[unit] = spec
                text = units.service_text(spec, is_trial=True, rivals=rivals)
                self.state.store_program(spec.mark)
                if described.runs_once:
                    self.state.successes.expect(unit, spec.mark)

                file = self._files.directory / unit
                self._needs_reload |= file.exists()
                host.write_file(file, text)

    def _start_prepared(self) -> None:
        """Start all prepared trials with one request to systemd."""
        names = list[str]()
        for name in self._prepared:
            candidate = self._trials[name]
            if not candidate.described.is_scheduled:  # A scheduled job waits for its timer.
                names += [unit for unit in candidate.units if unit not in self.state.successes]
        self._prepared.clear()

        # A reload is slow, and systemd reads a new unit's file by itself when it is first used. It
        # can miss a file that has appeared while it was listing the directory.
        if self._needs_reload or not all(state.exists for state in states_of(names).values()):
            reload_units()
            self._needs_reload = False
        systemctl("start", names, "--no-block")

    # Watching a trial

    def trial_status(self, name: str) -> Trial:
        """Return the state of a program's new units, and warn about old ones that were killed."""
        return self._statuses_of([name])[name]

    def trial_statuses(self) -> dict[str, Trial]:
        """Return the status of each trial that has started, with one request to systemd."""
        return self._statuses_of([name for name in self._trials if name not in self._prepared])

    def last_output(self, name: str) -> list[str]:
        """Return the log of a new replica, preferably of one that has ended."""
        states = states_of(self._trials[name].units)
        if not states:
            return []

        inactive = [unit for unit, state in states.items() if not state.is_active]
        unit = inactive[0] if inactive else next(iter(states))
        return excerpt_of(host.journal_lines(unit, SEARCHED_LINES))

    def _statuses_of(self, names: Collection[str]) -> dict[str, Trial]:
        self._report_kills(states_of(self._remaining_rivals()))

        states = states_of(unit for name in names for unit in self._trials[name].units)
        return {name: self._status_from(name, states) for name in names}

    def _status_from(self, name: str, all_states: Mapping[str, UnitState]) -> Trial:
        candidate = self._trials[name]
        states = {unit: all_states[unit] for unit in candidate.units}
        for unit, state in states.items():
            if state.has_ended and unit not in self.state.successes:
                ending = _ending_of(self._release.programs[name], state)
                return Trial("failed", ending, _refusal_of(unit, state))

        if candidate.described.kind == "job":
            is_running = any(state.is_starting for state in states.values())
            is_stopping = any(state.is_stopping for state in states.values())
            return Trial("running" if is_running or is_stopping else "done")

        are_active = all(state.is_active for state in states.values())
        return Trial("running" if are_active else "waiting")

    def _remaining_rivals(self) -> set[str]:
        """Return the old units that were stopped for a trial, and have not been deleted."""
        return {unit for unit in self._rivals if (self._files.directory / unit).exists()}

    # Accepting a trial

    def accept(self, names: Collection[str]) -> dict[str, AcceptedVersion]:
        """Make some trials permanent, and begin to stop the other units of their programs."""
        versions = {name: self._trials[name].described for name in names}
        for name in versions:
            for unit, spec in self._trials[name].units.items():
                self._settings.write_permanent_unit(unit, spec)
        for name, version in versions.items():
            self.accepted.save_unit_if_paused(name, version)

        # The user has just copied the folder here. The next boot needs it, so write it to disk.
        host.run("sync", "--file-system", *sorted({each.folder for each in versions.values()}))
        for name, version in versions.items():
            self._confirm_accepted(name, version)

        self._files.enable([self._files.target(name) for name in names])
        for name, version in versions.items():
            self.accepted.write_target(name, version)
        self._end_as_accepted(names)

        reload_units()
        replaced = [unit for name in names for unit in self._prepare_removal(name)]
        self._begin_stop(replaced)
        self.accepted.start(names)
        return versions

    def _end_as_accepted(self, names: Collection[str]) -> None:
        """End some programs' trials, and remember their units for ``crashes_since_acceptance``."""
        # A replica may have crashed since the deploy last looked at the trial.
        for name, trial in self._statuses_of(names).items():
            unit_names = list(self._trials.pop(name).units)
            self._acceptances[name] = _Acceptance(unit_names, time.time(), trial.why)

    def crashes_since_acceptance(self, names: Collection[str]) -> dict[str, str]:
        """Describe the crash of each of some programs that this deploy has started and accepted.

        Each is a phrase such as "exited with code 1", or "" if no replica has crashed.
        """
        states = states_of(unit for name in names for unit in self._acceptances[name].units)
        return {name: _crash_since(self._acceptances[name], states) for name in names}

    # Stopping and removing a program

    def suspend(self, name: str) -> None:
        """Begin to stop a program before it starts on another machine. Its units stay accepted."""
        old_units = self._files.booted_units(name, self.accepted.versions()[name])
        if name in self._release.programs:
            self._extend_stop_timeout(name, old_units)
            if self._needs_reload:
                reload_units()
                self._needs_reload = False
        self._begin_stop(old_units)

    def resume(self, names: Collection[str]) -> None:
        """Confirm and start accepted programs that this deploy or an earlier one has stopped."""
        for name in names:
            self._confirm_accepted(name, self.accepted.versions()[name])
        self.accepted.start(names)

    def remove(self, name: str) -> None:
        """Begin to remove a program, but neither its data nor the user that owns the data."""
        self._delete_target(name)
        self.state.token_file(name).unlink(missing_ok=True)
        self._begin_stop(self._prepare_removal(name))

    def finish_stop(self, name: str) -> list[str]:
        """Return the versions of a program that are still stopping. If none is, clean up."""
        states = states_of(sorted(self._draining.get(name, ())))
        stopping = [unit for unit, state in states.items() if state.is_stopping]
        if stopping:
            marks = self._files.marks()
            return [marks[unit].version for unit in stopping]

        # Somebody may have started a suspended unit again by hand, so make sure that it is stopped.
        leftovers = self._leftovers(name)
        suspended = sorted(unit for unit in states if unit not in leftovers)
        self._stop(suspended)

        self._draining.pop(name, None)
        self._remove_leftovers(name)  # Its ports stay protected until the next start or cleanup.
        return []

    def _delete_target(self, name: str) -> None:
        target = self._files.target(name)
        systemctl("stop", [target])  # This does not wait for its units.
        for file in self._files.directory / target, self._files.boot_link(target):
            file.unlink(missing_ok=True)

    # The end of a deploy

    def end_trials(self) -> list[str]:
        """Begin to stop all trials, and return the programs that need ``finish_stop``."""
        self._forget_trials()

        # Jobs are skipped, because a deploy never interrupts a job's run. ``withdraw`` later
        # removes those of their units that are no longer needed.
        leftovers = self._leftovers(program=None)
        jobs = {mark.program for mark in leftovers.values() if mark.runs_to_end}
        units_to_stop = [unit for unit, mark in leftovers.items() if mark.program not in jobs]
        self._begin_stop(units_to_stop)
        return sorted(name for name in self._draining if name not in jobs)

    def withdraw(self) -> None:
        """Remove all trials, and start the accepted versions again."""
        self._forget_trials()
        self._remove_leftovers(program=None)
        self._protect_ports()

        # A program that leaves with its data is not started. The user may have stopped it in order
        # to copy that data to its new machine.
        names = self.accepted.versions().keys() - self._leaving_with_data
        self.accepted.start(self.accepted.undamaged_versions(names))

        # The old units that had to stop for a trial run again, even if their folder has changed.
        systemctl("start", sorted(self._remaining_rivals()), check=False)

    def remove_remains(self) -> None:
        """Delete the last units, saved files and tokens, once all programs have been removed."""
        self._delete_units(list(self._leftovers(program=None)))
        for name in {mark.program for mark in self.state.successes.marks().values()}:
            self._forget_successes(name)
        self.state.successes.expect_only(())
        reload_units()
        self._protect_ports()
        self.state.keep_only(())
        self.state.delete_tokens()

        # An acceptance that was interrupted may have enabled a target that it never wrote.
        for file in self.state.directory.glob("*.owner"):
            link = self._files.boot_link(self._files.target(file.stem))
            if not (self._files.directory / link.name).exists():
                link.unlink(missing_ok=True)

    def _forget_trials(self) -> None:
        """End all trials without an acceptance. The caller must then remove their units."""
        self._trials.clear()
        self._prepared.clear()

    # Leftovers. A ``program`` of None stands for all programs of the application.

    def _leftovers(self, program: str | None) -> dict[str, Mark]:
        """Return the marks of the leftovers, by the names of their units."""
        marks = self._files.marks()
        needed = [unit for candidate in self._trials.values() for unit in candidate.units]
        for mark in marks.values():
            if mark.accepted:
                needed += self._files.booted_units(mark.program, mark.accepted)
        needed_stems = set(map(_stem, needed))

        leftovers = dict[str, Mark]()
        for unit, mark in marks.items():
            is_systemd_target = mark.accepted is not None
            is_needed = is_systemd_target or _stem(unit) in needed_stems
            if not is_needed and program in (None, mark.program):
                leftovers[unit] = mark
        return leftovers

    def _remove_leftovers(self, program: str | None) -> None:
        """Stop and delete the leftovers, with their saved files and temporary folders.

        Only the cleanup of all programs, with which each deploy begins and ends, reloads systemd.
        Until then, systemd may remember a deleted unit, which nothing starts.
        """
        is_full_cleanup = program is None
        if is_full_cleanup:  # An interruption may have come between a write and its reload.
            reload_units()

        names = self._prepare_removal(program)
        self._delete_units(names)
        if names and is_full_cleanup:
            reload_units()

        self._forget_successes(program)
        marks = self._files.marks()
        self.state.successes.expect_only(marks)
        self.state.keep_only((mark.program, mark.version) for mark in marks.values())
        self._volumes.keep_temporary_of(marks)

    def _prepare_removal(self, program: str | None) -> list[str]:
        """Stop the timers among the leftovers, and return the leftovers that may be deleted.

        A job's run that still goes on is never among them, nor is a unit that is the only evidence
        of a success.
        """
        leftovers = self._leftovers(program)
        systemctl("stop", [unit for unit in leftovers if unit.endswith(".timer")])

        jobs = {unit: mark for unit, mark in leftovers.items() if mark.runs_to_end}
        for unit, state in states_of(jobs).items():
            if _is_ongoing_run(jobs[unit], state):
                del leftovers[unit]
            elif state.is_active and unit not in self.state.successes:  # As a unit of Waypost 1.2
                try:
                    self.state.successes.add(unit, jobs[unit])
                except OSError:
                    del leftovers[unit]
        return list(leftovers)

    def _forget_successes(self, program: str | None) -> None:
        """Delete the successes that a target has taken over, or that no deploy can ask for.

        ``program`` has just been replaced or removed, so its jobs without a ``version`` would run
        again anyway. The success of a ``version`` counts for ever, as it does in the record.
        """
        accepted_keys = {(name, each.job_key) for name, each in self._files.accepted().items()}
        installed = self._files.marks()
        for unit, mark in self.state.successes.marks().items():
            is_accepted = (mark.program, mark.job_key) in accepted_keys
            is_outdated = mark.program == program and not is_key_of_version(mark.job_key)
            if unit not in installed and (is_accepted or is_outdated):
                self.state.successes.forget(unit)

    # Stopping units, which may need minutes to drain

    def _begin_stop(self, names: Collection[str]) -> None:
        """Let some units drain, while the deploy goes on watching its other programs."""
        marks = self._files.marks() if names else {}
        for unit in names:
            self._draining.setdefault(marks[unit].program, set()).add(unit)
        systemctl("stop", names, "--no-block")

    def _stop(self, names: Collection[str]) -> dict[str, UnitState]:
        """Stop some units, and return their states. Report a slow stop, or a program's kill."""
        states = states_of(names)
        if not all(state.has_ended for state in states.values()):
            # The command shows no progress during the cleanup after an interruption.
            subject = ", ".join(self._titles_of(names))
            with _reminders(f"{self._machine}: Waiting for {subject} to stop"):
                systemctl("stop", names)
            states = states_of(names)

        self._report_kills(states)
        return states

    def _delete_units(self, names: list[str]) -> None:
        """Stop some units, and then delete their files. The caller must reload systemd."""
        # Stop first, because a unit without its file would lose the settings that let it drain.
        failed = [unit for unit, state in self._stop(names).items() if state.has_failed]
        systemctl("reset-failed", failed, check=False)

        for unit in names:
            (self._files.directory / unit).unlink()
            # systemd keeps the time of a timer's last run in this file. If a rollback brought the
            # timer back, systemd would see missed runs and start the job at once.
            (self._root / f"var/lib/systemd/timers/stamp-{unit}").unlink(missing_ok=True)

    def _report_kills(self, states: Mapping[str, UnitState]) -> None:
        """Warn once about each version that had to be killed because its stop timed out."""
        killed = [unit for unit, state in states.items() if state.has_timed_out]
        for title in self._titles_of(killed):
            if title in self._reported_kills:
                continue

            self._reported_kills.add(title)
            warn(
                f"{self._machine}: {title} {KILLED_AT_STOP}. Its unfinished work may be lost. "
                "Raise drain in its table, or set the stop_signal that it obeys."
            )

    def _titles_of(self, names: Collection[str]) -> list[str]:
        """Return the program and version of some units, as in "api 1.2", without duplicates."""
        marks = self._files.marks() if names else {}
        return sorted({f"{marks[unit].program} {marks[unit].version}" for unit in names})


@contextmanager
def _reminders(text: str) -> Generator[None]:
    """Print a text with the elapsed time, at intervals during a block."""
    has_ended = threading.Event()

    def remind() -> None:
        elapsed_s = 0.0
        while not has_ended.wait(PROGRESS_S):
            elapsed_s += PROGRESS_S
            warn(f"{text} ({elapsed_s:g} s).")

    threading.Thread(target=remind, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _ending_of(program: LocalProgram, state: UnitState) -> str:
    """Describe the end of a trial, with the key of the program's table that has caused it."""
    if program.is_singleton and state.exit_code == LOST_LOCK_CODE:
        return LOST_LOCK
    timeout = program.timeout_ending(state.exit_code, state.uptime_s)
    return timeout or memory_limits.with_limit(state.ending, program)


def _refusal_of(unit: str, state: UnitState) -> str:
    """Return the error with which ``waypost run`` has ended a unit, or "" if the program has."""
    # Neither sign is enough, because a program may use the same codes, or crash after a warning.
    if state.exit_code not in _REFUSAL_CODES:
        return ""
    line = "".join(host.journal_lines(unit, 1)[-1:])
    return line.removeprefix("waypost: ") if line.startswith("waypost: ") else ""


def _crash_since(acceptance: _Acceptance, states: Mapping[str, UnitState]) -> str:
    for unit in acceptance.units:
        if not states[unit].is_active:
            return states[unit].ending
        if states[unit].restarts:
            # systemd has restarted the replica, so only the journal still shows the cause. It has
            # no entry about an exit with code 0.
            return host.logged_ending(unit, acceptance.time_s) or "has exited"
    return acceptance.earlier_crash


def _only_scales(before: AcceptedVersion | None, version: str) -> bool:
    """Return True if a version is already accepted, so that a deploy only changes its replicas."""
    return before is not None and before.version == version and not before.runs_once


def _stem(unit: str) -> str:
    """Return the part of a unit's name that a timer shares with its service."""
    return unit.rpartition(".")[0]


def _is_ongoing_run(mark: Mark, state: UnitState) -> bool:
    """Return True if a job's process runs, or if a one-time job waits for its turn."""
    is_one_time = bool(mark.job_key)

    # systemd regards a job's unit as activating until its process has exited.
    is_running = state.is_activating
    is_running_or_queued = state.is_starting
    return is_running_or_queued if is_one_time else is_running
