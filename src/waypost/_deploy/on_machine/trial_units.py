"""Starts and inspects the units of the new versions that a deploy tries on this machine.

Each replica of a program is a systemd unit. A new version begins as a *trial*: its units run, but a
boot would not start them. If the deploy finds the version healthy, it is *accepted*, and replaces
the old version.

The old units normally keep running during a trial. If both versions would use the same data or the
same port, systemd stops the old units first. Those units are then *displaced*.
"""

import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from waypost._application.excerpts import SEARCHED_LINES, excerpt_of
from waypost._deploy import restarts, units
from waypost._deploy import systemd_host as host
from waypost._deploy.messages import AcceptedVersion, Trial
from waypost._deploy.on_machine.locks import machine_lock
from waypost._deploy.on_machine.replica_settings import ReplicaSettings
from waypost._deploy.on_machine.survey import ReleaseFolder, stops_first
from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.on_machine.unit_stopper import UnitStopper
from waypost._deploy.on_machine.volumes import Volumes
from waypost._deploy.state import MachineState
from waypost._deploy.systemctl import UnitState, reload_units, states_of, systemctl
from waypost._deploy.units import UnitSpec
from waypost._protocol.exact_version import exact_version


class _Candidate(NamedTuple):
    """A version that is on trial."""

    described: AcceptedVersion
    """The description that the machine stores if the version is accepted."""
    units: dict[str, UnitSpec]
    """The new units by name."""


class _Acceptance(NamedTuple):
    """The replicas of a program that this deploy has started and accepted."""

    units: list[str]
    time_s: float
    """The Unix time of the acceptance."""
    earlier_crash: str
    """The description of a crash just before the acceptance, or "" if there was none.

    The acceptance starts a crashed replica again, after which systemd no longer shows the crash.
    """


class TrialUnits:
    """The trials of one deploy on this machine, of which each program has at most one.

    ``prepare`` and ``start_prepared`` begin a trial, and ``status`` is polled while it lasts. For
    an acceptance, the caller uses ``write_permanent_units`` and then ``end_as_accepted``, after
    which ``crashes_since_acceptance`` watches the same units. After a failure, it calls
    ``forget_all``.
    """

    def __init__(
        self,
        release: ReleaseFolder,
        machine: str,
        root: Path,
        files: UnitFiles,
        state: MachineState,
        settings: ReplicaSettings,
        volumes: Volumes,
        stopper: UnitStopper,
    ) -> None:
        self._release = release
        self._machine = machine
        self._root = root
        self._files = files
        self._state = state
        self._volumes = volumes
        self._stopper = stopper
        self._settings = settings

        self._trials = dict[str, _Candidate]()
        """The trials that are going on, by program."""
        self._acceptances = dict[str, _Acceptance]()
        """The trials that have ended with an acceptance, by program."""
        self._displaced = set[str]()
        """The old units that have had to stop for a trial."""
        self._prepared = list[str]()
        """The programs whose units are written, but not started."""
        self._needs_reload = False
        """Whether a prepared trial has changed a file that systemd may have read."""

    # Starting a trial

    def prepare(self, name: str, version: str, *, job_key: str, revision: int) -> None:
        """Write the units of a version. If it is already accepted, write only the added ones.

        Args:
            name: The program.
            version: The name of the version.
            job_key: The key under which a one-time job's success is recorded, or else "".
            revision: The release folder's revision, which grows when its files change.
        """
        before = self._files.accepted().get(name)
        described = self._describe_version(name, version, before, job_key, revision)
        old_units = [] if before is None else self._files.booted_units(name, before)

        displaced = list[str]()
        if not _only_scales(before, version):
            self._settings.save_files(name, version)
            if self._must_stop_first(name, before):
                displaced = old_units
                self._displaced.update(displaced)

        self._extend_stop_timeout(name, old_units)

        candidate = _Candidate(described, units={})
        self._trials[name] = candidate
        self._write_trial_units(name, candidate, old_units=old_units, displaced=displaced)
        self._prepared.append(name)

    @property
    def are_any_prepared(self) -> bool:
        return bool(self._prepared)

    def start_prepared(self) -> None:
        """Start all prepared trials with one request to systemd."""
        names = list[str]()
        for name in self._prepared:
            candidate = self._trials[name]
            if not candidate.described.is_scheduled:  # A scheduled job waits for its timer.
                names += candidate.units
        self._prepared.clear()

        # A reload is slow, and systemd reads a new unit's file by itself when it is first used. It
        # can miss a file that has appeared while it was listing the directory.
        if self._needs_reload or not all(state.exists for state in states_of(names).values()):
            reload_units()
            self._needs_reload = False
        systemctl("start", names, "--no-block")

    def _describe_version(
        self, name: str, version: str, before: AcceptedVersion | None, job_key: str, revision: int
    ) -> AcceptedVersion:
        """Return the description that the machine stores if the version is accepted."""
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
            revision=revision,
            build=exact_version(),
            job_key=job_key,
            machine=self._machine,
        )

    def _must_stop_first(self, name: str, before: AcceptedVersion | None) -> bool:
        """Return True if the old and the new version would share data or a port."""
        had_data = before is not None and before.has_data
        return had_data or stops_first(self._release.programs[name])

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
        self, name: str, candidate: _Candidate, *, old_units: list[str], displaced: list[str]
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
                text = units.service_text(spec, is_trial=True, rivals=displaced)
                self._state.store_owner(spec.mark)
                file = self._files.directory / unit
                self._needs_reload |= file.exists()
                host.write_file(file, text)

    # Watching a trial

    def status(self, name: str) -> Trial:
        """Return the state of a program's new units, and warn about old ones that were killed."""
        return self._statuses_of([name])[name]

    def statuses(self) -> dict[str, Trial]:
        """Return the ``status`` of each trial that has started, with one request to systemd."""
        return self._statuses_of([name for name in self._trials if name not in self._prepared])

    def _statuses_of(self, names: Collection[str]) -> dict[str, Trial]:
        self._stopper.report_kills(states_of(self.displaced_units()))

        states = states_of(unit for name in names for unit in self._trials[name].units)
        return {name: self._status_from(name, states) for name in names}

    def _status_from(self, name: str, all_states: Mapping[str, UnitState]) -> Trial:
        candidate = self._trials[name]
        states = [all_states[unit] for unit in candidate.units]
        for state in states:
            if state.has_ended:
                program = self._release.programs[name]
                ending = program.timeout_ending(state.exit_code, state.uptime_s) or state.ending
                return Trial("failed", ending)

        are_active = all(state.is_active for state in states)
        if candidate.described.kind == "job":  # A job's unit becomes active once it has succeeded.
            return Trial("done" if are_active else "running")
        return Trial("running" if are_active else "waiting")

    def last_output(self, name: str) -> list[str]:
        """Return the log of a new replica, preferably of one that has ended."""
        states = states_of(self._trials[name].units)
        if not states:
            return []

        inactive = [unit for unit, state in states.items() if not state.is_active]
        unit = inactive[0] if inactive else next(iter(states))
        return excerpt_of(host.journal_lines(unit, SEARCHED_LINES))

    def displaced_units(self) -> set[str]:
        """Return the displaced units that have not been deleted."""
        return {unit for unit in self._displaced if (self._files.directory / unit).exists()}

    def unit_names(self) -> list[str]:
        """Return the units of all trials that are going on."""
        names = list[str]()
        for candidate in self._trials.values():
            names += candidate.units
        return names

    # Ending a trial

    def write_permanent_units(self, name: str) -> AcceptedVersion:
        """Give a trial's unit files their final form, and return the version's description."""
        candidate = self._trials[name]
        for unit, spec in candidate.units.items():
            self._settings.write_permanent_unit(unit, spec)
        return candidate.described

    def end_as_accepted(self, names: Collection[str]) -> None:
        """End some programs' trials, and remember their units for ``crashes_since_acceptance``."""
        # A replica may have crashed since the deploy last looked at the trial.
        for name, trial in self._statuses_of(names).items():
            unit_names = list(self._trials.pop(name).units)
            self._acceptances[name] = _Acceptance(unit_names, time.time(), trial.why)

    def forget_all(self) -> None:
        """End all trials without an acceptance. The caller must then remove their units."""
        self._trials.clear()
        self._prepared.clear()

    def crashes_since_acceptance(self, names: Collection[str]) -> dict[str, str]:
        """Describe the crash of each of some programs that this deploy has started and accepted.

        Each is a phrase such as "exited with code 1", or "" if no replica has crashed.
        """
        states = states_of(unit for name in names for unit in self._acceptances[name].units)
        return {name: _crash_since(self._acceptances[name], states) for name in names}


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
