"""Processes that compete for a Consul lock."""

import contextlib
import json
from collections.abc import Iterator

from tests.support.processes import Process


class Locker:
    """A process that acquires a lock repeatedly, and records when it held the lock."""

    def __init__(self, command: list[str], nodes: list[str], name: str) -> None:
        # The kernel sends SIGHUP to the stopped members of an orphaned process group.
        self.process = Process([*command, name, *nodes], start_new_session=True)

    def held(self) -> list[tuple[int, int]]:
        """Return the start and end of each time span, on the machine's monotonic clock."""
        assert self.process.is_running, self.process
        return [tuple(json.loads(line)) for line in self.process.out.split("\n")[:-1]]

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the process, as swapping or a live migration would."""
        self.process.pause()
        try:
            yield
        finally:
            self.process.resume()
