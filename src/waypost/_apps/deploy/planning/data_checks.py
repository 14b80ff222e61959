"""Refuses a deploy that would separate programs from their data. This module performs no I/O.

Waypost never moves a data folder (``data = true``) or a volume.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from waypost._apps.deploy import units
from waypost._apps.deploy.planning.fleet import Fleet
from waypost._base.protocol.native.applications import ApplicationRecord
from waypost.errors import Invalid


def require_consent(problems: Mapping[str, Sequence[str]], leaves_data: Collection[str]) -> None:
    """Raise one ``Invalid`` for all programs that have problems and lack ``--leave-data``."""
    names = sorted(name for name in problems if problems[name] and name not in leaves_data)
    if not names:
        return

    sentences = list[str]()
    for name in names:
        sentences += problems[name]

    options = " ".join(f"--leave-data {name}" for name in names)
    raise Invalid(
        f"{' '.join(sentences)} Waypost neither copies nor deletes data. First move or restore "
        f"any that you still need, and then add {options}."
    )


def data_problems(
    fleet: Fleet, name: str, before: set[str], after: set[str], *, is_removed: bool
) -> Iterator[str]:
    """Yield a sentence for each way in which a program would not keep its data folder.

    ``before`` lists the machines on which it has data now, and ``after`` those on which it would
    have data.
    """
    if before and before != after:
        change = _change_of(before, after, is_removed=is_removed)
        yield f"{name} has data on {', '.join(sorted(before))}, and would {change}."

    folder = units.data_folder(units.account_of(fleet.lead_survey.source, name))
    for machine, survey in fleet.surveys.items():
        local = survey.local.get(name)
        if local is None:
            continue

        if machine in before & after and not local.has_data_folder:
            yield f"{machine}: {name} had its data in {folder}, which does not exist."
        if local.has_data_folder and not local.has_user:
            yield (
                f"{machine}: {folder} exists, and {name} would take it over. If it is not that "
                "program's data, rename the program."
            )


def returning_data(
    fleet: Fleet, record: ApplicationRecord, name: str, machines: Collection[str]
) -> Iterator[str]:
    """Yield a sentence for each of some stopped machines whose successor has the program's data."""
    placements = record.programs[name].machines if name in record.programs else {}
    for machine in sorted(placements.keys() & machines):
        if placements[machine].machine_id not in ("", fleet.surveys[machine].machine_id):
            yield f"{machine}: {name} last ran on another machine of that name, so its data is old."


def volume_problems(fleet: Fleet, record: ApplicationRecord, name: str) -> Iterator[str]:
    """Yield a sentence for each volume that a program would leave behind, or that is gone."""
    if name not in record.programs:
        return

    for machine, paths in record.programs[name].volumes.items():
        for path in paths:
            if problem := _volume_problem(fleet, name, machine, path):
                yield problem


def volume_warnings(fleet: Fleet, record: ApplicationRecord) -> Iterator[str]:
    """Yield a warning for each volume that is on several machines, or that falls out of use."""
    machines_by_path = _machines_by_path(fleet)
    for path, machines in machines_by_path.items():
        if len(machines) > 1:
            yield (
                f"The volume {path} is a separate folder on each of {', '.join(sorted(machines))}. "
                "If its programs need the same files, use one machine or object storage."
            )

    recorded = set[str]()
    for program in record.programs.values():
        for paths in program.volumes.values():
            recorded.update(paths)

    for path in sorted(recorded - machines_by_path.keys()):
        folder = units.volume_folder(record.source, path)
        yield f"No program names the volume {path} any more. Its files stay in {folder}."


def _change_of(before: set[str], after: set[str], *, is_removed: bool) -> str:
    """Return the words that complete "The program has data on ..., and would"."""
    if is_removed:
        return "be removed while its folder stays"
    if not after:
        return "stop using that folder"
    if before < after:
        return f"also run on {', '.join(sorted(after - before))}, with separate data"
    return f"run on {', '.join(sorted(after))}"


def _volume_problem(fleet: Fleet, name: str, machine: str, path: str) -> str:
    """Return a sentence if a program would lose a volume that it has on a machine, or else ""."""
    survey = fleet.surveys.get(machine)
    folder = units.volume_folder(fleet.lead_survey.source, path)

    if survey is not None and name in survey.local:  # The program stays on this machine.
        if path in survey.local[name].missing_volumes:
            return f"{machine}: {name} had its volume {path} in {folder}, which does not exist."
        if folder.name in survey.unused_volumes:
            return f"{machine}: {name} would lose the files of its volume {path}, in {folder}."
        return ""

    # The program leaves. That is harmless only if it no longer needs the volume, and another
    # program keeps using the volume on that machine.
    spec = fleet.lead_survey.specs.get(name)
    still_needs_it = spec is not None and path in spec.volumes
    stays_in_use = machine in _machines_by_path(fleet).get(path, ())
    if still_needs_it or not stays_in_use:
        return (
            f"{name} has the volume {path} on {machine}, in {folder}, and would no longer run "
            "there."
        )
    return ""


def _machines_by_path(fleet: Fleet) -> dict[str, set[str]]:
    """Return the machines on which the release uses each volume."""
    machines = dict[str, set[str]]()
    for machine, survey in fleet.surveys.items():
        for name, spec in fleet.lead_survey.specs.items():
            if name in survey.local:
                for path in spec.volumes:
                    machines.setdefault(path, set()).add(machine)
    return machines
