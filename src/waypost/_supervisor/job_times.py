"""The two times by which a job should have ended: its ``timeout``, and its next scheduled run."""

import asyncio
import re
import signal
import subprocess
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from waypost._application.options import OptionValues, timeout_failure, value_of
from waypost._os.terminal import warn
from waypost._supervisor.child import Program, Stop

_NEXT_ELAPSE: Final = re.compile(r"(?:Next elapse|\(in UTC\)): \w+ ([\d-]+ [\d:]+) UTC")
"""Matches the time in UTC, which has its own line on a machine in another zone."""
_ANALYZE_S: Final = 5.0
"""The limit for systemd-analyze, which needs milliseconds. Stop signals wait for it."""


class TimeLimit:
    """Stops a job after its ``timeout``, if it has one, and kills it after its ``drain``."""

    def __init__(self, name: str, options: OptionValues) -> None:
        self._name = name
        self._timeout_s = value_of(options, "timeout")
        self._drain_s = value_of(options, "drain")

        self.failure = ""
        """The words that say that the job has exceeded its timeout, or "" if it has not."""

    def watch(self, program: Program, stop: Stop) -> None:
        """Begin to count the time of a program that has just started."""
        if self._timeout_s is not None:
            task = asyncio.create_task(self._enforce(program, stop))
            program.ended.add_done_callback(lambda _: task.cancel())

    async def _enforce(self, program: Program, stop: Stop) -> None:
        await asyncio.sleep(self._timeout_s)

        self.failure = timeout_failure(self._timeout_s)
        stop(signal.SIGTERM)
        with suppress(OSError):
            warn(f"The job {self._name} {self.failure}. Make it faster, or raise its timeout.")

        await asyncio.sleep(self._drain_s)
        program.kill()


def seconds_until_next_run(schedule: str) -> float | None:
    """Return the time until a schedule elapses, or None if it never does or systemd is missing."""
    try:
        analysis = subprocess.run(
            ["systemd-analyze", "calendar", "--", schedule],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_ANALYZE_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return None

    elapse = _NEXT_ELAPSE.search(analysis.stdout)
    if elapse is None:
        return None
    return datetime.fromisoformat(elapse[1]).replace(tzinfo=UTC).timestamp() - time.time()
