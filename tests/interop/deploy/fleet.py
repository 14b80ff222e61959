"""Run a registry and service replicas as processes, as docs/integrations/hooks.md shows."""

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
from typing import Any

import waypost
from tests.support.namespaces import Network
from tests.support.network_guard.plugin import guard_environment
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT

PAGE = "".join(
    (ROOT / "docs" / name).read_text() for name in ("integrations/hooks.md", "how-to/run.md")
)
FILES = dict(re.findall(r'^```\w+ title="(\S+)"\n(.*?)^```', PAGE, re.MULTILINE | re.DOTALL))
COMMANDS = {name: line for line, name in re.findall(r"^([a-z].*?) {3,}# (.*)$", PAGE, re.MULTILINE)}
PROGRAMS = Path(sys.executable).parent
START_TIMEOUT_S = 90
"""Several servers that start at once on an overloaded machine can need this long."""


class Fleet:
    """A registry and the replicas of "orders". Each process is identified by its port.

    Without a network, all processes use the loopback interface and the registry is open. With a
    network, each replica has its own machine, and a secured registry shares the first machine.
    The replica on that machine connects to the registry over loopback.
    """

    def __init__(self, folder: Path, command: str, count: int, network: Network | None) -> None:
        self.folder, self._command, self._network = folder, command, network
        self.registry_port, self._http_port, *self.ports = free_ports(2 + count)
        machines = list(network.hosts) if network else [""] * count
        self._machines = dict(zip(self.ports, machines, strict=True))
        self._machines[self.registry_port] = machines[0]
        self.url = f"http://{self.host_of(self.registry_port)}:{self._http_port}"
        self.address = f"{self.host_of(self.registry_port)}:{self.registry_port}"
        """The connection string for consumers."""
        self._access = f"{{host}}:{self.registry_port}"
        self.environment: dict[str, str] = {}
        """Additional environment variables for the replicas."""
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.client: waypost.Registry
        for name, content in FILES.items():
            (folder / name).write_text(content)

    def host_of(self, port: int) -> str:
        return self._network.hosts[self._machines[port]] if self._network else "127.0.0.1"

    def spawn(self, port: int) -> None:
        if port == self.registry_port:
            host = "0.0.0.0" if self._network else "127.0.0.1"
            command = f"waypost serve --data-dir data --host {host} --port {port} --dns-port 0"
            command += f" --http-port {self._http_port}"
            environment = {}
        else:
            command = self._command.replace("8000", str(port))
            is_next_to_node = self.host_of(port) == self.host_of(self.registry_port)
            host = "127.0.0.1" if is_next_to_node else self.host_of(self.registry_port)
            environment = {"WAYPOST": self._access.format(host=host)} | self.environment
        with (self.folder / "log").open("a") as log:
            self.processes[port] = self._popen(port, command, environment, stdout=log, stderr=log)

    def _popen(
        self, port: int, command: str, environment: dict[str, str], **streams: Any
    ) -> subprocess.Popen[bytes]:
        defaults = {"PORT": str(port), "HOME": str(self.folder), "PATH": f"{PROGRAMS}:{os.defpath}"}
        machine = self._network.at(self._machines[port]) if self._network else []
        return subprocess.Popen(
            [*machine, *shlex.split(command)],
            cwd=self.folder,
            env=defaults | guard_environment(Path(__file__).parent) | environment,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            **streams,
        )

    async def start_registry(self) -> None:
        """Start the registry. If it is secured, create tokens for the replicas and consumers."""
        self.spawn(self.registry_port)
        await wait_until(lambda: '"event": "ready"' in self.log, timeout_s=START_TIMEOUT_S)
        if self._network:
            self._access = self._allow("orders")
            self.address = self._allow("checkout").format(host=self.host_of(self.registry_port))

    def _allow(self, name: str) -> str:
        """Create an identity, and return its connection string with a ``{host}`` placeholder."""
        command = f"waypost allow {name} --data-dir data"
        process = self._popen(self.registry_port, command, {}, stdout=subprocess.PIPE)
        output, _ = process.communicate()
        assert process.returncode == 0
        return re.sub("@.*#", f"@{{host}}:{self.registry_port}#", output.decode().strip())

    @property
    def log(self) -> str:
        """The output of all processes."""
        return (self.folder / "log").read_text(errors="replace")

    @property
    def records(self) -> tuple[waypost.Record, ...]:
        return self.client.service("orders").records

    @property
    def serving(self) -> list[int]:
        """The ports of the healthy replicas. A Celery worker is identified by its host instead."""
        ports = {(self.host_of(port), PLACEHOLDER_PORT): port for port in reversed(self.ports)}
        return [
            ports.get((each.instance.host, each.instance.port), each.instance.port)
            for each in self.records
            if each.health == "passing" and not each.suspect
        ]

    async def start(self, *ports: int) -> None:
        await wait_until(lambda: set(ports).isdisjoint(self.serving))
        for port in ports:
            self.spawn(port)
        await wait_until(lambda: set(ports).issubset(self.serving), timeout_s=START_TIMEOUT_S)

    async def stop(self, port: int) -> None:
        self.processes[port].terminate()
        await wait_until(lambda: self.processes[port].poll() is not None)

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
async def empty_fleet(
    command: str, count: int, network: Network | None = None
) -> AsyncIterator[Fleet]:
    """Start only the registry. Print the log after a failure, and kill all processes at the end."""
    with tempfile.TemporaryDirectory() as folder:
        replicas = Fleet(Path(folder), command, count, network)
        try:
            await replicas.start_registry()
            async with waypost.connect(replicas.address, cache_dir=None) as replicas.client:
                yield replicas
        except Exception, asyncio.CancelledError:
            print(replicas.log[-6_000:], file=sys.stderr)
            raise
        finally:
            for port in replicas.processes:
                replicas.kill(port)


@asynccontextmanager
async def fleet(command: str, count: int = 3) -> AsyncIterator[Fleet]:
    async with empty_fleet(command, count) as replicas:
        await replicas.start(*replicas.ports)
        yield replicas
