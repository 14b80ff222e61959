"""Starts, accepts and withdraws the versions of one application's programs on this machine.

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

import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from waypost._application.excerpts import SEARCHED_LINES, excerpt_of
from waypost._deploy import conflicts, env_files, restarts, units
from waypost._deploy import systemd_host as host
from waypost._deploy.leftovers import Leftovers
from waypost._deploy.locks import machine_lock
from waypost._deploy.messages import AcceptedVersion, Beginning, LocalSpec, Trial
from waypost._deploy.replica_settings import ReplicaSettings
from waypost._deploy.state import MachineState
from waypost._deploy.survey import ReleaseFolder, local_spec_of, stops_first
from waypost._deploy.systemctl import reload_units, states_of, systemctl
from waypost._deploy.unit_files import UnitFiles
from waypost._deploy.unit_stopper import UnitStopper, tell
from waypost._deploy.units import Mark, UnitSpec
from waypost._deploy.volumes import Volumes
from waypost._protocol.exact_version import exact_version
from waypost._protocol.native.applications import Confirmation, environment_of


class _Candidate(NamedTuple):
    """A version that is on trial."""

    described: AcceptedVersion
    """The description that the program's target gets if the version is accepted."""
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
        self.files = UnitFiles(root, release.source)
        self.state = MachineState(root, release.source)
        self._volumes = Volumes(release, root)
        self._settings = ReplicaSettings(release, machine, self.files, self.state, self._volumes)
        self._stopper = UnitStopper(self.files, machine, root)
        self.leftovers = Leftovers(
            self.files, self._stopper, self.state, self._volumes, self._trial_units
        )

        self._trials = dict[str, _Candidate]()
        self._acceptances = dict[str, _Acceptance]()
        self._moving = set[str]()
        """The programs with data that leave this machine."""
        self._displaced = set[str]()
        """The old units that must stop before a trial starts. ``withdraw`` starts them again."""
        self._deploy = 0
        """The number of this deploy, which ``begin`` sets."""
        self._revision = 0
        """The revision of the release folder, which ``begin`` sets."""

    # Reading

    def accepted(self) -> dict[str, AcceptedVersion]:
        """Return the accepted version of each program."""
        return self.files.accepted()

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
        for _, mark in self.files.all_marks():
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

    def local_spec(self, name: str) -> LocalSpec:
        """Return a program's settings, with the state of its user and its folders here."""
        has_data_folder = self.files.exists(units.data_folder(self.files.account(name)))
        spec = local_spec_of(self._release, name, has_data_folder=has_data_folder)
        return replace(
            spec,
            has_user=conflicts.has_user(self._source, name),
            missing_volumes=self._volumes.missing(name),
        )

    def check(self) -> None:
        """Raise an error if a program would take a name or a port that is not its own."""
        conflicts.check_programs(self._release, self.files)
        self._volumes.check()

    def trial(self, name: str) -> Trial:
        """Return the state of a program's new units, and warn about old ones that were killed."""
        self._stopper.report_kills(self._remaining_displaced())

        candidate = self._trials[name]
        states = states_of(candidate.units).values()
        for state in states:
            if state.has_ended:
                program = self._release.programs[name]
                ending = program.timeout_ending(state.exit_code, state.uptime_s) or state.ending
                return Trial("failed", ending)

        are_active = all(state.is_active for state in states)
        if candidate.described.kind == "job":  # A job's unit becomes active once it has succeeded.
            return Trial("done" if are_active else "running")
        return Trial("running" if are_active else "waiting")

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

    def _remaining_displaced(self) -> set[str]:
        """Return the units in ``_displaced`` that have not been deleted."""
        return self._displaced & self.files.marks().keys()

    def _trial_units(self) -> list[str]:
        names = list[str]()
        for candidate in self._trials.values():
            names += candidate.units
        return names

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
            account = self.files.account(name)
            comment = conflicts.user_comment(self._source, name)
            host.ensure_user(account, comment, str(units.cache_folder(account)))

        self._volumes.create()
        if hidden := self._volumes.hidden_files():
            tell(
                f"{self._machine}: A volume hides the release's {hidden[0]}, because only a new "
                "volume gets the release's files. Copy it into the volume, or move it elsewhere."
            )

        # The user may have stopped a program that leaves this machine, in order to copy its data.
        # Remember these programs, so that ``withdraw`` does not start them.
        with_data = {name for name, accepted in self.accepted().items() if accepted.has_data}
        self._moving = with_data.difference(self._release.programs)

        self.leftovers.remove(program=None)

        accepted = self.accepted()
        for name in beginning.confirmed:
            self._confirm(name, accepted[name])

    def restart(self, name: str) -> bool:
        """Restart an accepted program, so that it reads its new token, and return True.

        Return False without a restart for a job, or if no accepted version has an unchanged folder.
        """
        accepted = self._intact_versions([name]).get(name)
        if accepted is None or accepted.kind == "job":
            return False

        # systemd copies a credential only at the start. The deploy later checks the result.
        systemctl("try-restart", self.files.booted_units(name, accepted), check=False)
        return True

    def start_stopped(self, names: Collection[str]) -> list[str]:
        """Run some accepted programs, and return those that had a unit that was not running."""
        started = list[str]()
        for name, accepted in self._intact_versions(names).items():
            booted = self.files.booted_units(name, accepted)
            if any(state.has_ended for state in states_of(booted).values()):
                started.append(name)

            # Ignore a failed start, because this deploy may bring the fix for it.
            systemctl("start", [self.files.target(name), *booted], check=False)
        return started

    def start(self, name: str, version: str, job_key: str) -> None:
        """Start the trial of a version. ``job_key`` is "" unless the program is a one-time job.

        The old units normally keep running during the trial. If the version is already accepted,
        only the additional replicas start.
        """
        before = self.accepted().get(name)
        described = self._describe_version(name, version, job_key, before)
        running = [] if before is None else self.files.booted_units(name, before)

        rivals = list[str]()
        if not _only_scales(before, version):
            self._settings.save_files(name, version)
            if self._must_stop_first(name, before):
                rivals = running
                self._displaced.update(rivals)

        self._extend_stop(name, running)

        candidate = _Candidate(described, units={})
        self._trials[name] = candidate
        self._write_trial_units(name, candidate, running=running, rivals=rivals)

        reload_units()
        if not described.is_scheduled:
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
        described = candidate.described
        unit_names = units.replica_names(
            self.files.account(name), described.version, described.replicas
        )
        for unit in unit_names:
            self._volumes.prepare_replica(name, unit, Path(described.folder))

        # A port counts as taken once a unit file names it. The lock keeps other deploys from
        # choosing the same port before the file has been written.
        with machine_lock(self._root):
            for number, unit in enumerate(unit_names, 1):
                if unit in running:
                    continue

                spec = self._settings.unit_spec(name, described, unit, number)
                candidate.units[unit] = spec
                text = units.service_text(spec, is_trial=True, rivals=rivals)
                self.state.store_owner(spec.mark)
                host.write_file(self.files.directory / unit, text)

    def accept(self, name: str) -> AcceptedVersion:
        """Make a trial permanent, and begin to stop the program's other units."""
        candidate = self._trials[name]
        described = candidate.described
        self._write_permanent_units(name, candidate)

        # The user has just copied the folder here. The next boot needs it, so write it to disk.
        host.run("sync", "--file-system", described.folder)
        self._confirm(name, described)
        self.files.enable(self.files.target(name))
        target_text = units.target_text(self._source, name, described, self._namespace)
        host.write_file(self.files.directory / self.files.target(name), target_text)

        # A replica may have crashed since the deploy last looked at the trial.
        earlier_crash = self.trial(name).why
        self._acceptances[name] = _Acceptance(list(candidate.units), time.time(), earlier_crash)
        del self._trials[name]

        self._stopper.begin_stop(self.leftovers.prepare_removal(name))
        self._start_accepted([name])
        return described

    def _write_permanent_units(self, name: str, candidate: _Candidate) -> None:
        """Replace a trial's unit files with their final form, and add a scheduled job's timers."""
        described = candidate.described
        schedule = self._release.programs[name].times

        for unit, spec in candidate.units.items():
            file = self.files.directory / unit
            host.write_file(file, units.service_text(spec, is_trial=False))
            if described.runs_once:  # Its unit is removed, but 'waypost exec' needs the settings.
                copy = self.state.saved_file(name, described.version, "unit")
                host.write_file(copy, file.read_bytes(), 0o600)
            if schedule:
                mark = Mark(self._source, name, described.version, namespace=self._namespace)
                timer = units.timer_text(mark, schedule)
                host.write_file(file.with_suffix(".timer"), timer)

    def suspend(self, name: str) -> None:
        """Begin to stop a program that moves to another machine."""
        self._stopper.begin_stop(self.files.booted_units(name, self.accepted()[name]))

    def end_trials(self) -> list[str]:
        """Begin to stop all trials, and return the programs that need ``finish_stop``."""
        self._trials.clear()

        # Leave the jobs to ``withdraw``, which keeps the runs that go on or are not yet recorded.
        leftovers = self.leftovers.find(program=None)
        jobs = {mark.program for mark in leftovers.values() if mark.runs_to_end}
        units_to_stop = [unit for unit, mark in leftovers.items() if mark.program not in jobs]
        self._stopper.begin_stop(units_to_stop)
        return sorted(name for name in self._stopper.draining if name not in jobs)

    def finish_stop(self, name: str) -> list[str]:
        """Return the versions of a program that are still stopping. If none is, clean up."""
        states = states_of(sorted(self._stopper.draining.get(name, ())))
        stopping = [unit for unit, state in states.items() if state.is_stopping]
        if stopping:
            marks = self.files.marks()
            return [marks[unit].version for unit in stopping]

        # Someone may have started a unit again, so each one is stopped once more. The removal below
        # does that for the leftovers, but not for the accepted units that ``suspend`` has stopped.
        leftovers = self.leftovers.find(name)
        suspended = sorted(unit for unit in states if unit not in leftovers)
        self._stopper.stop(suspended)

        self._stopper.draining.pop(name, None)
        self.leftovers.remove(name)
        return []

    def withdraw(self) -> None:
        """End all trials, and run the accepted versions, except the programs in ``_moving``."""
        self._trials.clear()
        self.leftovers.remove(program=None)
        self._start_accepted(self._intact_versions(self.accepted().keys() - self._moving))

        # A version that ran before this deploy runs again, even if its folder has changed.
        systemctl("start", sorted(self._remaining_displaced()), check=False)

    def resume(self, names: Collection[str]) -> None:
        """Confirm and run some accepted programs."""
        for name in names:
            self._confirm(name, self.accepted()[name])
        self._start_accepted(names)

    def remove(self, name: str) -> None:
        """Begin to remove a program, but neither its data nor the user that owns the data."""
        target = self.files.target(name)
        systemctl("stop", [target])  # This does not wait for its units.
        for file in (
            self.files.directory / target,
            self.files.boot_link(target),
            self.state.token_file(name),
        ):
            file.unlink(missing_ok=True)
        self._stopper.begin_stop(self.leftovers.prepare_removal(name))

    def remove_remains(self) -> None:
        """Delete the units and the tokens of the programs that no deploy has accepted."""
        self._stopper.delete(list(self.leftovers.find(program=None)))
        self.state.keep_only(())
        self.state.delete_tokens()

    def _confirm(self, name: str, accepted: AcceptedVersion) -> None:
        """Write a version's *confirmation*, and create its data folder.

        The confirmation is a file with the number of the latest deploy that wanted it to run here.
        """
        if accepted.has_data:
            # A later deploy expects the folder to exist, even for a job that has never run.
            folder = units.data_folder(self.files.account(name)).relative_to("/")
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

    def _intact_versions(self, names: Collection[str]) -> dict[str, AcceptedVersion]:
        """Return the accepted versions of some programs, except those in changed folders."""
        intact = set(names).difference(self.damaged())
        return {name: accepted for name, accepted in self.accepted().items() if name in intact}

    def _start_accepted(self, names: Collection[str]) -> None:
        for name, accepted in self.accepted().items():
            if name in names:
                booted = self.files.booted_units(name, accepted)
                systemctl("start", [self.files.target(name), *booted])

    def _extend_stop(self, name: str, running: Collection[str]) -> None:
        """Give the old version the new one's time to stop, if that is longer."""
        for unit in running:
            file = self.files.directory / unit
            text = file.read_text()
            extended = units.with_stop_timeout(text, self._release.programs[name].stop_s)
            if extended != text:
                host.write_file(file, extended)

    def _describe_version(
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


def _only_scales(before: AcceptedVersion | None, version: str) -> bool:
    """Return True if a version is already accepted, so that a deploy only changes its replicas."""
    return before is not None and before.version == version and not before.runs_once
