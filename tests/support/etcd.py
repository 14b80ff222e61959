"""A real etcd server with its own ports and directory, which tests can kill and restart.

The server is the installed etcd, unless ``$TEST_ETCD_VERSION`` names a release such as "v3.7.5".
That release is compiled from its Go modules, because conda-forge's etcd ends at 3.4. Run this
module to compile it in advance, which takes longer than the timeout of a test.
"""

import functools
import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Self

import httpx

from tests.support.downloads import from_go, installed
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.processes import Process, run_process
from waypost._server.engine.etcd.epoch_connection import EtcdEpoch
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.registry.node import Node

ETCDCTL = {**os.environ, "ETCDCTL_API": "3"}
"""The environment of ``etcdctl``."""

REQUESTED_VERSION = os.environ.get("TEST_ETCD_VERSION", "")
_GO_MODULES = {"etcd": "server", "etcdctl": "etcdctl", "etcdutl": "etcdutl"}

USER = "waypost"
PASSWORD = "secret"
ROOT_PASSWORD = "top"


class EtcdServer:
    """One etcd member. It is the only member unless ``cluster`` is changed before the start."""

    def __init__(self, directory: Path, name: str = "m0", *options: str, scheme: str = "http"):
        self.directory = directory / name
        self.name = name
        self.options = options
        self.endpoint = f"{scheme}://127.0.0.1:{free_port()}"
        self.peer = f"http://127.0.0.1:{free_port()}"
        self.cluster = f"{name}={self.peer}"
        self.login: tuple[str, ...] = ()
        """The options with which ``ctl`` logs in, after ``enable_auth``."""
        self.password_file = directory / "etcd.password"
        self._metrics = f"http://127.0.0.1:{free_port()}"
        self._process: Process | None = None

    def start(self, *, wait: bool = True) -> Self:
        self._process = Process(
            [
                _program("etcd"),
                f"--name={self.name}",
                f"--data-dir={self.directory}",
                f"--listen-client-urls={self.endpoint}",
                f"--advertise-client-urls={self.endpoint}",
                f"--listen-peer-urls={self.peer}",
                f"--initial-advertise-peer-urls={self.peer}",
                f"--initial-cluster={self.cluster}",
                f"--listen-metrics-urls={self._metrics}",
                "--log-level=error",
                "--bcrypt-cost=4",  # By default, a login takes seconds on a busy machine.
                *([] if "etcd Version: 3.4." in _version() else ["--unsafe-no-fsync=true"]),
                *self.options,
            ]
        )
        if wait:
            self.wait()
        return self

    def wait(self) -> None:
        """Wait until etcd serves requests."""
        assert self._process is not None
        self._process.expect(self._is_serving, "etcd serves requests")

    def _is_serving(self) -> bool:
        if not self.endpoint.startswith("https"):
            return b"OK" in self.ctl("put", "--", "probe", "1", check=False)
        try:  # The metrics port needs no certificate.
            return httpx.get(f"{self._metrics}/health", verify=False).is_success
        except httpx.TransportError:
            return False

    def ctl(self, *arguments: str, check: bool = True) -> bytes:
        """Run ``etcdctl``, and return its output."""
        command = [*self.ctl_command(timeout_s=30 if check else 2), *arguments]
        done = subprocess.run(command, env=ETCDCTL, capture_output=True, check=False)
        assert not check or done.returncode == 0, done.stderr
        return done.stdout

    def ctl_command(self, timeout_s: int = 30) -> list[str]:
        timeouts = f"--command-timeout={timeout_s}s", f"--dial-timeout={timeout_s}s"
        return [_program("etcdctl"), f"--endpoints={self.endpoint}", *timeouts, *self.login]

    def settings(self, prefix: str = "/waypost") -> EtcdSettings:
        """Return a node's settings, with the documented user after ``enable_auth``."""
        user, password = (USER, PASSWORD) if self.login else ("", "")
        return EtcdSettings(endpoints=(self.endpoint,), prefix=prefix, user=user, password=password)

    def node_options(self, prefix: str) -> list[str]:
        """Return the options of a ``waypost`` command that correspond to ``settings``."""
        options = ["--etcd", self.endpoint, "--etcd-prefix", prefix]
        if self.login:
            options += ["--etcd-user", USER, "--etcd-password-file", str(self.password_file)]
        return options

    @property
    def revision(self) -> int:
        return json.loads(self.ctl("get", "probe", "-w=json"))["header"]["revision"]

    @property
    def is_leader(self) -> bool:
        status = json.loads(self.ctl("endpoint", "status", "-w=json"))[0]["Status"]
        return status.get("leader") == status["header"]["member_id"]

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process = None

    def restore(self, backup: Path, *options: str) -> None:
        """Replace the data with a backup, and restart with the same peer URL."""
        self.kill()
        shutil.rmtree(self.directory)
        command = [
            _program("etcdutl" if REQUESTED_VERSION else "etcdctl"),  # The command moved in 3.6.
            *("snapshot", "restore", str(backup), f"--data-dir={self.directory}"),
            *(f"--name={self.name}", f"--initial-cluster={self.cluster}"),
            *(f"--initial-advertise-peer-urls={self.peer}", *options),
        ]
        restored = run_process(command, env=ETCDCTL)
        assert restored.code == 0, restored.err
        self.start()

    def pause(self) -> None:
        assert self._process is not None
        self._process.pause()

    def resume(self) -> None:
        assert self._process is not None
        self._process.resume()

    def stop(self) -> None:
        """Kill etcd if it is running."""
        if self._process is not None:
            self.kill()


def start_three(directory: Path) -> list[EtcdServer]:
    """Start an etcd cluster of three members."""
    members = [EtcdServer(directory, f"m{n}") for n in range(3)]
    cluster = ",".join(f"{each.name}={each.peer}" for each in members)
    for each in members:
        each.cluster = cluster
        each.start(wait=False)
    for each in members:
        each.wait()
    return members


def enable_auth(*members: EtcdServer) -> None:
    """Make an etcd cluster require a login, and create Waypost's user as the manual does."""
    first = members[0]
    if first.login:
        return

    first.ctl("user", "add", f"root:{ROOT_PASSWORD}")
    first.ctl("user", "grant-role", "root", "root")
    first.ctl("auth", "enable")
    for member in members:
        member.login = (f"--user=root:{ROOT_PASSWORD}",)

    first.password_file.write_text(f"{PASSWORD}\n")
    page = (ROOT / "docs/integrations/etcd.md").read_text()
    for arguments in re.findall(r"(?m)^etcdctl (.*)", page):
        command = f"{shlex.join(first.ctl_command())} {arguments}"
        done = run_process(["sh", "-c", command], cwd=first.password_file.parent, env=ETCDCTL)
        assert done.code == 0, done.err


def etcd_epoch(node: Node) -> EtcdEpoch:
    """Return a node's connection to its log in etcd."""
    assert isinstance(node.engine, MemberEngine)
    assert isinstance(node.engine.runner.external, EtcdEpoch)
    return node.engine.runner.external


def abandon_lease(node: Node) -> None:
    """Let a node's etcd lease expire as after a crash, even if the node then stops."""
    leases = etcd_epoch(node).node_leases
    for task in leases.tasks:
        task.cancel()
    leases._lease = 0


async def renews_lease(node: Node) -> bool:
    """Return True if a node's etcd lease is valid. etcd reports an expiry only after a delay."""
    leases = etcd_epoch(node).node_leases
    return leases._is_announced and await leases._client.keep_alive(leases._lease)


@functools.cache
def _version() -> str:
    return run_process([_program("etcd"), "--version"]).out


@functools.cache
def _program(name: str) -> str:
    """Return the path of ``etcd`` or of one of its tools."""
    if not REQUESTED_VERSION:
        return installed(name, "etcd-server etcd-client")
    module = f"go.etcd.io/etcd/{_GO_MODULES[name]}/v3"
    return from_go(module, f"{module}@{REQUESTED_VERSION}")


if __name__ == "__main__":
    for program in _GO_MODULES:
        _program(program)
    print(_version())
