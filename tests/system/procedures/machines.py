"""Machines in network namespaces, on which an operator types the commands of the documentation."""

import contextlib
import ctypes
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.system.cli.programs import WAYPOST, Result, World
from tests.system.docs.runner import ROOT
from tests.system.processes.namespaces import Network

GUIDES = tuple(
    f"docs/how-to/{name}.md"
    for name in ("cluster", "backup", "upgrade", "security", "instances", "monitor", "troubleshoot")
)
"""The pages on which every section needs a test."""
PAGES = (*GUIDES, "docs/how-to/runbook.md")
DATA_DIR = "/var/lib/waypost/data"
_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_FENCE = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
_COMMAND = re.compile(r"^(?:\$ )?((?:waypost|curl) [^|&;>#\n]*)", re.MULTILINE)
_FAILURES = {"NoQuorum", "MemberDown", "MemberBehind", "DiskFull", "ComponentDown"}
_libc = ctypes.CDLL(None)


def _read(page: str) -> str:
    """Return the text of a page, with each command on one line."""
    return re.sub(r"\\\n *", "", (ROOT / page).read_text())


def sections(page: str) -> dict[str, str]:
    """Return the text of each section of a page, by heading."""
    _, *parts = re.split(r"^##+ (.*)\n", _read(page), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def blocks(heading: str, languages: str = "sh console", pages: Sequence[str] = PAGES) -> str:
    """Return the contents of a section's code blocks in the given languages."""
    (text,) = filter(None, (sections(page).get(heading) for page in pages))
    return "".join(block for kind, block in _FENCE.findall(text) if kind in languages.split())


def commands(heading: str) -> list[str]:
    """Return the commands in a section's code blocks. Unpack the list, to notice new commands."""
    return [each.strip() for each in _COMMAND.findall(blocks(heading))]


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 40
    while not condition():
        assert time.monotonic() < deadline, "The condition was not met in time."
        time.sleep(0.1)


class Machines(contextlib.ExitStack):
    """Five machines for nodes. Each has a data directory that is named after the machine."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        assert _libc.unshare(_CLONE_NEWNS) == 0
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        self.enter_context(contextlib.chdir(directory))
        self.world, self.network = World(directory), Network("abcde")
        self.callback(self.network.close)
        self.hosts = self.network.hosts
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.started_with: dict[str, list[str]] = {}
        """The latest command line of each machine's node."""
        self.service = self.admin = ""
        """The connection strings of the service "orders" and of an admin."""
        self._text = " ".join(" ".join(map(_read, PAGES)).split())
        self.callback(lambda: self.kill(*self.processes))

    def arguments(self, machine: str, command: str, *more: str) -> list[str]:
        """Adapt a documented command to these machines. Options in ``more`` take precedence."""
        assert command in self._text, f"The documentation no longer contains {command!r}."
        words = shlex.split(command.replace("10.0.0.", "10.77.0.").replace(DATA_DIR, machine))[1:]
        return [word for word in words if word != "NAME"] + list(more)

    def run(
        self, machine: str, command: str, *more: str, code: int | None = 0, server: str = ""
    ) -> Result:
        """Run a documented command on a machine, and check its exit code unless that is None."""
        result = self.call(machine, *self.arguments(machine, command, *more), server=server)
        assert code in (None, result.code), (command, result)
        return result

    def call(self, machine: str, *arguments: str, server: str = "") -> Result:
        """Run any command on a machine. It runs in this process, which saves the imports."""
        with self._on(machine):
            return self.world.run(*arguments, server=server or None)

    @contextlib.contextmanager
    def _on(self, machine: str) -> Iterator[None]:
        path = Path(self.network.at(machine)[1].removeprefix("--net="))
        with Path("/proc/self/ns/net").open("rb") as home, path.open("rb") as there:
            assert _libc.setns(there.fileno(), _CLONE_NEWNET) == 0
            try:
                yield
            finally:
                _libc.setns(home.fileno(), _CLONE_NEWNET)

    # Nodes

    def serve(self, machine: str, command: str, *more: str) -> None:
        """Start a node with a documented command, under the machine's name."""
        self.started_with[machine] = self.arguments(machine, command, "--name", machine, *more)
        self.start(machine)

    def start(self, *machines: str, wrapper: Sequence[str] = ()) -> None:
        """Start nodes with their latest command lines, optionally through another program."""
        for name in machines:
            with Path(f"{name}.log").open("wb") as log:
                self.processes[name] = subprocess.Popen(
                    [*self.network.at(name), *wrapper, *WAYPOST, *self.started_with[name]],
                    env=self.world.env,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )

    def kill(self, *machines: str) -> None:
        for process in map(self.processes.pop, machines):
            process.kill()
            process.wait()

    def lose(self, *machines: str) -> None:
        """Kill nodes and erase their disks."""
        self.kill(*(name for name in machines if name in self.processes))
        subprocess.run(["rm", "-rf", *machines], check=True)

    def log(self, machine: str) -> str:
        return Path(f"{machine}.log").read_text()

    def failure(self, machine: str) -> tuple[int, str]:
        """Wait until a node exits without having been ready, and return its exit code and log."""
        code = self.processes[machine].wait(40)
        assert '"ready"' not in self.log(machine)
        return code, self.log(machine)

    def move(self, machine: str, host: str) -> None:
        """Give a machine another IP address."""
        self.hosts[machine] = host
        for change in (["flush"], ["add", f"{host}/24"]):
            command = [*self.network.at(machine), "ip", "addr", *change, "dev", "eth0"]
            subprocess.run(command, check=True)

    # Observations

    def cluster(self, machine: str) -> Any:
        return self.run(machine, "waypost cluster status", code=None).json

    def problems(self, machine: str) -> set[str]:
        status = self.run(machine, "waypost status", code=None).json
        return {each["kind"] for each in status["problems"]}

    def until_healthy(self, names: str = "abc") -> None:
        """Wait until exactly these members vote at their current addresses, on every member."""
        expected = {name: f"{self.hosts[name]}:8300" for name in names}
        alone = {names: ""}  # A restored node stores its address when a second node joins.

        def is_healthy(name: str) -> bool:
            result = self.run(name, "waypost cluster status", code=None)
            members = result.json["members"] if result.code == 0 else []
            voters = {each["name"]: each["address"] for each in members if each["votes"]}
            return voters in (expected, alone) and all(each["role"] != "away" for each in members)

        until(lambda: all(map(is_healthy, names)))
        # A restored node reports the other nodes in its --cluster until they have joined.
        failures = _FAILURES if len(names) > 1 else _FAILURES - {"MemberDown"}
        until(lambda: not any(self.problems(name) & failures for name in names))

    def register(self, instance_id: str, machine: str = "a") -> None:
        """Register an instance with the service's original token and fingerprint."""
        server = re.sub(r"@[^#]*", f"@{self.hosts[machine]}", self.service)
        options = ("--host", "127.1.0.1", "--port", "80", "--ttl", "0", "--id", instance_id)
        result = self.world.run("register", "orders", *options, server=server)
        assert result.code == 0, result

    def require_intact(self, names: str = "abc") -> None:
        """Check that every member has the first instance and accepts the service's writes."""
        self.until_healthy(names)
        for name in names:
            self.register(f"by-{name}", name)
            assert '"first"' in self.call(name, "resolve", "orders").out
