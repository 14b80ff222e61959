"""Run programs in the same way on Linux, macOS and Windows."""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.support.processes import FREE_PORTS, Process
from tests.support.waiting import TIMEOUT_S

PROGRAM_TIMEOUT_S = 3 * TIMEOUT_S
"""Under Wine on a busy machine, the imports of one program can take a minute."""
_INTERRUPTIBLE = """
import os, runpy, signal, sys, threading, time
def wait(path):
    while not os.path.exists(path):
        time.sleep(0.05)
    signal.raise_signal(signal.SIGINT)
threading.Thread(target=wait, args=[sys.argv.pop(1)], daemon=True).start()
runpy.run_module("waypost", run_name="__main__")
"""
"""Windows sends Ctrl-C only to all programs of a console, so the command raises it itself."""


class Program(Process):
    """A Python process that can be interrupted on every system."""

    def __init__(self, arguments: Sequence[str], stop_file: Path, **options: Any) -> None:
        super().__init__([sys.executable, *arguments], **options)
        self._stop_file = stop_file

    def expect(
        self,
        condition: Callable[[], Any],
        description: str,
        *,
        timeout_s: float = PROGRAM_TIMEOUT_S,
    ) -> Any:
        return super().expect(condition, description, timeout_s=timeout_s)

    def press_ctrl_c(self) -> None:
        if sys.platform == "win32":
            self._stop_file.touch()
        else:
            self.send_signal(signal.SIGINT)

    def finish(self, code: int = 0) -> str:
        """Wait for the exit, check the exit code, and return the output."""
        assert self.wait(PROGRAM_TIMEOUT_S).code == code, self
        assert "Traceback" not in self.err, self.err
        return self.out


class Machine(contextlib.ExitStack):
    """A working directory and an environment. Leaving the block kills the programs."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        super().__init__()
        self.directory = directory
        self.env = os.environ | {"XDG_CACHE_HOME": str(directory / "cache")} | env
        self._count = 0

    def python(self, *arguments: str) -> Program:
        program = Program(arguments, self._next_stop_file(), cwd=self.directory, env=self.env)
        self._count += 1
        return self.enter_context(program)

    def waypost(self, *arguments: str) -> Program:
        if sys.platform == "win32":
            return self.python("-c", _INTERRUPTIBLE, str(self._next_stop_file()), *arguments)
        return self.python("-m", "waypost", *arguments)

    def json(self, *arguments: str) -> Any:
        """Run a command, and return its output."""
        return json.loads(self.waypost(*arguments).finish())

    def serve(self, *options: str) -> Program:
        """Start a registry on free ports, and point later programs at it."""
        node = self.waypost("serve", *FREE_PORTS, *options)
        self.env["WAYPOST"] = node.wait_for_event("ready")["native"]
        return node

    def _next_stop_file(self) -> Path:
        return self.directory / f"program-{self._count}.stop"
