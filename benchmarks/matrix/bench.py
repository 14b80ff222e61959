"""A row of the matrix, and the commands and servers that rows use.

A group has its own network namespace, so servers listen on fixed ports.
"""

import contextlib
import ctypes
import itertools
import json
import os
import pty
import shlex
import socket
import subprocess
import termios
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import httpx2

from benchmarks import tls
from benchmarks.calls.programs import installed
from benchmarks.deployed.servers import UNVERIFIED, Processes
from benchmarks.rounds import OURS

Item = dict[str, Any]
"""An instance, as an item of ``POST /api/v1/batch``."""
PORT, TLS_PORT = 8080, 8443
"""The ports of every instance."""
_NEW_PORTS = itertools.cycle(range(10_000, 30_000))


class Row(NamedTuple):
    """One thing that a user does. A peer's or floor's row has the same name and another side."""

    name: str
    action: Callable[[], object]
    pids: Sequence[int] = ()
    """The servers whose CPU time counts. The commands of ``Bench.run`` always count."""
    units: float = 1
    """The work of one action, such as the number of instances that it returns."""
    repeats: int = 1
    before: Callable[[], object] | None = None
    """Prepares a round, and is not measured."""
    side: str = OURS
    is_step: bool = False
    """Whether the action runs exactly once, because it changes the state for later rows."""


def cpu_s(pid: int) -> float:
    """Return the exact CPU time of a process, including its ended threads."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise RuntimeError(f"Process {pid} has ended.")
    return time.clock_gettime(clock.value)


def until(is_so: Callable[[], object], pause_s: float = 0.05) -> None:
    """Wait for a condition. The runner ends a row that waits too long."""
    while True:
        with contextlib.suppress(ConnectionError, httpx2.HTTPError):
            if is_so():
                return
        time.sleep(pause_s)


def instance(service: str, number: int, **fields: object) -> Item:
    host = f"127.{2 + number // 62_500}.{number // 250 % 250}.{1 + number % 250}"
    item = {"op": "register", "service": service, "id": f"i{number}", "host": host, "port": PORT}
    return item | {"ttl": 0, "version": "1", "tags": ["web"], "meta": {"team": "a"}} | fields


def catalog(size: int) -> list[Item]:
    """Return the service ``big`` with ``size`` instances, and as many services with one."""
    big = [instance("big", number) for number in range(size)]
    return big + [instance(f"s{number}", size + number) for number in range(size)]


class Api:
    """A server's process, and a connection to its HTTP API."""

    def __init__(self, pid: int, url: str, token: str = "") -> None:
        self.pid, self.token = pid, token
        self.headers = {"Accept": "application/json"}
        if token:
            self.headers["Authorization"] = f"Bearer {token}"
        self._client = httpx2.Client(
            base_url=url, headers=self.headers, verify=UNVERIFIED, timeout=None
        )

    def send(self, method: str, path: str, body: object = None) -> httpx2.Response:
        return self._client.request(method, path, json=body).raise_for_status()

    def get(self, path: str) -> httpx2.Response:
        return self.send("GET", path)

    def register(self, items: Iterable[Item]) -> None:
        remaining = iter(items)
        while batch := list(itertools.islice(remaining, 500)):
            report = self.send("POST", "/api/v1/batch", {"items": batch}).text
            assert '"error":{' not in report, report[:300]

    def change(self, service: str = "big") -> int:
        """Give the service's first instance a new port, and return the port."""
        self.register([instance(service, 0, port=(port := next(_NEW_PORTS)))])
        return port

    def usable(self) -> int:
        """Return the number of instances that can get calls."""
        return sum(each["pickable"] for each in self.get("/api/v1/services").json()["services"])


class ConsulApi(Api):
    def register(self, items: Iterable[Item]) -> None:
        for item in items:
            service = {"Service": item["service"], "ID": item["id"], "Port": item["port"]}
            service |= {"Tags": item["tags"], "Meta": item["meta"]}
            # Waypost's responses also have a check for the node and one for the instance.
            checks = [{"Name": "node"}, {"Name": "instance", "ServiceID": item["id"]}]
            body = {"Node": item["id"], "Address": item["host"], "Service": service}
            body["Checks"] = [check | {"Status": "passing"} for check in checks]
            self.send("PUT", "/v1/catalog/register", body)


class Bench(Processes):
    """The processes of a group at one size. ``waypost`` and ``python`` are those of one build."""

    def __init__(self, python: str) -> None:
        super().__init__()
        self.python = python
        self.commands_s = 0.0
        """The CPU time of all commands so far."""
        self.admin = self.program = ""
        """The connection strings of an admin and of an ordinary program."""
        self.environment = {"HOME": str(self.directory), "TERM": "xterm", "LANG": "C.UTF-8"}
        self.environment["PATH"] = f"{Path(python).parent}:{os.environ['PATH']}"

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def popen(self, line: str, **streams: Any) -> subprocess.Popen[bytes]:
        """Start a shell's command line, with the program's ``WAYPOST`` unless it sets another."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": self._log, "stderr": self._log} | streams
        environment = self.environment | ({"WAYPOST": self.program} if self.program else {})
        process = subprocess.Popen(
            f"exec env {line}", shell=True, cwd=self.directory, env=environment, **streams
        )
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def run(self, line: str, *, on_terminal: bool = False, codes: Sequence[int] = (0,)) -> str:
        """Run a command as the admin, count its CPU time, and return its output."""
        reader, writer = pty.openpty() if on_terminal else os.pipe()
        if on_terminal:
            termios.tcsetwinsize(writer, (40, 140))
        admin = f"WAYPOST={shlex.quote(self.admin)} " if self.admin else ""
        process, output = self.popen(admin + line, stdout=writer), bytearray()
        os.close(writer)
        # A terminal reports its end as an error.
        with open(reader, "rb", buffering=0) as stream, contextlib.suppress(OSError):
            while part := stream.read(65_536):
                output += part
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.commands_s += usage.ru_utime + usage.ru_stime
        assert process.returncode in codes, f"{line}: {self._last_lines()} {output[-200:]}"
        return output.decode().strip()

    def load(self, line: str) -> str:
        """Run a load generator, whose CPU time does not count."""
        before_s, output = self.commands_s, self.run(line)
        self.commands_s = before_s
        return output

    def serve(self, line: str, port: int) -> subprocess.Popen[bytes]:
        """Start a server, and wait until it accepts connections."""
        process = self.popen(line)

        def listens() -> bool:
            assert process.poll() is None, f"{line}: {self._last_lines()}"
            socket.create_connection(("127.0.0.1", port)).close()
            return True

        until(listens)
        return process

    def node(self, options: str = "", items: Iterable[Item] = ()) -> Api:
        """Start a secured node on the default ports, and return its API for the admin."""
        limits = " ".join(tls.HIGH_LIMITS)
        self.node_line = f"waypost serve --secured --data-dir data {limits} {options}"
        self.node_process = self.popen(self.node_line, stdout=subprocess.PIPE)
        ready = self.node_process.stdout.readline()
        assert ready, self._last_lines()
        self.addresses: dict[str, str] = json.loads(ready)
        self.admin, self.program = (
            self.run(f"waypost allow {grants} --data-dir data").removeprefix("WAYPOST=")
            for grants in ("admin --admin", "app --register '*' --calls '*' --keys app/")
        )
        api = Api(self.node_process.pid, "http://127.0.0.1:8500", self.admin.partition("@")[0])
        api.register(items)
        return api

    def as_program(self, node: Api) -> Api:
        return Api(node.pid, "http://127.0.0.1:8500", self.program.partition("@")[0])

    def consul(self, items: Iterable[Item] = ()) -> ConsulApi:
        """Start a Consul server that keeps its data in memory, with DNS on port 7600."""
        ports = "-http-port 7500 -dns-port 7600 -server-port 7300 -grpc-port -1"
        process = self.serve(f"consul agent -dev -bind 127.0.0.1 -log-level err {ports}", 7500)
        api = ConsulApi(process.pid, "http://127.0.0.1:7500")
        until(lambda: api.get("/v1/status/leader").json())
        api.register(items)
        return api

    def nginx_line(self) -> str:
        """Return the command of a server for all instances. It also serves ``/files/NAME``."""
        certificate, key = self.certificate()
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        self.write(
            "nginx.conf",
            f"""daemon off; master_process off; pid nginx.pid; error_log stderr; user root;
            events {{ worker_connections 8192; }}
            http {{ access_log off; keepalive_requests 1000000; client_max_body_size 0;
              {" ".join(f"{kind}_temp_path temp;" for kind in kinds)}
              server {{ listen {PORT}; listen {TLS_PORT} ssl;
                ssl_certificate {certificate}; ssl_certificate_key {key};
                location /files/ {{ alias {self.directory}/; }}
                location / {{ return 200 ok; }} }} }}""",
        )
        return f"{installed('nginx', 'nginx-light')} -p . -c nginx.conf"

    def _last_lines(self) -> str:
        return (self.directory / "log").read_text(errors="replace")[-300:]
