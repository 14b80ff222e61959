"""Runs a deploy with ``--from``: it ships a release and its variables, and deploys that folder.

The machines stay locked from the copy to the pruning. A rollback and a restart use a release that
the machines have, and take only the application's name from the project.
"""

import hashlib
import shlex
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from waypost._apps.deploy import units
from waypost._apps.deploy.connection import in_background
from waypost._apps.deploy.messages import PROGRESS_S
from waypost._apps.deploy.on_machine.survey import require_application
from waypost._apps.deploy.planning import job_rounds, safeguards, versioning
from waypost._apps.deploy.planning.coordinator import Deploy
from waypost._apps.deploy.planning.fleet import lead_without_node, locked, survey_fleet
from waypost._apps.deploy.planning.options import DeployOptions, Shipping
from waypost._apps.deploy.planning.plan import Plan, listed
from waypost._apps.deploy.planning.preparation import prepare_deploy
from waypost._apps.deploy.planning.record import machines_of, repaired
from waypost._apps.deploy.planning.reporting import Reporter
from waypost._apps.deploy.shipping import copying, selection
from waypost._apps.deploy.shipping.receiver import History, Receiver, Unfinished
from waypost._apps.deploy.shipping.selection import Selection
from waypost._apps.deploy.shipping.variables import hash_of, read_variables, share_of
from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import DEFAULT_FILE, Configuration, configuration_in
from waypost._apps.file.programs import check_keys_supported
from waypost._apps.file.variables import Environment
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost._base.protocol.native.placements import kept_releases
from waypost._base.user_files import read_user_file
from waypost.errors import Invalid, Rejected, WaypostError

# The length of a release's name. Two of a thousand releases are equal once in 500 million.
_NAME_DIGITS: Final = 12


class BuildFailed(Rejected):
    """The build has failed on a machine."""


class Project(NamedTuple):
    """The user's folder, and the variables of ``--env-file`` if that is given."""

    folder: Path
    text: str  # The contents of services.toml.
    source: str  # The application's name, with its environment.
    origin: str
    configuration: Configuration
    env_file: Path | None
    variables: Environment | None


def read_project(folder: Path, env_file: Path | None, environment: str) -> Project:
    """Read a project's services.toml and its ``--env-file``, or raise ``Invalid``."""
    file = folder / DEFAULT_FILE
    if not file.is_file():
        raise Invalid(f"{file} does not exist. Name your project's folder with --from.")

    configuration = configuration_in(file, text := read_user_file(file))
    require_application(file, configuration, needs_programs=False)
    source = in_environment(configuration, environment).source
    variables = read_variables(env_file) if env_file else None
    origin = selection.origin_of(folder)
    return Project(folder, text, source, origin, configuration, env_file, variables)


class Shipment:
    """One run of the command. In its ``with`` block, call ``prepare`` and then ``run``."""

    def __init__(
        self,
        machines: Sequence[Receiver],
        project: Project,
        reporter: Reporter,
        options: DeployOptions,
    ) -> None:
        """Lock the machines, and check that the project is the application's."""
        self._project = project
        self._reporter = reporter
        self._options = options
        self._intent = options.intent
        self._is_plain_rollback = options.intent == "rollback" and not options.to

        names = [machine.open_application(project.source) for machine in machines]
        self._machines = locked(names, machines, options.holder)
        self._lead = machines[0]

        # A plain rollback is marked once it has its target, so that a retry has the same one.
        if not (options.is_dry or self._is_plain_rollback):
            _on_each(self._machines, lambda _, machine: machine.note_attempt())

        history = self._lead.history()
        if history is None:
            raise lead_without_node(names[0])
        safeguards.check_cluster_version(history.state)
        if options.intent == "release":  # The deploy would check this only after the build.
            programs = project.configuration.programs.values()
            check_keys_supported(programs, history.state.cluster_version)

        # Only a machine with a node knows the first machine's key, and only it can be trusted.
        trusted = {self._lead: history}
        for machine in machines[1:]:
            if (own := machine.history()) and own.key == history.key:
                trusted[machine] = own

        self._record = _record_in(list(trusted.values()), project.source)
        self._unfinished = _still_unfinished(self._record, history.unfinished)
        if not options.is_same_application:
            safeguards.check_origin(self._record, project.origin)

        self._key = self._choose_key(trusted)

        # The hash of the `--env-file` that is in force once the release is recorded.
        self._variables_hash = self._record.variables

        self._env_paths = _env_paths(project, self._lead.env_paths())
        self._folder = ""
        # The machines that delete the release at the end, because no deploy will use it.
        self._discarded = list[Receiver]()

    def prepare(self) -> Deploy:
        """Put the release on the machines, and return its deploy, which has passed all checks.

        Raises:
            BuildFailed: The build has failed. The machines are unchanged.
        """
        try:
            return self._prepare()
        except WaypostError:
            self._advise(self._record)
            raise

    def _prepare(self) -> Deploy:
        match self._intent:
            case "removal":
                self._ship_for_removal()
            case "rollback":
                self._choose_rollback_target()
                self._use_variables(self._lead.file_of(self._folder))
            case "restart" if self._record.current:
                self._reuse_release(self._record.current)
                self._use_variables(self._lead.file_of(self._folder))
            case _:  # A release, or a restart after a removal, which has no release to reuse.
                self._use_variables(self._project.text)
                self._ship(self._select_files())

        shipping = Shipping(self._project.origin, self._variables_hash)
        options = self._options._replace(shipping=shipping)
        machines = list(self._machines.values())
        deploy = Deploy(prepare_deploy(machines, self._folder, self._reporter, options))

        # If the machines' copies belong to different records, the deploy may choose another one.
        known = self._record
        if (deploy.record.variables, deploy.record.current) != (known.variables, known.current):
            raise Rejected(
                "The registry and the first machine have missed a deploy. Begin --ssh with a "
                "machine that had a node in the latest deploy."
            )

        is_idle = _is_idle(deploy.plan) and not _has_failed_release_run_job(self._record)
        if self._is_plain_rollback and self._folder == self._record.current and is_idle:
            raise self._idle_rollback()
        return deploy

    def run(self, deploy: Deploy) -> bool:
        """Run the deploy, delete what is no longer needed, and return True after a success."""
        if self._project.variables is not None:
            for machine in self._machines.values():
                machine.store_variables(self._variables_hash)

        has_succeeded = deploy.run()
        if not has_succeeded:
            self._advise(deploy.record)
        try:
            self._clean_up(deploy.record, has_succeeded=has_succeeded)
        except WaypostError as error:
            if has_succeeded:
                self._reporter.warning(f"Some old files are not deleted yet. {error.message}")
                return self._intent != "removal"
        return has_succeeded

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, KeyboardInterrupt):
            return  # A thread may still use a connection. The next copy deletes the release.

        for machine in self._discarded:
            with suppress(WaypostError):  # The next copy deletes it too.
                machine.stop_build()
                machine.releases.discard(PurePosixPath(self._folder).name)

    # Before the deploy

    def _choose_key(self, trusted: dict[Receiver, History]) -> str:
        """Return the key for hashes, and leave the machines with no other one."""
        # A stored key outlives a rotation.
        stored = {machine: own.stored_key for machine, own in trusted.items() if own.stored_key}

        key = next(iter(stored.values()), trusted[self._lead].key)
        if len(set(stored.values())) > 1 and self._record.current:
            with suppress(WaypostError):  # A machine may lack the release or its variables.
                key = self._key_of_current_release()
                for machine in () if self._options.is_dry else stored:
                    machine.store_key(key)
        return key

    def _key_of_current_release(self) -> str:
        record = self._record
        machines = list(self._machines.values())
        text = self._lead.file_of(record.current)
        for machine in machines:
            machine.use_variables(text, None, record.variables, machine is self._lead, True)
        fleet = survey_fleet(machines, record.current, None, self._options.environment)
        return versioning.with_common_key(fleet, record).lead_survey.version_key

    def _use_variables(self, text: str) -> None:
        """Let each machine choose its variables for the release that has a services.toml."""
        variables = self._project.variables
        configuration = configuration_in(Path(DEFAULT_FILE), text)
        if variables is not None:
            self._variables_hash = hash_of(variables, self._key)

        in_force = self._record.variables
        keeps_values = self._intent == "rollback"
        differences = list[str]()
        for name, machine in self._machines.items():
            is_lead = machine is self._lead
            share = None
            if variables is not None:
                # With --without, a program that has moved since stays where it is.
                programs = self._record.programs if self._options.without else {}
                staying = [each for each in programs if name in programs[each].machines]
                share = share_of(variables, configuration, name, is_lead=is_lead, staying=staying)
                share = replace(share, paths=self._env_paths)
            differences += machine.use_variables(text, share, in_force, is_lead, keeps_values)

        if differences:
            self._reporter.warning(
                "These keep other values, because a deploy has failed or has missed their machine: "
                f"{listed(differences)}. To give all programs the same, deploy with --env-file."
            )

    def _reuse_release(self, folder: str) -> str:
        """Choose a release, check that all machines have it, and return its description."""
        self._folder = folder

        name = PurePosixPath(self._folder).name
        title = self._folder
        if units.is_shipped(self._folder):
            commit = self._lead.releases.commit_of(name)
            title = f"the release {name}" + (f" (commit {commit})" if commit else "")
            if lacking := self._machines_without(name):
                raise Rejected(
                    f"{listed(lacking)}: This deploy needs {title}, which is not there. Check out "
                    "its files, and deploy them without --rollback and --restart."
                )
        return title

    def _choose_rollback_target(self) -> None:
        target = _rollback_target(self._record, self._unfinished, self._options.to)
        title = self._reuse_release(target)

        note = f"The target is {title}."
        if self._is_plain_rollback and target == self._record.current:
            note = f"The target is {title}, because the latest command did not succeed."
            if previous := self._record.previous_good:
                note += f" The one before it is {PurePosixPath(previous).name}, for --to."
        self._reporter.note(note)
        self._mark_unfinished(return_to=target)

    def _idle_rollback(self) -> Rejected:
        advice = "No earlier release is known. Check out the files that you want, and deploy them."
        if previous := self._record.previous_good:
            advice = f"To go further back, run: {self._rollback_command(previous)}"
        return Rejected(
            f"This rollback would change nothing, because {PurePosixPath(self._folder).name} "
            f"already runs. {advice}"
        )

    def _rollback_command(self, folder: str) -> str:
        options = self._options
        words = ["waypost", "deploy"]
        if options.ssh_targets:
            words += "--ssh", ",".join(options.ssh_targets)
        if options.environment:
            words += "--namespace", options.environment
        for machine in options.without:
            words += "--without", machine

        project = self._project.folder
        words += "--from", "." if project == Path.cwd() else str(project)
        return shlex.join([*words, "--rollback", "--to", PurePosixPath(folder).name])

    def _ship_for_removal(self) -> None:
        """Ship only services.toml, so that a removal needs no release on the machines."""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, DEFAULT_FILE).write_text(self._project.text, "utf-8")
            files = selection.select(Path(folder), (), None, self._reporter.progress)
            name = self._name_release(f"removal {files.digest}")

            for machine in self._machines.values():
                machine.forgo_variables()
            self._copy(self._machines, name, files, will_build=False)

    def _select_files(self) -> Selection:
        project = self._project
        files = selection.select(
            project.folder,
            project.configuration.release.include,
            project.env_file,
            self._reporter.progress,
            [project.folder / path for path in self._env_paths],
        )
        self._reporter.note("\n".join(files.lines()))
        return files

    def _ship(self, files: Selection) -> None:
        name = self._name_release(f"{files.digest} {self._lead.build_hash(self._key)}")
        self._mark_unfinished(return_to=self._record.last_good)

        will_build = bool(self._project.configuration.release.build)
        if not self._options.is_dry:
            self._delete_failed_releases(name, will_build=will_build)

        lacking = self._machines_without(name)
        if not lacking:
            self._reporter.note(f"The machines already have this release, {name}.")
            return

        if self._options.is_dry:
            for machine_name, machine in lacking.items():
                if machine.releases.is_in_use(name):
                    raise Rejected(
                        f"{machine_name}: {self._folder} is in use, but somebody has deleted files "
                        "in it. Deploy without --dry-run to replace it."
                    )

        sent = self._copy(lacking, name, files, will_build=will_build)
        self._reporter.note(
            f"The release {name} is on {listed(lacking)}, after sending {sent:,} bytes."
        )

        if will_build:
            for machine in lacking.values():
                machine.await_build()
        if self._options.is_dry:
            if will_build:
                self._reporter.note("A dry run does not build, so it cannot check the result.")
            return

        if will_build:
            # A build may be long, so find the machines' objections first.
            machines = list(self._machines.values())
            survey_fleet(machines, self._folder, None, self._options.environment)
            self._build(lacking)
        _on_each(
            lacking,
            lambda _, machine: machine.releases.complete(name),
            lambda: self._reporter.progress("Writing the release to disk."),
        )
        self._discarded = []

    def _delete_failed_releases(self, name: str, *, will_build: bool) -> None:
        """Free their space. A failed build's result may be at fault, so this one is built again."""
        accepted = self._record.accepted_folders
        for machine in self._machines.values():  # The record may be out of date.
            accepted += machine.accepted_releases(self._record.deploy)

        def delete(_: str, machine: Receiver) -> None:
            machine.releases.prune([*accepted, self._folder])
            if will_build and self._folder not in accepted:
                machine.releases.discard_unless_running(name)

        _on_each(
            self._machines, delete, lambda: self._reporter.progress("Deleting failed releases.")
        )

    def _name_release(self, identity: str) -> str:
        """Set the release's folder, and return its name. The files include the build command."""
        digest = hashlib.sha256(f"{self._project.source} {identity}".encode())
        name = digest.hexdigest()[:_NAME_DIGITS]
        self._folder = self._lead.releases.folder_of(name)
        return name

    def _machines_without(self, release: str) -> dict[str, Receiver]:
        machines = self._machines.items()
        return {name: each for name, each in machines if not each.releases.holds(release)}

    def _copy(
        self, machines: dict[str, Receiver], release: str, files: Selection, *, will_build: bool
    ) -> int:
        """Copy the files to some machines at once, and return the bytes that were sent."""

        def copy(name: str, machine: Receiver) -> int:
            machine.prepare_copy()
            progress = partial(self._progress_of, name)
            return copying.copy(
                machine.releases, release, files, will_build=will_build, progress=progress
            )

        self._discarded = list(machines.values())
        return sum(_on_each(machines, copy))

    def _build(self, machines: dict[str, Receiver]) -> None:
        self._reporter.note(f"Building on {listed(machines)}.")
        for machine in machines.values():
            machine.start_build(self._folder)

        def show_wait() -> None:
            self._reporter.progress(f"Still building on {listed(running)}.")

        running = dict(machines)
        shown_s = time.monotonic()
        while running:
            states = _on_each(running, lambda _, machine: machine.poll_build(), show_wait)
            if any(state.lines for state in states):
                shown_s = time.monotonic()
            elif time.monotonic() >= shown_s + PROGRESS_S:
                shown_s = time.monotonic()
                show_wait()

            for name, state in zip(list(running), states, strict=True):
                for line in state.lines:
                    self._progress_of(name, line)
                if state.state == "failed":
                    raise BuildFailed(f"{name}: {state.why} No program has changed.")
                if state.state == "done":
                    del running[name]

    def _progress_of(self, machine: str, text: str) -> None:
        self._reporter.progress(f"{machine}: {text}")

    def _mark_unfinished(self, return_to: str) -> None:
        if not self._options.is_dry:
            unfinished = Unfinished(self._folder, return_to, self._record.completed)
            for machine in self._machines.values():
                machine.mark_unfinished(unfinished)

    # After the deploy

    def _advise(self, record: ApplicationRecord) -> None:
        """Say how to undo a failed command, and those that have failed before it."""
        last = self._record.last_good
        if self._intent == "rollback" or self._options.is_dry or not last:
            return

        has_replaced = _placements(record) != _placements(self._record)
        has_changed = (self._folder != last and has_replaced) or _has_failed_release_run_job(record)
        if has_changed or {record.current, *record.unfinished} != {last}:
            self._reporter.note(f"To roll back, run: {self._rollback_command(last)}")
        else:
            name = PurePosixPath(last).name
            self._reporter.note(f"The release is still {name}, so nothing needs a rollback.")

    def _clean_up(self, record: ApplicationRecord, *, has_succeeded: bool) -> None:
        machines = self._machines
        if has_succeeded and self._intent == "removal":
            self._discarded = []
            _on_each(machines, lambda _, machine: machine.remove_shipped())
        elif has_succeeded:
            kept = kept_releases(record)
            deleted = _on_each(
                machines,
                lambda _, machine: machine.releases.prune(kept),
                lambda: self._reporter.progress("Deleting old releases."),
            )
            if names := listed(PurePosixPath(path).name for paths in deleted for path in paths):
                self._reporter.note(f"Deleted old releases: {names}")

        # After a failed write, either the old record or the new one may be in force.
        in_force = [record.variables]
        if not has_succeeded:
            in_force.append(self._record.variables)
        for machine in machines.values():
            machine.keep_variables(in_force)
        if has_succeeded:
            for machine in reversed(machines.values()):  # A rollback reads the first one's mark.
                machine.mark_unfinished(None)


def _rollback_target(record: ApplicationRecord, unfinished: Unfinished | None, to: str) -> str:
    """Return the folder that ``--rollback`` deploys, or raise ``Rejected``."""
    if not record.current:
        raise Rejected(f"No deploy of {record.source} has succeeded. Deploy it without --rollback.")

    names = ", ".join(PurePosixPath(folder).name for folder in kept_releases(record))
    if to:
        for release in reversed(record.releases):
            if release.is_accepted and to in (release.folder, PurePosixPath(release.folder).name):
                return release.folder
        raise Rejected(f"{record.source} has no accepted release {to!r}. Choose from {names}.")

    if unfinished and unfinished.return_to not in ("", *record.failed_folders):
        return unfinished.return_to

    has_failed = unfinished is not None or record.deploy > record.completed
    if target := record.last_good if has_failed else record.previous_good:
        return target

    if record.failed_folders:
        raise Rejected(
            f"No release from before the current one of {record.source} is known to work. Deploy "
            f"a fix, or add --to with one of {names}."
        )
    raise Rejected(
        f"No release is known from before the current one of {record.source}. Check out the "
        "files that you want, and deploy them without --rollback."
    )


def _still_unfinished(record: ApplicationRecord, mark: Unfinished | None) -> Unfinished | None:
    """Return a machine's mark, without its release if later deploys have been recorded."""
    if mark is None or mark.completed == record.completed or mark.target == record.current:
        return mark
    return Unfinished()


def _is_idle(plan: Plan) -> bool:
    """Return True if a plan starts and stops nothing."""
    for step in plan.steps:
        stops = any(not step.old[machine].runs_once for machine in step.leaving)
        if step.batches or step.pausing or stops:
            return False
    return True


def _has_failed_release_run_job(record: ApplicationRecord) -> bool:
    """Return True if a failed deploy has left a job's success that a rollback would forget."""
    if record.deploy <= record.completed:
        return False

    folders = {release.folder for release in record.releases} - {record.current}
    return any(
        job_rounds.key_of(record, job, folder, is_forward=True) in keys
        for folder in folders
        if job_rounds.is_forward(record, folder)
        for job, keys in record.successes.items()
    )


def _placements(record: ApplicationRecord) -> set[tuple[str, str, str, int]]:
    """Return what should run on each machine, without the one-time jobs."""
    placements = set[tuple[str, str, str, int]]()
    for machine, names in machines_of(record).items():
        for name in names:
            placement = record.programs[name].machines[machine]
            placements.add((machine, name, placement.version, placement.replicas))
    return placements


def _env_paths(project: Project, earlier: Sequence[str]) -> tuple[str, ...]:
    """Return the paths of all ``--env-file``s so far that were in the project."""
    paths = set(earlier)
    if project.env_file:
        with suppress(ValueError):  # It is elsewhere.
            paths.add(project.env_file.resolve().relative_to(project.folder.resolve()).as_posix())
    return tuple(sorted(paths))


def _record_in(histories: list[History], source: str) -> ApplicationRecord:
    """Return the registry's record, repaired from the machines' copies as a deploy does."""
    stored = histories[0].state.record or ApplicationRecord(source=source)
    copies = [history.copy for history in histories if history.copy]

    is_foreign = stored.id and copies and all(copy.id not in ("", stored.id) for copy in copies)
    first = copies[0] if is_foreign else stored
    return repaired(first, [copy for copy in copies if not first.id or copy.id in ("", first.id)])


def _on_each[T](
    machines: dict[str, Receiver],
    work: Callable[[str, Receiver], T],
    show_wait: Callable[[], None] = lambda: None,
) -> list[T]:
    """Work on some machines at once, and return the results, or raise the first machine's error.

    An executor would make Ctrl-C wait for its threads, which end only with their connections.
    """

    def run(name: str, future: Future[T]) -> None:
        try:
            future.set_result(work(name, machines[name]))
        except Exception as error:  # noqa: BLE001  (the caller raises it)
            future.set_exception(error)

    futures = {name: Future[T]() for name in machines}
    for name, future in futures.items():
        in_background(run, name, future)

    for future in futures.values():
        while wait([future], PROGRESS_S).not_done:
            show_wait()
    return [future.result() for future in futures.values()]
