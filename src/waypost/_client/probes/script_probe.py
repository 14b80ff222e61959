"""Run script checks, which derive a health status from the exit code of a command.

As in Consul, exit code 0 is passing, 1 is a warning and any other code is critical.

A node only runs scripts if it was started with ``serve --check-scripts``, and only for checks that
were registered from its own machine (``Check.runs_on``).

A script runs in its own process group, without a shell or standard input. It inherits the node's
environment, except for the ``WAYPOST_`` variables. The whole group is killed if the script times
out or the probe is canceled. If the script exits normally, its child processes keep running, but
their output is ignored.

A limited number of scripts run concurrently, and the rest are queued. The last 4 KiB of output are
retained, and reading stops after ``PRINTED_BYTES_MAX`` bytes.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
from threading import Thread
from typing import IO, Final, cast

from waypost._base.protocol.health_checks import Check, CheckStatus
from waypost._client.probes.probe_result import ProbeResult
from waypost._client.probes.probe_timeout import probe_timeout
from waypost.model._limits import OUTPUT_BYTES_MAX

# The maximum number of concurrent scripts. Each running script needs a process and a thread.
CONCURRENCY_MAX: Final = 32

# The maximum number of bytes to read from a script's output. The limit prevents a script with
# endless output from keeping the event loop busy.
PRINTED_BYTES_MAX: Final = 1 << 20

# How long to wait for a script's output pipe to close. The script's child processes may keep the
# pipe open indefinitely, so the timeout is short.
LINGER_S: Final = 0.5

_STATUSES: Final[dict[int, CheckStatus]] = {0: "passing", 1: "warning"}


class Scripts:
    def __init__(self, at_once: int = CONCURRENCY_MAX) -> None:
        self._slots = asyncio.Semaphore(at_once)

    async def run(self, check: Check) -> ProbeResult:
        """Run a check's script once. The timeout does not include time spent in the queue."""
        async with self._slots:
            try:
                process = _start_script(check)
            except (OSError, ValueError) as error:
                return ProbeResult("critical", f"Could not start {check.args[0]}: {error}")
            return await _wait_for_result(check, process)


def _start_script(check: Check) -> subprocess.Popen[bytes]:
    # Don't use asyncio's subprocess API. With uvloop, that API calls fork, which blocks the event
    # loop for 40 ms in a 2 GiB process. Popen uses vfork, which takes about 0.3 ms.
    return subprocess.Popen(
        check.args,
        bufsize=0,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={name: text for name, text in os.environ.items() if not name.startswith("WAYPOST_")},
        start_new_session=True,
    )


async def _wait_for_result(check: Check, process: subprocess.Popen[bytes]) -> ProbeResult:
    name = check.args[0]
    timeout_s = check.probe_timeout_ms / 1000
    ended = _watch_exit(process)
    output = _Output()

    try:
        await asyncio.get_running_loop().connect_read_pipe(
            lambda: output, cast("IO[bytes]", process.stdout)
        )
        with contextlib.suppress(TimeoutError):
            async with probe_timeout(timeout_s):
                await asyncio.wait((ended,))
        if ended.done():
            await asyncio.wait((output.is_over,), timeout=LINGER_S)
        code = process.returncode  # None if the script is still running.
    finally:
        # Killing the process is safe here, because its PID cannot be reused until the process has
        # been reaped.
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await asyncio.wait((ended,), timeout=LINGER_S)
        await output.closed()
        cast("IO[bytes]", process.stdout).close()

    if code is None:
        text = f"{name} timed out after {timeout_s:g} s.\n{output.text}"
        return ProbeResult("critical", text, is_slow=True)
    if code < 0:
        return ProbeResult("critical", f"{name} was killed by signal {-code}.\n{output.text}")
    return ProbeResult(
        _STATUSES.get(code, "critical"),
        output.text or f"{name} exited with code {code}.",
        is_answered=True,
    )


def _watch_exit(process: subprocess.Popen[bytes]) -> asyncio.Future[None]:
    """Return a future that completes when the process exits. A new thread waits for the exit."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def wait() -> None:
        process.wait()
        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            loop.call_soon_threadsafe(ended.set_result, None)

    Thread(target=wait, name="waypost-script", daemon=True).start()
    return ended


class _Output(asyncio.Protocol):
    """Collects the tail of a script's output."""

    def __init__(self) -> None:
        # Completes when the pipe has closed.
        self.is_over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._buffer = b""
        self._printed_bytes = 0
        self._pipe: asyncio.BaseTransport | None = None

    @property
    def text(self) -> str:
        return self._buffer.decode("utf-8", "replace")

    async def closed(self) -> None:
        """Stop reading and wait for the pipe to close."""
        if self._pipe is not None:
            self._pipe.close()
            # Use a timeout, because ``connection_lost`` may never be called if the pipe was still
            # being connected.
            await asyncio.wait((self.is_over,), timeout=LINGER_S)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._pipe = transport

    def data_received(self, data: bytes) -> None:
        self._printed_bytes += len(data)
        self._buffer = (self._buffer + data)[-OUTPUT_BYTES_MAX:]
        if self._printed_bytes > PRINTED_BYTES_MAX and self._pipe is not None:
            self._pipe.close()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self.is_over.set_result(None)
