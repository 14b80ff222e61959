"""A secured registry, one nginx that serves the addresses of all instances, and consumers."""

import contextlib
import json
import os
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import waypost
from benchmarks import tls
from benchmarks.calls.programs import installed
from benchmarks.clusters import wait_for
from benchmarks.deployed.servers import Processes
from benchmarks.fleet.processes import Clients
from benchmarks.servers import ours
from waypost._base.net.free_ports import free_ports

SMALL, MEDIUM, LARGE = 3, 20, 1_000
HOSTS = [f"127.2.{high}.{low}" for high in range(15) for low in range(1, 101)]
"""Enough addresses for the largest service, and for the new instances in five rounds of churn."""


class Listener(NamedTuple):
    """A port of every instance, and the time after which it closes an idle connection."""

    scheme: str
    idle_s: int

    def service(self, size: int) -> str:
        return f"bench-{self.scheme}-{self.idle_s}s-{size}"


HTTP, HTTPS = Listener("http", 75), Listener("https", 75)  # The default timeout of nginx.
SHORT_HTTPS = Listener("https", 5)  # The default timeout of Uvicorn.
GRPC = Listener("grpc", 75)
"""A port whose server is not nginx, and is started by the benchmark that needs it."""


class Batch(NamedTuple):
    """A consumer's measurements of consecutive calls."""

    cpu_s: float
    cpu_since_start_s: float
    new_connections: int
    times_s: list[float]


class Consumer(Clients):
    def call(self, count: int, pause_s: float = 0) -> Batch:
        return Batch(*json.loads(*self.run(json.dumps([count, pause_s]))))


class Service:
    """The registered instances of a service."""

    def __init__(self, registry: waypost.BlockingRegistry, name: str, port: int, size: int) -> None:
        self._registry, self._name, self._port = registry, name, port
        self._added = 0
        self._instances = deque(self._add() for _ in range(size))

    def replace_oldest(self) -> None:
        self._instances.append(self._add())
        self._instances.popleft().deregister()

    def _add(self) -> waypost.BlockingRegistration:
        host = HOSTS[self._added % len(HOSTS)]
        self._added += 1
        return self._registry.register(self._name, host=host, port=self._port)


class Deployment:
    """Servers that run until ``processes`` closes."""

    def __init__(self, processes: Processes) -> None:
        self.directory = processes.directory
        self.ports = dict(zip((HTTP, HTTPS, SHORT_HTTPS, GRPC), free_ports(4), strict=True))
        names = [
            f"DNS:{listener.service(size)}"
            for listener in (HTTPS, SHORT_HTTPS)
            for size in (SMALL, MEDIUM, LARGE)
        ]
        self.certificate, self.key = processes.certificate(",".join([f"IP:{HOSTS[0]}", *names]))
        self._start_nginx(processes)
        secret = processes.enter_context(tls.secret_option())
        node = processes.enter_context(ours(*secret, *tls.HIGH_LIMITS))
        address = tls.enforce(node.native, secret)
        self._registry = processes.enter_context(waypost.connect(address, cache_dir=None))
        self._services: dict[str, Service] = {}
        # requests scans the environment in each call, so more variables would lower its ratios.
        self.environment = {"WAYPOST": address, "HOME": str(processes.directory)}
        self.environment["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")

    def service(self, listener: Listener, size: int) -> Service:
        """Return a service, and register its instances if they don't exist yet."""
        if (name := listener.service(size)) not in self._services:
            self._services[name] = Service(self._registry, name, self.ports[listener], size)
        return self._services[name]

    def by_name(
        self, library: str, listener: Listener, size: int
    ) -> contextlib.AbstractContextManager[Consumer]:
        self.service(listener, size)
        return self.consumer(library, f"{listener.scheme}://{listener.service(size)}/", "name")

    def fixed(
        self, library: str, listener: Listener
    ) -> contextlib.AbstractContextManager[Consumer]:
        return self.consumer(library, f"{listener.scheme}://{HOSTS[0]}:{self.ports[listener]}/")

    @contextlib.contextmanager
    def consumer(self, library: str, url: str, mode: str = "address") -> Iterator[Consumer]:
        script, pipe = Path(__file__).with_name("consumer.py"), subprocess.PIPE
        command = [sys.executable, "-P", script, library, mode, url, self.certificate]
        with subprocess.Popen(
            command, env=self.environment, stdin=pipe, stdout=pipe, text=True
        ) as process:
            try:
                yield Consumer([process])
            finally:
                process.kill()

    def start_waypost(self, processes: Processes, *arguments: str) -> int:
        """Start a command of Waypost, and return its process id."""
        variables = (f"{name}={value}" for name, value in self.environment.items())
        return processes.start("env", *variables, sys.executable, "-m", "waypost", *arguments).pid

    def nginx_command(self, directory: Path, servers: dict[Listener, list[str]]) -> list[str]:
        """Write a configuration with the addresses of each listener, and return the command."""
        lines = [
            "daemon off; master_process off; pid nginx.pid; error_log stderr;",
            "user root;",  # Unused without workers, but the default group may not exist.
            "events { worker_connections 16384; }",
            "http { access_log off; keepalive_requests 1000000; ssl_protocols TLSv1.3;",
            f"ssl_certificate {self.certificate}; ssl_certificate_key {self.key};",
        ]
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        lines += [f"{kind}_temp_path temp;" for kind in kinds]  # The default paths need root.
        for listener, addresses in servers.items():
            option = "ssl" if listener.scheme == "https" else ""
            lines += ["server {", *(f"listen {address} {option};" for address in addresses)]
            # The body is 1 if the request is the first on its connection.
            lines += [f"keepalive_timeout {listener.idle_s};", "return 200 $connection_requests; }"]
        (directory / "nginx.conf").write_text("\n".join([*lines, "}"]))
        return [installed("nginx", "nginx-light"), "-p", str(directory), "-c", "nginx.conf"]

    def _start_nginx(self, processes: Processes) -> None:
        listeners = HTTP, HTTPS, SHORT_HTTPS
        servers = {each: [f"{host}:{self.ports[each]}" for host in HOSTS] for each in listeners}
        processes.start(*self.nginx_command(processes.directory, servers))
        wait_for((processes.directory / "nginx.pid").exists, "nginx")
