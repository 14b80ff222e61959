"""Runs programs as health checks, as Consul's agents do: exit code 0 passes, 1 warns, others fail.

A node does this only if it was started with ``serve --check-scripts``, and only for checks that a
program on its own machine registered (``Check.runs_on``).

A program runs without a shell and without input.  It gets the node's environment except for the
variables of Waypost, and a process group of its own.  At its timeout, or if nobody needs the result
any more, the whole group is killed.  If a program leaves other processes behind, these go on, and
only their output is ignored.  A limited number of programs run at once, and the others wait in
order.  The last 4 KiB of a program's output are kept.  After ``PRINTED_BYTES_MAX`` its output is no
longer read.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from threading import Thread
from typing import IO, Final, cast

from waypost._protocol.health_checks import OUTPUT_BYTES_MAX, Check, CheckStatus
from waypost._server.probes.probe_result import ProbeResult

AT_ONCE: Final = 32
PRINTED_BYTES_MAX: Final = 1 << 20
LINGER_S: Final = 0.5
"""How long after a program's end its own child processes may hold its output open."""
_STATUSES: Final[dict[int, CheckStatus]] = {0: "passing", 1: "warning"}


class Scripts:
    def __init__(self, at_once: int = AT_ONCE) -> None:
        self._slots = asyncio.Semaphore(at_once)

    async def run(self, check: Check) -> ProbeResult:
        """Run a check's program once; once started, it takes no longer than the check's timeout."""
        async with self._slots:
            try:
                process = _started(check)
            except (OSError, ValueError) as error:
                return ProbeResult("critical", f"{check.args[0]} could not be started: {error}")
            return await _followed(check, process)


def _started(check: Check) -> "subprocess.Popen[bytes]":
    # Not asyncio's own function: uvloop's version forks, which stops the loop for 40 ms if this
    # process has 2 GiB of memory.  This one uses vfork, which takes a third of a millisecond.
    return subprocess.Popen(
        check.args,
        bufsize=0,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={name: text for name, text in os.environ.items() if not name.startswith("WAYPOST_")},
        start_new_session=True,
    )


async def _followed(check: Check, process: "subprocess.Popen[bytes]") -> ProbeResult:
    """Read a program's output until it ends or its time is up."""
    name, timeout_s = check.args[0], check.probe_timeout_ms / 1000
    ended, output = _end_of(process), _Output()
    try:
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: output, cast("IO[bytes]", process.stdout)
        )
        await asyncio.wait((ended,), timeout=timeout_s)
        if ended.done():
            await asyncio.wait((output.is_over,), timeout=LINGER_S)
        code = process.returncode
    finally:
        if process.returncode is None:  # it was not reaped, so no other process has its number
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await asyncio.wait((ended,), timeout=LINGER_S)
        await output.closed()
        cast("IO[bytes]", process.stdout).close()
    if code is None:
        text = f"{name}: timed out after {timeout_s:g} s\n{output.text}"
        return ProbeResult("critical", text, True)
    return ProbeResult(_STATUSES.get(code, "critical"), output.text or f"{name}: exit code {code}")


def _end_of(process: "subprocess.Popen[bytes]") -> "asyncio.Future[None]":
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def wait() -> None:
        process.wait()
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(ended.set_result, None)

    Thread(target=wait, name="waypost-script", daemon=True).start()
    return ended


class _Output(asyncio.Protocol):
    """Keeps the end of what a program prints."""

    def __init__(self) -> None:
        self.is_over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._buffer = b""
        self._count = 0
        self._pipe: asyncio.BaseTransport | None = None

    @property
    def text(self) -> str:
        """The last 4 KiB of the output."""
        return self._buffer.decode("utf-8", "replace")

    def close(self) -> None:
        if self._pipe is not None:
            self._pipe.close()

    async def closed(self) -> None:
        """Stop reading, and return when the pipe is closed."""
        if self._pipe is not None:
            self._pipe.close()
            # If the pipe was still being connected, ``connection_lost`` may never be called.
            await asyncio.wait((self.is_over,), timeout=LINGER_S)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._pipe = transport

    def data_received(self, data: bytes) -> None:
        self._count += len(data)
        self._buffer = (self._buffer + data)[-OUTPUT_BYTES_MAX:]
        if self._count > PRINTED_BYTES_MAX:
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.is_over.set_result(None)
