"""Run Nacos clients as processes.

Each client subscribes to the service ``shop``, then executes commands from standard input:

    register  Register an instance of ``shop`` with the client's port.
    leave     Deregister the instance.
    find      Query the instances.
    see       Report the instances received through the subscription, without a query.
    pick      Pick 20,000 of those instances by weight (only in Java and Python).

After each command, the client prints "ports", followed by the ports of the healthy instances.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.clients.program import Program
from tests.support.downloads import cached, go_program, installed, java_class_path
from tests.support.waiting import poll_until

HERE = Path(__file__).parent
PYTHON = "nacos-sdk-python==3.2.0"
JS = "nacos@2.6.3"
GO = "github.com/nacos-group/nacos-sdk-go/v2@v2.3.6"


class Client(Program):
    def __init__(self, kind: str, directory: Path, servers: str, port: int, **env: str) -> None:
        self.port = port
        home = directory / f"{kind}-{port}"
        command = _OTHERS[kind]() if kind in _OTHERS else _java(kind, home)
        env = {**os.environ, "HOME": str(home), **env}
        super().__init__(home, [*command, servers, str(port)], env=env, is_interactive=True)

    def command(self, line: str) -> set[int]:
        return set(self.ports(line))

    def ports(self, line: str) -> list[int]:
        self.process.write_line(line)
        while not (response := self.read_line()).startswith("ports"):
            pass  # Some clients log to stdout.
        return list(map(int, re.findall(r"\d+", response)))

    def expect(self, *ports: int, by: str = "see") -> None:
        poll_until(
            lambda: self.command(by) == set(ports),
            lambda: (ports, self.command(by), self.log()),
        )


def _built(sources: list[Path], *commands: list[str]) -> Path:
    """Copy the sources into a cached directory, run the commands there, and return it."""

    def build(place: Path) -> None:
        for source in sources:
            shutil.copy(source, place)
        for command in commands:
            subprocess.run(command, cwd=place, check=True)

    return cached([*map(Path.read_text, sources), *(str(each[1:]) for each in commands)], build)


def _python() -> list[str]:
    install = [sys.executable, "-m", "pip", "install", "--quiet", PYTHON]
    place = _built([], [*install, "--target", sys.implementation.cache_tag])
    path = f"PYTHONPATH={place / sys.implementation.cache_tag}"
    return ["env", path, sys.executable, "-S", str(HERE / "py_client.py")]


def _js() -> list[str]:
    install = [installed("npm", "npm"), "install", "--prefix", ".", "--no-audit", "--silent", JS]
    place = _built([HERE / "js_client.js"], install)
    return [installed("node", "nodejs"), str(place / "js_client.js")]


def _go() -> list[str]:
    return [go_program(HERE / "go_client.go", GO)]


def _java(kind: str, home: Path) -> list[str]:
    class_path = java_class_path(HERE / kind / "pom.xml", *sorted((HERE / kind).glob("*.java")))
    small = ["-Xmx200m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    return ["java", *small, f"-Duser.home={home}", "-cp", class_path, "Client"]


_OTHERS = {"python": _python, "npm": _js, "go": _go}
