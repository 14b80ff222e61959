"""Run a registry and service replicas as processes, using the examples in docs/deploy.md."""

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from benchmarks.servers import free_ports

import waypost
from tests.integrations.replicas import until
from tests.network_guard.plugin import guard_environment

PAGE = (Path(__file__).parents[3] / "docs/deploy.md").read_text()
FILES = dict(re.findall(r"^```\w+ title=(\S+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
COMMANDS = {name: line for line, name in re.findall(r"^([a-z].*?) {3,}# (.*)$", PAGE, re.MULTILINE)}
PROGRAMS = Path(sys.executable).parent


class Fleet:
    def __init__(self, folder: Path, command: str, count: int) -> None:
        self.folder, self._command = folder, command
        self.registry_port, self._http_port, *self.ports = free_ports(2 + count)
        self.url = f"http://127.0.0.1:{self._http_port}"
        self.address = f"127.0.0.1:{self.registry_port}"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.client: waypost.Registry
        for name, content in FILES.items():
            (folder / name).write_text(content)

    def spawn(self, port: int) -> None:
        command = self._command.replace("8000", str(port))
        if port == self.registry_port:
            command = f"waypost serve --data-dir data --port {port} --dns-port 0"
            command += f" --http-port {self._http_port}"
        environment = {"WAYPOST": self.address, "PORT": str(port), "HOME": str(self.folder)}
        environment |= {
            "PATH": f"{PROGRAMS}:{os.defpath}",
            **guard_environment(Path(__file__).parent),
        }
        with (self.folder / "log").open("a") as log:
            self.processes[port] = subprocess.Popen(
                shlex.split(command),
                cwd=self.folder,
                env=environment,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
            )

    @property
    def records(self) -> tuple[waypost.Record, ...]:
        return self.client.service("orders").records

    @property
    def serving(self) -> list[int]:
        return [
            each.instance.port
            for each in self.records
            if each.health == "passing" and not each.suspect
        ]

    async def start(self, port: int) -> None:
        await until(lambda: port not in self.serving)
        self.spawn(port)
        await until(lambda: port in self.serving)

    async def stop(self, port: int) -> None:
        self.processes[port].terminate()
        await until(lambda: self.processes[port].poll() is not None)

    def signal_all(self, port: int, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.processes[port].pid, number)

    def kill(self, port: int) -> None:
        self.signal_all(port, signal.SIGKILL)
        self.processes[port].wait()

    def posted_twice(self) -> list[str]:
        counts = Counter((self.folder / "posts").read_text().split())
        return [body for body, count in counts.items() if count > 1]


@asynccontextmanager
async def fleet(command: str, count: int = 3) -> AsyncIterator[Fleet]:
    with tempfile.TemporaryDirectory() as folder:
        made = Fleet(Path(folder), command, count)
        try:
            for port in (made.registry_port, *made.ports):
                made.spawn(port)
            async with waypost.connect(made.address, cache_dir=None) as made.client:
                await until(lambda: len(made.serving) == count, 90)
                yield made
        except (Exception, asyncio.CancelledError):
            print(*made.records, (made.folder / "log").read_text()[-3_000:], file=sys.stderr)
            raise
        finally:
            for port in made.processes:
                made.kill(port)
