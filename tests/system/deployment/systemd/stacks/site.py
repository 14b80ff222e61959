"""The type of a row, and the machine to which its project is deployed.

The machine cannot reach a package registry. A row therefore downloads its packages on the host,
and offers them in a mirror on the machine, from which the real tools fetch them.
"""

import contextlib
import subprocess
import sys
from collections.abc import Callable, Generator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from tests.support.processes import Process
from tests.support.systemd_machines import Machine
from tests.system.deployment.systemd.shop import DEPLOY_S

PROJECT: Final = "/srv/project"
_MIRROR_PORT: Final = 8099
MIRROR: Final = f"http://127.0.0.1:{_MIRROR_PORT}"
"""The URL under which the machine finds the files of ``Site.mirror``."""


class Site:
    """The machine m1, which has a secured node and a Git repository with the project."""

    def __init__(self, machine: Machine, mirror: Path) -> None:
        self.machine, self.mirror = machine, mirror
        mirror.mkdir()
        machine.run(f"waypost serve --install --host {machine.address}; git init -q {PROJECT}")

    def install(self, source: Path | str, target: str) -> None:
        """Put a file or folder of the host on the machine. Do not edit it, as it may be linked."""
        (path := self.machine.disk / target.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        copy = "cp", "--archive", "--no-target-directory", Path(source).resolve(), path
        if subprocess.run([*copy, "--link"], stderr=subprocess.DEVNULL, check=False).returncode:
            subprocess.run(copy, check=True)  # The folders are on different file systems.

    def set_for_all_units(self, **variables: str) -> None:
        """Set the variables that point a tool to the mirror."""
        settings = " ".join(f"'{name}={value}'" for name, value in variables.items())
        self.machine.run(f"systemctl set-environment {settings}")

    def write(self, files: Mapping[str, str]) -> None:
        """Write files of the project."""
        for name, text in files.items():
            self.machine.write(f"{PROJECT}/{name}", text, 0o755 if text[:2] == "#!" else 0o644)

    def run(self, script: str) -> str:
        """Run a script in the project, which must succeed, and return all its output."""
        with self.machine.start(f"cd {PROJECT}; exec 2>&1; {script}") as process:
            result = process.wait(3 * DEPLOY_S)  # A first build may compile for minutes.
        print(f"$ {script}\n{result.out}")
        assert result.code == 0, result.out
        return result.out.strip()

    def get(self, service: str, path: str = "/") -> str:
        """Call a service through the proxy, and return the body of its good response."""
        curl = f"curl -fsS 'http://127.0.0.1:9000{path}'"
        token = f"/run/{service}-tester.token"
        allow = f"waypost allow {service}-tester --calls {service} --output {token}"
        self.machine.run(f"test -e {token} || {allow}")
        options = f"--server @{token} --upstream {service}:9000"
        return self.machine.run(f"waypost run {options} -- {curl}")

    @contextlib.contextmanager
    def serving_mirror(self) -> Generator[Process]:
        """Serve the mirror during a block. The process logs each request to its ``err``."""
        enter = "nsenter", f"--net={self.machine.network}"
        serve = "-um", "http.server", "--bind=127.0.0.1", str(_MIRROR_PORT)
        with Process([*enter, sys.executable, *serve], cwd=self.mirror) as server:
            server.read_line()
            yield server


class Stack(NamedTuple):
    """A row."""

    name: str
    prepare: Callable[[Site], None]
    """Installs the tools, fills the mirror, and writes the project. The mirror is being served."""
    edit: Callable[[Site, str], None]
    """Changes the project's code, so that it answers with a text."""
    call: Callable[[Site], str]
    """Returns the answer of the deployed application, which contains that text."""
    deploy: str = "waypost deploy --ssh m1 --from ."
    first_options: str = ""
    """The options that only the first deploy has, such as ``--env-file``."""
    after_first: Callable[[Site], None] = lambda _: None
    """The row's own checks of the first release."""
    after_rollback: Callable[[Site], None] = lambda _: None
    """The row's own checks at the end. The project's files are those of the second release."""
