"""Reads from systemd how the installed programs of an application are doing on this machine.

A program's *accepted* version is the one that has passed a deploy, and that a boot starts.
"""

from waypost._deploy.messages import BOOT_S, STEADY_S, OngoingRun
from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.systemctl import states_of


def fault(files: UnitFiles, name: str) -> str:
    """Return what is wrong with an accepted version's units, such as "is starting", or ""."""
    accepted = files.accepted()[name]
    for state in states_of(files.booted_units(name, accepted)).values():
        if not state.is_active:
            return state.ending

        # A worker is a program that the registry does not check, so it counts as healthy once it
        # has run for ``STEADY_S``. A service that has restarted must pass the same test, because
        # its health in the registry does not show repeated crashes.
        must_stay_up = accepted.kind == "worker" or state.restarts > 0
        if must_stay_up and state.uptime_s < STEADY_S:
            return "keeps restarting" if state.restarts else "is starting"
    return ""


def is_starting(files: UnitFiles, name: str) -> bool:
    """Return True if an accepted replica has only just started, and has not crashed since."""
    for state in states_of(files.booted_units(name, files.accepted()[name])).values():
        is_young = state.is_active and state.uptime_s < BOOT_S
        if (state.is_starting or is_young) and not state.restarts:
            return True
    return False


def ongoing_runs(files: UnitFiles, name: str) -> list[OngoingRun]:
    """Return the processes of all versions of a job, without those that wait for their turn."""
    marks = files.marks()
    jobs = [unit for unit, mark in marks.items() if mark.program == name and mark.runs_to_end]
    running = [unit for unit, state in states_of(jobs).items() if state.is_activating]
    return [OngoingRun(marks[unit].version, unit) for unit in running]
