"""Control the processes that run clients, and measure the CPU time of servers.

A process of clients prints a line when it has started. It then reads one command per line, and
prints a line when the command is complete.
"""

import contextlib
import math
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.idle import processor_ns

CLIENTS_PER_PROCESS = 5_000
"""Each client needs a file descriptor, and a longer event loop iteration would delay heartbeats."""
SETTLE_S = 4.0
"""The wait after the last client has connected, in which clients move to another node."""


class Clients:
    """Processes that perform each command at the same time."""

    def __init__(self, processes: Sequence[subprocess.Popen[str]]) -> None:
        self._processes = processes
        self.pids = [process.pid for process in processes]

    def run(self, command: str) -> list[str]:
        for process in self._processes:
            print(command, file=process.stdin, flush=True)
        return self.responses()

    def responses(self) -> list[str]:
        lines = [process.stdout.readline() for process in self._processes if process.stdout]
        if not all(lines):
            raise RuntimeError("A process of clients has exited. See its output above.")
        return lines


@contextlib.contextmanager
def started(*commands: Sequence[str]) -> Iterator[Clients]:
    with contextlib.ExitStack() as stack:
        processes = []
        for command in commands:
            pipe = subprocess.PIPE
            processes.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
            stack.enter_context(processes[-1])
            stack.callback(processes[-1].kill)
        clients = Clients(processes)
        clients.responses()
        yield clients


def script(python: str, name: str) -> list[str]:
    """Return the command for a script in this directory, whose modules must not be importable."""
    return [python, "-P", str(Path(__file__).with_name(name))]


def build_go(source: Path, directory: str) -> str:
    """Compile a copy of a Go module in ``directory``, and return the path of the program."""
    copy = shutil.copytree(source, Path(directory, "source"))
    subprocess.run(["go", "build", "-mod=mod", "-o", "../clients", "."], cwd=copy, check=True)
    return f"{directory}/clients"


def waypost_clients(
    python: str, address: str, count: int
) -> contextlib.AbstractContextManager[Clients]:
    """Start enough processes for ``count`` clients of the build that ``python`` runs."""
    step = max(1, math.ceil(count / CLIENTS_PER_PROCESS))
    command = (*script(python, "clients.py"), address)
    return started(*((*command, str(first), str(count), str(step)) for first in range(step)))


class Usage(NamedTuple):
    """The CPU time of each process during some work, and the duration of that work."""

    us: list[float]
    seconds: float

    def above(self, idle: Usage) -> list[float]:
        """Return the CPU times without the share that the processes would have used anyway."""
        scale = self.seconds / idle.seconds
        return [us - idle_us * scale for us, idle_us in zip(self.us, idle.us, strict=True)]


def usage(pids: Sequence[int], work: Callable[[], object]) -> Usage:
    before, began = [processor_ns(pid) for pid in pids], time.monotonic()
    work()
    used = [(processor_ns(pid) - ns) / 1000 for pid, ns in zip(pids, before, strict=True)]
    return Usage(used, time.monotonic() - began)


def idle_usage(pids: Sequence[int], seconds: float) -> Usage:
    return usage(pids, lambda: time.sleep(seconds))
