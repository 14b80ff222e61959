"""Scenarios that cause each failure in the runbook on real nodes.

A scenario causes its failure, yields the node that must report it, and then repairs the failure.
"""

import asyncio
import contextlib
import json
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from pathlib import Path
from typing import Any

import httpx2
import pytest
from dnslib import DNSRecord
from msgspec.structs import replace

import waypost
from tests.support.applications import CURRENT, OLD, api_replica, placed, shop
from tests.support.etcd import ETCDCTL, EtcdServer
from tests.support.mutual_tls import PROGRAM
from tests.support.next_release import build_next_release
from tests.support.paths import SAMPLES
from tests.support.ports import free_port, free_ports
from tests.support.processes import NodeProcess, Process
from tests.support.standings import confirm, record_on
from tests.support.waiting import poll_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._client.admin import write_application
from waypost._server.pki.cluster_secret import generate_cluster_secret

Scenario = Callable[["Lab"], Iterator[NodeProcess]]
FAILURES: dict[str, tuple[str, Scenario]] = {}
"""The expected severity and the scenario for each kind of problem."""
NEEDS = {
    "AgentDown": "agent",
    "ComponentDown": "nacos",
    **dict.fromkeys(("DiskFull", "SnapshotFailing", "UpgradeUnfinished"), "consul"),
}
"""The extension that the scenario of a kind uses."""
_ROLLOUT = "/api/v1/rollouts/orders"


class Lab:
    """Starts nodes whose disks can fail, and stops them after the test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: list[NodeProcess] = []
        """The nodes that Prometheus scrapes."""
        self.headers: dict[str, str] = {}
        self.cleanup = contextlib.ExitStack()
        self._access = ""
        self._http = self.cleanup.enter_context(httpx2.Client(verify=False, timeout=30))
        library, source = folder / "disk.so", Path(__file__).with_name("bad_disk.c")
        subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", library, source], check=True)
        self.environment: Callable[[str], tuple[str, ...]] = lambda _: (
            f"LD_PRELOAD={library}",
            f"BAD_DISK={folder}",
        )
        """A function that returns the additional environment variables for a node's name."""

    def close(self) -> None:
        self.cleanup.close()

    def create(self, name: str, *options: str, port: int = 0) -> NodeProcess:
        address = f"127.0.0.1:{port or free_ports(1)[0]}"
        at = "env", *self.environment(name)
        node = NodeProcess(
            *options, name=name, directory=self.folder / name, address=address, at=at
        )
        self.cleanup.callback(node.kill)
        return node

    def single(self, *options: str, name: str = "a") -> NodeProcess:
        self.nodes.append(self.create(name, *options))
        restart(self.nodes[-1])
        return self.nodes[-1]

    def secured(self) -> NodeProcess:
        """Start a single node that has a cluster secret, and sign in as an admin."""
        (self.folder / "secret").write_text(generate_cluster_secret())
        node = self.single("--secret-file", str(self.folder / "secret"))
        self.sign_in(node, *self.socket_of(node))
        return node

    def cluster(self, *options: str) -> list[NodeProcess]:
        """Start three nodes, and return them with the leader first."""
        ports = dict(zip("abc", free_ports(3), strict=True))
        members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items())
        self.nodes += [self.create(n, "--cluster", members, *options, port=ports[n]) for n in ports]
        restart(*self.nodes)
        poll_until(self.leader)
        leader = self.leader()
        return sorted(self.nodes, key=lambda node: node.name != leader)

    def leader(self) -> str:
        return str(self.request(self.nodes[0], "GET", "/api/v1/status").json()["leader"])

    def request(self, node: NodeProcess, method: str, path: str, **more: Any) -> httpx2.Response:
        return self._http.request(method, f"http://{node.http}{path}", headers=self.headers, **more)

    def problems(self, node: NodeProcess) -> set[str]:
        problems = self.request(node, "GET", "/api/v1/status").json()["problems"]
        print(f"The problems of node {node.name} are {problems}.")
        return {each["kind"] for each in problems}

    def run(self, node: NodeProcess, *arguments: str) -> tuple[int, Any]:
        """Run a command against a node, and return its exit code and JSON output."""
        done = subprocess.run(
            [sys.executable, "-m", "waypost", *arguments],
            env=os.environ | {"WAYPOST": self._access or node.address},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        return done.returncode, json.loads(done.stdout) if "--json" in arguments else done.stdout

    def socket_of(self, node: NodeProcess) -> tuple[str, str]:
        return "--data-dir", str(node.directory)

    def sign_in(self, node: NodeProcess, *options: str) -> None:
        """Create an admin, and use its token from now on."""
        _, access = self.run(node, "allow", "ann", "--admin", *options)
        self._access = access.strip()
        self.headers = {"Authorization": f"Bearer {parse_connection_string(self._access).token}"}

    def register(self, node: NodeProcess, service: str, name: str = "i", **fields: object) -> None:
        # A service is degraded if the node cannot connect to it.
        listener = self.cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        body = {"host": "127.0.0.1", "port": listener.getsockname()[1], "ttl": 0, **fields}
        path = f"/api/v1/services/{service}/instances/{name}"
        self.request(node, "PUT", path, json=body).raise_for_status()

    def keep_calling(self, address: str, service: str, is_broken: Callable[[], bool]) -> None:
        """Start a consumer whose calls fail while ``is_broken`` returns True."""
        registry = self.cleanup.enter_context(waypost.connect(address, cache_dir=None))
        stopping = threading.Event()

        def call() -> None:
            while not stopping.wait(0.1):
                failures = contextlib.suppress(ConnectionError, waypost.WaypostError)
                with failures, registry.service(service).call():
                    if is_broken():
                        raise ConnectionError

        (thread := threading.Thread(target=call)).start()
        self.cleanup.callback(thread.join)
        self.cleanup.callback(stopping.set)

    def write(self, node: NodeProcess, count: int) -> None:
        """Append small entries to the log."""
        for _ in range(count):
            body = {"key": os.urandom(8).hex(), "value": "", "revision": 0}
            self.request(node, "POST", "/api/v1/keys", json=body).raise_for_status()

    def write_ballast(self, node: NodeProcess, count: int) -> None:
        """Append large entries to the log. They replace one key, so the state stays small."""
        for _ in range(count):
            self.request(node, "PUT", "/v1/kv/k", content=os.urandom(400_000)).raise_for_status()

    def break_disk(self, node: NodeProcess, fault: str) -> Callable[[], None]:
        """Start a fault of ``bad_disk.c``, and return a function that ends it."""
        flag = self.folder / f"{node.process.pid}.{fault}"
        flag.touch()
        return flag.unlink


def restart(*nodes: NodeProcess) -> None:
    for node in nodes:
        if node.is_running:
            node.kill()
    for node in nodes:
        node.begin()
    for node in nodes:
        node.wait_ready()


def set_clock(node: NodeProcess, ahead_s: int) -> None:
    (new := node.directory.with_suffix(".new")).write_text(f"{ahead_s:+}\n")
    new.replace(node.directory.with_suffix(".clock"))


def with_fake_clocks(lab: Lab) -> None:
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    lab.environment = lambda name: (
        f"LD_PRELOAD={library}",
        f"FAKETIME_TIMESTAMP_FILE={lab.folder / name}.clock",
        *("FAKETIME_CACHE_DURATION=1", "DONT_FAKE_MONOTONIC=1", "FAKETIME_FORCE_MONOTONIC_FIX=0"),
        "NO_FAKE_STAT=1",  # A node would take the shifted times of its files for an upgrade.
    )
    for name in "abc":
        (lab.folder / f"{name}.clock").write_text("+0\n")


def causes(kind: str, severity: str) -> Callable[[Scenario], None]:
    return lambda scenario: FAILURES.update({kind: (severity, scenario)})


@causes("NoQuorum", "critical")
def kill_majority(lab: Lab) -> Iterator[NodeProcess]:
    survivor, *others = lab.cluster()
    for node in others:
        node.kill()
    yield survivor
    restart(*others)


@causes("MemberDown", "error")
def kill_member(lab: Lab) -> Iterator[NodeProcess]:
    _, witness, lost = lab.cluster()
    lost.kill()
    yield witness
    restart(lost)
    member = f"{lost.name} at {lost.address}"
    poll_until(
        lambda: f"WARNING waypost.server: Resolved MemberDown: {member}." in witness.log.read_text()
    )
    # The leader's report can arrive first, so count only the witness's own report.
    own_report = f"Node {witness.name} at {witness.address} cannot reach node {member}"
    assert witness.log.read_text().count(own_report) == 1


@causes("MemberBehind", "error")
def block_disk_of_follower(lab: Lab) -> Iterator[NodeProcess]:
    leader, witness, follower = lab.cluster()
    repair = lab.break_disk(follower, "stuck")
    lab.write(leader, 1)
    yield witness
    assert lab.request(follower, "GET", "/readyz").status_code == 503
    repair()


@causes("FrequentElections", "warning")
def change_leader_often(lab: Lab) -> Iterator[NodeProcess]:
    node, *_ = lab.cluster()
    poll_until(
        lambda: lab.run(node, "cluster", "transfer") and "FrequentElections" in lab.problems(node)
    )
    yield node
    restart(*lab.nodes)  # The problem would otherwise last for 15 minutes.


@causes("ClockSkew", "warning")
def set_clock_of_follower_ahead(lab: Lab) -> Iterator[NodeProcess]:
    with_fake_clocks(lab)
    _, witness, follower = lab.cluster()
    set_clock(follower, 3_600)
    yield witness
    set_clock(follower, 0)


@causes("SlowDisk", "warning")
def slow_down_disk(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    repair = lab.break_disk(node, "slow")
    lab.write(node, 15)
    yield node
    repair()
    lab.write(node, 15)


@causes("DiskLow", "warning")
def use_up_disk(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    repair = lab.break_disk(node, "low")
    poll_until(lambda: "\nwaypost_disk_free_bytes 0" in lab.request(node, "GET", "/metrics").text)
    yield node
    repair()


@causes("DiskFull", "critical")
def fill_disk(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    repair = lab.break_disk(node, "full")
    with pytest.raises(httpx2.HTTPStatusError):
        lab.write_ballast(node, 1_000)
    yield node
    repair()


@causes("SnapshotFailing", "error")
def reject_snapshots(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    repair = lab.break_disk(node, "nosnap")
    lab.write_ballast(node, 45)
    yield node
    repair()


@causes("AuditLogFailing", "error")
def replace_audit_directory(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.secured()
    audit = node.directory / "audit"
    shutil.rmtree(audit, ignore_errors=True)
    audit.touch()
    lab.run(node, "allow", "orders")
    yield node
    audit.unlink()
    lab.run(node, "revoke", "orders")


@causes("EtcdFailing", "critical")
def fill_etcd(lab: Lab) -> Iterator[NodeProcess]:
    etcd = EtcdServer(lab.folder, "etcd", "--quota-backend-bytes=6000000")
    lab.cleanup.callback(etcd.stop)
    etcd.start()
    node = lab.single()
    lab.run(node, "cluster", "switch", "--engine", "etcd", "--etcd", etcd.endpoint)
    poll_until(lambda: not lab.problems(node))
    put = ["etcdctl", f"--endpoints={etcd.endpoint}", "put", "other"]
    poll_until(lambda: subprocess.run(put, input=b"x" * 10**6, env=ETCDCTL, check=False).returncode)
    yield node
    etcd.ctl("del", "other")
    etcd.ctl("compaction", "--physical", str(etcd.revision))
    etcd.ctl("defrag", "--command-timeout=30s")
    etcd.ctl("alarm", "disarm")


@causes("FewFilesLeft", "error")
def use_up_descriptors(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (400, 400))
    with contextlib.ExitStack() as clients:
        address = "127.0.0.1", int(node.http.rpartition(":")[2])
        sockets = [clients.enter_context(socket.create_connection(address)) for _ in range(300)]
        for client in sockets:
            client.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert client.recv(1_000)
        for client in sockets[:15]:  # Free descriptors with low numbers must not hide the problem.
            client.close()
        yield node


@causes("ChecksBehind", "warning")
def register_too_many_checks(lab: Lab) -> Iterator[NodeProcess]:
    def write_all(**fields: object) -> None:
        for numbers in batched(range(3_000), 500, strict=True):
            items = [{"service": "orders", "id": f"o{number}", **fields} for number in numbers]
            lab.request(node, "POST", "/api/v1/batch", json={"items": items}).raise_for_status()

    node = lab.single()
    host, port = split_host_port(node.http)
    check = {"id": "up", "kind": "tcp", "target": node.http, "interval": 1}
    write_all(op="register", host=host, port=port, ttl=0, checks=[check])
    # Until their first probes, the instances may make the service count as degraded.
    poll_until(lambda: lab.problems(node) - {"SlowDisk"} == {"ChecksBehind"})
    yield node

    write_all(op="deregister")


@causes("ComponentDown", "warning")
def occupy_nacos_port(lab: Lab) -> Iterator[NodeProcess]:
    port = free_port()
    with socket.create_server(("127.0.0.1", port + 1000)):
        node = lab.single("--http-port", str(port))
        yield node
    restart(node)


@causes("ServiceDown", "error")
def fail_only_instance(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    lab.register(node, "orders", health="critical")
    yield node
    lab.register(node, "orders", health="passing")


@causes("ServiceDegraded", "warning")
def declare_more_instances(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    lab.register(node, "orders")
    (path := lab.folder / "waypost.toml").write_text("[services.orders]\nmin_instances = 2\n")
    assert lab.run(node, "apply", str(path))[0] == 0
    yield node
    lab.register(node, "orders", "second")


def _declare(lab: Lab, text: str) -> tuple[NodeProcess, Callable[..., Process]]:
    """Apply a file to a new node. Return the node, and a function that starts a program."""
    node = lab.single()
    (path := lab.folder / "programs.toml").write_text(text)
    assert lab.run(node, "apply", str(path))[0] == 0

    def start(name: str, *options: str) -> Process:
        command = sys.executable, "-m", "waypost", "run", "--file", path, *options, name
        return lab.cleanup.enter_context(Process([*command, "--server", node.address]))

    return node, start


@causes("WorkerDown", "error")
def declare_a_worker(lab: Lab) -> Iterator[NodeProcess]:
    node, start = _declare(lab, '[workers.mail]\ncommand = "sleep 600"')
    yield node
    start("mail")


@causes("WorkerDegraded", "warning")
def declare_more_replicas(lab: Lab) -> Iterator[NodeProcess]:
    node, start = _declare(lab, '[workers.mail]\ncommand = "sleep 600"\nmin_instances = 2')
    start("mail")
    yield node
    start("mail")


@causes("JobFailed", "error")
def fail_a_job(lab: Lab) -> Iterator[NodeProcess]:
    node, start = _declare(lab, '[jobs.migrate]\ncommand = "test -e repaired"')
    assert start("migrate").wait().code == 1
    yield node
    (lab.folder / "repaired").touch()
    assert start("migrate").wait().code == 0


@causes("JobOverdue", "error")
def hang_a_scheduled_job(lab: Lab) -> Iterator[NodeProcess]:
    if not shutil.which("systemd-analyze"):
        pytest.skip("needs systemd-analyze (apt-get install systemd)")

    command = "sh -c 'until test -e repaired; do sleep 0.1; done'"
    node, start = _declare(lab, f'[jobs.report]\ncommand = "{command}"\nschedule = "*:*:*"')
    job = start("report", "--confirmation", str(lab.folder / "none"))  # As in a deploy's unit.
    yield node
    (lab.folder / "repaired").touch()
    assert job.wait().code == 0


# Runs the node whose command follows, without the five minutes that a run may be late.
_IMPATIENT_NODE = """
import runpy, sys
from waypost._server.features.applications import missed_runs
missed_runs.MISSED_MS = missed_runs._WRITE_DELAY_MS = 0
del sys.argv[1 : sys.argv.index("serve")]
runpy.run_module("waypost", run_name="__main__")
"""


@causes("JobMissed", "error")
def record_a_job_without_its_timer(lab: Lab) -> Iterator[NodeProcess]:
    lab.environment = lambda _: (sys.executable, "-c", _IMPATIENT_NODE)
    node, _ = _declare(lab, 'source = "shop"\n[jobs.backup]\ncommand = "true"\nschedule = "daily"')

    def record(deploy: int, replicas: int) -> None:
        job = placed("backup", "m1", replicas=replicas, is_scheduled=True)
        timer = replace(job.machines["m1"], due_in_ms=1_000, gap_ms=1_000, deploy=deploy)
        wanted = shop(replace(job, machines={"m1": timer}), deploy=deploy)
        write = write_application(node.address, wanted, after=deploy - 1, departures=())
        with ThreadPoolExecutor() as pool:  # The browser's event loop runs in this thread.
            pool.submit(asyncio.run, write).result()

    record(1, replicas=1)
    yield node
    record(2, replicas=0)  # This pauses the job.


def _deploy_api(lab: Lab) -> NodeProcess:
    """Start a node whose record says that the service "api" should run on the machine "m1"."""
    node, _ = _declare(lab, 'source = "shop"\n[services.api]\nmin_instances = 0')
    write = write_application(node.address, shop(placed("api", "m1")), after=0, departures=())
    # The browser's event loop occupies this thread.
    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, write).result()
    return node


def _start_api(lab: Lab, node: NodeProcess, version: str) -> str:
    """Register a replica on the machine "m1", and return its id."""
    instance_id = api_replica("m1", version).instance.id
    lab.register(node, "api", instance_id, version=version)
    return instance_id


@causes("ReplicaMissing", "warning")
def record_a_replica(lab: Lab) -> Iterator[NodeProcess]:
    node = _deploy_api(lab)
    yield node
    _start_api(lab, node, CURRENT)


@causes("ReplicaUnrecorded", "warning")
def start_an_old_version(lab: Lab) -> Iterator[NodeProcess]:
    node = _deploy_api(lab)
    _start_api(lab, node, CURRENT)
    old_id = _start_api(lab, node, OLD)
    yield node
    lab.request(node, "DELETE", f"/api/v1/services/api/instances/{old_id}").raise_for_status()


@causes("ProgramStopped", "warning")
def leave_out_a_machine(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()

    def place(machine: str, deploy: int) -> None:
        write = write_application(node.address, record_on(machine, deploy), deploy - 1, ())
        with ThreadPoolExecutor() as pool:  # The browser's event loop runs in this thread.
            pool.submit(asyncio.run, write).result()

    place("m2", 2)
    file = lab.folder / "programs.toml"
    file.write_text('[workers.db]\ncommand = "sleep 600"')
    confirmation = lab.folder / "confirmation.json"
    confirm(confirmation, 1)

    command = sys.executable, "-m", "waypost", "run", "--file", file, "--confirmation", confirmation
    lab.cleanup.enter_context(Process([*command, "db", "--server", node.address]))
    yield node
    place("m1", 3)


@causes("MountLost", "error")
def run_without_a_volume(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    write = write_application(node.address, record_on("m1", 1), 0, ())
    with ThreadPoolExecutor() as pool:  # The browser's event loop runs in this thread.
        pool.submit(asyncio.run, write).result()

    file = lab.folder / "programs.toml"
    file.write_text('[workers.db]\ncommand = "sleep 600"\nvolumes = ["storage"]')
    confirmation = lab.folder / "confirmation.json"
    confirm(confirmation, 1)

    command = sys.executable, "-m", "waypost", "run", "--file", file, "--confirmation", confirmation
    with Process([*command, "db", "--server", node.address]):
        yield node


@causes("CallsFailing", "error")
def fail_all_calls(lab: Lab) -> Iterator[NodeProcess]:
    node, is_repaired = lab.single(), threading.Event()
    lab.register(node, "orders")
    lab.keep_calling(node.address, "orders", lambda: not is_repaired.is_set())
    yield node
    is_repaired.set()


def start_rollout(lab: Lab, **plan: object) -> NodeProcess:
    """Start a rollout whose new version has no instance."""
    node = lab.single()
    lab.register(node, "orders", version="1")
    lab.request(node, "PUT", _ROLLOUT, json={"version": "2", **plan}).raise_for_status()
    return node


@causes("RolloutRolledBack", "warning")
def roll_out_an_unhealthy_version(lab: Lab) -> Iterator[NodeProcess]:
    node = start_rollout(lab, stall_timeout_ms=1_000)
    lab.register(node, "orders", "new", version="2", health="starting")
    yield node
    assert lab.run(node, "rollout", "promote", "orders", "2")[0] == 0


@causes("RolloutPaused", "warning")
def pause_a_rollout(lab: Lab) -> Iterator[NodeProcess]:
    node = start_rollout(lab)
    lab.request(node, "POST", _ROLLOUT, json={"action": "pause"}).raise_for_status()
    yield node
    assert lab.run(node, "rollout", "abort", "orders")[0] == 0


@causes("RolloutStuck", "warning")
def roll_out_a_missing_version(lab: Lab) -> Iterator[NodeProcess]:
    node = start_rollout(lab, stall_timeout_ms=1_000)
    yield node
    assert lab.run(node, "rollout", "abort", "orders")[0] == 0


@causes("AddressTaken", "warning")
def register_the_address_of_a_dead_instance(lab: Lab) -> Iterator[NodeProcess]:
    node, path = lab.single(), "/api/v1/services/orders/instances"

    def count(health: str) -> int:
        found = lab.request(node, "GET", f"/api/v1/services/orders?health={health}").json()
        return len(found["instances"])

    lab.register(node, "orders", "alive")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        check = {"id": "tcp", "kind": "tcp", "target": f"127.0.0.1:{port}", "interval": 1}
        lab.register(node, "orders", "dead", port=port, checks=[check])
        poll_until(lambda: count("passing") == 2)
    poll_until(lambda: count("critical") == 1 and count("passing") == 1)
    lab.cleanup.enter_context(socket.create_server(("127.0.0.1", port)))
    lab.register(node, "billing", port=port)
    yield node
    lab.request(node, "DELETE", f"{path}/dead").raise_for_status()


@causes("InstancesUnused", "warning")
def deploy_beside_a_forgotten_split(lab: Lab) -> Iterator[NodeProcess]:
    node, split = lab.single(), "/api/v1/splits/orders"
    lab.request(node, "PUT", split, json={"shares": {"1": 100}}).raise_for_status()
    for name, version in zip("abc", "122", strict=True):
        lab.register(node, "orders", name, version=version)
    yield node
    lab.request(node, "DELETE", split).raise_for_status()


@causes("LeasesExpiring", "warning")
def abandon_leases(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    for number in range(25):
        for name in "abc":  # These replace the silent instance.
            lab.register(node, f"s{number}", name)
        lab.register(node, f"s{number}", ttl=0.5, port=1)
    yield node
    for number in range(25):
        lab.register(node, f"s{number}")
    restart(node)  # The problem would otherwise last for 15 minutes.


@causes("AgentDown", "error")
def suspend_agent(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    options = "--server", node.address, "--name", "m1", "--http-port", "0", "--dns-port", "0"
    agent = lab.cleanup.enter_context(
        subprocess.Popen([sys.executable, "-m", "waypost", "agent", *options])
    )
    lab.cleanup.callback(agent.kill)
    poll_until(lambda: 'agents{state="up"} 1' in lab.request(node, "GET", "/metrics").text)
    agent.send_signal(signal.SIGSTOP)
    yield node
    agent.send_signal(signal.SIGCONT)


@causes("BackupOverdue", "error")
def replace_backup_directory(lab: Lab) -> Iterator[NodeProcess]:
    (lab.folder / "backups").touch()
    node = lab.single("--backup-dir", str(lab.folder / "backups/a"), "--backup-every", "1s")
    yield node
    (lab.folder / "backups").unlink()


@causes("NotificationsFailing", "error")
def omit_the_file_of_notifications(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single("--notify-url-file", str(lab.folder / "url"))
    yield node
    (lab.folder / "url").write_text(f"http://{node.http}/unused")
    lab.run(node, "doctor", "--notify")  # The node reads the file now, and not in its next round.


@causes("CredentialEnding", "warning")
def issue_short_lived_token(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.single()
    lab.sign_in(node)
    lab.run(node, "allow", "ci", "--expires", "1h")
    yield node
    lab.run(node, "revoke", "ci")


@causes("InsecureAccess", "warning")
def leave_rotation_unfinished(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.secured()
    lab.run(node, "cluster", "rotate", *lab.socket_of(node))
    yield node
    lab.run(node, "cluster", "rotate", "--finish", *lab.socket_of(node))


@causes("DnsRefused", "warning")
def query_service_without_a_grant(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.secured()
    lab.run(node, "allow", "dns", "--resolve", "web")
    lab.register(node, "pay")
    DNSRecord.question("pay.service.waypost").send(*split_host_port(node.ready["dns"]), timeout=10)
    yield node
    lab.run(node, "allow", "dns", "--add", "--resolve", "/pay")


def start_enforced_program(lab: Lab, node: NodeProcess) -> tuple[Path, subprocess.Popen[bytes]]:
    """Start a program from a file that has not been applied, and return both."""
    command = json.dumps([*PROGRAM, "http", "$PORT"])
    (file := lab.folder / "services.toml").write_text(
        f'[services.orders]\nmtls = "enforced"\nrun = {{ command = {command}, ttl = "10m" }}'
    )
    env = {"WAYPOST": lab.run(node, "allow", "app", "--register", "orders")[1].strip()}
    process = subprocess.Popen(
        [sys.executable, "-m", "waypost", "run", "--file", file, "orders"],
        env=os.environ | env | {"XDG_CACHE_HOME": str(lab.folder)},
    )
    lab.cleanup.enter_context(process)
    lab.cleanup.callback(process.kill)
    poll_until(lambda: lab.run(node, "mtls", "orders", "--json")[1]["protected"])
    return file, process


@causes("MtlsUnconfirmed", "error")
def suspend_instance_before_a_new_grant(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.secured()
    _, process = start_enforced_program(lab, node)
    assert lab.run(node, "mtls", "orders", "--enforce")[0] == 0
    process.send_signal(signal.SIGSTOP)
    lab.run(node, "allow", "web", "--calls", "orders")
    poll_until(lambda: "MtlsUnconfirmed" in lab.problems(node), timeout_s=120)
    yield node
    process.send_signal(signal.SIGCONT)


@causes("MtlsNotEnforced", "error")
def start_without_apply(lab: Lab) -> Iterator[NodeProcess]:
    node = lab.secured()
    lab.register(node, "orders", "old")  # A new service would be enforced from its first start.
    file, _ = start_enforced_program(lab, node)
    lab.request(node, "DELETE", "/api/v1/services/orders/instances/old").raise_for_status()
    poll_until(lambda: "MtlsNotEnforced" in lab.problems(node), timeout_s=120)
    yield node
    assert lab.run(node, "apply", str(file))[0] == 0


@causes("LoginFailing", "error")
def trust_missing_key_file(lab: Lab) -> Iterator[NodeProcess]:
    node, file = lab.secured(), lab.folder / "jwks"
    lab.run(node, "secure", *lab.socket_of(node))
    claims = "--issuer", "ci", "--audience", "waypost", "--subject", "job"
    add = "trust", "add", "ci", *claims, "--jwks-file", str(file), "--json"
    assert "No such file" in lab.run(node, *add)[1]["keys_failure"]
    yield node
    file.write_text(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A" * 43}]}))


@causes("SiteLinkDown", "error")
def stop_other_site(lab: Lab) -> Iterator[NodeProcess]:
    far = lab.create("far")
    yield lab.single("--site", f"far={far.address}")
    restart(far)


@causes("UpgradeUnfinished", "warning")
def install_next_release(lab: Lab) -> Iterator[NodeProcess]:
    shutil.copytree(SAMPLES / "alone", lab.folder / "old")
    node = lab.create("old", "--check-allow", "127.0.0.0/8")
    node.environment |= build_next_release(lab.folder / "next_release")
    lab.nodes.append(node)
    restart(node)
    yield node
    lab.run(node, "cluster", "upgrade")
