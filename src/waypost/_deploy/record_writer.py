"""Writes an application's record during a deploy, to the registry and to the machines with a node.

The *record* says which version of each program may run on which machine. Running programs compare
themselves with it, and stop if a later deploy has replaced or moved them.

A deploy changes a machine first, and the record afterwards. If the power fails in between, the
program is newer than the record, and therefore keeps running. Only a program with data is handled
the other way round: the record forbids it on its old machines before it starts on a new one.

Terms:

- A *placement* says which version of a program a machine runs. It is *retired* when the program
  must stop there.
- A *departure* tells the registry to revoke the token of a program on a machine.
- A machine is *absent*, or left out, if the record has it but this deploy does not.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from msgspec.structs import replace

from waypost._deploy.fleet import Fleet
from waypost._deploy.messages import AcceptedVersion
from waypost._deploy.plan import Plan
from waypost._deploy.record import bounded, with_success
from waypost._deploy.step import Step
from waypost._protocol.native.application_requests import validate_put_application
from waypost._protocol.native.applications import (
    WRITE_INTERVAL_S,
    Departure,
    Placement,
    RecordedProgram,
    identity_of,
)
from waypost._protocol.native.commands import PutApplication
from waypost.errors import WaypostError


class RecordWriter:
    """The record as one deploy changes it. Each public method ends with a write.

    Attributes:
        number: The number of this deploy.
        stopping: The machines that are left out although they still run. Their programs keep their
            tokens until ``end_tokens``, so that they can drain.
    """

    def __init__(
        self,
        fleet: Fleet,
        plan: Plan,
        stored_number: int,
        stopping: set[str],
        now: Callable[[], float],
    ) -> None:
        """Begin with the plan's record. ``stored_number`` is the registry's latest deploy."""
        self._fleet = fleet
        self._plan = plan
        self._stored_number = stored_number
        self._now = now

        # The number must be above those of all earlier deploys. The current time ensures that even
        # if the record and all its copies were lost.
        self.number = max(plan.record.deploy + 1, fleet.lead_survey.time_ms)
        self.record = replace(
            plan.record,
            deploy=self.number,
            serial=0,
            is_deploying=True,
            stop_ms=_longest_stop_ms(fleet),
        )
        self.stopping = stopping

        self._departures = list[Departure]()
        """The departures that the next write sends to the registry."""
        self._written_s = 0.0
        """The time of the latest attempt to write to the registry."""

    # The whole deploy

    def open(self) -> None:
        """Claim this deploy's number. Raise an error if another deploy has begun meanwhile."""
        release = self._plan.attempt.release
        releases = {earlier.folder: earlier for earlier in self.record.releases}
        if not release.is_accepted:  # Move it to the end, because it is now the latest attempt.
            releases.pop(release.folder, None)
        releases[release.folder] = release
        self.record = bounded(replace(self.record, releases=tuple(releases.values())))

        # The registry refuses this write if another deploy has begun. The machines get no copy yet,
        # because that copy would later replace the other deploy's record.
        self._write_to_registry()

    def adopt(self) -> None:
        """Record the versions that the machines have accepted, and that they have confirmed."""
        for step in self._plan.steps:
            for machine in step.confirmed:
                self._place(step, machine, step.old[machine])
        self._write()

    def refresh(self) -> None:
        """Show the registry that the deploy is still running, if that is due and possible."""
        if self._now() >= self._written_s + WRITE_INTERVAL_S:
            with suppress(WaypostError):
                self._write_to_registry()

    def complete(self) -> None:
        """Accept the release, which stops all programs on the machines that were left out."""
        for name in self.record.programs:
            self._retire(name, self._absent_machines(name))

        release = self._plan.attempt.release
        releases = self.record.releases
        is_removal = self._fleet.is_removal
        if not (release.is_accepted or is_removal):
            others = [other for other in releases if other.folder != release.folder]
            releases = (*others, replace(release, is_accepted=True))

        self.record = replace(
            self.record,
            completed=self.number,
            current="" if is_removal else release.folder,
            unfinished=(),
            releases=releases,
        )
        self._write()

    def end_tokens(self, names: Iterable[str]) -> None:
        """End the tokens of some programs on all machines that are left out."""
        for name in sorted(self.record.programs.keys() & names):
            for machine, placement in self.record.programs[name].retired.items():
                if machine not in self._fleet.machines:
                    self._queue_departure(name, machine, placement)
        self._write()

    def close(self) -> None:
        """Record that the deploy has ended, whether or not it has succeeded."""
        self.record = replace(self.record, is_deploying=False)
        self._write()

    # One program

    def accept(self, step: Step, machine: str, accepted: AcceptedVersion) -> None:
        """Record that a machine has accepted a version, or that a job has succeeded there."""
        before = self._ensure_program(step).machines.get(machine)
        is_new_version = before is None or before.version != accepted.version
        self._place(step, machine, accepted)
        self._update_program(step.name, relocations=step.relocations)

        if is_new_version:
            self._supersede(step.name, self._absent_machines(step.name))

        folder = self._plan.attempt.release.folder
        if step.runs_once:
            self.record = with_success(self.record, step.name, step.job_key, [machine])
        elif folder not in self.record.unfinished:
            self.record = replace(self.record, unfinished=(*self.record.unfinished, folder))
        self._write()

    def reject(self, name: str, version: str) -> None:
        """Record that the registry has rejected a version of a service."""
        rejections = dict(self.record.rejections)
        earlier = rejections.pop(name, ())  # The service moves to the end, as the latest one.
        rejections[name] = (*earlier, version)
        self.record = replace(self.record, rejections=rejections)
        self._write()

    def take_off(self, step: Step) -> None:
        """Forbid a program on all machines but its new ones, even if they boot or return."""
        leaving = [
            name for name in self._ensure_program(step).machines if name not in step.versions
        ]

        # Do this even if ``leaving`` is empty. A machine may run the program without a placement,
        # if an earlier deploy was interrupted before it could record the acceptance.
        self._supersede(step.name, leaving)
        self._write()

    def put_back(self, step: Step, machine: str) -> None:
        """Undo ``take_off`` for a machine that has confirmed its version again."""
        self._place(step, machine, step.old[machine])
        self._write()

    def settle(self, step: Step) -> None:
        """Record that a program has left the machines that the file no longer names."""
        before = self.record
        program = self._ensure_program(step)
        if step.spec is None:
            self._supersede(step.name, self._absent_machines(step.name))

        for machine, placement in (program.retired | program.machines).items():
            if machine in self._fleet.machines and machine not in step.versions:
                self._drop_placement(step.name, machine)
                self._queue_departure(step.name, machine, placement)

        data = tuple(sorted(step.versions)) if step.has_data else ()
        volumes = dict.fromkeys(step.versions, step.volumes) if step.volumes else {}
        self._update_program(step.name, data=data, volumes=volumes)

        if bounded(self.record) != before:
            self._write()

    # Changing the record in memory

    def _ensure_program(self, step: Step) -> RecordedProgram:
        """Return a step's program in the record, and add it first if it is missing."""
        if step.name not in self.record.programs:
            program = RecordedProgram(service=step.service, kind=step.kind)
            self.record = replace(self.record, programs=self.record.programs | {step.name: program})
        return self.record.programs[step.name]

    def _update_program(self, name: str, **fields: object) -> None:
        program = replace(self.record.programs[name], **fields)
        self.record = replace(self.record, programs=self.record.programs | {name: program})

    def _place(self, step: Step, machine: str, accepted: AcceptedVersion) -> None:
        """Record that a machine runs a version, which becomes the latest in the history."""
        placement = Placement(
            version=accepted.version,
            folder=accepted.folder,
            replicas=accepted.replicas,
            build=accepted.build,
            deploy=self.number,
            holder=self._fleet.surveys[machine].holder,
        )

        program = self._ensure_program(step)
        history = [version for version in program.history if version != accepted.version]

        keeps_data_here = accepted.has_data and step.has_data
        data = {*program.data, machine} if keeps_data_here else program.data

        volumes = dict(program.volumes)
        if step.volumes and accepted.version == step.versions.get(machine):
            volumes[machine] = step.volumes

        self._drop_placement(step.name, machine)
        self._update_program(
            step.name,
            service=step.service,
            kind=step.kind,
            is_scheduled=step.spec is not None and step.spec.is_scheduled,
            machines=program.machines | {machine: placement},
            data=tuple(sorted(data)),
            volumes=volumes,
            history=(*history, accepted.version),
        )

    def _drop_placement(self, name: str, machine: str) -> None:
        """Remove a program's placement on a machine, whether it is current or retired."""
        machines = dict(self.record.programs[name].machines)
        machines.pop(machine, None)
        retired = dict(self.record.programs[name].retired)
        retired.pop(machine, None)
        self._update_program(name, machines=machines, retired=retired)

    def _absent_machines(self, name: str) -> list[str]:
        machines = self.record.programs[name].machines
        return [machine for machine in machines if machine not in self._fleet.machines]

    def _supersede(self, name: str, machines: Collection[str]) -> None:
        """Retire a program on some machines, and stop it wherever the record does not place it.

        The program's entry gets this deploy's number. A replica without a placement stops when it
        sees a higher number than that of the deploy that last confirmed it.
        """
        self._update_program(name, deploy=self.number)
        self._retire(name, machines)

    def _retire(self, name: str, machines: Collection[str]) -> None:
        """Retire some placements, and end the tokens on absent machines that need not drain."""
        for machine in machines:
            placement = self.record.programs[name].machines[machine]
            self._drop_placement(name, machine)
            self._update_program(
                name, retired=self.record.programs[name].retired | {machine: placement}
            )

            if machine not in self._fleet.machines and machine not in self.stopping:
                self._queue_departure(name, machine, placement)

    def _queue_departure(self, name: str, machine: str, placement: Placement) -> None:
        """Let the next write revoke a program's token on a machine.

        A placement's ``holder`` is the identity that has obtained the token. Nothing is revoked if
        a machine that runs the program, or is about to, uses the same identity.
        """
        program = self.record.programs[name]
        holders = {self._fleet.surveys[other].holder for other in self._wanted_machines(name)}
        holders |= {other.holder for other in program.machines.values()}
        if placement.holder and placement.holder in holders:
            return

        self._departures.append(
            Departure(
                program=identity_of(program.service),
                service=program.service,
                machine=machine,
                holder=placement.holder,
            )
        )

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
        self._fleet.lead.write_record(self.record, self._stored_number, self._departures)
        self._departures = []


def _longest_stop_ms(fleet: Fleet) -> int:
    stops_s = [0.0]
    for survey in fleet.surveys.values():
        stops_s += [local.stop_s for local in survey.local.values()]
    return round(max(stops_s) * 1000)
