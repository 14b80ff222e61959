"""Writes an application's record during a deploy, to the registry and to the machines with a node.

A deploy changes a machine first, and the record afterwards. If the power fails in between, the
program is newer than the record, and therefore keeps running. Only a program with data is handled
the other way round: the record forbids it on its old machines before it starts on a new one.

A placement is in its program's ``machines`` while the program should run there. A retired one is
forgotten once the machine has uninstalled the program. A departure tells the registry to revoke the
token of a program on a machine.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from waypost._apps.deploy.messages import AcceptedVersion, Due, Survey
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._apps.deploy.planning.job_rounds import with_round
from waypost._apps.deploy.planning.options import DeployOptions
from waypost._apps.deploy.planning.plan import Plan
from waypost._apps.deploy.planning.record import bounded, with_cleared, with_failed, with_success
from waypost._apps.deploy.planning.step import Step
from waypost._base.protocol.native.application_requests import validate_put_application
from waypost._base.protocol.native.applications import (
    WRITE_INTERVAL_S,
    ApplicationRecord,
    ApplicationState,
    Departure,
    Placement,
    RecordedProgram,
    identity_of,
)
from waypost._base.protocol.native.commands import PutApplication
from waypost._base.protocol.versioned import as_of
from waypost._base.protocol.versions import V4
from waypost.errors import WaypostError


class RecordWriter:
    """The record as one deploy changes it. Most methods write their changes at once.

    A deploy calls the methods in this order:

    1. ``open`` claims the deploy's number.
    2. ``place_running_versions`` places the versions that the machines already run.
    3. For each program:

       - ``retire_old_machines``, only if it has data or changes ``singleton``, retires it on the
         machines that it leaves. After a failure, ``place_again`` undoes that.
       - ``retire_absent_machines``, only for a singleton, retires it where no deploy can stop it.
       - ``announce_trials`` notes the new machines before the program starts there.
       - ``accept`` places the new version on a machine, or ``reject`` records its rejection.
       - ``finish_step`` forgets the placements on the machines that it has left.

    4. ``complete`` accepts the release, and retires the placements on all absent machines.
    5. ``record_final_check`` says whether the release is good.
    6. ``close`` records the end of the deploy.

    Attributes:
        number: The number of this deploy.
        stopping: The absent machines that still run. Their programs keep their tokens until
            ``end_tokens``, so that they can finish their work.
    """

    def __init__(
        self,
        options: DeployOptions,
        fleet: Fleet,
        plan: Plan,
        state: ApplicationState,
        stopping: set[str],
        now: Callable[[], float],
    ) -> None:
        """Begin with the plan's record. ``state`` is what the registry had before the deploy."""
        self._options = options
        self._fleet = fleet
        self._plan = plan
        self._stored_number = state.record.deploy if state.record else 0
        self._cluster_version = state.cluster_version
        self._now = now

        # The number must be above those of all earlier deploys. The current time ensures that even
        # if the record and all its copies were lost.
        self.number = max(
            plan.record.deploy + 1, self._stored_number + 1, fleet.lead_survey.time_ms
        )
        self.record = replace(
            _without_stale_due_times(plan.record, state.record),
            deploy=self.number,
            serial=0,
            is_deploying=True,
            stop_ms=_longest_stop_ms(fleet),
        )
        self.stopping = stopping

        # The departures that the next write sends to the registry.
        self._departures = list[Departure]()

        self._written_s = 0.0  # The time of the latest attempt to write to the registry.

    # The whole deploy

    def open(self) -> None:
        """Claim this deploy's number. Raise an error if another deploy has begun meanwhile."""
        release = self._plan.attempt.release
        releases = {earlier.folder: earlier for earlier in self.record.releases}
        if not release.is_accepted:  # Move it to the end, because it is now the latest attempt.
            releases.pop(release.folder, None)
        releases[release.folder] = release
        self.record = bounded(replace(self.record, releases=tuple(releases.values())))
        if self._plan.new_round:  # Even a part of this deploy may be followed by a restore.
            self.record = with_round(self.record, self._plan.new_round, self.number)

        # The registry refuses this write if another deploy has begun. The machines get no copy yet,
        # because that copy would later replace the other deploy's record.
        self._write_to_registry()

    def note_cleared(self, names: Collection[str]) -> None:
        """Let the next write name the programs that no failed release can have broken."""
        self.record = with_cleared(self.record, names)

    def place_running_versions(self) -> None:
        """Place the old versions that keep running, which an interrupted deploy may have missed."""
        # The machines have rewritten their units since the survey, perhaps with another build.
        accepted = {name: machine.accepted() for name, machine in self._fleet.machines.items()}
        for step in self._plan.steps:
            for machine in step.running_old_version:
                version = step.old[machine]
                build = accepted[machine].get(step.name, version).build
                self._place(step, machine, replace(version, build=build))
        self._write()

    def refresh(self) -> None:
        """Show the registry that the deploy is still running, if that is due and possible."""
        if self._now() >= self._written_s + WRITE_INTERVAL_S:
            with suppress(WaypostError):
                self._write_to_registry()

    def complete(self) -> None:
        """Accept the release or the removal, which stops all programs on the absent machines."""
        for name in self.record.programs:
            self._retire(name, self._absent_machines(name))

        if self._options.intent == "removal":
            self.record = replace(self.record, current="", origin="", variables="")
        else:
            self._accept_release()
        self.record = replace(self.record, completed=self.number, unfinished=())
        self._write()

    def record_final_check(self, *, has_passed: bool) -> None:
        """Record whether a plain rollback may return to this release."""
        folder = self._plan.attempt.release.folder
        before = set(self.record.failed_folders)
        failed = before - {folder} if has_passed else before | {folder}
        if has_passed:
            self.note_cleared(())
        if failed != before:
            self.record = with_failed(self.record, failed)
            self._write()

    def end_tokens(self, names: Iterable[str]) -> None:
        """Revoke the tokens of some programs on the absent machines where they are retired."""
        for name in sorted(self.record.programs.keys() & names):
            for machine, placement in self._program(name).retired.items():
                if machine not in self._fleet.machines:
                    self._queue_departure(name, machine, placement)
        self._write()

    def close(self) -> None:
        """Record that the deploy has ended, whether or not it has succeeded."""
        self.record = replace(self.record, is_deploying=False)
        self._write()

    # One program

    def announce_trials(self, trials: Iterable[tuple[Step, Sequence[str]]]) -> None:
        """Note the machines that get a program for the first time, before it starts there.

        If the deploy loses such a machine, a later one then ends the token there, and the registry
        reports the stopped trial.
        """
        has_changed = False
        for step, machines in trials:
            program = self._ensure_program(step)
            known = program.machines | program.retired
            for machine in machines:
                if machine not in known:
                    survey = self._fleet.surveys[machine]
                    program = _on_trial(program, step, machine, survey, self.number)
                    has_changed = True
            self._set_program(step.name, program)

        if has_changed:
            self._write()

    def accept(
        self, steps: Iterable[Step], machine: str, versions: Mapping[str, AcceptedVersion]
    ) -> None:
        """Record that a machine has accepted some versions, or that a job has succeeded there."""
        for step in steps:
            self._note_acceptance(step, machine, versions[step.name])
        self._write()

    def reject(self, name: str, version: str) -> None:
        rejections = dict(self.record.rejections)
        earlier = rejections.pop(name, ())  # The service moves to the end, as the latest one.
        rejections[name] = (*earlier, version)
        self.record = replace(self.record, rejections=rejections)
        self._write()

    def retire_old_machines(self, step: Step) -> None:
        """Forbid a program on all machines but its new ones, even if they boot or return."""
        program = self._ensure_program(step)
        leaving = [name for name in program.machines if name not in step.versions]

        # Do this even if ``leaving`` is empty. A machine may run the program without a placement,
        # if an earlier deploy was interrupted before it could record the acceptance.
        self._stop_unless_placed(step.name, retiring=leaving)
        self._write()

    def retire_absent_machines(self, step: Step) -> None:
        """Forbid a program on the machines that the deploy leaves out, before it starts anew."""
        self._ensure_program(step)
        self._stop_unless_placed(step.name, retiring=self._absent_machines(step.name))
        self._write()

    def place_again(self, step: Step, machine: str) -> None:
        """Undo ``retire_old_machines`` for a machine that runs its old version again."""
        self._place(step, machine, step.old[machine])
        self._write()

    def finish_step(self, step: Step) -> None:
        """Forget the machines that a program has left, and record where its files are now."""
        before = self.record
        program = self._ensure_program(step)
        if step.is_removed:
            self._stop_unless_placed(step.name, retiring=self._absent_machines(step.name))

        for machine, placement in (program.retired | program.machines).items():
            has_left = machine in self._fleet.machines and machine not in step.versions
            if has_left:
                self._set_program(step.name, _forgotten(self._program(step.name), machine))
                self._queue_departure(step.name, machine, placement)

        self._set_program(step.name, _with_new_storage(self._program(step.name), step))

        if bounded(self.record) != before:
            self._write()

    # Changing the record in memory

    def _accept_release(self) -> None:
        """Make this deploy's release the current one, with its origin and its variables."""
        release = self._plan.attempt.release
        shipping = self._options.shipping

        # No later rollback should undo a rollback, so its release keeps its link.
        is_shipped_forward = shipping is not None and self._options.intent != "rollback"
        is_other = release.folder not in (self.record.current, self.record.last_good)
        is_successor = is_shipped_forward and is_other
        releases = {earlier.folder: earlier for earlier in self.record.releases}
        if is_successor and release.previous != self.record.last_good:
            # The release leaves its old place in the chain, which must still lead further back.
            for later in self.record.releases:
                if later.previous == release.folder:
                    releases[later.folder] = replace(later, previous=release.previous)
            release = replace(release, previous=self.record.last_good)

        if is_successor or not release.is_accepted:  # The deploy may not live to check it.
            self.record = with_failed(self.record, {*self.record.failed_folders, release.folder})

        if not release.is_accepted:  # The accepted ones are in the order of their first acceptance.
            releases.pop(release.folder, None)
        releases[release.folder] = replace(release, is_accepted=True)

        self.record = replace(
            self.record,
            current=release.folder,
            releases=tuple(releases.values()),
            origin=shipping.origin if shipping else "",
            variables=shipping.variables if shipping else "",
        )

    def _program(self, name: str) -> RecordedProgram:
        return self.record.programs[name]

    def _set_program(self, name: str, program: RecordedProgram) -> None:
        self.record = replace(self.record, programs=self.record.programs | {name: program})

    def _ensure_program(self, step: Step) -> RecordedProgram:
        """Return a step's program in the record, and add it first if it is missing."""
        if step.name not in self.record.programs:
            self._set_program(step.name, RecordedProgram(service=step.service, kind=step.kind))
        return self._program(step.name)

    def _place(self, step: Step, machine: str, accepted: AcceptedVersion) -> None:
        program = self._ensure_program(step)
        survey = self._fleet.surveys[machine]
        due = self._due(step.name, machine, accepted)
        program = _placed(program, step, machine, accepted, survey, self.number)
        program = _with_due(program, machine, due)
        self._set_program(step.name, _without_names(program, self._fleet.machines))

    def _due(self, name: str, machine: str, accepted: AcceptedVersion) -> Due:
        """Return the due time for a placement. A version that stays keeps its first one."""
        if not (accepted.is_scheduled and accepted.replicas) or self._cluster_version < V4:
            return Due()

        before = self._program(name).machines.get(machine)
        if before and before.version == accepted.version and before.due_in_ms is not None:
            return Due(before.due_in_ms, before.gap_ms)
        return self._fleet.machines[machine].due(name)

    def _note_acceptance(self, step: Step, machine: str, accepted: AcceptedVersion) -> None:
        before = self._ensure_program(step).machines.get(machine)
        is_new_version = before is None or before.version != accepted.version
        self._place(step, machine, accepted)

        # A version's name can depend on this count, so the next deploy needs it for the same name.
        self._set_program(
            step.name, replace(self._program(step.name), relocations=step.relocations)
        )

        if is_new_version:
            # The absent machines do not get the new version, and must not keep running the old one.
            self._stop_unless_placed(step.name, retiring=self._absent_machines(step.name))

        folder = self._plan.attempt.release.folder
        if step.runs_once:
            self.record = with_success(self.record, step.name, step.job_key, [machine])
        elif folder not in self.record.unfinished:
            # Until ``complete``, programs run from this folder as well as from the current one.
            self.record = replace(self.record, unfinished=(*self.record.unfinished, folder))

    def _absent_machines(self, name: str) -> list[str]:
        machines = self._program(name).machines
        return [machine for machine in machines if machine not in self._fleet.machines]

    def _stop_unless_placed(self, name: str, *, retiring: Collection[str]) -> None:
        """Retire a program on some machines, and make it stop wherever it has no placement.

        The program's entry gets this deploy's number. A replica without a placement stops when it
        sees a higher number there than that of the last deploy that wanted it to run.
        """
        self._set_program(name, replace(self._program(name), deploy=self.number))
        self._retire(name, retiring)

    def _retire(self, name: str, machines: Collection[str]) -> None:
        """Retire some placements. An absent machine that has stopped also loses its token."""
        for machine in machines:
            placement = self._program(name).machines[machine]
            self._set_program(name, _retired(self._program(name), machine))

            if machine not in self._fleet.machines and machine not in self.stopping:
                self._queue_departure(name, machine, placement)

    def _queue_departure(self, name: str, machine: str, placement: Placement) -> None:
        """Let the next write revoke a program's token on a machine.

        A placement's ``holder`` is the identity that has obtained the token. Nothing is revoked if
        a machine that runs the program, or is about to, uses the same identity.
        """
        program = self._program(name)
        holders = {self._fleet.surveys[other].token_holder for other in self._wanted_machines(name)}
        holders |= {other.holder for other in program.machines.values()}
        if placement.holder and placement.holder in holders:
            return

        # Its token and its instances may have a former name, unless another machine now has that.
        in_use = {*program.machines, *self._fleet.machines}
        former_names = [former for former in placement.former_names if former not in in_use]
        # A machine that has lost its node keeps the tokens that it had obtained as an admin.
        own_holders = dict.fromkeys((placement.holder, ""))
        for departed, holder in itertools.product((machine, *former_names), own_holders):
            departure = Departure(
                program=identity_of(program.service),
                service=program.service,
                machine=departed,
                holder=holder,
                is_left_out=machine not in self._fleet.machines,
            )
            self._departures.append(departure)

    def _wanted_machines(self, name: str) -> list[str]:
        """Return the machines on which the application's file places a program."""
        return [machine for machine, survey in self._fleet.surveys.items() if name in survey.local]

    # Writing

    def _write(self) -> None:
        """Store the record on each machine with a node, and then write it to the registry.

        The copies come first, so that a job's success is saved even if the registry is unavailable.
        """
        self.record = bounded(replace(self.record, serial=self.record.serial + 1))

        # Validate first, because a stored copy that the registry refuses would block later deploys.
        validate_put_application(PutApplication(self.record, self._stored_number, ()))

        for name in self._fleet.trusted:
            with suppress(WaypostError):  # The machine's next request reports its loss.
                self._fleet.machines[name].store_copy(self.record)
        self._write_to_registry()

    def _write_to_registry(self) -> None:
        self._written_s = self._now()
        record = as_of(self.record, self._cluster_version)
        departures = as_of(self._departures, self._cluster_version)
        self._fleet.lead.write_record(record, self._stored_number, departures)
        self._departures = []


def _longest_stop_ms(fleet: Fleet) -> int:
    stops_s = [0.0]
    for survey in fleet.surveys.values():
        stops_s += [local.stop_s for local in survey.local.values()]
    return round(max(stops_s) * 1000)


def _without_stale_due_times(
    record: ApplicationRecord, stored: ApplicationRecord | None
) -> ApplicationRecord:
    """Drop the due times that only a copy has, because the registry would count them from now."""
    known = stored.programs if stored else {}
    programs = dict(record.programs)
    for name, program in record.programs.items():
        for machine, placement in program.machines.items():
            is_known = name in known and known[name].machines.get(machine) == placement
            if placement.due_in_ms is not None and not is_known:
                programs[name] = _with_due(programs[name], machine, Due())
    return replace(record, programs=programs)


# Each of these functions returns a changed copy of one program's entry in the record.


def _placed(
    program: RecordedProgram,
    step: Step,
    machine: str,
    accepted: AcceptedVersion,
    survey: Survey,
    deploy: int,
) -> RecordedProgram:
    """Place the old version or the step's new one, and make it the latest in the history."""
    before = program.machines.get(machine) or program.retired.get(machine)
    placement = Placement(
        version=accepted.version,
        folder=accepted.folder,
        replicas=accepted.replicas,
        build=accepted.build,
        deploy=deploy,
        # A machine that has got a node keeps the tokens that it had obtained without one.
        holder=survey.token_holder or (before.holder if before else ""),
        machine_id=survey.machine_id,
        former_names=before.former_names if before else (),
    )
    history = program.history
    if accepted.replicas:  # A version that has only been paused must still pass a canary.
        history = *(version for version in history if version != accepted.version), accepted.version

    keeps_data_here = accepted.has_data and step.has_data
    data = {*program.data, machine} if keeps_data_here else program.data

    volumes = dict(program.volumes)
    if step.volumes and accepted.version == step.versions.get(machine):
        volumes[machine] = step.volumes

    return replace(
        program,
        service=step.service,
        kind=step.kind,
        is_scheduled=step.spec is not None and step.spec.is_scheduled,
        machines=program.machines | {machine: placement},
        retired=_without(program.retired, machine),
        data=tuple(sorted(data)),
        volumes=volumes,
        history=history,
    )


def _with_due(program: RecordedProgram, machine: str, due: Due) -> RecordedProgram:
    placement = replace(program.machines[machine], due_in_ms=due.due_in_ms, gap_ms=due.gap_ms)
    return replace(program, machines=program.machines | {machine: placement})


def _without_names(program: RecordedProgram, in_use: Collection[str]) -> RecordedProgram:
    """Forget the former names that other machines have now."""
    machines = dict[str, Placement]()
    for machine, placement in program.machines.items():
        names = tuple(name for name in placement.former_names if name not in in_use)
        machines[machine] = replace(placement, former_names=names)
    return replace(program, machines=machines)


def _on_trial(
    program: RecordedProgram, step: Step, machine: str, survey: Survey, deploy: int
) -> RecordedProgram:
    """List a machine's trial as retired, which it must be unless the deploy lives to accept it."""
    placement = Placement(
        version=step.versions[machine],
        folder=survey.folder,
        replicas=survey.local[step.name].replicas,
        build="",
        deploy=deploy,
        holder=survey.token_holder,
        machine_id=survey.machine_id,
    )
    return replace(program, retired=program.retired | {machine: placement})


def _retired(program: RecordedProgram, machine: str) -> RecordedProgram:
    """Move a machine's placement to the end of ``retired``."""
    return replace(
        program,
        machines=_without(program.machines, machine),
        retired=_without(program.retired, machine) | {machine: program.machines[machine]},
    )


def _forgotten(program: RecordedProgram, machine: str) -> RecordedProgram:
    """Remove a machine's placement, whether it is current or retired."""
    return replace(
        program,
        machines=_without(program.machines, machine),
        retired=_without(program.retired, machine),
    )


def _with_new_storage(program: RecordedProgram, step: Step) -> RecordedProgram:
    """List only the step's new machines as those that have the program's data and volumes."""
    data = tuple(sorted(step.versions)) if step.has_data else ()
    volumes = dict.fromkeys(step.versions, step.volumes) if step.volumes else {}
    return replace(program, data=data, volumes=volumes)


def _without(placements: dict[str, Placement], machine: str) -> dict[str, Placement]:
    return {name: placement for name, placement in placements.items() if name != machine}
