"""Starts and stops units, and reads their states. See systemctl(1)."""

import re
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from waypost._apps.deploy import systemd_host

_PROPERTIES: Final = (
    "LoadState,ActiveState,MainPID,Job,Result,NRestarts,InvocationID,"
    "ExecMainCode,ExecMainStatus,ExecMainStartTimestampMonotonic"
)
# The values of ExecMainCode are those of si_code in waitid(2).
_EXITED: Final = "1"
_KILLED: Final = "2", "3"


class UnitState(NamedTuple):
    """The properties of a unit, as ``systemctl show`` prints them."""

    properties: dict[str, str]

    @property
    def exists(self) -> bool:
        return self.properties["LoadState"] != "not-found"

    @property
    def is_active(self) -> bool:
        return self.properties["ActiveState"] == "active"

    @property
    def is_activating(self) -> bool:
        """Whether the start has begun. A program that runs to its end is then running."""
        return self.properties["ActiveState"] == "activating"

    @property
    def _has_queued_operation(self) -> bool:
        """Whether a start or a stop is queued. systemd's name for such an operation is "Job"."""
        return bool(self.properties.get("Job"))

    @property
    def is_starting(self) -> bool:
        """Whether the unit starts, or waits for its turn.

        The unit of a program that runs to its end counts as starting until the process has exited.
        """
        return self.is_activating or self._has_queued_operation

    @property
    def is_stopping(self) -> bool:
        """Whether a unit that was told to stop still drains, or waits for its turn."""
        return self.properties["ActiveState"] == "deactivating" or self._has_queued_operation

    @property
    def has_ended(self) -> bool:
        return self.properties["ActiveState"] in ("failed", "inactive") and not self.is_starting

    @property
    def has_failed(self) -> bool:
        """Whether systemd keeps the unit in its list of failures."""
        return self.properties["ActiveState"] == "failed"

    @property
    def has_timed_out(self) -> bool:
        """Whether systemd has killed a service that did not stop in time."""
        return self.properties.get("Result") == "timeout"

    @property
    def main_pid(self) -> int:
        """The id of a service's main process, or 0 if it has none."""
        return int(self.properties.get("MainPID", 0))

    @property
    def restarts(self) -> int:
        """How often systemd has restarted a service by itself."""
        return int(self.properties.get("NRestarts", 0))

    @property
    def uptime_s(self) -> float:
        """The time since a service's main process started."""
        started_us = int(self.properties["ExecMainStartTimestampMonotonic"])
        return time.monotonic() - started_us / 1e6

    @property
    def exit_code(self) -> int | None:
        """The exit code of the main process, or None if it has not exited."""
        has_exited = self.properties.get("ExecMainCode") == _EXITED
        return int(self.properties["ExecMainStatus"]) if has_exited else None

    @property
    def ending(self) -> str:
        """How the main process has ended, in words that follow "It". This reads the journal."""
        code = self.properties.get("ExecMainCode")  # A timer has no process.
        status = self.properties.get("ExecMainStatus")
        invocation = self.properties.get("InvocationID", "")

        if self.properties["Result"] == "oom-kill":
            return "ran out of memory"
        if code == _EXITED:
            return systemd_host.with_memory_kill(f"exited with code {status}", invocation)
        if code in _KILLED:
            return systemd_host.with_memory_kill(f"was killed by signal {status}", invocation)
        return "has ended"


def systemctl(action: str, units: Iterable[str], *options: str, check: bool = True) -> None:
    """Apply an action to some units. Do nothing if there are none."""
    names = list(units)
    if names:
        systemd_host.run("systemctl", action, *options, "--", *names, check=check)


def reload_units() -> None:
    systemd_host.run("systemctl", "daemon-reload")


def states_of(units: Iterable[str]) -> dict[str, UnitState]:
    names = list(units)
    if not names:
        return {}

    shown = systemd_host.run("systemctl", "show", f"--property={_PROPERTIES}", "--", *names)
    states = dict[str, UnitState]()
    for name, block in zip(names, shown.stdout.split("\n\n"), strict=True):
        properties = re.findall(r"^(\w+)=(.*)$", block, re.MULTILINE)
        states[name] = UnitState(dict(properties))
    return states
