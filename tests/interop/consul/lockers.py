"""Processes that compete for a Consul lock."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path


class Locker:
    """A process that takes a lock again and again, and writes down when it held it."""

    def __init__(self, command: list[str], nodes: list[str], directory: Path, name: str) -> None:
        self.times = directory / f"{name}.held"
        self.log = directory / f"{name}.log"
        with self.times.open("wb") as out, self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [*command, name, *nodes],
                stdout=out,
                stderr=log,
                # The kernel hangs up on who is stopped when the shell of its group ends.
                start_new_session=True,
            )

    def held(self) -> list[tuple[int, int]]:
        """From when to when, by the clock that all processes of a machine share."""
        code = self._process.poll()
        assert code is None, f"it ended with {code}: {self.log.read_text()[-3000:]}"
        lines = self.times.read_text().splitlines(keepends=True)
        return [tuple(json.loads(line)) for line in lines if line.endswith("\n")]

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """Let it stand still meanwhile, as a machine does that swaps or is moved."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
