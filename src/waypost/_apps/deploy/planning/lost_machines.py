"""Places the programs of an earlier release whose file names a lost machine.

A new release can name other machines, but an earlier one cannot be edited. This module performs no
I/O.
"""

from collections.abc import Collection

from waypost._apps.deploy.planning.fleet import Fleet
from waypost._base.protocol.native.applications import ApplicationRecord


def placements(
    fleet: Fleet, record: ApplicationRecord, without: Collection[str]
) -> dict[str, tuple[str, ...]]:
    """Return the machines for each program of an earlier release that names one in ``without``."""
    if fleet.lead_survey.folder not in record.accepted_folders:
        return {}

    machines = dict[str, tuple[str, ...]]()
    for name, spec in fleet.lead_survey.specs.items():
        if not isinstance(spec.machines, tuple) or set(spec.machines).isdisjoint(without):
            continue

        remaining = set(spec.machines).difference(without)
        recorded = record.programs.get(name)
        current = set(recorded.machines if recorded else ()).difference(without)
        has_moved = not current <= remaining
        machines[name] = tuple(sorted(current if has_moved else remaining))
    return machines


def stranded(fleet: Fleet) -> dict[str, str]:
    """Return the programs that a deploy must skip, each with the reason."""
    specs = fleet.lead_survey.specs
    reasons = {name: "it has no machine left" for name in specs if specs[name].machines == ()}
    for name, spec in specs.items():
        for service in spec.follows:
            if specs[service].machines == ():
                reasons.setdefault(name, f"it runs after {service}")
    return reasons
