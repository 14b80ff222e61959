"""Turns the surveys and the record into the steps of a deploy. This module performs no I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from waypost._apps.deploy import restarts, units
from waypost._apps.deploy.messages import (
    AcceptedVersion,
    LocalSpec,
    ProgramSpec,
    is_key_of_version,
    job_key_of,
    namespace_change,
)
from waypost._apps.deploy.planning import (
    data_checks,
    job_rounds,
    lost_machines,
    singletons,
    versioning,
)
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.options import DeployOptions
from waypost._apps.deploy.planning.record import (
    Attempt,
    attempt_of,
    is_superseded,
    with_success,
)
from waypost._apps.deploy.planning.step import Step, release_order, rollback_order
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    RecordedProgram,
    environment_of,
    identity_of,
)
from waypost.errors import Invalid, did_you_mean
from waypost.model import namespace_of, qualified


class Plan(NamedTuple):
    """Everything that a deploy intends to do, with its steps in their order."""

    # The record before the deploy, plus the job runs that an interrupted deploy did not record.
    record: ApplicationRecord

    attempt: Attempt
    steps: list[Step]
    warnings: list[str]
    # Why the next forward deploy must repeat the jobs without a `version`, if it must.
    new_round: job_rounds.Cause | None = None


def make_plan(fleet: Fleet, record: ApplicationRecord, options: DeployOptions) -> Plan:
    """Return the steps in their order, or raise ``Invalid`` or ``Rejected``.

    Of the fleet, only the surveys are used.
    """
    _check_namespace(record, fleet.lead_survey.namespace)
    _check_placement(fleet, record)

    folder = fleet.lead_survey.folder
    attempt = attempt_of(record, folder, fleet.surveys, options)
    is_forward = not attempt.is_earlier and job_rounds.is_forward(record, folder)
    planner = _Planner(fleet, record, attempt, options, is_forward=is_forward)

    names = list(fleet.lead_survey.specs)
    for survey in fleet.surveys.values():
        names += survey.accepted
    names += record.programs
    steps = {name: planner.step_of(name) for name in dict.fromkeys(names)}
    steps |= {
        name: planner.with_runs(step, steps) for name, step in steps.items() if step.runs_once
    }

    order = rollback_order(steps) if attempt.is_earlier else release_order(steps)
    skipped = lost_machines.stranded(fleet)
    steps = {name: steps[name] for name in order if name not in skipped}

    new_round: job_rounds.Cause | None = None
    if options.intent == "removal":
        new_round = "removal"
        planner.warnings += _left_data(steps.values(), record)
    else:
        if not is_forward and _may_undo_runs(fleet, record, attempt, options.restarted):
            new_round = "rollback"
        problems = {name: _data_problems(step, fleet, record) for name, step in steps.items()}
        data_checks.require_consent(problems, options.leaves_data)
        planner.warnings += data_checks.volume_warnings(fleet, record)
    singletons.check_time_zones(steps.values(), fleet)
    planner.warnings += singletons.quorum_warnings(steps.values(), fleet)
    planner.warnings += _pause_warnings(steps)
    planner.warnings += _stale_code_warnings(steps.values(), fleet)
    planner.warnings += [f"{name} is skipped, because {why}." for name, why in skipped.items()]
    return Plan(planner.record, attempt, list(steps.values()), planner.warnings, new_round)


def listed(names: Iterable[str]) -> str:
    """Format names in alphabetical order, each only once."""
    return ", ".join(sorted(set(names)))


def _may_undo_runs(
    fleet: Fleet, record: ApplicationRecord, attempt: Attempt, restarted: Collection[str]
) -> bool:
    """Return True if a restore may go with a deploy that does not move forward."""
    if restarted:
        specs = [fleet.lead_survey.specs[name] for name in restarted]
        return any(spec.runs_once and not spec.version for spec in specs)

    # The way back from a failed release is a repetition of the current one. Only the machines know
    # which release has run a job last, and which runs an interrupted deploy has left.
    keys = list[str]()
    for survey in fleet.surveys.values():
        keys += [accepted.job_key for accepted in survey.accepted.values()]
        keys += [key for runs in survey.unrecorded_runs.values() for key in runs]
    folder = attempt.release.folder
    has_other_run = any(job_rounds.folder_in(key) not in ("", folder) for key in keys)
    return attempt.is_earlier or has_other_run or job_rounds.is_overtaken(record, folder)


def _check_namespace(record: ApplicationRecord, namespace: str) -> None:
    """Raise ``Invalid`` if the record has a deployed program in another namespace."""
    for name, program in record.programs.items():
        is_deployed = bool(program.machines or program.data or program.volumes)
        if is_deployed and identity_of(program.service) != identity_of(qualified(name, namespace)):
            raise namespace_change(record.source, namespace_of(program.service), namespace)


def _check_placement(fleet: Fleet, record: ApplicationRecord) -> None:
    """Raise ``Invalid`` if a program's ``machines`` are needed but missing, or are unknown."""
    machines = list(fleet.machines)

    for name, spec in fleet.lead_survey.specs.items():
        if spec.machines is None and fleet.is_spread:
            raise Invalid(
                f'{name} does not say where it runs. Add machines = ["{machines[0]}"] or '
                'machines = "all" to its table.'
            )
        if not isinstance(spec.machines, tuple):
            continue

        for machine in spec.machines:
            if machine in machines:
                continue

            fix = "If the machine is lost, remove it from 'machines'."
            if fleet.lead_survey.folder in record.accepted_folders:
                fix = f"If the machine is lost, add --without {machine}."
            elif environment_of(fleet.lead_survey.source):
                variable = "${HOSTS:-" + ",".join(spec.machines) + "}"
                fix = (
                    f'To run it elsewhere than production does, write machines = "{variable}", '
                    f"and set that variable in {fleet.env_file}."
                )
            raise Invalid(
                f"{name} is placed on {machine!r}, but the host names in this deploy are "
                f"{', '.join(machines)}.{did_you_mean(machine, machines)} Correct the name, or "
                f"add the machine to --ssh. {fix}"
            )


class _Planner:
    """Makes the step of each program.

    While it does so, it collects ``warnings``, and adds to ``record`` the successful runs of
    one-time jobs that an interrupted deploy did not record.
    """

    def __init__(
        self,
        fleet: Fleet,
        record: ApplicationRecord,
        attempt: Attempt,
        options: DeployOptions,
        *,
        is_forward: bool,
    ) -> None:
        self._is_forward = is_forward
        self._follows_removal = bool(record.completed) and not record.current
        self._fleet = fleet
        self._attempt = attempt
        self._options = options
        self.record = record
        self.warnings = list[str]()

    def step_of(self, name: str) -> Step:
        """Return a program's step. Each ``_with_...`` method fills in some of its fields."""
        spec = self._fleet.lead_survey.specs.get(name)
        step = self._base_step(name, spec)
        if spec is None:
            return step

        for machine, accepted in step.old.items():
            if accepted.kind != spec.kind and spec.is_placed_on(machine):
                raise Invalid(
                    f"{machine}: {name} is a {accepted.kind}, and cannot become a {spec.kind}. "
                    "Give it another name."
                )

        step = self._with_versions(step)
        if len(set(step.versions.values())) > 1:
            self.warnings.append(
                f"{name} differs between its machines. Check their {self._fleet.env_file} and "
                "scripts."
            )
        if spec.runs_once:  # ``with_runs`` completes it, once the services have their steps.
            return step

        is_restarted = (
            name in self._options.restarted or self._is_uprooted(step) or _has_lost_its_name(step)
        )
        step = versioning.with_restart_numbers(step, self.record, is_restarted=is_restarted)
        step = self._with_batches(step)
        if step.kind == "worker" and (step.is_singleton or step.was_singleton):
            step = singletons.with_batches(step)
        if is_restarted:
            self._warn_about_restart(step)
        return step

    def with_runs(self, step: Step, steps: Mapping[str, Step]) -> Step:
        """Choose the machines on which a one-time job must run."""
        assert step.spec is not None
        if step.follows and not step.spec.version:
            step = self._with_following_runs(step, [steps[name] for name in step.follows])
        else:
            step = self._with_pending_runs(step)

        if step.name in self._options.restarted:
            # With its own name, this run cannot be mistaken for that of an interrupted deploy.
            salt = str(self.record.deploy)
            versions = {name: versioning.for_key(old, salt) for name, old in step.versions.items()}
            step = step._replace(versions=versions, batches=[[name] for name in versions])
        elif self._follows_removal and not step.batches:
            self.warnings.append(
                f"{step.name} is skipped, because it has already succeeded. If its work is gone "
                f"since the removal, add --restart {step.name}."
            )

        paused = [name for name in step.follows if steps[name].is_paused]
        return step._replace(batches=[], paused_service=paused[0]) if paused else step

    def _base_step(self, name: str, spec: ProgramSpec | None) -> Step:
        """Return a step that only removes a program from the machines that it leaves."""
        old = dict[str, AcceptedVersion]()
        superseded = list[str]()
        inherited = set[str]()
        for machine, survey in self._fleet.surveys.items():
            inherited.update(survey.inheritance.versions.get(name, ()))
            if name in survey.accepted:
                old[machine] = survey.accepted[name]
                if is_superseded(self.record, machine, survey, name):
                    superseded.append(machine)

        described = spec or self.record.programs.get(name)
        if described is None:  # Only the machines still have it.
            service = qualified(name, self._fleet.lead_survey.namespace)
            any_accepted = next(iter(old.values()))
            described = RecordedProgram(service=service, kind=any_accepted.kind)

        leaving = [machine for machine in old if machine not in self._local_specs(name)]
        return Step(
            name=name,
            service=described.service,
            kind=described.kind,
            spec=spec,
            old=old,
            superseded=superseded,
            leaving=leaving,
            versions={},
            batches=[],
            inherited=frozenset(inherited),
        )

    def _with_versions(self, step: Step) -> Step:
        """Set the version for each machine.

        If a version would stay, but the files in its folder have changed, it gets a new name, so
        that the program starts from this release's folder.
        """
        recorded = self.record.programs.get(step.name)
        relocations = recorded.relocations if recorded else 0
        versions = self._versions_of(step, relocations)

        damaged_folders = {
            accepted.folder
            for machine, accepted in _staying(step, versions).items()
            if step.name in self._fleet.surveys[machine].damaged
        }

        folder = self._attempt.release.folder
        if damaged_folders == {folder}:
            self.warnings.append(f"The files in {folder} have changed, so {step.name} restarts.")
        elif damaged_folders:
            self.warnings.append(
                f"{listed(damaged_folders)} no longer holds the release from which {step.name} "
                f"runs, so {step.name} starts again from {folder}."
            )

        if damaged_folders:
            relocations += 1
        return step._replace(versions=self._versions_of(step, relocations), relocations=relocations)

    def _versions_of(self, step: Step, relocations: int) -> dict[str, str]:
        key = self._fleet.lead_survey.version_key
        revision = self._attempt.release.revision
        accepted = versioning.known_versions(step, self.record)
        rejected = self.record.rejections.get(step.name, ())
        known = {restarts.original_of(version) for version in (*accepted, *rejected)}

        # A restart saves the file's order of entries, so the version must get the name for that.
        staying = set[str]()
        if step.name not in self._options.restarted:
            staying = {restarts.original_of(old.version) for old in step.old.values()}

        specs = self._local_specs(step.name)
        return versioning.version_names(
            specs, key, known, staying, revision=revision, relocations=relocations
        )

    def _is_uprooted(self, step: Step) -> bool:
        """Return True, with a warning, if a version would stay in a folder that was replaced."""
        for machine, accepted in _staying(step, step.versions).items():
            if step.name in self._fleet.surveys[machine].uprooted:
                self.warnings.append(
                    f"{machine}: {accepted.folder} or the data folder of {step.name} was replaced, "
                    "so it restarts."
                )
                return True
        return False

    def _warn_about_restart(self, step: Step) -> None:
        if step.old and not step.is_restart:
            self.warnings.append(
                f"{step.name} has changed since it was deployed, so it is released as usual."
            )
        if step.stops_first:
            cause = "is a singleton" if step.is_singleton else "has data or a fixed port"
            self.warnings.append(f"{step.name} {cause}, so it stops before it starts again.")

    def _with_batches(self, step: Step) -> Step:
        """Choose the machines on which a service, a worker or a scheduled job changes.

        The machines take turns in batches, each of which starts its replicas together.
        """
        batches = list[list[str]]()
        batch_of_version = dict[str, list[str]]()
        paused = list[str]()
        stops_first = False
        for machine, local in self._local_specs(step.name).items():
            version = step.versions[machine]
            before = step.old.get(machine)
            if not local.replicas:
                paused.append(machine)
                continue
            if before and before.version == version and before.replicas == local.replicas:
                continue  # Nothing changes on this machine.

            # Machines share a batch only if they get the same version, because the registry runs
            # only one rollout of a service at a time.
            if local.stops_first or step.kind == "job":
                batches.append([machine])
            elif version in batch_of_version:
                batch_of_version[version].append(machine)
            else:
                batch_of_version[version] = [machine]
                batches.append(batch_of_version[version])

            if local.stops_first and before is not None and before.replicas:
                stops_first = True

        why_no_canary = self._why_no_canary(step)
        return step._replace(
            batches=batches,
            paused=tuple(paused),
            is_canary=not why_no_canary,
            why_no_canary=why_no_canary if step.old else "",
            stops_first=stops_first,
        )

    def _why_no_canary(self, step: Step) -> str:
        """Return the reason why a version starts without a canary, or "" if it has one."""
        # A machine accepts a paused version without running it.
        tried = {machine: accepted for machine, accepted in step.old.items() if accepted.replicas}
        known = versioning.known_versions(step._replace(old=tried), self.record)
        judged = {restarts.original_of(version) for version in known}
        wanted = {restarts.original_of(version) for version in step.versions.values()}
        is_new = not wanted <= judged
        wants_canary = any(local.is_canary for local in self._local_specs(step.name).values())

        if self._attempt.is_earlier:
            return "A rollback has no canary."
        if not wants_canary:
            return "A service with 'data' or 'rollout.automatic = false' has no canary."
        if not is_new:
            return "This version was accepted before, so it needs no canary."
        if self._options.skips_canaries:
            return "Its canary was skipped (--now)."
        return ""

    def _with_pending_runs(self, step: Step) -> Step:
        """Choose the machines on which a one-time job must still run.

        The job runs once for each version that its table sets, or else once for each release
        folder. A job for a single machine is done if it has succeeded anywhere. Otherwise, each
        machine needs its own run.
        """
        assert step.spec is not None
        # A machine without a registry node is not trusted, and could claim a success to make
        # another machine skip the job. Believe it only about the run that it must perform now.
        self._adopt_successes(step, self._fleet.trusted)
        folder = self._attempt.release.folder
        key = job_key_of(step.spec.version or "", folder)
        if key == folder:
            key = job_rounds.key_of(self.record, step.name, folder, is_forward=self._is_forward)
        own_runs = [name for name, accepted in step.old.items() if accepted.job_key == key]
        self._adopt_successes(step, step.versions.keys() & own_runs)
        self._adopt_unrecorded_successes(step, key)

        succeeded_on = self.record.successes.get(step.name, {}).get(key, ())
        is_on_several = step.spec.machines == "all" or len(step.versions) > 1

        batches = list[list[str]]()
        versions = dict(step.versions)
        if job_rounds.round_in(key):  # An earlier round may have left a unit that has succeeded.
            versions = {name: versioning.for_key(old, key) for name, old in versions.items()}
        leaving = list(step.leaving)
        for machine in step.versions:
            is_done = machine in succeeded_on if is_on_several else bool(succeeded_on)
            if not is_done:
                batches.append([machine])
                # Take over the run of an interrupted deploy, even if a secret has changed since.
                runs = self._fleet.surveys[machine].unrecorded_runs.get(step.name, {})
                versions[machine] = runs.get(key, versions[machine])
            elif machine in step.old and step.old[machine].is_scheduled:
                # The installed version has a timer, and no run will replace it, so remove it.
                leaving.append(machine)

        is_skipped = not batches and step.name not in self._options.restarted
        if self._attempt.is_changed and is_skipped and not step.spec.version:
            self.warnings.append(
                f"The files have changed since {step.name} succeeded, and it does not run again. "
                f"If it must, use --restart {step.name}."
            )
        return step._replace(versions=versions, batches=batches, leaving=leaving, job_key=key)

    def _with_following_runs(self, step: Step, services: Collection[Step]) -> Step:
        """Run a job wherever its latest success was for another release or other service versions.

        Earlier successes do not count, so that a rollback repeats the job.
        """
        followed = sorted(
            (service.name, _originals(service.versions.values())) for service in services
        )
        key = versioning.following_key_of(self._attempt.release.folder, followed)
        # If a release has failed before its own run, the latest success has the rollback's key.
        is_due = any(map(self._changes_version, services))

        batches = list[list[str]]()
        versions = dict[str, str]()
        for machine, version in step.versions.items():
            # With a name for each key, a unit that an interrupted deploy has left is not mistaken
            # for this run.
            runs = self._fleet.surveys[machine].unrecorded_runs.get(step.name, {})
            versions[machine] = runs.get(key) or versioning.for_key(version, key)
            if is_due or machine not in step.old or step.old[machine].job_key != key:
                batches.append([machine])
        return step._replace(versions=versions, batches=batches, job_key=key)

    def _changes_version(self, service: Step) -> bool:
        """Return True if this deploy changes a version, or an unfinished rollback may have."""
        if _originals(service.versions.values()) != _originals(service.old_versions):
            return True

        recorded = self.record.programs.get(service.name)
        has_changed_since_success = recorded is not None and recorded.deploy > self.record.completed
        return self._attempt.is_earlier and has_changed_since_success

    def _adopt_successes(self, step: Step, machines: Collection[str]) -> None:
        """Record the job's successful runs that some machines report and the record may lack."""
        for machine, accepted in step.old.items():
            if accepted.job_key and machine in machines:
                self.record = with_success(self.record, step.name, accepted.job_key, [machine])

    def _adopt_unrecorded_successes(self, step: Step, key: str) -> None:
        """Record the successes for a key that an interrupted deploy has left, and no step accepts.

        A step accepts those of its own machines, and so installs the job there. After a removal,
        a ``version`` that has succeeded is skipped instead.
        """
        machines = set(self._fleet.trusted) - step.versions.keys()
        if self._follows_removal and is_key_of_version(key):
            machines.update(step.versions)

        for machine in machines:
            if key in self._fleet.surveys[machine].unrecorded_successes.get(step.name, ()):
                self.record = with_success(self.record, step.name, key, [machine])

    def _local_specs(self, name: str) -> dict[str, LocalSpec]:
        """Return a program's settings on each machine on which the file places it."""
        surveys = self._fleet.surveys.items()
        return {machine: survey.local[name] for machine, survey in surveys if name in survey.local}


def _pause_warnings(steps: Mapping[str, Step]) -> Iterator[str]:
    """Yield a warning for each paused service that a running or starting program needs."""
    active = [
        step
        for step in steps.values()
        if not step.is_paused and (step.starts_replicas or not step.runs_once)
    ]
    for name, step in steps.items():
        callers = [other.name for other in active if name in other.prerequisites]
        if step.is_paused and callers:
            yield f"{name} is paused, so calls to it fail. It is needed by {listed(callers)}."


def _stale_code_warnings(steps: Iterable[Step], fleet: Fleet) -> Iterator[str]:
    """Yield a warning for each program whose ``version`` keeps changed code from running."""
    for step in steps:
        for machine, version in step.versions.items():
            if step.runs_once:
                stays = machine not in step.changing and not step.paused_service
            else:
                old = step.old[machine].version if machine in step.old else ""
                stays = restarts.original_of(old) == restarts.original_of(version)

            file = fleet.surveys[machine].local[step.name].changed_file
            if stays and file:
                yield (
                    f"{step.name} stays unchanged, although {file} has changed in its directory. "
                    "To run the new code, raise its version."
                )
                break


def _originals(versions: Iterable[str]) -> str:
    """Format versions without their restart numbers."""
    return listed(map(restarts.original_of, versions))


def _staying(step: Step, versions: Mapping[str, str]) -> dict[str, AcceptedVersion]:
    """Return the installed versions that equal the wanted ones, apart from restarts, by machine."""
    return {
        machine: accepted
        for machine, accepted in step.old.items()
        if versions.get(machine) == restarts.original_of(accepted.version)
    }


def _has_lost_its_name(step: Step) -> bool:
    """Return True if a renamed machine's replicas would share their ids with a new machine's."""
    return step.kind == "service" and any(
        accepted.machine != machine and accepted.machine in step.versions
        for machine, accepted in _staying(step, step.versions).items()
    )


def _left_data(steps: Iterable[Step], record: ApplicationRecord) -> Iterator[str]:
    """Yield a sentence for each data folder and volume that a removal leaves."""
    for step in steps:
        if machines := _machines_with_data(step, record):
            folder = units.data_folder(units.account_of(record.source, step.name))
            yield f"The data of {step.name} stays in {folder} on {listed(machines)}."

    volumes = dict[str, list[str]]()
    for program in record.programs.values():
        for machine, paths in program.volumes.items():
            for path in paths:
                volumes.setdefault(path, []).append(machine)
    for path, names in volumes.items():
        folder = units.volume_folder(record.source, path)
        yield f"The volume {path} stays in {folder} on {listed(names)}."


def _machines_with_data(step: Step, record: ApplicationRecord) -> set[str]:
    machines = set[str]()
    if step.name in record.programs:
        machines.update(record.programs[step.name].data)
    for machine, accepted in step.old.items():
        if accepted.has_data and machine not in step.superseded:
            machines.add(machine)
    return machines


def _data_problems(step: Step, fleet: Fleet, record: ApplicationRecord) -> list[str]:
    """Return the reasons why a step needs ``--leave-data``."""
    before = _machines_with_data(step, record)
    after = set(step.versions) if step.has_data else set[str]()
    return [
        *data_checks.returning_data(fleet, record, step.name, after.intersection(step.superseded)),
        *data_checks.data_problems(fleet, step.name, before, after, is_removed=step.is_removed),
        *data_checks.volume_problems(fleet, record, step.name),
    ]
