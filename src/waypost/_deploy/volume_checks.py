"""Refuses a release that would separate a program from a volume. This module performs no I/O."""

from collections.abc import Collection, Iterator

from waypost._deploy import units
from waypost._deploy.fleet import Fleet
from waypost._protocol.native.applications import ApplicationRecord
from waypost.errors import Invalid


def check_volumes(fleet: Fleet, record: ApplicationRecord, leaves_data: Collection[str]) -> None:
    """Raise ``Invalid`` if a program would leave a volume behind, or if its folder is gone."""
    for name, program in record.programs.items():
        if name in leaves_data:
            continue

        for machine, paths in program.volumes.items():
            for path in paths:
                _check_volume(fleet, name, machine, path)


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


def _check_volume(fleet: Fleet, name: str, machine: str, path: str) -> None:
    survey = fleet.surveys.get(machine)
    folder = units.volume_folder(fleet.lead_survey.source, path)

    if survey is not None and name in survey.local:
        if path in survey.local[name].missing_volumes:
            raise Invalid(
                f"{machine}: {name} had its volume {path} in {folder}, which does not exist. "
                f"Restore that folder. To start without its files, add --leave-data {name}."
            )
        return

    spec = fleet.lead_survey.specs.get(name)
    still_needs_it = spec is not None and path in spec.volumes
    stays_in_use = machine in _machines_by_path(fleet).get(path, ())
    if still_needs_it or not stays_in_use:
        raise Invalid(
            f"{name} has the volume {path} on {machine}, and would no longer run there. Waypost "
            f"neither copies nor deletes {folder}. If you have moved it or no longer need it, add "
            f"--leave-data {name}."
        )


def _machines_by_path(fleet: Fleet) -> dict[str, set[str]]:
    """Return the machines on which the release uses each volume."""
    machines = dict[str, set[str]]()
    for machine, survey in fleet.surveys.items():
        for name, spec in fleet.lead_survey.specs.items():
            if name in survey.local:
                for path in spec.volumes:
                    machines.setdefault(path, set()).add(machine)
    return machines
