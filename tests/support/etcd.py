"""A real etcd server with its own ports and directory, which tests can kill and restart."""

import functools
import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Self

import httpx

from tests.support.ports import free_port
from tests.support.processes import Process, run_process
from waypost._server.engine.etcd.epoch_connection import EtcdEpoch
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.node import Node

ETCDCTL = {**os.environ, "ETCDCTL_API": "3"}
"""The environment of ``etcdctl``."""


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
        """The options with which ``ctl`` logs in, once a test has enabled authentication."""
        self._metrics = f"http://127.0.0.1:{free_port()}"
        self._process: Process | None = None

    def start(self, *, wait: bool = True) -> Self:
        assert shutil.which("etcd"), "Run 'apt-get install etcd-server etcd-client'."
        self._process = Process(
            [
                "etcd",
                f"--name={self.name}",
                f"--data-dir={self.directory}",
                f"--listen-client-urls={self.endpoint}",
                f"--advertise-client-urls={self.endpoint}",
                f"--listen-peer-urls={self.peer}",
                f"--initial-advertise-peer-urls={self.peer}",
                f"--initial-cluster={self.cluster}",
                f"--listen-metrics-urls={self._metrics}",
                "--log-level=error",
                *(["--unsafe-no-fsync=true"] if "3.5" in _version() else []),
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
        command = [
            "etcdctl",
            f"--endpoints={self.endpoint}",
            f"--command-timeout={30 if check else 2}s",
            # The dial includes the login, whose password hash takes seconds on a busy machine.
            f"--dial-timeout={30 if check else 2}s",
        ]
        done = subprocess.run(
            [*command, *self.login, *arguments], env=ETCDCTL, capture_output=True, check=False
        )
        assert not check or done.returncode == 0, done.stderr
        return done.stdout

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
        self.ctl(
            *("snapshot", "restore", str(backup), f"--data-dir={self.directory}"),
            *(f"--name={self.name}", f"--initial-cluster={self.cluster}"),
            *(f"--initial-advertise-peer-urls={self.peer}", *options),
        )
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
    return bool(await leases._client.keep_alive(leases._lease))


@functools.cache
def _version() -> str:
    return run_process(["etcd", "--version"]).out
