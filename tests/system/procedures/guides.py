"""Machines in network namespaces, on which an operator types the commands of the documentation."""

import contextlib
import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.namespaces import Machines
from tests.support.paths import ROOT
from tests.support.processes import WAYPOST, Process, Result
from tests.support.waiting import poll_until

GUIDES = tuple(
    f"docs/how-to/{name}.md"
    for name in ("cluster", "backup", "security", "monitor", "troubleshoot")
)
"""The pages on which every section needs a test."""
PAGES = (*GUIDES, "docs/reference/runbook.md")
_QUOTED = (*PAGES, "docs/how-to/rollouts.md", "docs/how-to/drain.md")
"""The pages whose commands a procedure may run."""
DATA_DIR = "/var/lib/waypost/data"
_FENCE = re.compile(r"^```(\w+)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
_COMMAND = re.compile(r"^(?:\$ )?((?:waypost|curl) [^|&;>#\n]*)", re.MULTILINE)
_FAILURES = {"NoQuorum", "MemberDown", "MemberBehind", "DiskFull", "ComponentDown"}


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


class GuideMachines(Machines):
    """Five machines for nodes. Each has a data directory that is named after the machine."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "abcde")
        self.enter_context(contextlib.chdir(directory))
        self.processes: dict[str, Process] = {}
        """The latest process of each machine's node."""
        self.started_with: dict[str, list[str]] = {}
        """The latest command line of each machine's node."""
        self.service = self.admin = ""
        """The connection strings of the service "orders" and of an admin."""
        self._text = " ".join(" ".join(map(_read, _QUOTED)).split())

    def arguments(self, machine: str, command: str, *more: str) -> list[str]:
        """Adapt a documented command to these machines. Options in ``more`` take precedence."""
        assert command in self._text, f"The documentation no longer contains {command!r}."
        # These machines have no systemd, so a node runs in the foreground.
        command = command.replace("--install", f"--data-dir {DATA_DIR} --secured")
        words = shlex.split(command.replace("10.0.0.", "10.77.0.").replace(DATA_DIR, machine))[1:]
        return [word for word in words if word != "NAME"] + list(more)

    def run(
        self,
        machine: str,
        command: str,
        *more: str,
        code: int | None = 0,
        server: str | None = None,
    ) -> Result:
        """Run a documented command on a machine, and check its exit code unless that is None."""
        result = self.call(machine, *self.arguments(machine, command, *more), server=server)
        assert code in (None, result.code), (command, result)
        return result

    # Nodes

    def serve(self, machine: str, command: str, *more: str) -> None:
        """Start a node with a documented command, under the machine's name."""
        self.started_with[machine] = self.arguments(machine, command, "--name", machine, *more)
        self.start(machine)

    def start(self, *machines: str, wrapper: Sequence[str] = ()) -> None:
        """Start nodes with their latest command lines, optionally through another program."""
        for name in machines:
            arguments, command = self.started_with[name], [*wrapper, *WAYPOST]
            log = Path(f"{name}.log")
            log.unlink(missing_ok=True)
            self.processes[name] = self.launch(
                name, *arguments, command=command, log=log.absolute()
            )

    def kill(self, *machines: str) -> None:
        for name in machines:
            self.processes.pop(name).kill()

    def lose(self, *machines: str) -> None:
        """Kill nodes and erase their disks."""
        self.kill(*(name for name in machines if name in self.processes))
        subprocess.run(["rm", "-rf", *machines], check=True)

    def log(self, machine: str) -> str:
        return Path(f"{machine}.log").read_text()

    def failure(self, machine: str) -> tuple[int, str]:
        """Wait until a node exits without having been ready, and return its exit code and log."""
        code = self.processes[machine].wait().code
        assert '"ready"' not in self.log(machine)
        return code, self.log(machine)

    def move(self, machine: str, host: str) -> None:
        """Give a machine another IP address."""
        self.hosts[machine] = host
        self.network.ip(machine, "addr flush dev eth0")
        self.network.ip(machine, f"addr add {host}/24 dev eth0")

    # Observations

    def cluster(self, machine: str) -> Any:
        return self.run(machine, "waypost cluster status", code=None).json

    def problems(self, machine: str) -> set[str]:
        status = self.run(machine, "waypost status", code=None).json
        assert status["node"] == machine, status
        return {each["kind"] for each in status["problems"]}

    def wait_for_health(self, names: str = "abc") -> None:
        """Wait until exactly these members vote at their current addresses, on every member."""
        expected = {name: f"{self.hosts[name]}:8300" for name in names}
        alone = {names: ""}  # A restored node stores its address when a second node joins.

        def is_healthy(name: str) -> bool:
            result = self.run(name, "waypost cluster status", code=None)
            members = result.json["members"] if result.code == 0 else []

            # A lost member votes under the name and the address of its successor for a few seconds.
            if any(member["name"] == name and not member["votes"] for member in members):
                return False

            voters = {each["name"]: each["address"] for each in members if each["votes"]}
            return voters in (expected, alone) and all(each["role"] != "away" for each in members)

        poll_until(lambda: all(map(is_healthy, names)), f"the members are {expected}")
        # A restored node reports the other nodes in its --cluster until they have joined.
        failures = _FAILURES if len(names) > 1 else _FAILURES - {"MemberDown"}
        poll_until(
            lambda: not any(self.problems(name) & failures for name in names),
            "no member reports a failure",
        )

    def register(self, instance_id: str, machine: str = "a") -> None:
        """Register an instance with the service's original token and fingerprint."""
        server = re.sub(r"@[^#]*", f"@{self.hosts[machine]}", self.service)
        options = ("--host", "127.1.0.1", "--port", "80", "--ttl", "0", "--id", instance_id)
        result = self.cli.run("register", "orders", *options, server=server)
        assert result.code == 0, result

    def require_intact(self, names: str = "abc") -> None:
        """Check that every member has the first instance and accepts the service's writes."""
        self.wait_for_health(names)
        for name in names:
            self.register(f"by-{name}", name)
            assert '"first"' in self.call(name, "resolve", "orders").out
