"""Changes which versions of one application's programs are installed on this machine.

Each replica of a program is a systemd unit, which is in one of three states:

- *On trial*: this deploy has started it for a new version, and a boot would not start it.
- *Accepted*: a deploy has found its version healthy, and has listed the unit in the program's
  systemd *target*, so that a boot starts it.
- *Leftover*: it is neither of these, like the unit of a replaced version.

Each deploy begins by removing the leftovers, so an interrupted deploy needs no other repair.

To *confirm* a version means to store this deploy's number for it. A running program stops
by itself if the registry shows that a deploy with a higher number has replaced or moved it.
"""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from waypost._deploy import systemd_host as host
from waypost._deploy import units
from waypost._deploy.messages import AcceptedVersion, Beginning, Inheritance, LocalSpec
from waypost._deploy.on_machine import conflicts, env_files, migration, neighbors, reread_values
from waypost._deploy.on_machine.accepted_programs import AcceptedPrograms
from waypost._deploy.on_machine.leftovers import Leftovers
from waypost._deploy.on_machine.locks import machine_lock
from waypost._deploy.on_machine.replica_settings import ReplicaSettings
from waypost._deploy.on_machine.survey import ReleaseFolder, local_spec_of
from waypost._deploy.on_machine.trial_units import TrialUnits
from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.on_machine.unit_stopper import UnitStopper
from waypost._deploy.on_machine.volumes import Volumes
from waypost._deploy.state import MachineState
from waypost._deploy.systemctl import reload_units, states_of, systemctl
from waypost._os.machine_id import machine_id
from waypost._os.terminal import warn
from waypost._protocol.native.applications import Confirmation, environment_of

_NAMED_FILES_MAX: Final = 10
"""The number of files that a message names."""


class Installation:
    """Moves the units of a release between their states. The machine's files are below ``root``.

    A deploy calls ``begin`` once. For each program that changes, it calls ``prepare_trial``,
    ``start_trials`` and then ``accept``. The old units then stop in the background, and the deploy
    polls ``finish_stop`` until they have ended. After a failure, it calls ``end_trials`` and
    ``withdraw`` to return to the accepted versions.

    Attributes:
        files: The application's unit files.
        state: The application's other files on this machine.
        accepted: Describes and starts the accepted versions.
        trials: Starts and inspects the units on trial.
        leftovers: Finds and removes the leftovers.
    """

    def __init__(self, release: ReleaseFolder, machine: str, root: Path) -> None:
        self._release = release
        self._source = release.source
        self._machine = machine
        self._root = root
        self.machine_id = machine_id(root)

        self.files = UnitFiles(root, release.source)
        self.state = MachineState(root, release.source)
        self._volumes = Volumes(release, root)
        self._stopper = UnitStopper(self.files, machine, root)

        settings = ReplicaSettings(release, machine, root, self.files, self.state, self._volumes)
        self.accepted = AcceptedPrograms(release, machine, root, self.files, self.state, settings)
        self.trials = TrialUnits(
            release, machine, root, self.files, self.state, settings, self._volumes, self._stopper
        )
        self.leftovers = Leftovers(
            self.files, self._stopper, self.state, self._volumes, self.trials.unit_names
        )

        self._has_warned_of_ports = False

        # ``begin`` sets the remaining attributes.
        self._deploy = 0
        """The number of this deploy."""
        self._record_id = ""
        self._revision = 0
        """The revision of the release folder, which grows when its files change."""
        self._leaving_with_data = set[str]()
        """The accepted programs with data that the release no longer places on this machine."""

    # Before the first change

    def check(self) -> None:
        """Raise an error if a program would take another's name or port, or lose a secret."""
        conflicts.check_programs(self._release, self.files)
        self._volumes.check()
        reread_values.check(self._release, self.files, self.state)

    def inheritance(self) -> Inheritance:
        """Return what this machine remembers of the deploys that wrote no record."""
        return self.state.inheritance() or migration.read_inheritance(self.files, self.state)

    def unused_volumes(self) -> tuple[str, ...]:
        return self._volumes.unused()

    def local_spec(self, name: str) -> LocalSpec:
        """Return a program's settings, with the state of its user and its folders here."""
        has_data_folder = self.files.exists(units.data_folder(self.files.account(name)))
        spec = local_spec_of(self._release, name, has_data_folder=has_data_folder)
        return replace(
            spec,
            has_user=conflicts.has_user(self._source, name),
            missing_volumes=self._volumes.missing(name),
            changed_file=self._changed_file(name) if spec.is_pinned else "",
        )

    def _changed_file(self, name: str) -> str:
        """Return a file in a program's directory that has changed since its acceptance, or ""."""
        accepted = self.files.accepted().get(name)
        folder = self._release.path
        directory = os.path.relpath(self._release.programs[name].directory, folder)

        # Every release changes something in its top folder, which says nothing about a database.
        if accepted is None or Path(accepted.folder) == folder or directory == os.curdir:
            return ""
        return self.state.manifests.changed_below(Path(accepted.folder), folder, directory)

    # The beginning of a deploy

    def begin(self, beginning: Beginning, version_key: str) -> None:
        """Prepare the machine, undo an interrupted deploy, and confirm the programs that stay.

        ``version_key`` is the secret for the hashes in the names of versions, which is stored for
        later deploys. It is "" on a machine without an admin's access to the registry.
        """
        self._deploy = beginning.deploy
        self._record_id = beginning.record_id
        self._revision = beginning.revision

        self.state.create(version_key, self.inheritance())
        if beginning.is_copy:
            self._disown()
        self._update_manifests(beginning)
        env_files.make_private(self._release.path, environment_of(self._source))
        self._create_users()
        self._create_volumes()

        with_data = {name for name, version in self.accepted.versions().items() if version.has_data}
        self._leaving_with_data = with_data.difference(self._release.programs)

        for name in beginning.kept:
            self.accepted.rewrite_units(name)
        self.leftovers.remove(program=None)  # This also makes systemd read the rewritten units.
        self._protect_ports()
        self._delete_unused_tokens()

        versions = self.accepted.versions()
        for name in beginning.staying:
            self._confirm_accepted(name, versions[name])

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

    def _disown(self) -> None:
        """Turn the units of the machine that this one is a copy of into leftovers."""
        # A confirmation shows the next deploy that this is a copy, so its target goes last.
        self.state.delete_tokens()
        confirmed = self.accepted.confirmations()
        for name in sorted(self.accepted.versions(), key=confirmed.__contains__):
            self._delete_target(name)

    def _delete_unused_tokens(self) -> None:
        """Make the programs without a unit obtain new tokens.

        A failed deploy may have left one under the machine's former name. No accepted version
        links that name to this machine, so the token would end with the name's placement.
        """
        installed = {mark.program for mark in self.files.marks().values()}
        for name in self._release.programs.keys() - installed:
            self.state.token_file(name).unlink(missing_ok=True)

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

    def _confirm_accepted(self, name: str, accepted: AcceptedVersion) -> None:
        if accepted.has_data:
            self.accepted.create_data_folder(name)
        if not accepted.runs_once:
            self._confirm(name, accepted.version)

    def _update_manifests(self, beginning: Beginning) -> None:
        """Store the hashes of the release's files, and delete those that no deploy can need."""
        self.state.manifests.store(self._release.path, beginning.revision)

        known_folders = *beginning.folders, *self.accepted.folders(), str(self._release.path)
        unique_folders = dict.fromkeys(Path(folder) for folder in known_folders)
        self.state.manifests.prune(list(unique_folders))

    def _create_users(self) -> None:
        for name in self._release.programs:
            account = self.files.account(name)
            comment = conflicts.user_comment(self._source, name)
            host.ensure_user(account, comment, str(units.cache_folder(account)))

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

    # Changing one program

    def prepare_trial(self, name: str, version: str, job_key: str) -> None:
        """Add a new version. ``job_key`` is "" unless the program is a job without a schedule."""
        if not job_key:  # If this process is killed, a later deploy must be able to stop the trial.
            self._confirm(name, version)
        self.trials.prepare(name, version, job_key=job_key, revision=self._revision)

    def start_trials(self) -> None:
        """Protect the ports of the prepared trials, and then start them together."""
        if self.trials.are_any_prepared:
            self._protect_ports()
            self.trials.start_prepared()

    def accept(self, names: Collection[str]) -> dict[str, AcceptedVersion]:
        """Make some trials permanent, and begin to stop the other units of their programs."""
        versions = {name: self.trials.write_permanent_units(name) for name in names}
        for name, version in versions.items():
            self.accepted.save_unit_if_paused(name, version)

        # The user has just copied the folder here. The next boot needs it, so write it to disk.
        host.run("sync", "--file-system", *sorted({each.folder for each in versions.values()}))
        for name, version in versions.items():
            self._confirm_accepted(name, version)

        self.files.enable([self.files.target(name) for name in names])
        for name, version in versions.items():
            self.accepted.write_target(name, version)
        self.trials.end_as_accepted(names)

        reload_units()
        replaced = [unit for name in names for unit in self.leftovers.prepare_removal(name)]
        self._stopper.begin_stop(replaced)
        self.accepted.start(names)
        return versions

    def suspend(self, name: str) -> None:
        """Begin to stop a program that moves to another machine. Its units stay accepted."""
        self._stopper.begin_stop(self.files.booted_units(name, self.accepted.versions()[name]))

    def resume(self, names: Collection[str]) -> None:
        """Confirm and start accepted programs that this deploy or an earlier one has stopped."""
        for name in names:
            self._confirm_accepted(name, self.accepted.versions()[name])
        self.accepted.start(names)

    def remove(self, name: str) -> None:
        """Begin to remove a program, but neither its data nor the user that owns the data."""
        self._delete_target(name)
        self.state.token_file(name).unlink(missing_ok=True)
        self._stopper.begin_stop(self.leftovers.prepare_removal(name))

    def _delete_target(self, name: str) -> None:
        target = self.files.target(name)
        systemctl("stop", [target])  # This does not wait for its units.
        for file in self.files.directory / target, self.files.boot_link(target):
            file.unlink(missing_ok=True)

    def finish_stop(self, name: str) -> list[str]:
        """Return the versions of a program that are still stopping. If none is, clean up."""
        states = states_of(sorted(self._stopper.draining.get(name, ())))
        stopping = [unit for unit, state in states.items() if state.is_stopping]
        if stopping:
            marks = self.files.marks()
            return [marks[unit].version for unit in stopping]

        # Somebody may have started a suspended unit again by hand, so make sure that it is stopped.
        leftovers = self.leftovers.find(name)
        suspended = sorted(unit for unit in states if unit not in leftovers)
        self._stopper.stop(suspended)

        self._stopper.draining.pop(name, None)
        self.leftovers.remove(name)  # Its ports stay protected until the next start or cleanup.
        return []

    # The end of a deploy

    def end_trials(self) -> list[str]:
        """Begin to stop all trials, and return the programs that need ``finish_stop``."""
        self.trials.forget_all()

        # Jobs are skipped, because a deploy never interrupts a job's run. ``withdraw`` later
        # removes those of their units that are no longer needed.
        leftovers = self.leftovers.find(program=None)
        jobs = {mark.program for mark in leftovers.values() if mark.runs_to_end}
        units_to_stop = [unit for unit, mark in leftovers.items() if mark.program not in jobs]
        self._stopper.begin_stop(units_to_stop)
        return sorted(name for name in self._stopper.draining if name not in jobs)

    def withdraw(self) -> None:
        """Remove all trials, and start the accepted versions again."""
        self.trials.forget_all()
        self.leftovers.remove(program=None)
        self._protect_ports()

        # A program that leaves with its data is not started. The user may have stopped it in order
        # to copy that data to its new machine.
        names = self.accepted.versions().keys() - self._leaving_with_data
        self.accepted.start(self.accepted.undamaged_versions(names))

        # The old units that had to stop for a trial run again, even if their folder has changed.
        systemctl("start", sorted(self.trials.displaced_units()), check=False)

    def remove_remains(self) -> None:
        """Delete the last units, saved files and tokens, once all programs have been removed."""
        self._stopper.delete(list(self.leftovers.find(program=None)))
        reload_units()
        self._protect_ports()
        self.state.keep_only(())
        self.state.delete_tokens()

        # An acceptance that was interrupted may have enabled a target that it never wrote.
        for owner in self.state.directory.glob("*.owner"):
            link = self.files.boot_link(self.files.target(owner.stem))
            if not (self.files.directory / link.name).exists():
                link.unlink(missing_ok=True)
