"""The command of ``waypost up -- CMD``, which keeps the terminal and the standard streams.

It runs as a job whose table has the variables of all programs, so that a test finds the same
database and the same secrets as the application.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import msgspec

from waypost._application import variables
from waypost._application.local_programs import on_this_machine
from waypost._application.programs import FileProgram, program_of
from waypost._application.tables import JobTable
from waypost._application.toml_text import line_text
from waypost._cli.up.registry import DEVELOPER
from waypost._cli.up.workspace import Workspace
from waypost.errors import Invalid

_Group = tuple[str, tuple[tuple[str, str], ...]]
"""A key of a table, with one of its variables or with a host and its port."""


class Foreground:
    """A command that may not have started yet.

    Attributes:
        withheld: The programs' variables that it does not get, because they have no single value.
    """

    def __init__(self, command: Sequence[str], programs: Collection[FileProgram]) -> None:
        """Raise ``Invalid`` if the command cannot be found."""
        if not shutil.which(command[0]):
            raise Invalid(f"Cannot find the command {command[0]!r}. Install it, or check $PATH.")

        self.command = command
        self._file = next(iter(programs)).file

        groups = dict.fromkeys(group for program in programs for group in _groups_of(program))
        counts = Counter(name for _, pairs in groups for name, _ in pairs)
        self._groups = [group for group in groups if all(counts[name] == 1 for name, _ in group[1])]
        while unusable := self._unusable_variable():
            self._groups = [group for group in self._groups if unusable not in dict(group[1])]
        self.withheld = sorted(
            counts.keys() - {name for _, pairs in self._groups for name, _ in pairs}
        )

    def start(self, login: str, workspace: Workspace) -> None:
        file = workspace.folder / "command.toml"
        lines = (line_text(("jobs", DEVELOPER, key), value) for key, value in self._table().items())
        file.write_text("\n".join(lines), "utf-8")

        if (env_file := self._file.with_name(variables.ENV_FILE)).is_file():
            shutil.copyfile(env_file, file.with_name(variables.ENV_FILE))

        # The shell's own value of such a variable might lead to production.
        env = {name: value for name, value in os.environ.items() if name not in self.withheld}
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "waypost", "run", "--file", str(file), DEVELOPER],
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

    def _table(self) -> dict[str, Any]:
        table: dict[str, Any] = {
            "command": [word.replace("$", "$$") for word in self.command],
            "directory": str(Path.cwd()).replace("$", "$$"),
        }
        for key, pairs in self._groups:
            table.setdefault(key, {}).update(pairs)
        return table

    def _unusable_variable(self) -> str:
        """Return a variable that needs an unset one, such as a program's ``$PORT``, or ""."""
        table = msgspec.convert(self._table(), JobTable)
        try:
            written = program_of(self._file, DEVELOPER, "CMD", table, "job", None)
            job = on_this_machine(written, os.environ)
            job.expanded_env({**os.environ, **job.upstreams})
        except Invalid as error:
            if not error.field.startswith(("env.", "upstreams.")):
                raise
            return error.field.partition(".")[2]
        return ""


def _groups_of(program: FileProgram) -> list[_Group]:
    groups = list[_Group]()
    for name, text in program.table.upstreams.items():
        if not program.upstream_services[name]:  # It is the port of the previous host.
            groups[-1] = "upstreams", (*groups[-1][1], (name, str(text)))
        elif not name.isdecimal():
            groups.append(("upstreams", ((name, str(text)),)))
    return groups + [("env", ((name, str(text)),)) for name, text in program.table.env.items()]


def _is_in_foreground() -> bool:
    assert sys.platform != "win32"
    try:
        with open("/dev/tty", "rb") as terminal:  # noqa: PTH123
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
