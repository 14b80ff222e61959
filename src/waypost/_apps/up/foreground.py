"""The command of ``waypost up -- CMD``, which keeps the terminal and the standard streams.

CMD is typically a test suite, which must find the same database and the same secrets as the
application. This module therefore writes a TOML file with a single job, whose command is CMD and
whose ``env`` and ``upstreams`` are those of all programs together. It then starts ``waypost run``
on that file.

The job gets no variable that two programs define differently, and none that refers to a variable
that is not set for the job, such as a service's ``$PORT``.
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

from waypost._apps.file import variables
from waypost._apps.file.entries import line_text
from waypost._apps.file.local_programs import on_this_machine
from waypost._apps.file.programs import FileProgram, program_of
from waypost._apps.file.tables import JobTable
from waypost._apps.up.plan import DEVELOPER
from waypost._apps.up.standby import Standby
from waypost._apps.up.workspace import Workspace
from waypost._base.os.executables import fault_of
from waypost.errors import Invalid


class _Group(NamedTuple):
    """Variables that the command gets together or not at all, such as a host and its port."""

    key: str  # The key under which the variables are written in the file: "env" or "upstreams".
    values: tuple[tuple[str, str], ...]

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.values]


class Foreground:
    """The command after ``--``, and its process once ``start`` has been called."""

    def __init__(self, command: Sequence[str], programs: Collection[FileProgram]) -> None:
        """Look up the command, and raise ``Invalid`` if it cannot be found."""
        if fault := fault_of(command[0]):
            raise Invalid(fault)
        if not shutil.which(command[0]):
            raise Invalid(f"Cannot find the command {command[0]!r}. Install it, or check $PATH.")

        self.command = command
        self._file = next(iter(programs)).file

        # Identical definitions count as one.
        all_groups = _distinct_groups(programs)
        unambiguous = _without_conflicts(all_groups)
        self._groups = _without_unusable(unambiguous, command, self._file)

        # The names of the programs' variables that the command does not get, because their
        # definitions conflict or refer to a variable that is not set.
        self.withheld = sorted(_names_in(all_groups) - _names_in(self._groups))

        # A waiting interpreter for the command. Without one, `start` needs a new interpreter.
        self.standby: Standby | None = None

    def start(self, login: str, workspace: Workspace) -> None:
        """Write the job's file, and start ``waypost run`` with ``login`` as its ``$WAYPOST``."""
        file = workspace.folder / "command.toml"
        table = _job_table(self.command, self._groups)
        lines = (line_text(("jobs", DEVELOPER, key), value) for key, value in table.items())
        file.write_text("\n".join(lines), "utf-8")

        # 'waypost run' reads the .env file that is beside the job's file.
        env_file = self._file.with_name(variables.ENV_FILE)
        if env_file.is_file():
            shutil.copyfile(env_file, file.with_name(variables.ENV_FILE))

        # Do not inherit a withheld variable either, as the shell's value might lead to production.
        env = {name: value for name, value in os.environ.items() if name not in self.withheld}
        env["WAYPOST"] = login
        arguments = "run", "--file", str(file), DEVELOPER
        self._process: subprocess.Popen[bytes] | Standby
        if self.standby is not None:
            self.standby.run(arguments, env, (0, 1, 2))
            self._process = self.standby
        else:
            line = [sys.executable, "-P", "-m", "waypost", *arguments]
            self._process = subprocess.Popen(line, env=env)

        self._workspace = workspace
        workspace.note(self._process.pid, is_running=True)

    def poll(self) -> int | None:
        """Return the exit code as a shell reports it, or None while the command runs."""
        if (status := self._process.poll()) is None:
            return None
        self._workspace.note(self._process.pid, is_running=False)
        return 128 - status if status < 0 else status

    def pass_on(self, number: int) -> None:
        """Forward a signal to the command, unless the terminal has already delivered it.

        A terminal sends Ctrl-C to all of its foreground processes. If this method forwarded it too,
        the command would see a second Ctrl-C, and abort its cleanup.
        """
        was_delivered = number == signal.SIGINT and (sys.platform == "win32" or _is_in_foreground())
        if not was_delivered:
            self._process.send_signal(signal.SIGTERM if sys.platform == "win32" else number)

    def kill(self) -> None:
        self._process.kill()


def _distinct_groups(programs: Collection[FileProgram]) -> list[_Group]:
    """Return the variables of all programs. Identical definitions appear only once."""
    groups = list[_Group]()
    for program in programs:
        groups += _groups_of(program)
    return list(dict.fromkeys(groups))


def _groups_of(program: FileProgram) -> list[_Group]:
    """Return the variables under a program's ``upstreams`` and ``env``.

    The keys of ``upstreams`` have these forms::

        URL = "http://orders.waypost"  # A group by itself.
        DB_HOST = "db.waypost"         # A host, which forms a group with the next key.
        DB_PORT = "5432"               # It names no service, so it is the port of the previous key.
        9000 = "orders"                # A fixed local port. It is no variable, so it is skipped.
    """
    groups = list[_Group]()
    for name, text in program.table.upstreams.items():
        variable = (name, str(text))
        is_port_of_previous_host = not program.upstream_services[name]
        is_fixed_port = name.isdecimal()
        if is_port_of_previous_host:
            host = groups.pop()
            groups.append(_Group("upstreams", (*host.values, variable)))
        elif not is_fixed_port:
            groups.append(_Group("upstreams", (variable,)))

    for name, text in program.table.env.items():
        variable = (name, str(text))
        groups.append(_Group("env", (variable,)))
    return groups


def _names_in(groups: list[_Group]) -> set[str]:
    return {name for group in groups for name in group.names}


def _without_conflicts(groups: list[_Group]) -> list[_Group]:
    """Drop each group that has a variable which another group defines too."""
    definitions = Counter(name for group in groups for name in group.names)
    ambiguous = {name for name, count in definitions.items() if count > 1}
    return [group for group in groups if ambiguous.isdisjoint(group.names)]


def _without_unusable(groups: list[_Group], command: Sequence[str], file: Path) -> list[_Group]:
    """Drop each group that has a variable whose value cannot be filled in for the job.

    Other variables may refer to a dropped one, so the check is repeated until it finds nothing.
    """
    while unusable := _first_unusable_variable(_job_table(command, groups), file):
        groups = [group for group in groups if unusable not in group.names]
    return groups


def _first_unusable_variable(job_table: dict[str, Any], file: Path) -> str | None:
    """Return the name of a variable for which ``waypost run`` would reject the job, if any.

    This is a dry run of the steps with which ``waypost run`` loads a job. Their error names the
    key of the invalid value, such as "env.URL".
    """
    table = msgspec.convert(job_table, JobTable)
    try:
        written = program_of(file, DEVELOPER, place="CMD", table=table, kind="job", service=None)
        job = on_this_machine(written, os.environ)
        job.expanded_env({**os.environ, **job.upstreams})
    except Invalid as error:
        if not error.field.startswith(("env.", "upstreams.")):
            raise
        _, _, name = error.field.partition(".")
        return name
    return None


def _job_table(command: Sequence[str], groups: list[_Group]) -> dict[str, Any]:
    """Return the TOML table of the job that runs the command in the current directory."""
    # In the file, "$" would begin a variable, and "$$" is a literal dollar sign.
    table: dict[str, Any] = {
        "command": [word.replace("$", "$$") for word in command],
        "directory": str(Path.cwd()).replace("$", "$$"),
    }
    for group in groups:
        table.setdefault(group.key, {}).update(group.values)
    return table


def _is_in_foreground() -> bool:
    assert sys.platform != "win32"
    try:
        with open("/dev/tty", "rb") as terminal:  # noqa: PTH123
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
