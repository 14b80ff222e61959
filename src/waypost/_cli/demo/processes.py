"""The processes of the demo: started, killed, and in the end all gone.

Every process that was started has either ended or is in ``_running``, and ``end`` kills those; it
needs no event loop, so it works wherever an interruption hits.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, TypeVar

READY_S_MAX: Final = 45.0
END_S_MAX: Final = 10.0
WAIT_S_MAX: Final = 15.0
LAST_LINES: Final = 5
_T = TypeVar("_T")


class DemoFailure(Exception):
    """The demo cannot go on; the message says why."""


class DemoProcess:
    def __init__(self, name: str, process: "subprocess.Popen[bytes]") -> None:
        self.name = name
        self.process = process
        self.ready: dict[str, Any] = {}
        """What it printed once it was ready."""


class DemoProcesses:
    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)
        self._running: dict[str, DemoProcess] = {}

    async def start_registry(self, *options: str, name: str = "local") -> DemoProcess:
        """Start a node, again if it ran before, on the data that it has."""
        ports = [
            word
            for option in ("--port", "--http-port", "--dns-port")
            if option not in options
            for word in (option, "0")
        ]
        data = ["--name", name, "--data-dir", str(self._directory / f"data-{name}")]
        return await self._start(name, "waypost", "serve", "--quiet", *ports, *data, *options)

    def wipe(self, name: str) -> None:
        """Delete all data of a node."""
        shutil.rmtree(self._directory / f"data-{name}")

    async def start_program(self, name: str, module: str, *arguments: str) -> DemoProcess:
        """Start another program of the demo and wait until it prints its first line."""
        return await self._start(name, f"waypost._cli.demo.{module}", *arguments)

    def kill(self, process: DemoProcess) -> None:
        """End it by SIGKILL, without any warning."""
        process.process.kill()
        self._forget(process)

    async def dismiss(self, process: DemoProcess) -> int:
        """Let a provider end by itself; returns its exit code."""
        assert process.process.stdin is not None
        process.process.stdin.close()
        try:
            code = await asyncio.to_thread(process.process.wait, END_S_MAX)
        except subprocess.TimeoutExpired:
            raise DemoFailure(f"{process.name} did not end within {END_S_MAX:g} s") from None
        self._forget(process)
        return code

    def end(self) -> None:
        """Kill all that still run."""
        for process in list(self._running.values()):
            self.kill(process)

    def last_errors(self) -> list[str]:
        """The last lines that each process printed on stderr."""
        return [
            f"{path.stem}: {line}"
            for path in sorted(self._directory.glob("*.err"))
            for line in path.read_text(errors="replace").splitlines()[-LAST_LINES:]
        ]

    async def _start(self, name: str, module: str, *arguments: str) -> DemoProcess:
        with (self._directory / f"{name}.err").open("ab") as errors:
            process = subprocess.Popen(  # noqa: ASYNC220 - it returns at once
                [sys.executable, "-m", module, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=os.environ | {"TMPDIR": str(self._directory)},  # so that it leaves nothing
            )
        started = self._running[name] = DemoProcess(name, process)
        try:
            async with asyncio.timeout(READY_S_MAX):
                line = await _first_line(process)
        except TimeoutError:
            raise DemoFailure(f"{name} was not ready within {READY_S_MAX:g} s") from None
        if not line:
            raise DemoFailure(f"{name} ended before it was ready")
        started.ready = json.loads(line)
        return started

    def _forget(self, process: DemoProcess) -> None:
        process.process.wait()
        for pipe in (process.process.stdin, process.process.stdout):
            assert pipe is not None
            pipe.close()
        self._running.pop(process.name, None)


async def _first_line(process: "subprocess.Popen[bytes]") -> bytes:
    """The first line that it prints, or nothing if it ends before."""
    assert process.stdout is not None
    loop = asyncio.get_running_loop()
    has_output = asyncio.Event()
    loop.add_reader(process.stdout, has_output.set)
    try:
        await has_output.wait()
    finally:
        loop.remove_reader(process.stdout)
    return process.stdout.readline()  # it is there: written at once, and shorter than a pipe


async def until(is_so: Callable[[], bool], what: str) -> None:
    """Wait for a condition.  Raises ``DemoFailure`` if it is not met in time."""

    async def look() -> bool:
        return is_so()

    await until_given(look, what, every_s=0.001)


async def until_given(
    look: Callable[[], Awaitable[_T | None]], what: str, *, every_s: float = 0.02
) -> _T:
    """Wait until a look gives something.  Raises ``DemoFailure`` if it does not in time."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not (found := await look()):
        if time.monotonic() > deadline:
            raise DemoFailure(f"waited {WAIT_S_MAX:g} s in vain for {what}")
        await asyncio.sleep(every_s)
    return found
