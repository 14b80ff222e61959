"""Run programs in the same way on Linux, macOS and Windows."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PATIENCE_S = 100
"""Enough for a program to start under Wine on a busy machine, and less than a test's timeout."""
FREE_PORTS = ("--port", "0", "--http-port", "0", "--dns-port", "0")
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


def until(condition: Callable[[], Any], explain: Callable[[], str] = str) -> Any:
    """Return the first true result of a function."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(0.05)
    return result


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Program:
    """A Python process that writes its output to files."""

    def __init__(self, process: "subprocess.Popen[bytes]", files: Path) -> None:
        self.process = process
        self._files = files

    @property
    def out(self) -> str:
        return self._files.with_suffix(".out").read_text("utf-8", "replace")

    @property
    def err(self) -> str:
        return self._files.with_suffix(".err").read_text("utf-8", "replace")

    def event(self, name: str) -> Any:
        """Wait for a line of JSON that reports an event."""

        def find() -> Any:
            has_exited = self.process.poll() is not None
            events = map(json.loads, self.out.split("\n")[:-1])
            event = next((each for each in events if each["event"] == name), None)
            assert event or not has_exited, self.err
            return event

        return until(find, lambda: self.err)

    def press_ctrl_c(self) -> None:
        if sys.platform == "win32":
            self._files.with_suffix(".stop").touch()
        else:
            self.process.send_signal(signal.SIGINT)

    def finish(self, code: int = 0) -> str:
        """Wait for the exit, check the exit code, and return the output."""
        assert self.process.wait(PATIENCE_S) == code, self.out + self.err
        assert "Traceback" not in self.err
        return self.out

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Machine(contextlib.ExitStack):
    """A working directory and an environment. Leaving the block kills the programs."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        super().__init__()
        self.directory = directory
        self.env = os.environ | {"XDG_CACHE_HOME": str(directory / "cache")} | env
        self._count = 0

    def python(self, *arguments: str) -> Program:
        files = self._next_files()
        self._count += 1
        with open(f"{files}.out", "wb") as out, open(f"{files}.err", "wb") as err:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
            )
        program = Program(process, files)
        self.callback(program.kill)
        return program

    def waypost(self, *arguments: str) -> Program:
        if sys.platform == "win32":
            return self.python("-c", _INTERRUPTIBLE, f"{self._next_files()}.stop", *arguments)
        return self.python("-m", "waypost", *arguments)

    def json(self, *arguments: str) -> Any:
        """Run a command, and return its output."""
        return json.loads(self.waypost(*arguments).finish())

    def serve(self, *options: str) -> Program:
        """Start a registry on free ports, and point later programs at it."""
        node = self.waypost("serve", *FREE_PORTS, *options)
        self.env["WAYPOST"] = node.event("ready")["native"]
        return node

    def _next_files(self) -> Path:
        return self.directory / f"program-{self._count}"
