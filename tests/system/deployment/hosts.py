"""The machines of one deployment, with their programs, files and clocks."""

import contextlib
import http.client
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.support.namespaces import Network
from tests.support.processes import Cli, Process
from tests.system.deployment.plain_consumers import HTTP_PORT, request
from tests.system.deployment.programs import Program

WAIT_S: Final = 120.0
"""Only a failing step waits this long, so the timeout can allow for a very busy machine."""
_POLL_S: Final = 0.5
"""The conditions send several requests each, so frequent polling would add much load."""


def poll[T](condition: Callable[[], T], timeout_s: float) -> T:
    """Return the first true result of a function, or its last result after a timeout."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return result


def wait_for[T](condition: Callable[[], T], description: str) -> T:
    """Return the first true result of a function, or raise ``AssertionError``."""
    result = poll(condition, WAIT_S)
    assert result, f"Waited {WAIT_S:g} s in vain until {description}."
    return result


class Hosts(contextlib.ExitStack):
    """Runs programs on the machines of a network. Leaving the block kills them."""

    def __init__(self, network: Network, directory: Path) -> None:
        super().__init__()
        self.network, self.ips, self.directory = network, network.hosts, directory
        self.programs: list[Program] = []
        self._cli = Cli(directory)
        (directory / "data").mkdir(parents=True)

    def add(
        self,
        name: str,
        machine: str,
        command: Sequence[str | Path],
        env: Mapping[str, str] | None = None,
    ) -> Program:
        """Describe a program without starting it."""
        cache = {"XDG_CACHE_HOME": str(self.directory / "cache" / name)}
        command, log = [*self.network.at(machine), *command], self.directory / f"{name}.log"
        program = Program(name, command, {**self._cli.env, **cache, **(env or {})}, log)
        self.programs.append(program)
        self.callback(program.kill)
        return program

    def start(self, machine: str, login: str, *command: str, **env: str) -> Process:
        """Start a command with ``login`` as its ``$WAYPOST``, and with the machine's own cache."""
        process = Cli(self.directory / machine).start(
            command=[*self.network.at(machine), *command],
            server=login,
            env=env,
            log=self.directory / f"{machine}.log",
            cwd=self.directory,
            own_group=True,
        )
        return self.enter_context(process)

    def run(self, *arguments: str, server: str | None = None) -> str:
        """Run a ``waypost`` command at the gateway, and return its output."""
        result = self._cli.run(*arguments, server=server)
        assert result.code == 0, f"'waypost {' '.join(arguments[:2])}' failed: {result.err}"
        return result.out

    def write_private(self, name: str, text: str) -> Path:
        """Write a file with a secret, and return its path."""
        path = self.directory / "data" / name
        path.touch(0o600)
        path.write_text(text)
        return path

    def http_status(self, machine: str, path: str, method: str = "GET", body: object = None) -> int:
        """Return the status with which a machine's node or agent responds, or 0 if it does not."""
        with self.network.inside(machine), contextlib.suppress(OSError, http.client.HTTPException):
            return request("127.0.0.1", HTTP_PORT, path, method, body)[0]
        return 0

    def is_ready(self, machine: str) -> bool:
        """Return True if a machine's node or agent is ready."""
        return self.http_status(machine, "/readyz") == 200

    def adjustable_clock(self, machine: str) -> dict[str, str]:
        """Return the environment in which a program's wall clock follows ``set_clock``."""
        libraries = list(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        assert libraries, "Cannot find libfaketime. Run 'apt-get install faketime'."
        return {
            "LD_PRELOAD": str(libraries[0]),
            "FAKETIME_TIMESTAMP_FILE": str(self.set_clock(machine, 0)),
            "FAKETIME_CACHE_DURATION": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }

    def set_clock(self, machine: str, offset_s: int) -> Path:
        """Step a machine's wall clock, and return the file that holds the offset."""
        draft = self.write_private("clock.new", f"{offset_s:+d}\n")
        return draft.replace(draft.with_name(f"{machine}.clock"))
