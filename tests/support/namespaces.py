"""Private networks, and simulated machines in network namespaces. This needs Linux.

As on a real network, a partition drops packets silently. Connections are neither reset nor refused,
and TCP retransmits pending data once the partition heals.

A ``Network`` belongs in a program that ``run_in_namespace`` has started, so the whole setup
disappears when that program exits.
"""

import contextlib
import ctypes
import math
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Self

from tests.support.processes import WAYPOST, Cli, Process, Result
from tests.support.terminal import Terminal, start_on_terminal

BRIDGE: Final = "hub"
GATEWAY: Final = "10.77.0.254"
"""The address of the program that creates a ``Network``."""
PORT: Final = 8300
"""The default native port, which is free on every simulated machine."""
_INSIDE: Final = "WAYPOST_TEST_NETWORK"
"""The environment variable that ``run_in_namespace`` sets."""
_CLONE_NEWNET: Final = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def run_in_namespace(module: str, *arguments: str | Path) -> Result:
    """Run a module with its own network and mounts. Only its stdout is collected.

    Root is required only on systems that do not allow user namespaces. The test's timeout limits
    the run.
    """
    with start_in_namespace(module, *arguments) as process:
        return process.wait(math.inf)


@contextlib.contextmanager
def start_in_namespace(module: str, *arguments: str | Path) -> Iterator[Process]:
    """Start a module as ``run_in_namespace`` does. Leaving the block interrupts it."""
    if missing := [tool for tool in ("ip", "unshare", "nsenter") if shutil.which(tool) is None]:
        raise RuntimeError(f"Cannot find {', '.join(missing)}. Install iproute2 and util-linux.")
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    with_loopback = ["sh", "-ec", 'ip link set lo up; exec "$@"', "sh"]
    command = ["unshare", *user, "--net", "--mount", *with_loopback, sys.executable, "-m", module]
    env = os.environ | {_INSIDE: "1"}
    with Process([*command, *arguments], env=env, stderr=None, own_group=True) as process:
        try:
            yield process
        finally:
            # After a timeout, let the program end the children that have left its process group.
            process.send_signal(signal.SIGINT)
            process.wait()


def is_in_namespace() -> bool:
    """Return True if ``run_in_namespace`` has started this program."""
    return _INSIDE in os.environ


@contextlib.contextmanager
def private_loopback() -> Iterator[None]:
    """Give this thread and its new children a network in which all ports are free. This needs root.

    A thread that starts in the block stays in that network, so it must end there too.
    """
    with _restoring_network():
        _check(_libc.unshare(_CLONE_NEWNET))
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield


@contextlib.contextmanager
def inside_network(namespace: Path) -> Iterator[None]:
    """Move this thread and its new children to the network that a file in /proc represents."""
    with _restoring_network(), namespace.open("rb") as file:
        _check(_libc.setns(file.fileno(), _CLONE_NEWNET))
        yield


@contextlib.contextmanager
def _restoring_network() -> Iterator[None]:
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        try:
            yield
        finally:
            _check(_libc.setns(original.fileno(), _CLONE_NEWNET))


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), "Cannot change the network namespace. Run as root.")


class Network:
    """Machines at 10.77.0.1, 10.77.0.2 and so on, with a bridge between them."""

    def __init__(self, names: Sequence[str]) -> None:
        assert is_in_namespace(), "This would change the real network. Use run_in_namespace."
        self.hosts = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        # A namespace exists as long as one of its processes does.
        holder = ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"]
        self._holders = {name: Process(holder, stderr=None) for name in names}
        self.ip(None, f"link add {BRIDGE} type bridge")
        self.ip(None, f"addr add {GATEWAY}/24 dev {BRIDGE}")
        self.ip(None, f"link set {BRIDGE} up")
        for name, host in self.hosts.items():
            self._holders[name].read_line()
            pid = self._holders[name].pid
            self.ip(None, f"link add wire-{name} type veth peer name eth0 netns {pid}")
            self.ip(None, f"link set wire-{name} master {BRIDGE} up")
            self.ip(name, "link set lo up")
            self.ip(name, f"addr add {host}/24 dev eth0")
            self.ip(name, "link set eth0 up")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def namespace(self, name: str) -> Path:
        """Return the file that represents a machine's network namespace."""
        return Path(f"/proc/{self._holders[name].pid}/ns/net")

    def at(self, name: str | None) -> list[str]:
        """Return the prefix that runs a command on a machine. None is the gateway."""
        return [] if name is None else ["nsenter", f"--net={self.namespace(name)}"]

    @contextlib.contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Move this thread to a machine."""
        with inside_network(self.namespace(name)):
            yield

    def ip(self, name: str | None, arguments: str) -> None:
        """Run ``ip`` on a machine. None is the gateway."""
        subprocess.run([*self.at(name), "ip", *arguments.split()], check=True)

    def partition(self, name: str) -> None:
        """Drop the packets between a machine and the others. The gateway still reaches it."""
        self._change_blackholes(name, "add")

    def heal(self, name: str) -> None:
        """Undo ``partition``."""
        self._change_blackholes(name, "del")

    def unplug(self, name: str) -> None:
        """Drop all packets to and from a machine."""
        self.ip(None, f"link set wire-{name} down")

    def plug(self, name: str) -> None:
        """Undo ``unplug``."""
        self.ip(None, f"link set wire-{name} up")

    def close(self) -> None:
        for holder in self._holders.values():
            holder.kill()

    def _change_blackholes(self, name: str, action: str) -> None:
        for other in self.hosts.keys() - {name}:
            for source, target in ((name, other), (other, name)):
                self.ip(source, f"route {action} blackhole {self.hosts[target]}/32")


class Machines(contextlib.ExitStack):
    """A network on whose machines ``waypost`` commands run. Leaving the block kills them."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        super().__init__()
        self.directory = directory
        self.cli = Cli(directory)
        """Runs commands at the gateway."""
        self.network = self.enter_context(Network(names))
        self.hosts = self.network.hosts

    def call(self, machine: str, *arguments: str, server: str | None = None) -> Result:
        """Run a command on a machine. It runs in this process, which saves the imports."""
        with self.network.inside(machine):
            return self.cli.run(*arguments, server=server)

    def launch(
        self, machine: str, *arguments: str, command: Sequence[str] = WAYPOST, **options: Any
    ) -> Process:
        """Start a command on a machine. The options are those of ``Cli.start``."""
        command = [*self.network.at(machine), *command]
        return self.enter_context(self.cli.start(*arguments, command=command, **options))

    def terminal(self, machine: str, *arguments: str) -> Terminal:
        """Start a command on a terminal of a machine."""
        at = self.network.at(machine)
        return self.enter_context(start_on_terminal(self.cli, *arguments, at=at))
