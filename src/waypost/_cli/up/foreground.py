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
from typing import Any, NamedTuple

import msgspec

from waypost._application import variables
from waypost._application.local_programs import on_this_machine
from waypost._application.programs import FileProgram, program_of
from waypost._application.tables import JobTable
from waypost._application.toml_text import line_text
from waypost._cli.up.registry import DEVELOPER
from waypost._cli.up.workspace import Workspace
from waypost.errors import Invalid


class _Group(NamedTuple):
    """Variables that the command gets together or not at all, such as a host and its port."""

    key: str
    """The key of the program's table, which is "env" or "upstreams"."""
    values: tuple[tuple[str, str], ...]
    """The name and the value of each variable."""

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.values]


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

        groups = _distinct_groups(programs)
        definitions = Counter[str]()
        for group in groups:
            definitions.update(group.names)

        ambiguous = {name for name, count in definitions.items() if count > 1}
        self._groups = [group for group in groups if ambiguous.isdisjoint(group.names)]
        while unusable := self._unusable_variable():
            self._groups = [group for group in self._groups if unusable not in group.names]

        passed_on = {name for group in self._groups for name in group.names}
        self.withheld = sorted(definitions.keys() - passed_on)

    def start(self, login: str, workspace: Workspace) -> None:
        file = workspace.folder / "command.toml"
        lines = (line_text(("jobs", DEVELOPER, key), value) for key, value in self._table().items())
        file.write_text("\n".join(lines), "utf-8")

        env_file = self._file.with_name(variables.ENV_FILE)
        if env_file.is_file():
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
        was_delivered = number == signal.SIGINT and (sys.platform == "win32" or _is_in_foreground())
        if not was_delivered:
            self._process.send_signal(signal.SIGTERM if sys.platform == "win32" else number)

    def kill(self) -> None:
        self._process.kill()

    def _table(self) -> dict[str, Any]:
        table: dict[str, Any] = {
            "command": [word.replace("$", "$$") for word in self.command],
            "directory": str(Path.cwd()).replace("$", "$$"),
        }
        for group in self._groups:
            table.setdefault(group.key, {}).update(group.values)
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


def _distinct_groups(programs: Collection[FileProgram]) -> list[_Group]:
    groups = list[_Group]()
    for program in programs:
        groups += _groups_of(program)
    return list(dict.fromkeys(groups))


def _groups_of(program: FileProgram) -> list[_Group]:
    groups = list[_Group]()
    for name, text in program.table.upstreams.items():
        variable = (name, str(text))
        is_port_of_previous_host = not program.upstream_services[name]
        if is_port_of_previous_host:
            host = groups.pop()
            groups.append(_Group("upstreams", (*host.values, variable)))
        elif not name.isdecimal():
            groups.append(_Group("upstreams", (variable,)))

    for name, text in program.table.env.items():
        variable = (name, str(text))
        groups.append(_Group("env", (variable,)))
    return groups


def _is_in_foreground() -> bool:
    assert sys.platform != "win32"
    try:
        with open("/dev/tty", "rb") as terminal:  # noqa: PTH123
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
