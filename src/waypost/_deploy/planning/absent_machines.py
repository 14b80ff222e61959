"""Checks that a deploy leaves out no machine by mistake.

A machine is *absent* if the application's record gives it programs, but it is not in this deploy.
That is expected for a machine that is lost. If its programs still run, the user has probably
forgotten it, and must confirm with ``--without`` that they should stop.
"""

from collections.abc import Collection
from typing import Final

from waypost._deploy.planning.context import Clock
from waypost._deploy.planning.fleet import Fleet
from waypost._deploy.planning.plan import listed
from waypost._deploy.planning.record import machines_of
from waypost._deploy.planning.reporting import Reporter
from waypost._protocol.native.applications import ApplicationRecord
from waypost.errors import Rejected

_SILENCE_S: Final = 30.0
"""How long a lost machine's programs may take to fall silent, which is three default leases."""
_POLL_S: Final = 1.0
"""The pause between two polls during that wait."""


def check_absent_machines(
    fleet: Fleet,
    record: ApplicationRecord,
    without: Collection[str],
    reporter: Reporter,
    clock: Clock,
) -> set[str]:
    """Return the machines that are left out on purpose and still run programs.

    Raises:
        Rejected: The programs of an absent machine that ``without`` does not name still run after
            ``_SILENCE_S``, or ``without`` names a machine of this deploy.
    """
    if named := fleet.machines.keys() & without:
        raise Rejected(f"{listed(named)} is in this deploy. Remove it from --ssh or --without.")

    alive = _alive_elsewhere(fleet, record)
    programs_by_machine = machines_of(record)
    is_last_deploy_incomplete = record.completed < record.deploy
    if is_last_deploy_incomplete:
        # That deploy may have lost a machine just before it could record the machine's programs.
        # The record then lacks the machine, so also count those whose programs are alive.
        programs_by_machine = alive | programs_by_machine
    absent = programs_by_machine.keys() - fleet.machines.keys()
    unexpected = absent.difference(without)  # The user has not left these out on purpose.

    deadline_s = clock.now() + _SILENCE_S
    if still_running := unexpected.intersection(alive):
        reporter.progress(
            f"{listed(still_running)} is not in this deploy. Waiting up to {_SILENCE_S:g} s to "
            "see whether its programs still run."
        )

    while still_running := unexpected.intersection(alive):
        if clock.now() > deadline_s:
            machine = min(still_running)
            programs = listed(programs_by_machine[machine])
            raise Rejected(
                f"{machine} still runs {programs}, but is not in this deploy. "
                f"Add it to --ssh. To stop its programs instead, add --without {machine}."
            )
        clock.sleep(_POLL_S)
        alive = _alive_elsewhere(fleet, record)

    for machine in sorted(absent):
        programs = listed(programs_by_machine[machine])
        reporter.warning(
            f"{machine} is left out, so it will no longer run {programs}. To bring it back later, "
            "deploy with it."
        )
    return set(alive)


def _alive_elsewhere(fleet: Fleet, record: ApplicationRecord) -> dict[str, list[str]]:
    """Return the programs that the registry sees running on each machine outside the deploy."""
    elsewhere = dict[str, list[str]]()
    for machine, names in fleet.lead.read_record().alive.items():
        for name in names:
            # The registry may not know yet that a machine was renamed.
            program = record.programs.get(name)
            current_name = program.current_name(machine) if program else machine
            if current_name not in fleet.machines:
                elsewhere.setdefault(current_name, []).append(name)
    return elsewhere
