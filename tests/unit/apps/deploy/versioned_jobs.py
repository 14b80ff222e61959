"""Checks that the job seed succeeds at most once on a machine for each ``version``.

It sees only the starts and the exits of the job's program, and so counts a success that no deploy
has watched. A ``--restart`` of the job allows one more success. A success does not count if the
power fails before the machine can store it, which is the limit that the docs name.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from tests.unit.apps.deploy.host import Host, title_of
from tests.unit.apps.deploy.outcomes import Violation


class _Run(NamedTuple):
    version: str
    restarts: int
    """The number of commands with ``--restart seed`` before the run's start."""


class VersionedJobs:
    """Learns of each run on some machines.

    Attributes:
        before_storing: The function to call with a machine on which the program has just exited.
    """

    def __init__(self, hosts: Iterable[Host]) -> None:
        self.before_storing: Callable[[Host], object] = lambda _: None
        self._restarts = 0
        self._runs = dict[tuple[Host, str], _Run]()
        """The latest run of each unit."""
        self._successes = {host: set[_Run]() for host in hosts}
        self._repetition = ""
        """A violation in the middle of a deploy, which is raised once the deploy has cleaned up."""

        for host in self._successes:
            host.on_success = self._note_exit

    def note_start(self, host: Host, unit: str) -> None:
        program, label = title_of(unit).split()
        if program == "seed":
            self._runs[host, unit] = _Run(label.partition(".")[0], self._restarts)

    def note_restart(self) -> None:
        self._restarts += 1

    def forget(self, host: Host) -> None:
        """Note that a machine counts as a new one."""
        self._successes[host].clear()

    def check(self) -> None:
        if self._repetition:
            raise Violation(f"A job with a version has succeeded twice: {self._repetition}.")

    def _note_exit(self, host: Host, unit: str) -> None:
        run = self._runs.pop((host, unit), None)
        if run is None:
            return

        if run in self._successes[host]:
            self._repetition = f"seed {run.version} on {host.name}"

        self.before_storing(host)
        if host.is_on:
            self._successes[host].add(run)
