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

from tests.interop.cached import cached
from tests.interop.over_http import eventually
from tests.interop.program import Program, installed

HERE = Path(__file__).parent
PYTHON = "nacos-sdk-python==3.2.0"
JS = "nacos@2.6.3"
GO = "github.com/nacos-group/nacos-sdk-go/v2@v2.3.2"


class Client(Program):
    def __init__(self, kind: str, directory: Path, servers: str, port: int, **env: str) -> None:
        self.port = port
        home = directory / f"{kind}-{port}"
        command = _OTHERS[kind]() if kind in _OTHERS else _java(kind, home)
        env = {**os.environ, "HOME": str(home), **env}
        super().__init__(home, [*command, servers, str(port)], env=env, talks=True)

    def command(self, line: str) -> set[int]:
        return set(self.ports(line))

    def ports(self, line: str) -> list[int]:
        print(line, file=self.process.stdin, flush=True)
        for response in self.process.stdout:
            if response.startswith("ports"):
                return list(map(int, re.findall(r"\d+", response)))
        raise AssertionError(f"the client ended: {self.log()}")

    def sees(self, *ports: int, by: str = "see") -> None:
        eventually(
            lambda: self.command(by) == set(ports),
            lambda: (ports, self.command(by), self.log()),
            60,
        )


def _built(sources: list[Path], *commands: list[str]) -> Path:
    """A directory with copies of these files, in which these commands have run."""

    def build(place: Path) -> None:
        for source in sources:
            shutil.copy(source, place)
        for command in commands:
            subprocess.run(command, cwd=place, check=True, timeout=400)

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
    go = installed("go", "golang-go")
    steps = ["mod", "init", "client"], ["get", GO], ["build", "-mod=mod"]
    return [str(_built([HERE / "go_client.go"], *([go, *step] for step in steps)) / "client")]


def _java(kind: str, home: Path) -> list[str]:
    mvn, javac = installed("mvn", "maven"), installed("javac", "default-jdk-headless")
    place = _built(
        sorted((HERE / kind).iterdir()),
        [mvn, "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=."],
        [javac, "-proc:none", "-cp", "*:.", "Client.java"],
    )
    small = ["-Xmx200m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    return ["java", *small, f"-Duser.home={home}", "-cp", f"{place}/*:{place}", "Client"]


_OTHERS = {"python": _python, "npm": _js, "go": _go}
