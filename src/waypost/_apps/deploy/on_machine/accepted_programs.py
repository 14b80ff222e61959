"""Describes, checks and starts the accepted versions of one application on this machine.

A program is *damaged* if the files in the release folder of its accepted version have changed since
the acceptance. No boot starts a one-time job (``runs_once``), so its accepted version needs neither
a confirmation nor its release folder.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path

from msgspec.structs import replace

from waypost._apps.deploy import systemd_host as host
from waypost._apps.deploy import units
from waypost._apps.deploy.messages import (
    BOOT_S,
    STEADY_S,
    AcceptedVersion,
    Due,
    OngoingRun,
    job_key_of,
)
from waypost._apps.deploy.on_machine import mounts, reread_values, timers
from waypost._apps.deploy.on_machine.locks import machine_lock
from waypost._apps.deploy.on_machine.replica_settings import ReplicaSettings
from waypost._apps.deploy.on_machine.survey import ReleaseFolder
from waypost._apps.deploy.on_machine.unit_files import UnitFiles
from waypost._apps.deploy.state import MachineState
from waypost._apps.deploy.systemctl import states_of, systemctl
from waypost._apps.file.files import configuration_in
from waypost._apps.file.programs import variables_in
from waypost._apps.file.saved_variables import read_saved
from waypost._apps.file.variables import expanded
from waypost._base.os.files import create_directory
from waypost._base.os.terminal import warn
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.native.applications import Confirmation
from waypost.errors import Invalid


class AcceptedPrograms:
    """The programs that have an accepted version here. Each call reads the unit files again."""

    def __init__(
        self,
        release: ReleaseFolder,
        machine: str,
        root: Path,
        files: UnitFiles,
        state: MachineState,
        settings: ReplicaSettings,
    ) -> None:
        self._release = release
        self._source = release.source
        self._machine = machine
        self._root = root
        self._files = files
        self._state = state
        self._settings = settings

    # Reading

    def versions(self) -> dict[str, AcceptedVersion]:
        versions = self._files.accepted()
        for name, accepted in versions.items():
            if not accepted.machine:  # Format 2 had the name only in the confirmation.
                confirmation = self._state.confirmation(name, accepted.version)
                machine = confirmation.machine if confirmation else ""
                versions[name] = replace(accepted, machine=machine)
        return versions

    def confirmations(self) -> dict[str, Confirmation]:
        """Return the confirmation of each accepted version that has one, by program."""
        confirmations = dict[str, Confirmation]()
        for name, accepted in self._files.accepted().items():
            if confirmation := self._state.confirmation(name, accepted.version):
                confirmations[name] = confirmation
        return confirmations

    def folders(self) -> list[str]:
        """Return the release folders that a boot needs."""
        versions = self.versions().values()
        return sorted({accepted.folder for accepted in versions if not accepted.runs_once})

    def folders_of_others(self) -> list[str]:
        """Return the folders beside this release from which other applications run."""
        folders = set[Path]()
        for _, mark in self._files.all_marks():
            is_foreign = mark.source != self._source
            if is_foreign and mark.accepted and not mark.accepted.runs_once:
                folders.add(Path(mark.accepted.folder))

        return [str(folder) for folder in folders if folder.parent == self._release.path.parent]

    def damaged(self) -> tuple[str, ...]:
        manifests = self._state.manifests

        names = list[str]()
        for name, accepted in self.versions().items():
            if accepted.runs_once:
                continue
            if not manifests.holds_release(Path(accepted.folder), accepted.revision):
                names.append(name)
        return tuple(names)

    def uprooted(self) -> tuple[str, ...]:
        """Return the services and workers whose release or data folder has been replaced."""
        names = list[str]()
        for name, accepted in self.versions().items():
            booted = [] if accepted.kind == "job" else self._files.booted_units(name, accepted)
            data = units.data_folder(self._files.account(name))
            if any(mounts.is_uprooted(self._root, unit, accepted, data) for unit in booted):
                names.append(name)
        return tuple(names)

    def undamaged_versions(self, names: Collection[str]) -> dict[str, AcceptedVersion]:
        """Return the accepted versions of some programs, without the damaged programs."""
        undamaged = set(names).difference(self.damaged())
        return {name: accepted for name, accepted in self.versions().items() if name in undamaged}

    def missed_values(self, name: str) -> tuple[str, ...]:
        """Return the keys of a job's ``env`` that may have changed, if its version is a variable.

        Only the latest run's values are saved, so they say nothing about another version's.
        """
        program = self._release.programs[name]
        accepted = self._files.accepted().get(name)
        of_version = variables_in(getattr(program.table, "version", ""))
        key = job_key_of(self._release.specs[name].version or "", "")
        if not (of_version and key and accepted and accepted.runs_once):
            return ()

        texts = {variable: str(value) for variable, value in program.table.env.items()}
        if accepted.job_key != key:
            return tuple(each for each, text in texts.items() if variables_in(text) - of_version)

        file = self._state.saved_file(name, accepted.version, "toml")
        changed = list[str]()
        with suppress(FileNotFoundError, Invalid):  # An earlier build may have had another syntax.
            earlier = read_saved(self._state.saved_file(name, accepted.version, "env"), {})
            saved = configuration_in(file, file.read_text("utf-8")).programs.values()
            used = variables_in([each.table.env for each in saved if each.identity("")[0] == name])
            for variable, text in texts.items():
                if variables_in(text) <= used:  # The job has never had a value for another.
                    with suppress(Invalid):  # The job did not have that variable from the file.
                        if expanded(text, earlier) != expanded(text, program.from_env_file):
                            changed.append(variable)
        return tuple(changed)

    def fault(self, name: str) -> str:
        """Return what is wrong with an accepted version's units, such as "is starting", or ""."""
        accepted = self._files.accepted()[name]
        for state in states_of(self._files.booted_units(name, accepted)).values():
            if not state.is_active:
                return state.ending

            # The registry does not check a worker, so it counts as healthy once it has run for
            # ``STEADY_S``. A service that has restarted must pass the same test, because its health
            # in the registry does not show repeated crashes.
            must_stay_up = accepted.kind == "worker" or state.restarts > 0
            if must_stay_up and state.uptime_s < STEADY_S:
                return "keeps restarting" if state.restarts else "is starting"
        return ""

    def is_starting(self, name: str) -> bool:
        """Return True if an accepted replica has only just started, and has not crashed since."""
        booted = self._files.booted_units(name, self._files.accepted()[name])
        for state in states_of(booted).values():
            is_young = state.is_active and state.uptime_s < BOOT_S
            if (state.is_starting or is_young) and not state.restarts:
                return True
        return False

    def ongoing_runs(self, name: str) -> list[OngoingRun]:
        """Return the processes of all versions of a job, without those that wait for their turn."""
        marks = self._files.marks()
        jobs = [unit for unit, mark in marks.items() if mark.program == name and mark.runs_to_end]
        running = [unit for unit, state in states_of(jobs).items() if state.is_activating]
        return [OngoingRun(marks[unit].version, unit, marks[unit].is_singleton) for unit in running]

    def due(self, name: str) -> Due:
        """Return when the accepted version of a scheduled job should run next."""
        accepted = self._files.accepted()[name]
        if accepted.build != exact_version():  # Its runs may not report the following times.
            return Due()

        for timer in self._files.booted_units(name, accepted):
            with suppress(FileNotFoundError):
                return timers.due(units.schedule_in((self._files.directory / timer).read_text()))
        return Due()

    # Changing

    def write_target(self, name: str, accepted: AcceptedVersion) -> None:
        text = units.target_text(self._source, name, accepted, self._release.namespace)
        host.write_file(self._files.directory / self._files.target(name), text)

    def rewrite_units(self, name: str) -> None:
        """Write the units of a version that stays as this build would, for their next start."""
        prerequisites = self._release.specs[name].prerequisites  # They are not part of a version.
        accepted = replace(self.versions()[name], prerequisites=prerequisites)
        marks = self._files.marks()
        unit_names = units.replica_names(
            self._files.account(name), accepted.version, accepted.replicas
        )

        reread_values.mark(self._state, name, accepted.version)

        if not accepted.build:  # The saved files of format 1 may have a key that is gone.
            self._settings.save_files(name, accepted.version)

        with machine_lock(self._root):  # A unit whose file was deleted gets new ports.
            for number, unit in enumerate(unit_names, 1):
                own_ports = marks[unit].ports if unit in marks else ()
                spec = self._settings.unit_spec(name, accepted, unit, number, own_ports)
                self._state.store_program(spec.mark)
                self._settings.write_permanent_unit(unit, spec)

        self.save_unit_if_paused(name, accepted)

        machine = accepted.machine if accepted.kind == "service" else ""
        rewritten = replace(accepted, build=exact_version(), machine=machine or self._machine)
        self.write_target(name, rewritten)

    def save_unit_if_paused(self, name: str, accepted: AcceptedVersion) -> None:
        """Save the settings of a version without replicas, which ``waypost exec`` needs."""
        if not accepted.replicas:
            [unit] = units.replica_names(self._files.account(name), accepted.version, 1)
            spec = self._settings.unit_spec(name, accepted, unit, 1)
            self._state.store_program(spec.mark)
            self._settings.save_unit(spec)

    def create_data_folder(self, name: str) -> None:
        """Create a program's data folder, which a later deploy expects even if it has never run."""
        folder = units.data_folder(self._files.account(name)).relative_to("/")
        create_directory(self._root / folder)

    def repair_mounts(self, names: Collection[str]) -> list[str]:
        """Give some running programs the mounts that they have lost, and return those restarted."""
        restarted = list[str]()
        for name, accepted in self.undamaged_versions(names).items():
            if accepted.kind == "job":  # Each run mounts everything anew.
                continue

            paths = set[str]()
            for unit in self._files.booted_units(name, accepted):
                repair = mounts.repair(self._root, self._files.directory / unit, accepted)
                paths.update(repair.paths)
                if repair.is_restarted:
                    restarted.append(name)

            if paths:
                warn(
                    f"{self._machine}: {name} had lost {', '.join(sorted(paths))}, because that "
                    f"was replaced in {accepted.folder}. It is mounted again."
                )
        return restarted

    def start(self, names: Collection[str]) -> None:
        """Start some programs as a boot would, and raise an error if systemd fails to."""
        versions = {name: accepted for name, accepted in self.versions().items() if name in names}
        systemctl("start", self._units_with_targets(versions))

    def try_start(self, names: Collection[str]) -> list[str]:
        """Start the undamaged programs among ``names``, and ignore failures.

        Return the programs that had a stopped unit before this call.
        """
        versions = self.undamaged_versions(names)
        booted = {name: self._files.booted_units(name, versions[name]) for name in versions}
        states = states_of(chain.from_iterable(booted.values()))

        # Ignore a failed start, because this deploy may bring the fix for it.
        systemctl("start", self._units_with_targets(versions), check=False)
        return [name for name in booted if any(states[unit].has_ended for unit in booted[name])]

    def _units_with_targets(self, versions: Mapping[str, AcceptedVersion]) -> list[str]:
        names = list[str]()
        for name, accepted in versions.items():
            names += self._files.target(name), *self._files.booted_units(name, accepted)
        return names

    def restart_for_token(self, name: str) -> bool:
        """Restart a program, so that it reads its new token, and return True.

        Return False without a restart if the program is a job, is damaged, or is not accepted.
        """
        accepted = self.undamaged_versions([name]).get(name)
        if accepted is None or accepted.kind == "job":
            return False

        # systemd copies a credential only at the start. The deploy later checks the result.
        systemctl("try-restart", self._files.booted_units(name, accepted), check=False)
        return True
