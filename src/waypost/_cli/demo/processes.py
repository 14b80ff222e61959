"""Child process management for the demos.

Every started process has either exited or is listed in ``_running``. ``end`` kills the listed
processes without using the event loop, so cleanup works after an interrupt at any point.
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
from typing import Any, Final

from waypost._base.os.threads import run_in_thread

# The startup timeout for a process. The timeout is long, because the demo may start many Python
# interpreters at the same time on a slow machine.
READY_S_MAX: Final = 45.0

# How long a provider may take to deregister and exit. The timeout is long so that the demo also
# passes on slow machines.
END_S_MAX: Final = 10.0

# The maximum time to wait for a condition in a demo step. The timeout is several times as long as
# any step is expected to take.
WAIT_S_MAX: Final = 15.0

# The number of stderr lines to show per process after a failure. Five lines are enough to show the
# end of a traceback.
LAST_LINES: Final = 5


class DemoFailure(Exception):
    """The demo cannot continue."""


class DemoProcess:
    def __init__(self, name: str, process: subprocess.Popen[bytes]) -> None:
        self.name = name
        self.process = process

        # The JSON object that the process printed when it became ready.
        self.ready: dict[str, Any] = {}


class DemoProcesses:
    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)
        self._running: dict[str, DemoProcess] = {}

    async def start_registry(self, *options: str, name: str = "local") -> DemoProcess:
        """Start a node, reusing its data directory if it has run before."""
        ports = "--port", "0", "--http-port", "0", "--dns-port", "0"  # A later option wins.
        data = ["--name", name, "--data-dir", str(self._directory / f"data-{name}")]
        return await self.start_program(
            name, "waypost", "serve", "--quiet", *ports, *data, *options
        )

    def wipe(self, name: str) -> None:
        shutil.rmtree(self._directory / f"data-{name}")

    def kill(self, process: DemoProcess) -> None:
        """Kill a process with SIGKILL and wait for it to exit."""
        process.process.kill()
        self._forget(process)

    async def dismiss(self, process: DemoProcess) -> int:
        """Stop a provider gracefully by closing its standard input, and return its exit code."""
        assert process.process.stdin is not None
        process.process.stdin.close()

        try:
            code = await asyncio.to_thread(process.process.wait, END_S_MAX)
        except subprocess.TimeoutExpired:
            raise DemoFailure(
                f"Process {process.name} did not exit within {END_S_MAX:g} s."
            ) from None

        self._forget(process)
        return code

    def end(self) -> None:
        for process in list(self._running.values()):
            self.kill(process)

    def last_errors(self) -> list[str]:
        """Return the last stderr lines of each process, prefixed with the process name."""
        return [
            f"{path.stem}: {line}"
            for path in sorted(self._directory.glob("*.err"))
            for line in path.read_text(errors="replace").splitlines()[-LAST_LINES:]
        ]

    async def start_program(self, name: str, module: str, *arguments: str) -> DemoProcess:
        """Run a module and wait for its first line of output."""
        with (self._directory / f"{name}.err").open("ab") as errors:
            process = subprocess.Popen(  # noqa: ASYNC220 - it returns at once
                [sys.executable, "-m", module, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                # Keep the child's files in the demo directory, which is deleted on exit.
                env=os.environ | dict.fromkeys(("TMPDIR", "XDG_CACHE_HOME"), str(self._directory)),
            )

        started = self._running[name] = DemoProcess(name, process)
        try:
            async with asyncio.timeout(READY_S_MAX):
                line = await _first_line(process)
        except TimeoutError:
            raise DemoFailure(f"Process {name} was not ready within {READY_S_MAX:g} s.") from None

        if not line:
            raise DemoFailure(f"Process {name} exited before it was ready.")
        started.ready = json.loads(line)
        return started

    def _forget(self, process: DemoProcess) -> None:
        process.process.wait()
        for pipe in (process.process.stdin, process.process.stdout):
            assert pipe is not None
            pipe.close()
        self._running.pop(process.name, None)


async def _first_line(process: subprocess.Popen[bytes]) -> bytes:
    """Return the process's first line of output, or empty bytes if it exits without output."""
    stdout = process.stdout
    assert stdout is not None

    # Read on a thread, because Windows cannot poll a pipe. After an interrupt, the thread ends when
    # the process is killed. run_in_thread() returns no result, so the thread fills a buffer.
    line = bytearray()
    await run_in_thread(lambda: line.extend(stdout.readline()), "waypost demo")
    return bytes(line)


async def until(condition: Callable[[], bool], what: str) -> None:
    """Wait until a condition is true. Raise ``DemoFailure`` on timeout."""

    async def look() -> bool:
        return condition()

    await until_given(look, what, every_s=0.001)


async def until_given[T](
    look: Callable[[], Awaitable[T | None]], what: str, *, every_s: float = 0.02
) -> T:
    """Poll ``look`` and return its first truthy result. Raise ``DemoFailure`` on timeout."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not (result := await look()):
        if time.monotonic() > deadline:
            raise DemoFailure(f"Timed out after {WAIT_S_MAX:g} s waiting for {what}.")
        await asyncio.sleep(every_s)
    return result
