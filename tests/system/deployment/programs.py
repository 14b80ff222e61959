"""A program of the deployment, which faults stop, pause and start."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.processes import Process


class Program:
    """A command on a machine, with one log for all of its starts.

    Every method accepts every state, because two faults may affect the same program.
    """

    process: Process
    """The process of the latest start."""

    def __init__(
        self, name: str, command: Sequence[str | Path], env: Mapping[str, str], log: Path
    ) -> None:
        self.name = name
        self.starts = 0
        self._command, self._env, self._log = command, env, log
        self._taken_bytes = 0

    @property
    def is_running(self) -> bool:
        return self.starts > 0 and self.process.is_running

    def start(self, *options: str) -> None:
        """Start the program unless it is running. The options apply only to this start."""
        if not self.is_running:
            command = [*self._command, *options]
            self.process = Process(command, env=self._env, log=self._log, cwd=ROOT)
            self.starts += 1

    def take_log(self) -> str:
        """Return the output since the previous call."""
        with self._log.open("rb") as log:
            log.seek(self._taken_bytes)
            output = log.read()
        self._taken_bytes += len(output)
        return output.decode(errors="replace")

    def kill(self) -> None:
        if self.is_running:
            self.process.kill()

    def restart(self, *, is_crash: bool = False) -> None:
        """Restart the program after SIGTERM or SIGKILL, unless another fault has stopped it."""
        if not self.is_running:
            return
        if is_crash:
            self.kill()
        else:
            self.process.resume()
            self.process.stop()
        self.start()

    @contextlib.contextmanager
    def killed(self) -> Iterator[None]:
        """Kill the program, and start it after the block."""
        self.kill()
        yield
        self.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze the program during the block. Its kernel still accepts connections."""
        if self.is_running:
            self.process.pause()
        yield
        if self.is_running:
            self.process.resume()
