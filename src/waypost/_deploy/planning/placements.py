"""Computes the changes to one program's entry in an application's record.

The *record* is the registry's account of the application's deploys. A *placement* says which
version of a program a machine runs. It is in the program's ``machines`` while the program should
run there, and in ``retired`` while the program must not run there but may still be installed.

Each function returns a changed copy of the entry.
"""

from collections.abc import Collection

from msgspec.structs import replace

from waypost._deploy.messages import AcceptedVersion, Survey
from waypost._deploy.planning.step import Step
from waypost._protocol.native.applications import Placement, RecordedProgram


def placed(
    program: RecordedProgram,
    step: Step,
    machine: str,
    accepted: AcceptedVersion,
    survey: Survey,
    deploy: int,
) -> RecordedProgram:
    """Place a version on a machine, and make it the latest one in the program's history.

    Args:
        program: The program's entry.
        step: How the current deploy changes the program.
        machine: The machine's host name.
        accepted: The version that the machine runs, which is the old one or the step's new one.
        survey: The machine's survey.
        deploy: The number of the current deploy.
    """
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


def without_names(program: RecordedProgram, in_use: Collection[str]) -> RecordedProgram:
    """Forget the former names that other machines have now."""
    machines = dict[str, Placement]()
    for machine, placement in program.machines.items():
        names = tuple(name for name in placement.former_names if name not in in_use)
        machines[machine] = replace(placement, former_names=names)
    return replace(program, machines=machines)


def on_trial(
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


def retired(program: RecordedProgram, machine: str) -> RecordedProgram:
    """Move a machine's placement to the end of ``retired``."""
    return replace(
        program,
        machines=_without(program.machines, machine),
        retired=_without(program.retired, machine) | {machine: program.machines[machine]},
    )


def forgotten(program: RecordedProgram, machine: str) -> RecordedProgram:
    """Remove a machine's placement, whether it is current or retired."""
    return replace(
        program,
        machines=_without(program.machines, machine),
        retired=_without(program.retired, machine),
    )


def with_new_storage(program: RecordedProgram, step: Step) -> RecordedProgram:
    """List only the step's new machines as those that have the program's data and volumes."""
    data = tuple(sorted(step.versions)) if step.has_data else ()
    volumes = dict.fromkeys(step.versions, step.volumes) if step.volumes else {}
    return replace(program, data=data, volumes=volumes)


def _without(placements: dict[str, Placement], machine: str) -> dict[str, Placement]:
    return {name: placement for name, placement in placements.items() if name != machine}
