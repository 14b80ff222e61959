"""The command of ``waypost up -- CMD``, which keeps the terminal and the standard streams."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Sequence

from waypost._cli.apply.local_programs import upstreams_of
from waypost._cli.apply.programs import FileProgram
from waypost._cli.up.workspace import Workspace
from waypost.errors import Invalid

_Variables = tuple[tuple[str, str], ...]


class Foreground:
    """A command that gets the programs' upstreams, so that a test finds the same database.

    Attributes:
        ambiguous: The variables that it does not get, because they have no single value.
    """

    def __init__(self, command: Sequence[str], programs: Iterable[FileProgram]) -> None:
        """Raise ``Invalid`` if the command cannot be found."""
        if not shutil.which(command[0]):
            raise Invalid(f"Cannot find the command {command[0]!r}. Install it, or check $PATH.")
        self.command = command
        self._upstreams = dict[_Variables, bool]()
        unset = set[str]()
        for program in programs:
            try:
                self._upstreams |= _upstreams_of(program)
            except Invalid:  # The program does not start, so it may lack a variable.
                unset.update(key for key in program.table.upstreams if not key.isdecimal())
        names = [name for each in self._upstreams for name, _ in each]
        unclear = [e for e in self._upstreams if any(names.count(name) > 1 for name, _ in e)]
        self.ambiguous = sorted(
            {name for each in unclear for name, _ in each} | unset.difference(names)
        )
        for each in unclear:
            del self._upstreams[each]

    def start(self, login: str, workspace: Workspace) -> None:
        # The shell's own value of such a variable might lead to production.
        env = {name: value for name, value in os.environ.items() if name not in self.ambiguous}
        options = list[str]()
        for variables, is_proxied in self._upstreams.items():
            env.update(variables)
            options += (f"--upstream={name}" for name, _ in variables if is_proxied)
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "waypost", "run", *options, "--", *self.command],
            env=env | {"WAYPOST": login},
        )
        self._workspace = workspace
        workspace.note(self._process.pid, is_running=True)

    def poll(self) -> int | None:
        """Return the exit code as a shell reports it, or None while the command runs."""
        if (status := self._process.poll()) is None:
            return None
        self._workspace.note(self._process.pid, is_running=False)
        return 128 - status if status < 0 else status

    def pass_on(self, number: int) -> None:
        """Forward a signal. A terminal sends Ctrl-C to both, and a second one aborts a teardown."""
        if number != signal.SIGINT or not (sys.platform == "win32" or _is_in_foreground()):
            self._process.send_signal(signal.SIGTERM if sys.platform == "win32" else number)

    def kill(self) -> None:
        self._process.kill()


def _upstreams_of(program: FileProgram) -> dict[_Variables, bool]:
    """Return the variables of each upstream, and whether it leads to the proxy."""
    values, proxied = upstreams_of(program)
    found = list[_Variables]()
    for name, value in values.items():
        if program.upstream_services[name]:  # Otherwise, it is the port of the previous host.
            found.append(())
        found[-1] += ((name, value),)
    return {each: each[0][0] in proxied for each in found}


def _is_in_foreground() -> bool:
    assert sys.platform != "win32"
    try:
        with open("/dev/tty", "rb") as terminal:  # noqa: PTH123
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
