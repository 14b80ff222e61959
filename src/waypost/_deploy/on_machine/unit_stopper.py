"""Stops and deletes an application's systemd units, and reports slow stops and kills.

A unit may need minutes to *drain*, which means to finish its work after the stop signal.
"""

import threading
from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager
from pathlib import Path

from waypost._deploy.messages import PROGRESS_S
from waypost._deploy.on_machine.unit_files import UnitFiles
from waypost._deploy.systemctl import UnitState, states_of, systemctl
from waypost._os.terminal import warn
from waypost._protocol.native.programs import KILLED_AT_STOP


class UnitStopper:
    """Stops units in the background (``begin_stop``), or while the caller waits (``stop``)."""

    def __init__(self, files: UnitFiles, machine: str, root: Path) -> None:
        self._files = files
        self._machine = machine
        self._root = root

        self.draining = dict[str, set[str]]()
        """The units passed to ``begin_stop``, by program, until the caller sees their end."""
        self._reported_kills = set[str]()
        """The versions whose kill has been reported, as in "api 1.2"."""

    def begin_stop(self, names: Collection[str]) -> None:
        """Let some units drain, while the deploy goes on watching its other programs."""
        marks = self._files.marks() if names else {}
        for unit in names:
            self.draining.setdefault(marks[unit].program, set()).add(unit)
        systemctl("stop", names, "--no-block")

    def stop(self, names: Collection[str]) -> dict[str, UnitState]:
        """Stop some units, and return their states. Report a slow stop, or a program's kill."""
        states = states_of(names)
        if not all(state.has_ended for state in states.values()):
            # The command shows no progress during the cleanup after an interruption.
            subject = ", ".join(self._titles_of(names))
            with _reminders(f"{self._machine}: Waiting for {subject} to stop"):
                systemctl("stop", names)
            states = states_of(names)

        self.report_kills(states)
        return states

    def delete(self, names: list[str]) -> None:
        """Stop some units, and then delete their files. The caller must reload systemd."""
        # Stop first, because a unit without its file would lose the settings that let it drain.
        failed = [unit for unit, state in self.stop(names).items() if state.has_failed]
        systemctl("reset-failed", failed, check=False)

        for unit in names:
            (self._files.directory / unit).unlink()
            # systemd keeps the time of a timer's last run in this file. If a rollback brought the
            # timer back, systemd would see missed runs and start the job at once.
            (self._root / f"var/lib/systemd/timers/stamp-{unit}").unlink(missing_ok=True)

    def report_kills(self, states: Mapping[str, UnitState]) -> None:
        """Warn once about each version that had to be killed because its stop timed out."""
        killed = [unit for unit, state in states.items() if state.has_timed_out]
        for title in self._titles_of(killed):
            if title in self._reported_kills:
                continue

            self._reported_kills.add(title)
            warn(
                f"{self._machine}: {title} {KILLED_AT_STOP}. Its unfinished work may be lost. "
                "Raise drain in its table, or set the stop_signal that it obeys."
            )

    def _titles_of(self, names: Collection[str]) -> list[str]:
        """Return the program and version of some units, as in "api 1.2", without duplicates."""
        marks = self._files.marks() if names else {}
        return sorted({f"{marks[unit].program} {marks[unit].version}" for unit in names})


@contextmanager
def _reminders(text: str) -> Generator[None]:
    """Print a text with the elapsed time, at intervals during a block."""
    has_ended = threading.Event()

    def remind() -> None:
        elapsed_s = 0.0
        while not has_ended.wait(PROGRESS_S):
            elapsed_s += PROGRESS_S
            warn(f"{text} ({elapsed_s:g} s).")

    threading.Thread(target=remind, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
