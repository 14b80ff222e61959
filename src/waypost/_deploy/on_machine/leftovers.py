"""Finds and removes the systemd units that an application no longer needs on this machine.

A unit is needed if its version is *accepted*, so that a boot starts it, or if it is on *trial*,
which means that the current deploy has started it and not yet accepted it. Any other unit is a
*leftover*, such as a replaced version or the trial of an interrupted deploy.

Each unit's file has a ``Mark``, which names its program and version. A program also has one systemd
target unit, whose mark describes the accepted version, and which is never a leftover.

The unit of a job stays "active" after its process has succeeded. A job without a schedule is a
*one-time job*, and only its units have a ``job_key``.
"""

from collections.abc import Callable

from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.on_machine.unit_stopper import UnitStopper
from waypost._deploy.on_machine.volumes import Volumes
from waypost._deploy.state import MachineState
from waypost._deploy.systemctl import UnitState, reload_units, states_of, systemctl
from waypost._deploy.units import Mark


class Leftovers:
    """The leftovers of one application. A ``program`` of None stands for all its programs."""

    def __init__(
        self,
        files: UnitFiles,
        stopper: UnitStopper,
        state: MachineState,
        volumes: Volumes,
        trial_units: Callable[[], list[str]],
    ) -> None:
        """Initialize the object. ``trial_units`` returns the units that are on trial now."""
        self._files = files
        self._stopper = stopper
        self._state = state
        self._volumes = volumes
        self._trial_units = trial_units

    def find(self, program: str | None) -> dict[str, Mark]:
        """Return the marks of the leftovers, by the names of their units."""
        marks = self._files.marks()
        needed = self._trial_units()
        for mark in marks.values():
            if mark.accepted:
                needed += self._files.booted_units(mark.program, mark.accepted)
        needed_stems = set(map(_stem, needed))

        leftovers = dict[str, Mark]()
        for unit, mark in marks.items():
            is_systemd_target = mark.accepted is not None
            is_needed = is_systemd_target or _stem(unit) in needed_stems
            if not is_needed and program in (None, mark.program):
                leftovers[unit] = mark
        return leftovers

    def unrecorded_runs(self) -> dict[str, dict[str, str]]:
        """Return the runs of one-time jobs that go on or have succeeded, but are not accepted.

        The result maps each program to its runs, as versions by job key.
        """
        marks = {unit: mark for unit, mark in self.find(program=None).items() if mark.job_key}

        runs = dict[str, dict[str, str]]()
        for unit, state in states_of(marks).items():
            if not state.has_ended:
                mark = marks[unit]
                runs.setdefault(mark.program, {})[mark.job_key] = mark.version
        return runs

    def remove(self, program: str | None) -> None:
        """Stop and delete the leftovers, with their saved files and temporary folders.

        Only the cleanup of all programs, with which each deploy begins and ends, reloads systemd.
        Until then, systemd may remember a deleted unit, which nothing starts.
        """
        is_full_cleanup = program is None
        if is_full_cleanup:  # An interruption may have come between a write and its reload.
            reload_units()

        names = self.prepare_removal(program)
        self._stopper.delete(names)
        if names and is_full_cleanup:
            reload_units()

        marks = self._files.marks()
        self._state.keep_only((mark.program, mark.version) for mark in marks.values())
        self._volumes.keep_temporary_of(marks)

    def prepare_removal(self, program: str | None) -> list[str]:
        """Stop the timers among the leftovers, and return the leftovers that may be deleted.

        A job's run that still goes on is never among them. If ``program`` is None, the cleanup
        covers all programs, as at the start of a deploy or after its failure. It then also keeps
        each run that has succeeded without being accepted, because the unit is the only evidence
        of that success.
        """
        leftovers = self.find(program)
        systemctl("stop", [unit for unit in leftovers if unit.endswith(".timer")])

        is_full_cleanup = program is None
        jobs = [unit for unit, mark in leftovers.items() if mark.runs_to_end]
        for unit, state in states_of(jobs).items():
            is_unrecorded = self._is_unrecorded_success(leftovers[unit], state)
            if _is_ongoing_run(leftovers[unit], state) or (is_unrecorded and is_full_cleanup):
                del leftovers[unit]
        return list(leftovers)

    def _is_unrecorded_success(self, mark: Mark, state: UnitState) -> bool:
        """Return True if a job's run has succeeded, but its version is not the accepted one."""
        has_succeeded = state.is_active  # A job's unit becomes active when its process succeeds.
        if not has_succeeded:
            return False

        accepted = self._files.accepted().get(mark.program)
        return accepted is None or mark.version != accepted.version


def _stem(unit: str) -> str:
    """Return the part of a unit's name that a timer shares with its service."""
    return unit.rpartition(".")[0]


def _is_ongoing_run(mark: Mark, state: UnitState) -> bool:
    """Return True if a job's process runs, or if a one-time job waits for its turn."""
    is_one_time = bool(mark.job_key)

    # systemd regards a job's unit as starting until its process has exited.
    is_running = state.is_activating
    is_running_or_queued = state.is_starting
    return is_running_or_queued if is_one_time else is_running
