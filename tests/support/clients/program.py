"""Run a third-party program, and wait until it is ready."""

import json
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S

SHUTDOWN_POLL_S = 0.02
"""The ``poll_interval`` of ``socketserver``, whose default would add 0.5 s to each shutdown."""
START_TIMEOUT_S = 4 * TIMEOUT_S
"""A Java framework needs many seconds of CPU time to start, which can take minutes under load."""
_SHOWN_MAX = 4_000
"""A failure shows about one screen of the log."""


class Program:
    """A program that runs in a directory. Its ``with`` block begins when the program is ready."""

    def __init__(
        self,
        directory: Path,
        command: Sequence[str],
        *,
        env: Mapping[str, str] | None = None,
        is_interactive: bool = False,
    ) -> None:
        """An interactive program reads commands from stdin, and responds on stdout."""
        directory.mkdir(exist_ok=True)
        self._directory = directory
        self._command = command
        self._env = env
        self._is_interactive = is_interactive

    def __enter__(self) -> Self:
        self.process = Process(
            self._command,
            log=self._directory / "log",
            cwd=self._directory,
            env=self._env,
            **{"stdin": subprocess.PIPE} if self._is_interactive else {"stderr": subprocess.STDOUT},
        )
        try:
            self.process.expect(self.is_ready, "it is ready", timeout_s=START_TIMEOUT_S)
        except BaseException:
            self.process.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()

    def is_ready(self) -> bool:
        return True

    def command(self, line: str) -> Any:
        """Send a line to an interactive program, and return its decoded JSON response."""
        self.process.write_line(line)
        return json.loads(self.read_line())

    def read_line(self) -> str:
        """Wait for the next line of an interactive program, which may still be starting."""
        return self.process.read_line(START_TIMEOUT_S)

    def log(self) -> str:
        """Return the end of the log."""
        return self.whole_log()[-_SHOWN_MAX:]

    def whole_log(self) -> str:
        return self.process.err if self._is_interactive else self.process.out
