"""A secured three-node cluster, and three more machines that each run an agent.

Each machine has its own network, host name and process table, so applications can use their default
ports and node names. The program must run in the network namespace that ``run_in_namespace``
provides. All processes on the machines end when the program exits.
"""

import contextlib
import json
import os
import secrets
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.support.namespaces import PORT, Network
from tests.support.waiting import poll_until

WAYPOST: Final = shlex.join([sys.executable, "-m", "waypost"])
COMMAND_TIMEOUT_S: Final = 300
"""Long enough for three large programs to start together on an overloaded machine."""
_LOG_TAIL: Final = 30
# Without cgroups, Nomad leaves nothing behind on the host. `cat` exits when this program does.
_BOOT: Final = """
hostname {name} && mount --bind ../hosts /etc/hosts && ip route add default via 10.77.0.254 || exit
umount --recursive --lazy /sys/fs/cgroup
echo booted; cat; exit
"""


class Machine:
    """A simulated machine. Its commands run in ``directory``, which is also their home."""

    def __init__(self, name: str, network: Network, directory: Path) -> None:
        self.name, self.host, self.directory = name, network.hosts[name], directory
        self._network = network
        self._processes: list[subprocess.Popen[bytes]] = []
        directory.mkdir()
        # Other variables, such as proxies and CA bundles, would change the programs' defaults.
        inherited = ("PATH", "PYTHONPATH")
        self.environment = {each: os.environ[each] for each in inherited if each in os.environ}
        self.environment |= {"HOME": str(directory), "LANG": "C.UTF-8"}
        unshare = ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child"]
        self._init = subprocess.Popen(
            [*network.at(name), *unshare, "sh", "-c", _BOOT.format(name=name)],
            cwd=directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._init.stdout is not None
        assert self._init.stdout.readline(), f"Machine {name} did not boot."

    def write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.write_text(text)
        return path

    def start(self, name: str, command: str, **environment: str) -> None:
        """Start a program in the background, and append its output to the log of that name."""
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                self._arguments(command),
                env=self.environment | environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._processes.append(process)

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        return subprocess.run(
            self._arguments(command),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def run(self, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.attempt(command)
        assert result.returncode == 0, f"{command} on {self.name}: {result.stdout}{result.stderr}"
        return result.stdout.strip()

    def get(self, path: str, port: int = 8500) -> Any:
        """Request JSON from a local port, by default the agent's. Return None after an error."""
        result = self.attempt(f"curl --silent --fail --max-time 5 'http://127.0.0.1:{port}{path}'")
        return None if result.returncode else json.loads(result.stdout)

    def dig(self, name: str, kind: str = "A") -> list[str]:
        """Look up a name at the agent, and return the sorted answers."""
        return sorted(self.run(f"dig @127.0.0.1 -p 8600 +short {name} {kind}").splitlines())

    def power_off(self) -> None:
        """Stop all processes together. Other machines get no FIN or RST for their connections."""
        self._network.unplug(self.name)
        self._init.communicate()
        for process in self._processes:
            process.wait()

    @property
    def is_on(self) -> bool:
        return self._init.returncode is None

    def _arguments(self, command: str) -> list[str]:
        pid = self._init.pid
        namespaces = ["--net", "--uts", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children"]
        return ["nsenter", f"--target={pid}", *namespaces, "--wd", *shlex.split(command)]


@contextlib.contextmanager
def booted_machines(directory: Path) -> Iterator[list[Machine]]:
    """Boot six machines. If the block fails, print the end of every log."""
    network = Network(["a", "b", "c", "m1", "m2", "m3"])
    hosts = {"localhost": "127.0.0.1", **network.hosts}
    (directory / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in hosts.items()))
    machines = [Machine(name, network, directory / name) for name in network.hosts]
    try:
        yield machines
    except BaseException:
        for log in sorted(directory.glob("*/*.log")):
            lines = log.read_text(errors="replace").splitlines()[-_LOG_TAIL:]
            print(f"--- {log}", *lines, sep="\n", file=sys.stderr)
        raise
    finally:
        for machine in machines:
            if machine.is_on:
                machine.power_off()
        network.close()


@contextlib.contextmanager
def waypost_agents(directory: Path, grants: str) -> Iterator[list[Machine]]:
    """Start Waypost, and yield the machines with agents. Their default token has ``grants``."""
    with waypost_cluster(directory, grants) as machines:
        yield machines[3:]


@contextlib.contextmanager
def waypost_cluster(directory: Path, grants: str) -> Iterator[list[Machine]]:
    """Start Waypost, and yield the three machines with nodes, then the three with agents."""
    with booted_machines(directory) as machines:
        nodes, clients = machines[:3], machines[3:]
        secret, token = directory / "secret", directory / "token"
        secret.write_text(nodes[0].run(f"{WAYPOST} cluster secret"))
        token.write_text(secrets.token_hex())
        cluster = ",".join(f"{node.name}={node.host}:{PORT}" for node in nodes)
        for node in nodes:
            options = f"--name {node.name} --host {node.host} --cluster {cluster} --with consul"
            node.start("node", f"{WAYPOST} serve --data-dir data --secret-file {secret} {options}")

        def allow(arguments: str) -> Any:
            result = nodes[0].attempt(f"{WAYPOST} allow {arguments} --data-dir data")
            return None if result.returncode else result.stdout.strip()

        poll_until(lambda: allow(f"application {grants} --token-file {token}"))
        for machine in clients:
            line = allow(f"{machine.name} --agent {machine.name}")
            command = f"{WAYPOST} agent --data-dir agent --default-token-file {token}"
            machine.start("agent", command, WAYPOST=line.removeprefix("WAYPOST="))
        is_ready = "curl --fail http://127.0.0.1:8500/readyz"
        poll_until(lambda: all(machine.attempt(is_ready).returncode == 0 for machine in clients))
        yield machines


@contextlib.contextmanager
def consul_agents(directory: Path) -> Iterator[list[Machine]]:
    """Start Consul with its default timing, and yield the machines with client agents."""
    with booted_machines(directory) as machines:
        servers, clients = machines[:3], machines[3:]
        for machine in machines:
            role = "-server -bootstrap-expect 3" if machine in servers else ""
            options = f"-bind {machine.host} -retry-join {servers[0].host} -retry-interval 1s"
            machine.start("agent", f"consul agent -data-dir agent {options} {role}")
        # Each node has one check, `serfHealth`, once it has joined.
        poll_until(lambda: len(clients[0].get("/v1/health/state/passing") or []) == len(machines))
        yield clients
