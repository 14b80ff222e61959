"""Recognizes a machine whose programs were deployed under another name.

Such a machine was renamed if the record has its id under the other name, and neither a machine of
this deploy nor a live one elsewhere has that name. The record then gets the new name, and the
programs keep running.

Otherwise, the machine is a copy, as of a disk or a template. Its units and tokens belong to the
original, so the deploy removes them, and treats it as a new machine that happens to have some data
folders.
"""

from collections import Counter
from typing import NamedTuple

from msgspec.structs import replace

from waypost._apps.deploy.messages import Survey
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._base.protocol.native.applications import (
    ApplicationRecord,
    ApplicationState,
    Placement,
    RecordedProgram,
)


class Recognition(NamedTuple):
    """The fleet and the record as the plan must see them."""

    fleet: Fleet
    record: ApplicationRecord
    notes: list[str]


def recognize(fleet: Fleet, record: ApplicationRecord, state: ApplicationState) -> Recognition:
    """Rename the machines in a record, and take their accepted programs from the copies."""
    other_names = dict[str, str]()
    for name, survey in fleet.surveys.items():
        deployed_as = _name_at_last_deploy(survey)
        if deployed_as not in ("", name):
            other_names[name] = deployed_as
    # A copy with another id has the same units as the original, but does not compete for its name.
    claims = Counter(
        other for name, other in other_names.items() if _own(record, other, fleet.surveys[name])
    )

    surveys = dict(fleet.surveys)
    copies = list[str]()
    notes = list[str]()
    for name, other in other_names.items():
        survey = surveys[name]
        is_claimed = other in fleet.machines or claims[other] > 1
        is_free = not (is_claimed or _runs_elsewhere(fleet, name, state.hosts.get(other, {})))
        if is_free and any(other in known.former_names for known in _own(record, name, survey)):
            continue  # An interrupted deploy has already renamed it in the record.

        if is_free and _own(record, other, survey):
            record = _renamed(record, other, name)
            notes.append(f"{other} is now called {name}.")
        else:
            surveys[name] = replace(
                survey,
                accepted={},
                confirmations={},
                damaged=(),
                unrecorded_runs={},
                unrecorded_successes={},
            )
            copies.append(name)
            notes.append(f"{name} has the units of {other}, so it gets its own in their place.")
            if is_free and not _ids_differ(survey):
                notes.append(
                    f"If {name} is {other} under a new name, that restarts its programs. To avoid "
                    "it, give the machine its old name, deploy once, and then rename it."
                )

    return Recognition(fleet._replace(surveys=surveys, copies=tuple(copies)), record, notes)


def stale_tokens(fleet: Fleet, record: ApplicationRecord, machine: str) -> tuple[str, ...]:
    """Return the programs whose tokens on a renamed machine would end with another's new one.

    A machine with a node holds its tokens under the name that it had when it obtained them.
    """
    names = list[str]()
    for name, program in record.programs.items():
        placement = program.machines.get(machine)
        if placement and not placement.holder and fleet.machines.keys() & placement.former_names:
            names.append(name)
    return tuple(names)


def _name_at_last_deploy(survey: Survey) -> str:
    """Return the name that a machine had in its last deploy, or "" if that is unknown."""
    if survey.confirmations:
        return max(survey.confirmations.values(), key=lambda own: own.deploy).machine
    return next((accepted.machine for accepted in survey.accepted.values()), "")


def _ids_differ(survey: Survey) -> bool:
    return any(
        own.machine_id not in ("", survey.machine_id) for own in survey.confirmations.values()
    )


def _runs_elsewhere(fleet: Fleet, machine: str, hosts: dict[str, str]) -> bool:
    """Return True if some live instances, whose addresses are ``hosts``, are not on a machine."""
    # A program's own ``host`` may be a name, or an address behind a NAT.
    local = fleet.surveys[machine].local
    addresses = [hosts[name] for name in hosts if not (name in local and local[name].has_host)]
    return bool(addresses) and not fleet.machines[machine].has_addresses(addresses)


def _own(record: ApplicationRecord, name: str, survey: Survey) -> list[Placement]:
    """Return the placements under a name that have a machine's id, and whose units it has."""
    placements = list[Placement]()
    for program in survey.accepted.keys() & record.programs.keys():
        recorded = record.programs[program]
        placement = recorded.machines.get(name) or recorded.retired.get(name)
        if placement and placement.machine_id and placement.machine_id == survey.machine_id:
            placements.append(placement)
    return placements


def _renamed(record: ApplicationRecord, old: str, new: str) -> ApplicationRecord:
    programs = {name: _renamed_in(program, old, new) for name, program in record.programs.items()}

    successes = dict[str, dict[str, tuple[str, ...]]]()
    for job, runs in record.successes.items():
        successes[job] = {key: _replaced(machines, old, new) for key, machines in runs.items()}
    return replace(record, programs=programs, successes=successes)


def _renamed_in(program: RecordedProgram, old: str, new: str) -> RecordedProgram:
    def moved(placements: dict[str, Placement]) -> dict[str, Placement]:
        if old not in placements:
            return placements

        names = {old, *placements[old].former_names} - {new}
        placement = replace(placements[old], former_names=tuple(sorted(names)))
        return _rekeyed(placements | {old: placement}, old, new)

    return replace(
        program,
        machines=moved(program.machines),
        retired=moved(program.retired),
        data=_replaced(program.data, old, new),
        volumes=_rekeyed(program.volumes, old, new),
    )


def _rekeyed[T](by_machine: dict[str, T], old: str, new: str) -> dict[str, T]:
    values = dict(by_machine)
    if old in values:
        values[new] = values.pop(old)
    return values


def _replaced(names: tuple[str, ...], old: str, new: str) -> tuple[str, ...]:
    return tuple(sorted({new if name == old else name for name in names}))
