"""Single Waypost and etcd servers for benchmarks. Both use the same disk, with fsync enabled."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import uvloop

from benchmarks.frames import per_second
from waypost._base.net.free_ports import free_ports
from waypost._base.protocol.access.connection_string import parse_connection_string

PYTHON = sys.executable
ANY_PORTS = ("--port", "0", "--http-port", "0", "--dns-port", "0")
WITH_CONSUL = {"WAYPOST_SERVE_WITH": "consul"}
"""The environment that enables the Consul API."""


class Ours:
    def __init__(self, process: subprocess.Popen[str], ready: dict[str, str]) -> None:
        self.process = process
        self.native = ready["native"]
        self.http = ready["http"]
        self.dns = ready["dns"]
        self.nacos = ready.get("nacos", "")
        self.xds = ready.get("xds", "")

    @property
    def native_address(self) -> tuple[str, int]:
        host, port = self.native.rsplit(":", 1)
        return host, int(port)

    def bench(self, operation: str, seconds: float, line: str = "") -> float:
        """Return the operations per second. ``line`` is the connection string of a secured node."""
        registry = parse_connection_string(line or self.native)
        return uvloop.run(per_second(registry, operation, seconds))


@contextlib.contextmanager
def ours(
    *arguments: str, data_dir: str | None = None, python: str = PYTHON, **environment: str
) -> Iterator[Ours]:
    """Run a durable Waypost node in a subprocess, using the build installed in ``python``."""
    with contextlib.ExitStack() as stack:
        directory = data_dir or stack.enter_context(tempfile.TemporaryDirectory(dir=_disk()))
        process = subprocess.Popen(
            [python, "-m", "waypost", "serve", "--data-dir", directory, *ANY_PORTS, *arguments],
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            stderr=(log := stack.enter_context(tempfile.NamedTemporaryFile())),
            text=True,
        )
        assert process.stdout is not None
        stack.enter_context(process.stdout)
        stack.callback(_end, process)
        line = process.stdout.readline()
        if not line:
            raise RuntimeError(f"The registry did not start: {Path(log.name).read_text()}")
        yield Ours(process, json.loads(line))


@contextlib.contextmanager
def etcd(program: str = "etcd") -> Iterator[str]:
    """Run a single-member etcd and yield its client address."""
    client, peer = free_ports(2)
    with tempfile.TemporaryDirectory(dir=_disk()) as directory:
        process = subprocess.Popen(
            [
                program,
                f"--data-dir={directory}/data",
                f"--listen-client-urls=http://127.0.0.1:{client}",
                f"--advertise-client-urls=http://127.0.0.1:{client}",
                f"--listen-peer-urls=http://127.0.0.1:{peer}",
                f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
                f"--initial-cluster=default=http://127.0.0.1:{peer}",
                "--log-level=error",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            for _ in range(100):
                with contextlib.suppress(OSError):
                    urllib.request.urlopen(f"http://127.0.0.1:{client}/health", timeout=1).read()
                    break
                time.sleep(0.1)
            yield f"127.0.0.1:{client}"
        finally:
            _end(process)


def etcd_version(program: str = "etcd") -> str:
    """Return etcd's version line, or an empty string if etcd or wrk is not installed."""
    if not shutil.which(program) or not shutil.which("wrk"):
        return ""
    command = [program, "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    return done.stdout.partition("\n")[0]


def processor_s(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _disk() -> str | None:
    """Return ``$WAYPOST_BENCH_DIR``, if set. Data should be on a real disk, not on a tmpfs."""
    return os.environ.get("WAYPOST_BENCH_DIR") or None


def _end(process: subprocess.Popen[str] | subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(15)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
