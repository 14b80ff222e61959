"""Notices that the memory limit of a deployed program's unit has killed the program.

The counters are those of cgroup v2. See "Memory Interface Files" in the kernel's cgroup-v2.rst.
"""

import signal
from pathlib import Path
from typing import Final
lazy import asyncio

lazy from waypost._apps.file.memory import memory_text
lazy from waypost._apps.run.child import GoesOn, Program, Start
lazy from waypost._base.os.signals import is_ended_by
lazy from waypost._base.os.terminal import warn
lazy from waypost._base.protocol.native.programs import memory_failure

# The limit was reached, and a process was killed. The second one also counts the kills of a machine
# that has run out of memory.
_COUNTERS: Final = "oom", "oom_kill"


def own_cgroup() -> Path | None:
    """Return the folder of this process's cgroup, or None if the system has no cgroup v2."""
    try:
        lines = Path("/proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return None

    for line in lines:
        if line.startswith("0::/"):
            return Path("/sys/fs/cgroup", line.removeprefix("0::/"))
    return None


class MemoryLimit:
    """Create it before the program starts, so that it counts only the kills of this run."""

    def __init__(self, cgroup: Path | None) -> None:
        self._cgroup = cgroup
        self._before = self._counts()

    def explaining(self, attach: Start) -> Start:
        """Return a ``Start`` whose program gets its ``why_killed`` if the limit kills it."""

        async def attach_and_watch(goes_on: GoesOn) -> Program:
            program = await attach(goes_on)
            program.ended.add_done_callback(lambda ended: self._explain(program, ended))
            return program

        return attach_and_watch

    def failure(self, status: int) -> str:
        """Return the failure if the limit has caused a result of ``Program.ended``, or else ""."""
        limit = self._read("memory.max").strip()
        counts = zip(self._counts(), self._before, strict=True)
        has_killed = limit.isdecimal() and all(now > before for now, before in counts)
        if has_killed and is_ended_by(status, [signal.SIGKILL]):
            return memory_failure(memory_text(int(limit)))
        return ""

    def _explain(self, program: Program, ended: asyncio.Task[int]) -> None:
        if ended.cancelled() or program.why_killed:
            return

        program.why_killed = self.failure(ended.result())
        if program.why_killed:
            warn(f"The program {program.why_killed}. Make it use less, or raise its 'memory'.")

    def _counts(self) -> list[int]:
        events = dict(line.split() for line in self._read("memory.events").splitlines())
        return [int(events.get(name, 0)) for name in _COUNTERS]

    def _read(self, name: str) -> str:
        try:
            return "" if self._cgroup is None else (self._cgroup / name).read_text()
        except OSError:
            return ""
